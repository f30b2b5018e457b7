"""Replication slots outlive a compute: whoever reads from one goes on where it was, whatever happens to the compute.

And so do commit timestamps.
"""

import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from neon_services.ground.ids import TimelineId
from neon_services.local.processes import descendants
from tests.support.cluster import Cluster, Compute, wait_until
from tests.support.compute_fixture import running_stock

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster]

OURS = "slot_name !~ '^wal_proposer_'"


@pytest.fixture
def compute(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Compute]:
    """A compute on a branch of its own."""
    timeline = TimelineId.generate()
    cluster.create_timeline(timeline, ancestor=cluster.timeline)
    made = cluster.make_compute(request.node.name.removeprefix("test_")[:30], timeline, wal_level="logical")
    made.start()
    yield made
    made.kill_everything()
    made.wipe()


def lose(compute: Compute) -> None:
    """kill -9 of everything, and the disk is gone."""
    compute.kill_everything()
    compute.wipe()
    compute.start()


def restart(compute: Compute) -> None:
    """A clean stop, and a new start."""
    assert compute.process.stop(timeout=60) == 0
    compute.start()


class Writer(threading.Thread):
    """Inserts numbers without a gap until the compute goes."""

    def __init__(self, compute: Compute) -> None:
        super().__init__(daemon=True)
        self._compute = compute
        self.count = 0
        self.start()

    def run(self) -> None:
        try:
            with self._compute.connect() as session:
                while True:
                    session.execute("insert into t select coalesce(max(i), 0) + 1 from t")
                    self.count += 1
        except psycopg.OperationalError:
            return


@pytest.mark.long
def test_slots_are_there_again(compute: Compute) -> None:
    """Made, dropped and moved slots are as they were, also when the compute is lost right behind the answer."""
    query = f"select slot_name, plugin, database, restart_lsn::text from pg_replication_slots where {OURS} order by 1"
    compute.query("select pg_create_logical_replication_slot('logical', 'test_decoding')")
    lose(compute)
    assert [row[:3] for row in compute.query(query)] == [("logical", "test_decoding", "postgres")]
    compute.query("select pg_create_physical_replication_slot('physical', true)")
    with compute.connect() as session:
        session.execute("select pg_create_physical_replication_slot('passing', true, true)")
        before = compute.query(f"select * from ({query}) s where slot_name <> 'passing'")
        lose(compute)
    assert compute.query(query) == before
    for number in range(4):
        compute.query(f"create table t{number} as select generate_series(1, 1000) i")
        (restart if number % 2 else lose)(compute)
        assert compute.query(query) == before, "an idle slot has changed"
    rows = compute.query("select data from pg_logical_slot_get_changes('logical', null, null) where data ~ 'INSERT'")
    assert len(rows) == 4000
    compute.query("select pg_drop_replication_slot('logical')")
    lose(compute)
    assert [row[0] for row in compute.query(query)] == ["physical"]


def test_changes_before_a_rewrite_of_the_catalogs_are_decoded_after_a_crash(compute):
    """Decoding needs the files that say where VACUUM FULL has moved the catalogs' rows."""

    def mappings():
        return {path.name: path.read_bytes() for path in (compute.pgdata / "pg_logical/mappings").iterdir()}

    compute.query("select pg_create_logical_replication_slot('logical', 'test_decoding')")
    compute.query("create table t (a int); insert into t values (1); alter table t rename a to b; insert into t values (2)")
    compute.query("vacuum full pg_attribute")
    before = mappings()
    lose(compute)
    assert mappings() == before != {}
    rows = compute.query("select data from pg_logical_slot_get_changes('logical', null, null) where data ~ 'INSERT'")
    assert rows == [("table public.t: INSERT: a[integer]:1",), ("table public.t: INSERT: b[integer]:2",)]


def test_a_slot_that_the_shutdown_checkpoint_saves_writes_no_wal(compute: Compute) -> None:
    """A reader can move its slot after our worker has saved all slots and ended."""
    compute.query("select pg_create_physical_replication_slot('late', true)")
    children = ",".join(map(str, descendants(int((compute.pgdata / "postmaster.pid").read_text().split()[0]))))
    titles = subprocess.check_output(["ps", "-o", "pid=,args=", "-p", children], text=True).splitlines()
    (worker,) = (int(title.split()[0]) for title in titles if "neon filler" in title)
    os.kill(worker, signal.SIGTERM)
    wait_until(lambda: not Path(f"/proc/{worker}").exists(), "the worker to end")
    compute.query("create table t ()")
    compute.query("select pg_replication_slot_advance('late', pg_current_wal_flush_lsn())")
    status = compute.process.stop(timeout=60)
    assert status == 0 and "PANIC" not in compute.process.log.read_text(), compute.process.tail()


