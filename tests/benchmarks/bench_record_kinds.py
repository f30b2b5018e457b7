"""The pageserver's CPU time for each kind of WAL record that an application can repeat, against the backend that wrote it.

Run as root: ``python -m tests.benchmarks.bench_record_kinds [--seconds 2] [WORD ...]``

One session repeats the cheapest SQL that writes the record, in a loop on the server where Postgres allows that. Postgres's time
is that of the backend and the checkpointer. The second ratio adds the pageserver's flush to a layer file, which mostly runs on
other threads. Neither includes compaction.
The kinds follow the resource managers in Postgres's ``rmgrlist.h``. Those that only an operator writes have no row:
tablespaces, changed settings, backups, restore points and WAL switches.
"""

import argparse
import contextlib
import time
from dataclasses import dataclass

from tests.benchmarks.pageserver_work import checkpoint, pageserver_cpu_s, processor_s, wait_for_ingest
from tests.benchmarks.table import row
from tests.support.cluster import Compute, temporary_cluster

SETTINGS = {"autovacuum": "off", "max_prepared_transactions": "2", "max_wal_size": "16GB", "max_replication_write_lag": "-1"}
SCHEMA = """
create table counters (id int primary key, n int); insert into counters select g, 0 from generate_series(1, 1000) g;
create table shops (id int primary key); insert into shops values (1);
create table log (n int); create table a (); create table b (); create table c (); create table d ();
create sequence ids; create extension bloom;
create table by_btree (n int); create index on by_btree (n);
create table by_hash (n int); create index on by_hash using hash (n);
create table by_gin (n int[]); create index on by_gin using gin (n) with (fastupdate = off);
create table by_gist (n point); create index on by_gist using gist (n);
create table by_spgist (n point); create index on by_spgist using spgist (n);
create table by_brin (n int); create index on by_brin using brin (n);
create table by_bloom (n int); create index on by_bloom using bloom (n);
select pg_replication_origin_create('source')
"""
UPDATE = "update counters set n = n + 1 where id = i % 1000 + 1"
SAVEPOINT = "begin {}; exception when others then null; end"
SHARE = "perform from shops for key share"
REPLICATED = "perform pg_replication_origin_xact_setup('0/1'::pg_lsn + txid_current(), now())"
HOLD_SHARE = "begin; select from shops for key share"


@dataclass(frozen=True)
class Kind:
    """A workload, and the records that it is about."""

    name: str
    statements: tuple[str, ...]  #: the session repeats these
    before: str = "select"
    holders: int = 0  #: how many other transactions share the lock of one row meanwhile


def loop(body: str, times: int = 2000) -> tuple[str]:
    return (f"do $$ begin for i in 1..{times} loop {body}; end loop; end $$",)


