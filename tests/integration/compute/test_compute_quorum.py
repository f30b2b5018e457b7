"""While no quorum of safekeepers answers, nobody outside a compute hears of what it commits."""

import contextlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from neon_services.ground.ids import TimelineId
from tests.harness.waiting import is_running
from tests.integration.compute.support import built_with
from tests.support.cluster import PASSWORD, USER, Cluster, Compute, wait_until
from tests.support.compute_fixture import SUPERUSER, Database, run, running_stock

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster]

UNHEARD_S = 2.0  # how long nothing must come; without the wait it comes in milliseconds
TIMEOUT_S = 3  # enough to reach the wait for the quorum on a busy machine


@pytest.fixture
def compute(cluster: Cluster) -> Iterator[Compute]:
    """A compute on a branch of its own."""
    timeline = TimelineId.generate()
    cluster.create_timeline(timeline, ancestor=cluster.timeline)
    name = f"c{str(timeline)[:8]}"
    settings = {"wal_level": "logical", "max_prepared_transactions": "5"}
    settings["synchronous_commit"] = "local"  # without a standby, but durable
    made = cluster.make_compute(name, timeline, **settings)
    made.start()
    yield made
    made.kill_everything()
    made.wipe()


@pytest.fixture
def stock(cluster: Cluster, compute: Compute) -> Iterator[Database]:
    """An ordinary Postgres at the other end of a subscription."""
    with running_stock(cluster.base / f"stock-{compute.name}") as made:
        yield made


@contextlib.contextmanager
def no_quorum(cluster: Cluster) -> Iterator[None]:
    """All safekeepers are gone for a while."""
    for safekeeper in cluster.safekeepers:
        safekeeper.process.kill()
    try:
        yield
    finally:
        for safekeeper in cluster.safekeepers:
            safekeeper.process.start()
        cluster.wait_services()


class Statement(threading.Thread):
    """One statement in a session of its own."""

    def __init__(self, compute: Compute, sql: str, before: str = "select 1") -> None:
        super().__init__(daemon=True)
        self.session = compute.connect()
        self.session.execute(before)  # type: ignore[call-overload]
        self.pid = self.session.info.backend_pid
        self._sql = sql
        self.rows: list[Any] | None = None
        self.error: psycopg.Error | None = None
        self.start()

    def run(self) -> None:
        try:
            cursor = self.session.execute(self._sql)  # type: ignore[call-overload]
            self.rows = cursor.fetchall() if cursor.description else []
        except psycopg.Error as error:
            self.error = error

    def unanswered(self) -> bool:
        """Whether it still waits after a while."""
        self.join(UNHEARD_S)
        return self.is_alive()


def wait_for_quorum(compute: Compute, *statements: Statement) -> None:
    """Until all of them wait for the quorum."""
    query = "select pid from pg_stat_activity where wait_event = 'SyncRep'"

    def found() -> bool:
        waiting = {pid for (pid,) in compute.query(query)}
        answered = [(statement.rows, statement.error) for statement in statements if not statement.is_alive()]
        assert not answered, answered
        return waiting >= {statement.pid for statement in statements}

    wait_until(found, "the statements to wait for the quorum", 20)


def test_no_client_takes_the_place_of_the_quorum(cluster: Cluster, compute: Compute) -> None:
    """Clients with the walproposer's name, there before it is, do not acknowledge commits."""
    compute.query("create table t (i int)")
    compute.kill_everything()
    receive = f"{cluster.binary('pg_receivewal')} -h 127.0.0.1 -p {compute.port} -U {SUPERUSER} --synchronous --no-loop"
    clients = []
    for number in range(8):
        directory = cluster.base / f"received-{number}"
        script = f"mkdir {directory}; for i in $(seq 2000); do {receive} -D {directory}; sleep 0.02; done"
        clients.append(
            subprocess.Popen(
                ["sh", "-c", script], user=USER, group=USER, extra_groups=[], start_new_session=True,
                env={"PGAPPNAME": "walproposer", "PGPASSWORD": PASSWORD, "PATH": "/usr/bin:/bin"},
                stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            )
        )  # fmt: skip
    try:
        compute.start()
        query = "select count(*) filter (where sync_priority > 0), count(*) > 4 from pg_stat_replication"
        wait_until(lambda: compute.query(query)[0][1], "the clients to be connected", 30)
        assert compute.query(query) == [(1, True)]
        with no_quorum(cluster):
            compute.query("select pg_reload_conf()")
            insert = Statement(compute, "insert into t values (1)")
            assert insert.unanswered(), "a commit was acknowledged without a safekeeper"
            assert compute.query(query) == [(1, True)]
        insert.join(60)
        assert insert.error is None and compute.query("select * from t") == [(1,)]
    finally:
        for client in clients:
            os.killpg(client.pid, signal.SIGKILL)
            client.wait(10)