def test_more_origins_than_the_settings_allow(compute: Compute) -> None:
    setting = "max_active_replication_origins" if compute.cluster.major >= 18 else "max_replication_slots"
    compute.query(f"alter system set {setting} = 20")
    restart(compute)
    compute.query("select pg_replication_origin_create('o' || g) from generate_series(1, 15) g")
    compute.query("select pg_replication_origin_advance(roname, '0/500') from pg_replication_origin")
    compute.query("alter system reset all")
    lose(compute)
    assert compute.query("select count(*) from pg_replication_origin_status where remote_lsn = '0/500'") == [(15,)]


def test_names_of_our_own_slots_are_reserved(compute: Compute) -> None:
    """A slot of such a name would be forgotten with the compute."""
    with compute.connect() as session:
        for create in (
            "pg_create_physical_replication_slot('wal_proposer_mine')",
            "pg_create_logical_replication_slot('wal_proposer_mine', 'test_decoding')",
        ):
            with pytest.raises(psycopg.errors.ReservedName, match='"wal_proposer_mine" is reserved'):
                session.execute(f"select {create}")  # type: ignore[call-overload]
    assert compute.query(f"select slot_name from pg_replication_slots where {OURS} or slot_name ~ 'mine'") == []
    restart(compute)


@pytest.mark.long
def test_a_subscriber_loses_and_doubles_nothing(cluster: Cluster, compute: Compute) -> None:
    """Rows are written all the time while the compute is stopped and lost in turn, then replaced; catalogs change."""
    with running_stock(cluster.base / "subscriber") as stock:
        for database in (stock, compute):
            database.query("create table t (i int)")  # without a key: a row that comes twice is there twice
        compute.query("create publication p for table t")
        stock.query(f"create subscription s connection '{compute.connstr}' publication p")
        ready = "select srsubstate::text from pg_subscription_rel"
        wait_until(lambda: stock.query(ready) == [("r",)], "the subscription to follow", 30)
        written = 0
        for number in range(6):
            writer = Writer(compute)
            wait_until(lambda writer=writer: writer.count > 100, "rows", 30)
            for table in (stock, compute):
                table.query(f"alter table t add column c{number} int default {number}")
            if number == 5:  # another machine takes over from one that still runs
                compute = cluster.make_compute("successor", compute.timeline, wal_level="logical")
                compute.start()
                stock.query(f"alter subscription s connection '{compute.connstr}'")
            else:
                (restart if number % 2 else lose)(compute)
            writer.join(30)
            assert not writer.is_alive()
            written += writer.count
        rows = compute.query("select count(*), count(distinct i), max(i) from t")
        assert rows[0][0] == rows[0][1] == rows[0][2] >= written
        wait_until(lambda: stock.query("select count(*) from t")[0][0] >= rows[0][0], "all rows", 60)
        assert stock.query("select count(*), count(distinct i), max(i) from t") == rows
        compute.query("insert into t values (0)")
        wait_until(lambda: stock.query("select count(*) from t where i = 0") == [(1,)], "the last row", 30)
        assert stock.query("select count(*) from t") == [(rows[0][0] + 1,)]


