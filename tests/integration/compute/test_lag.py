"""Sessions that write wait when safekeepers or pageservers cannot keep up, and go on by themselves; reads do not wait."""

import os
import shutil
import signal
import struct
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest

from neon_services.ground.lsn import format_lsn, parse_lsn
from tests.support.cluster import USER, Cluster, Compute, wait_until
from tests.support.compute_fixture import build_compute, running_source

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster]

LIMIT_MB = 16
LOAD = "insert into t select g, repeat('x', 1000) from generate_series(1, {rows}) g"


def inserted(compute: Compute) -> int:
    return parse_lsn(compute.query("select pg_current_wal_insert_lsn()::text")[0][0])


def quoted(statement: str) -> str:
    """As a literal of SQL."""
    return "'" + statement.replace("'", "''") + "'"


def throttled(compute: Compute) -> bool:
    """Whether the load waits in the library."""
    waiting = "select wait_event_type = 'Extension' from pg_stat_activity where query like 'insert into t%'"
    return compute.query(waiting) == [(True,)]


def test_wal_that_nobody_receives_is_bounded(cluster: Cluster) -> None:
    compute = cluster.make_compute("bounded", max_replication_write_lag=f"{LIMIT_MB}MB")
    compute.start()
    compute.query("create table t (id int, filler text)")
    before = inserted(compute)
    for safekeeper in cluster.safekeepers[:2]:
        safekeeper.process.kill()
    load = threading.Thread(target=compute.query, args=(LOAD.format(rows=60_000),))
    load.start()
    nearly = before + (LIMIT_MB - 1 << 20)
    wait_until(lambda: inserted(compute) > nearly and throttled(compute), "the load to be held back", 60)
    assert inserted(compute) < before + (LIMIT_MB + 4 << 20)
    assert compute.query("select count(*) from t") == [(0,)], "reads need no quorum"
    for safekeeper in cluster.safekeepers[:2]:
        safekeeper.process.start()
    load.join(120)
    assert not load.is_alive(), "the load did not go on by itself"
    assert compute.query("select count(*) from t") == [(60_000,)]

    cluster.pageserver.signal(signal.SIGSTOP)
    try:
        with compute.connect() as session:
            canceller = threading.Thread(target=lambda: (wait_until(lambda: throttled(compute), "it", 60), session.cancel()))
            canceller.start()
            with pytest.raises(psycopg.errors.QueryCanceled):
                session.execute(LOAD.format(rows=60_000))  # type: ignore[call-overload]
            canceller.join()
    finally:
        cluster.pageserver.signal(signal.SIGCONT)
    compute.query(LOAD.format(rows=60_000))
    compute.kill_everything()


def test_a_backlog_that_would_take_too_long_holds_writers_back(cluster: Cluster) -> None:
    """The pageserver seems slow here, because it gets only the first 2 MB of its backlog."""
    compute = cluster.make_compute("slow", **{"neon.max_ingest_backlog": "1ms"})
    compute.start()
    compute.query("drop table if exists t; create table t (id int, filler text); insert into t values (0)")

    def has_received(lsn: int) -> bool:
        return compute.query(f"select replay_lsn >= '{format_lsn(lsn)}' from pg_stat_replication") == [(True,)]

    with compute.connect() as session:
        session.execute(LOAD.format(rows=10))  # now the session has its catalogs
        cluster.pageserver.signal(signal.SIGSTOP)
        try:
            before = inserted(compute)
            session.execute(LOAD.format(rows=2_000))
            for safekeeper in cluster.safekeepers[:2]:
                safekeeper.process.kill()
            session.execute("begin; set local statement_timeout = '60s'")
            session.execute(LOAD.format(rows=20_000))  # a pageserver that is down is not slow
        finally:
            cluster.pageserver.signal(signal.SIGCONT)
        wait_until(lambda: has_received(before + (1 << 20)), "the pageserver to advance", 60)
        with ThreadPoolExecutor(1) as thread:
            load = thread.submit(session.execute, LOAD.format(rows=1))
            try:
                wait_until(lambda: load.done() or throttled(compute), "the insert to end or to wait", 60)
                assert not load.done()
            finally:
                for safekeeper in cluster.safekeepers[:2]:
                    safekeeper.process.start()
            load.result()
    compute.kill_everything()