def test_a_cancelled_commit_is_neither_acknowledged_nor_seen(cluster: Cluster, compute: Compute) -> None:
    """A timeout, a cancel request and the end of the session come while the commit waits: it goes on waiting."""
    compute.query("create table t (what text)")
    compute.query("begin; insert into t values ('prepared'); prepare transaction 'p'")
    with no_quorum(cluster):
        timed_out = Statement(compute, "insert into t values ('timed out')", f"set statement_timeout = '{TIMEOUT_S}s'")
        cancelled = Statement(compute, "insert into t values ('cancelled')")
        prepared = Statement(compute, "commit prepared 'p'")
        terminated = Statement(compute, "insert into t values ('terminated')")
        wait_for_quorum(compute, timed_out, cancelled, prepared, terminated)
        compute.query(f"select pg_cancel_backend({cancelled.pid}), pg_cancel_backend({prepared.pid})")
        compute.query(f"select pg_terminate_backend({terminated.pid})")
        timed_out.join(TIMEOUT_S)
        assert all(statement.unanswered() for statement in (timed_out, cancelled, prepared, terminated))
        assert compute.query("select * from t") == []
    for statement in (timed_out, cancelled, prepared, terminated):
        statement.join(60)
        assert not statement.is_alive()
    assert (timed_out.error, cancelled.error, prepared.error) == (None, None, None)
    assert compute.query("select count(*) from t") == [(4,)]
    with pytest.raises(psycopg.OperationalError):
        terminated.session.execute("select 1")


@pytest.mark.long
def test_a_lone_commit_after_a_crowd_is_answered(cluster: Cluster, compute: Compute) -> None:
    """The walsender has seen 40 commits at once, so it keeps the next one for others that never come."""
    compute.query("create table t (i int)")
    with no_quorum(cluster):
        crowd = [Statement(compute, f"insert into t values ({i})") for i in range(40)]
        wait_for_quorum(compute, *crowd)
    for statement in crowd:
        statement.join()
    lone = Statement(compute, "insert into t values (40)")
    assert not lone.unanswered()
    assert [statement.error for statement in (*crowd, lone)] == [None] * 41
    assert compute.query("select count(distinct i) from t") == [(41,)]


def test_a_commit_that_escapes_the_guard_ends_the_server_instead_of_being_acknowledged(cluster: Cluster) -> None:
    libraries = built_with(cluster, [("commit/commit.c", "\tsigaddset(&signals, SIGINT);\n", "")])
    cluster.create_timeline(timeline := TimelineId.generate(), ancestor=cluster.timeline)
    compute = cluster.make_compute("planted", timeline)
    compute.process.environment["NEON_LIB_DIR"] = str(libraries)
    compute.start()
    compute.query("create table t (i int)")
    with no_quorum(cluster):
        insert = Statement(compute, "insert into t values (1)")
        wait_for_quorum(compute, insert)
        os.kill(insert.pid, signal.SIGINT)
        insert.join(60)
        assert insert.rows is None and 'invariant of library "neon" is violated' in str(insert.error)
        compute.kill_everything()


def test_a_publication_sends_what_a_quorum_has(cluster: Cluster, compute: Compute, stock: Database) -> None:
    """A subscriber, the SQL functions and pg_receivewal are told of a commit after the quorum."""
    compute.query("create table t (i int primary key)")
    compute.query("insert into t values (1)")
    compute.query("create publication p for table t")
    compute.query("select pg_create_logical_replication_slot('by_sql', 'test_decoding')")
    stock.query("create table t (i int primary key)")
    stock.query(f"create subscription s connection '{compute.connstr}' publication p")
    wait_until(lambda: stock.query("select i from t") == [(1,)], "the first row", 30)
    ready = "select srsubstate::text from pg_subscription_rel"
    wait_until(lambda: stock.query(ready) == [("r",)], "the subscription to follow", 30)
    received = cluster.base / "received"
    run("mkdir", received)
    receiver = subprocess.Popen(
        [cluster.binary("pg_receivewal"), "-d", compute.connstr, "-D", str(received), "--synchronous"],
        user=USER, group=USER, extra_groups=[], stderr=subprocess.DEVNULL,
    )  # fmt: skip
    marker = b"told too early"

    def in_received() -> bool:
        return any(marker in path.read_bytes() for path in received.iterdir())

    try:
        wait_until(lambda: any(received.iterdir()), "pg_receivewal to stream", 30)
        with no_quorum(cluster):
            insert = Statement(compute, f"insert into t select 2 from pg_logical_emit_message(true, 'm', '{marker.decode()}')")
            wait_for_quorum(compute, insert)
            peek = Statement(compute, "select data from pg_logical_slot_peek_changes('by_sql', null, null) where data ~ '2$'")
            assert insert.unanswered()
            assert stock.query("select i from t") == [(1,)], "the subscriber has a row that no quorum has"
            assert not in_received()
            assert peek.is_alive(), f"a session was told {peek.rows}"
        insert.join(60)
        peek.join(60)
        assert peek.rows == [("table public.t: INSERT: i[integer]:2",)]
        wait_until(lambda: stock.query("select i from t order by 1") == [(1,), (2,)], "the second row", 30)
        wait_until(in_received, "pg_receivewal to get it, too", 30)
        assert compute.process.stop(timeout=20) == 0, "a clean stop waits for those who listen, and no longer"
    finally:
        receiver.kill()
        receiver.wait(10)