ENDS = [
    Kind("commit", loop("perform txid_current(); commit")),
    Kind("commit with a subtransaction", loop(SAVEPOINT.format(UPDATE) + "; commit")),
    Kind("assignment of subtransactions", loop(SAVEPOINT.format("insert into log values (i)"))),
]
MESSAGE = Kind("logical message", ("select count(pg_logical_emit_message(false, 'a', 'b')) from generate_series(1, 20000)",))
TEMPORARY = Kind("temporary table", loop("create temp table t (n int) on commit drop; commit", 100))
KINDS = [
    *ENDS,
    Kind("abort", loop("perform txid_current(); rollback")),
    Kind("abort of a subtransaction", loop(SAVEPOINT.format("insert into log values (i); raise 'no'"))),
    Kind("commit with invalidations", loop("grant select on a to public; commit", 500)),
    Kind("commit with an origin", loop(f"{REPLICATED}; commit"), before="select pg_replication_origin_session_setup('source')"),
    Kind("prepare, commit prepared", ("begin; insert into log values (1); prepare transaction 'p'", "commit prepared 'p'")),
    Kind("multixact of 2", loop(f"{SHARE}; commit"), holders=1),
    Kind("multixact of 50", loop(f"{SHARE}; commit"), holders=49),
    Kind("exclusive lock", loop("lock a; commit")),
    Kind("4 exclusive locks", loop("lock a, b, c, d; commit")),
    MESSAGE,
    Kind("sequence", ("select count(setval('ids', g)) from generate_series(1, 20000) g",)),
    TEMPORARY,
    Kind("create and drop a table", loop("create table t (n int); insert into t values (1); drop table t; commit", 100)),
    Kind("truncate to a new file", loop("insert into log values (1); truncate log; commit", 100)),
    Kind("truncate in place", loop("insert into log values (1); truncate log", 500)),
    Kind("vacuum", ("insert into log values (1); delete from log", "vacuum log")),
    Kind("relation map", ("vacuum full pg_shdescription",)),
    Kind("create and drop a database", ("create database t", "drop database t")),
    Kind("checkpoint", ("insert into log values (1)", "checkpoint")),
    Kind("heap insert", ("insert into log select generate_series(1, 10000)",)),
    Kind("heap update and pruning", loop(f"{UPDATE}; commit")),
    Kind("row lock", ("select count(*) from (select from counters for update) locked",)),
    Kind("page images", ("create index i on counters (n); drop index i",)),
    *(
        Kind(f"{method} insert", (f"insert into by_{method} select {value} from generate_series(1, 2000) g",))
        for method, value in {
            "btree": "g", "hash": "random() * 1e9", "gin": "array[g]", "gist": "point(random(), g)",
            "spgist": "point(random(), g)", "brin": "g", "bloom": "g",
        }.items()
    ),
]  # fmt: skip
SERVERS = [
    ({}, KINDS),
    ({"track_commit_timestamp": "on"}, ENDS),
    ({"wal_level": "logical"}, [*ENDS, MESSAGE, TEMPORARY]),
]


def measure(compute: Compute, kind: Kind, seconds: float) -> tuple[float, float, float]:
    """Return the CPU seconds of the pageserver's ingest, of its ingest and flush, and of Postgres."""
    with contextlib.ExitStack() as stack:
        for _ in range(kind.holders):
            stack.enter_context(compute.connect()).execute(HOLD_SHARE)
        session = stack.enter_context(compute.connect())
        session.execute(f"set synchronous_commit = off; {kind.before}")
        ((checkpointer,),) = compute.query("select pid from pg_stat_activity where backend_type = 'checkpointer'")
        writers = (session.info.backend_pid, checkpointer)
        checkpoint(compute, "compact=true")
        ours, postgres = pageserver_cpu_s(compute.cluster), sum(map(processor_s, writers))
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            for statement in kind.statements:
                session.execute(statement, prepare=False)
        postgres = sum(map(processor_s, writers)) - postgres
        compute.query("update counters set n = 0 where id = 1")  # a synchronous commit flushes all WAL before it
        wait_for_ingest(compute)
        ingest = pageserver_cpu_s(compute.cluster) - ours
        checkpoint(compute, "compact=false")
        return ingest, pageserver_cpu_s(compute.cluster) - ours, postgres


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=2, help="of each workload")
    parser.add_argument("words", nargs="*", default=[""], help="run only the rows whose names contain one of these")
    options = parser.parse_args()
    for settings, kinds in SERVERS:
        named = {", ".join([kind.name, *(f"{name} = {value}" for name, value in settings.items())]): kind for kind in kinds}
        if not (names := [name for name in named if any(word in name for word in options.words)]):
            continue
        with temporary_cluster("neon-bench-", safekeepers=1) as cluster:
            # a flush during a workload would count as its ingest
            cluster.ask_pageserver(
                "PATCH", "/v1/tenant/config", {"tenant_id": str(cluster.tenant), "checkpoint_distance": 1 << 30}
            )
            compute = cluster.make_compute(**SETTINGS, **settings)
            compute.start()
            compute.query(SCHEMA)
            for name in names:
                ingest, flushed, postgres = measure(compute, named[name], options.seconds)
                row(name, f"{ingest / postgres:.2f}  (with the flush {flushed / postgres:.2f}; of {postgres:.2f} s)", "< 1")


if __name__ == "__main__":
    main()