WRITERS = {
    "insert": LOAD.format(rows=4_000),
    "message": "select count(pg_logical_emit_message(false, 'x', repeat('x', 1000))) from generate_series(1, 4000)",
    "function of that name": "select count(mine(false, 'x', repeat('x', 1000))) from generate_series(1, 4000)",
    "sequence": "select count(setval('numbers', g)) from generate_series(1, 40000) g",
    "large object": "select count(lo_put(17, 0, sha512(int4send(g)) || sha512(int4send(-g)) || sha512(int4send(g + 9999))))"
    " from generate_series(1, 6000) g",
    "locks": "select count(*) from (select from roomy for update) locked",
    "update into free space": "update roomy set id = id + 1",
    "delete": "delete from roomy where id % 3 = 0",
    "delete in a CTE": "with unread as (delete from roomy where id % 3 = 1) select",
    "merge": "explain analyze merge into roomy using (select) one on true when matched then delete",
}
#: Each writes little WAL, but a loop can repeat it without making any relation longer.
SMALL_WRITERS = [
    "grant select on t to public",
    "begin; lock t; commit",
    "notify a",
    "select pg_notify('a', 'b')",
    "select txid_current()",
]
#: What pg_dump and an operator need while the storage lags.
NEVER_HELD = [
    "begin; lock t in access share mode; commit",
    "alter system set neon.max_replication_flush_lag = '1MB'",
]


def test_what_pageservers_have_in_memory_only_is_bounded() -> None:
    """By the positions that the walproposer writes; here the test writes them. Everything that writes waits, SELECT or not."""
    base = Path(f"/tmp/neon-lag-library-{os.getpid()}")
    positions = base / "positions"
    with running_source(base) as (_, source, server):
        positions.write_bytes(struct.pack("=QQ", 0x100, 0))
        shutil.chown(positions, USER, USER)
        settings = {"neon.positions_file": str(positions), "neon.max_replication_flush_lag": "1TB"}
        compute = build_compute(base, "compute", source, server, **settings)
        compute.start()
        compute.query("create table t (id int, filler text)")
        compute.query(
            "create table roomy with (fillfactor = 40, autovacuum_enabled = off) as select generate_series(1, 150000) id"
        )
        compute.query("create sequence numbers")
        compute.query("select lo_create(17)")
        arguments = "boolean, text, text, flush boolean = false"  # the last one is read from Postgres 17 on
        compute.query(f"create function mine({arguments}) returns pg_lsn language internal as 'pg_logical_emit_message_text'")
        compute.query("alter system set neon.max_replication_flush_lag = '1MB'")
        for name, statement in WRITERS.items():
            lsn = parse_lsn(compute.query("select pg_current_wal_insert_lsn()::text")[0][0])
            positions.open("r+b").write(struct.pack("=QQ", lsn, 0))
            compute.query("select pg_reload_conf()")
            wait_until(lambda: compute.query("show neon.max_replication_flush_lag") == [("1MB",)], "the new limit", 10)
            load = threading.Thread(target=compute.query, args=(statement,))
            load.start()
            held = f"""select wait_event_type = 'Extension' and pg_current_wal_insert_lsn() > '{format_lsn(lsn + (1 << 20))}'
                from pg_stat_activity where query = {quoted(statement)}"""
            wait_until(lambda: compute.query(held) == [(True,)], f"the {name} to be held back", 30)  # noqa: B023
            assert compute.query("select count(*) >= 0 from t") == [(True,)], "reads do not wait"
            positions.open("r+b").write(struct.pack("=QQ", lsn + (1 << 40), 0))
            load.join(30)
            assert not load.is_alive(), f"the {name} does not go on"
        positions.open("r+b").write(struct.pack("=QQ", 0x100, 0))
        for statement in SMALL_WRITERS:
            with compute.connect() as session:
                session.execute("set statement_timeout = '300ms'")
                with pytest.raises(psycopg.errors.QueryCanceled):
                    session.execute(statement)
        with compute.connect() as session:
            session.execute("set statement_timeout = '30s'")
            for statement in NEVER_HELD:
                session.execute(statement)
        positions.open("r+b").write(struct.pack("=QQ", 1 << 40, 0))
        assert compute.query("select count(*) from t") == [(4_000,)]
        (plan,) = compute.query("explain (analyze, format json) delete from t")[0][0]
        assert plan["Plan"]["Plans"][0]["Actual Rows"] == 4_000
        compute.stop()
    subprocess.run(["rm", "-rf", str(base)], check=True)