def subscribe(compute: Compute, stock: Database, options: str = "two_phase = false") -> None:
    """The compute follows table t of the stock server."""
    for database in (stock, compute):
        database.query("create table t (i int primary key)")
    stock.query("create publication p for table t")
    connection = f"host=127.0.0.1 port={stock.port} user={SUPERUSER} dbname=postgres"
    compute.query(f"create subscription s connection '{connection}' publication p with ({options})")
    ready = "select srsubstate::text from pg_subscription_rel join pg_subscription on subtwophasestate <> 'p'"
    wait_until(lambda: compute.query(ready) == [("r",)], "the subscription to follow", 30)


def waiting_worker(compute: Compute) -> int:
    """The pid of the subscription's worker, when it waits for the quorum."""
    query = "select pid from pg_stat_activity where wait_event = 'SyncRep'"
    ((pid,),) = wait_until(lambda: compute.query(query), "the subscription to wait for the quorum", 20)
    return pid


def assert_unconfirmed(stock: Database, lsn: str) -> None:
    """For a while, the publisher keeps what it wrote after this position."""
    confirmed = f"select confirmed_flush_lsn > '{lsn}' from pg_replication_slots where slot_name = 's'"
    deadline = time.monotonic() + UNHEARD_S
    while time.monotonic() < deadline:
        assert stock.query(confirmed) == [(False,)], "the publisher takes rows for delivered that no quorum has"


@pytest.mark.parametrize("postmaster_first", [False, True], ids=["power cut", "postmaster killed"])
def test_a_subscription_confirms_what_a_quorum_has(
    postmaster_first: bool, cluster: Cluster, compute: Compute, stock: Database
) -> None:
    """Rows that a publisher counts as delivered are there after the compute is lost."""
    subscribe(compute, stock)
    with no_quorum(cluster):
        ((before,),) = stock.query("select pg_current_wal_lsn()")
        for number in range(100):
            stock.query(f"insert into t values ({number})")
        worker = waiting_worker(compute)
        assert_unconfirmed(stock, before)
        if postmaster_first:
            os.kill(compute.process.popen.pid, signal.SIGSTOP)  # compute_ctl would race to kill the worker
            os.kill(int((compute.pgdata / "postmaster.pid").read_text().split()[0]), signal.SIGKILL)
            wait_until(lambda: not is_running(worker), "the worker to notice", 20)
            assert_unconfirmed(stock, before)
        compute.kill_everything()
        compute.wipe()
    compute.start()
    wait_until(lambda: compute.query("select count(*) from t") == [(100,)], "all rows", 60)


@pytest.mark.parametrize("interrupt", ["pg_cancel_backend", "pg_terminate_backend"])
def test_two_phase_subscription_is_interrupted(interrupt: str, cluster: Cluster, compute: Compute, stock: Database) -> None:
    """Its worker gives up the wait of COMMIT PREPARED, and still confirms nothing before the quorum."""
    stock.query("alter system set max_prepared_transactions = 1")
    stock.stop("fast")
    stock.start()
    compute.query("alter system set wal_retrieve_retry_interval = '100ms'")
    compute.query("select pg_reload_conf()")
    subscribe(compute, stock, "two_phase = true")
    stock.query("begin; insert into t values (1); prepare transaction 'p'")
    wait_until(lambda: compute.query("select gid from pg_prepared_xacts"), "the prepared transaction", 30)
    idle = "select wait_event from pg_stat_activity join pg_stat_subscription using (pid)"
    wait_until(lambda: compute.query(idle) == [("LogicalApplyMain",)], "the quorum to have it", 30)
    with no_quorum(cluster):
        ((before,),) = stock.query("select pg_current_wal_lsn()")
        stock.query("commit prepared 'p'")
        compute.query(f"select {interrupt}({waiting_worker(compute)})")
        assert_unconfirmed(stock, before)
        compute.kill_everything()
        compute.wipe()
    compute.start()
    wait_until(lambda: compute.query("select i from t") == [(1,)], "the row", 60)
