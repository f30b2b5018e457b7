"""Old segments of SLRUs are fetched on first use, and give the answers that stock Postgres gives on the same files."""

import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest

from neon_services.ground.ids import TimelineId
from neon_services.local import services
from neon_services.local.processes import give_to_services
from tests.harness.waiting import wait_until
from tests.support.cluster import Cluster, Compute, installed_major, running_cluster
from tests.support.compute_fixture import run, running_stock
from tests.support.pageserver_support import put

SEGMENT_XIDS, SEGMENT_BYTES, SEGMENTS = 1 << 20, 32 * 8192, 5
#: Each round has committed and aborted rows, and nothing reads them, so they have no hint bits.
WRITE = (
    "do $$ begin for i in 1..50 loop insert into t select {0}, i from generate_series(1, 400); "
    "if i % 3 = 0 then rollback; else commit; end if; end loop; end $$"
)
READ = "select round, count(*), sum(i) from t group by round order by round"
USE_XIDS = "do $$ begin for i in 1..3000 loop perform txid_current(); rollback; end loop; end $$"
STATUS = "select pg_xact_status(({} + 7)::text::xid8)"


@pytest.fixture(scope="module")
def imported() -> Iterator[tuple[Cluster, TimelineId, list]]:
    """A timeline with rows of transactions in each of several segments, and what stock Postgres reads there."""
    base, timeline = Path(f"/tmp/neon-lazy-xact-{os.getpid()}"), TimelineId.generate()
    with running_cluster(base) as cluster, running_stock(base / "old") as old:
        old.query("create table t (round int, i int) with (autovacuum_enabled = off)")
        for segment in range(SEGMENTS):
            old.query(WRITE.format(segment))
            old.stop()
            os.truncate(old.pgdata / f"pg_xact/{segment:04X}", SEGMENT_BYTES)
            late = SEGMENT_XIDS - 2500 if segment == SEGMENTS - 1 else 0  # so that a test can reach the next segment
            run(old.bin / "pg_resetwal", "-x", str((segment + 1) * SEGMENT_XIDS + late), old.pgdata)
            (current := old.pgdata / f"pg_xact/{segment + 1:04X}").write_bytes(bytes(SEGMENT_BYTES if late else 8192))
            give_to_services(current)
            old.start()
        old.stop()
        put(cluster, timeline, subprocess.run(["tar", "-c", "-C", old.pgdata, "."], capture_output=True, check=True).stdout)
        old.start()
        start = cluster.timeline_detail(timeline)["last_record_lsn"]
        services.register_timeline(cluster.voters, cluster.tenant, timeline, cluster.major, start)
        yield cluster, timeline, old.query(READ)
    subprocess.run(["rm", "-rf", str(base)], check=True)


@pytest.fixture
def compute(imported, request) -> Iterator[Compute]:
    cluster, parent, _ = imported
    cluster.create_timeline(branch := TimelineId.generate(), ancestor=parent)
    settings = {"neon.fill_delay": getattr(request, "param", "-1"), "max_prepared_transactions": "2", "autovacuum": "off"}
    made = cluster.make_compute(f"c{branch}"[:9], branch, **settings)
    made.start()
    yield made
    made.kill_everything()


def absent(compute: Compute, slru: str = "pg_xact") -> set[int]:
    return {int(path.name, 16) for path in (compute.pgdata / slru).iterdir() if not path.stat().st_size}


def restart(compute: Compute) -> None:
    compute.kill_everything()
    compute.wipe()
    compute.start()


def test_sessions_that_meet_old_transactions_at_once_read_what_stock_reads(imported, compute):
    assert absent(compute) >= {1, 2, 3, 4}
    assert [count for _, count, _ in imported[2]] == [34 * 400] * SEGMENTS
    with ThreadPoolExecutor(6) as threads:
        assert list(threads.map(compute.query, [READ] * 6)) == [imported[2]] * 6
    assert not absent(compute) and not list(compute.pgdata.glob("neon.xact.*"))