@pytest.mark.long
def test_slots_without_wal(cluster: Cluster, compute: Compute) -> None:
    """WAL that is gone, or more than slots may keep, costs one slot, with one error, and neither the start nor other slots."""
    status = f"select slot_name, wal_status from pg_replication_slots where {OURS} order by 1"

    def errors(where: Compute) -> list[str]:
        return [line.split('"')[1] for line in where.process.log.read_text().splitlines() if "it needs WAL from" in line]

    for name in ("first", "second"):
        compute.query("checkpoint")  # physical slots begin there
        compute.query(f"select pg_create_physical_replication_slot('{name}', true)")
        compute.query("select pg_logical_emit_message(false, 'fill', repeat('x', 40 << 20))")
    compute.query("select pg_create_logical_replication_slot('third', 'test_decoding')")
    compute.query("create table t as select generate_series(1, 10) i")
    file = compute.query("select pg_walfile_name(restart_lsn) from pg_replication_slots where slot_name = 'first'")[0][0]
    bucket = cluster.base / "remote-wal" / str(cluster.tenant) / str(compute.timeline)
    wait_until((bucket / file).exists, "the segment in the bucket")
    for copy in cluster.base.glob(f"*/**/{compute.timeline}/{file}*"):
        if "pgdata" not in copy.parts:
            copy.unlink()
    lose(compute)
    assert errors(compute) == ["first"], compute.process.tail()
    wait_until(lambda: compute.query(status)[0] == ("first", "lost"), "the slot to be given up")
    assert [row[1] for row in compute.query(status)[1:]] == ["reserved", "reserved"]
    restart(compute)
    assert errors(compute) == ["first"], "a slot that is lost needs no WAL"
    compute.kill_everything()

    other = cluster.make_compute("short", compute.timeline, wal_level="logical", max_slot_wal_keep_size="16MB")
    other.start()
    assert errors(other) == ["second"]
    wait_until(lambda: other.query(status)[1] == ("second", "lost"), "the slot to be given up")
    rows = other.query("select data from pg_logical_slot_get_changes('third', null, null) where data ~ 'INSERT'")
    assert len(rows) == 10
    other.kill_everything()


def test_a_branch_has_no_slots(cluster: Cluster, compute: Compute) -> None:
    """Its parent's readers go on at the parent; on the branch, slots would hold back WAL and vacuum for nobody."""
    create = "select pg_create_logical_replication_slot('s', 'test_decoding')"
    compute.query(create)
    compute.query("create table t as select generate_series(1, 10) i")
    branch = TimelineId.generate()
    cluster.create_timeline(
        branch, ancestor=compute.timeline, lsn=compute.query("select pg_current_wal_insert_lsn()::text")[0][0]
    )
    child = cluster.make_compute("child", branch, wal_level="logical")
    child.start()
    assert child.query(f"select slot_name from pg_replication_slots where {OURS}") == []
    child.query(create)
    lose(child)
    child.query("insert into t values (11)")
    changes = "select data from pg_logical_slot_get_changes('s', null, null) where data ~ 'INSERT'"
    assert [len(where.query(changes)) for where in (compute, child)] == [10, 1]
    child.kill_everything()


@pytest.mark.long
def test_commit_timestamps(cluster: Cluster, compute: Compute) -> None:
    """Each transaction has the same one after any restart; those while the setting was off have none."""
    compute.kill_everything()
    tracking = cluster.make_compute("tracking", compute.timeline, track_commit_timestamp="on")
    tracking.start()
    first = int(tracking.query("select pg_current_xact_id()::text")[0][0])
    tracking.query("create table t (i int)")

    def write(where: Compute) -> None:
        with where.connect() as session:
            session.execute("set synchronous_commit = off")  # what is committed after them makes them durable
            many = "for number in 1..1000 loop insert into t values (number); commit; end loop"  # more than a page has
            session.execute(f"do $$ begin {many}; end $$")
            session.execute("set synchronous_commit = on")
            session.execute("do $$ begin begin insert into t values (-1); exception when others then end; end $$")

    def timestamps(last: int) -> list[tuple[int, str | None]]:
        one = "pg_xact_commit_timestamp(x::text::xid)::text"
        return tracking.query(f"select x, {one} from generate_series({first}, {last}) x order by x")

    for interrupt in (restart, lose, lose):
        write(tracking)
        last = int(tracking.query("select pg_current_xact_id()::text")[0][0])
        before = timestamps(last - 1)
        assert sum(time is not None for _, time in before) > 1000
        interrupt(tracking)
        assert timestamps(last - 1) == before
        assert tracking.query("select count(*) from t where pg_xact_commit_timestamp(xmin) is null") == [(0,)]
    tracking.kill_everything()

    compute.start()
    write(compute)
    lose(compute)
    compute.kill_everything()
    tracking.start()
    untracked = tracking.query("select count(*) from t")
    assert tracking.query("select count(*) from t where pg_xact_commit_timestamp(xmin) is null") == untracked
    write(tracking)
    lose(tracking)
    assert tracking.query("select count(*) from t where pg_xact_commit_timestamp(xmin) is null") == untracked
    tracking.kill_everything()