@pytest.mark.parametrize("victim", ["hangs", "is gone"])
def test_a_pageserver_that_does_not_answer_costs_one_statement(compute, victim):
    pageserver = compute.cluster.pageserver
    with compute.connect() as session:
        assert session.execute(STATUS.format(1 * SEGMENT_XIDS)).fetchone() == ("committed",)
        session.execute("set statement_timeout = '500ms'" if victim == "hangs" else "set neon.pageserver_retry_timeout = 100")
        pageserver.popen.send_signal(signal.SIGSTOP) if victim == "hangs" else pageserver.kill()
        try:
            with pytest.raises(psycopg.errors.QueryCanceled if victim == "hangs" else psycopg.errors.ConnectionFailure):
                session.execute(STATUS.format(3 * SEGMENT_XIDS))
        finally:
            pageserver.popen.send_signal(signal.SIGCONT) if victim == "hangs" else pageserver.start()
            compute.cluster.wait_services()
        session.execute("reset all")
        assert session.execute(STATUS.format(3 * SEGMENT_XIDS)).fetchone() == ("committed",)


@pytest.mark.parametrize("compute", ["0"], indirect=True)
def test_the_worker_fetches_what_no_session_has_needed(imported, compute):
    wait_until(lambda: not absent(compute), "all segments")
    assert compute.query(READ) == imported[2]


def test_the_segment_of_a_prepared_transaction_is_never_left_out(imported, compute):
    """Its commit writes there, in a critical section."""
    compute.query("begin; insert into t values (9, 9); prepare transaction 'p'")
    compute.query(USE_XIDS)
    compute.query("create table later ()")
    restart(compute)
    assert (compute.pgdata / f"pg_xact/{SEGMENTS + 1:04X}").exists()
    assert absent(compute) - {0} == set(range(1, SEGMENTS))
    compute.query("commit prepared 'p'")
    restart(compute)
    assert compute.query(READ) == [*imported[2], (9, 1, 9)]


def freeze(compute: Compute) -> None:
    compute.query("alter database template0 allow_connections true")
    for (database,) in compute.query("select datname from pg_database"):
        with compute.connect(dbname=database) as session:
            session.execute("vacuum freeze")
    compute.query("create table later ()")  # its commit waits until a quorum has the truncation


def test_vacuum_truncates_segments_that_were_never_fetched(compute):
    compute.query("drop table t")
    freeze(compute)
    for _ in range(2):
        assert compute.query("select pg_ls_dir('pg_xact')") == [(f"{SEGMENTS:04X}",)]
        restart(compute)


OTHER_SLRUS = ("pg_multixact/offsets", "pg_multixact/members", "pg_commit_ts")
SHARE = "do $$ begin for i in 1..135000 loop perform from shops for key share; commit; end loop; end $$"
READ_OTHERS = """select m, array(select x::text from pg_get_multixact_members(m::text::xid) x),
    pg_xact_commit_timestamp((m + 1000)::text::xid) from generate_series(1, 134000, 97) m"""


def test_old_multixacts_and_commit_timestamps_are_those_that_the_server_wrote(imported):
    cluster, _, _ = imported
    compute = cluster.make_compute("others", track_commit_timestamp="on", autovacuum="off", max_prepared_transactions="2")
    compute.start()
    compute.query("create table shops as select 1 as id")
    with compute.connect() as holder, compute.connect() as session:
        holder.execute("begin; select from shops for key share")
        session.execute("set synchronous_commit = off")
        session.execute(SHARE)
        holder.execute("prepare transaction 'oldest'")
    written = compute.query(READ_OTHERS)
    assert all(len(members) == 2 and time for _, members, time in written)
    restart(compute)
    assert [absent(compute, slru) for slru in OTHER_SLRUS] == [
        {1, 2, 3} if installed_major() >= 19 else {1},
        set(range(5)),
        set(),
    ]
    compute.query("commit prepared 'oldest'")  # this writes a commit timestamp into the first segment
    restart(compute)
    assert absent(compute, "pg_commit_ts") == set(range(5))
    assert compute.query(READ_OTHERS) == written
    assert not any(absent(compute, slru) for slru in OTHER_SLRUS)
    restart(compute)
    freeze(compute)
    for _ in range(2):
        assert [len(list((compute.pgdata / slru).iterdir())) for slru in OTHER_SLRUS] == [1, 1, 1]
        restart(compute)
    compute.kill_everything()
