"""How fast a pageserver takes a backlog of WAL into compacted layers, against a stock standby that replays the same work.

Run as root: ``python -m tests.benchmarks.bench_sustained_ingest [--scale 50] [--seconds 45] [--times 3]``

Each is paused while its primary writes, so that the two do not compete for the CPUs and the disk. The time ends when all
WAL is flushed and compaction has nothing left to do, or when the standby has replayed all and made a restartpoint. Stock
Postgres writes full-page images, so the ratio compares seconds and not bytes.
"""

import argparse
import contextlib
import os
import signal
import statistics
import time
from collections.abc import Callable, Iterator

from tests.benchmarks import pgbench
from tests.benchmarks.pageserver_work import checkpoint, wait_for_ingest
from tests.benchmarks.table import row
from tests.support.cluster import Compute, installed_major, temporary_cluster, wait_until
from tests.support.stock_server import StockServer, with_standby

# A session does not keep the last page that it fetched, so that is one of a table that the workloads do not need.
READ_CATALOGS = """create extension pg_prewarm;
select pg_prewarm(oid, 'read', fork) from pg_class, unnest('{main,fsm,vm}'::text[]) fork
where pg_relation_size(oid, fork) > 0 order by relname = 'sql_parts'"""
SETTINGS = {"max_replication_write_lag": "-1", "autovacuum": "off", "max_wal_size": "16GB"}


Server = Compute | StockServer
Write = Callable[[Server], object]


@contextlib.contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
        os.sync()
    finally:
        os.kill(pid, signal.SIGCONT)


def ingest(compute: Compute, write: Write) -> tuple[float, float]:
    """MB of WAL, and seconds."""
    start_lsn = wait_for_ingest(compute)
    with paused(compute.cluster.pageserver.popen.pid):
        write(compute)
    begun = time.perf_counter()
    megabytes = (wait_for_ingest(compute) - start_lsn) / 1e6
    checkpoint(compute, "compact=true")
    return megabytes, time.perf_counter() - begun


def replay(primary: StockServer, standby: StockServer, write: Write) -> float:
    """Seconds. The standby receives the WAL while it is paused, as the safekeeper does."""
    ((startup,),) = standby.query("select pid from pg_stat_activity where backend_type = 'startup'")
    with paused(startup):
        write(primary)
        primary.query("checkpoint")  # a restartpoint needs its record
    begun, ((end,),) = time.perf_counter(), primary.query("select pg_current_wal_flush_lsn()")
    wait_until(lambda: standby.query(f"select pg_last_wal_replay_lsn() >= '{end}'") == [(True,)], "replay", 600)
    standby.query("checkpoint")
    return time.perf_counter() - begun


def measure(workloads: dict[str, Write]) -> dict[str, tuple[float, float, float]]:
    """On new servers, one workload after the other: MB of our WAL, our seconds, and the standby's."""
    with temporary_cluster("neon-bench-", safekeepers=1, safekeeper_options=()) as cluster, contextlib.ExitStack() as stack:
        patience = dict.fromkeys(("walreceiver_connect_timeout", "lagging_wal_timeout"), "1h")  # the pause is no fault
        cluster.ask_pageserver("PATCH", "/v1/tenant/config", {"tenant_id": str(cluster.tenant), **patience})
        compute = cluster.make_compute(**SETTINGS)
        compute.start()
        compute.query(READ_CATALOGS)  # from here on it needs no page of the pageserver
        primary, standby = stack.enter_context(
            with_standby(cluster.base, cluster.major, autovacuum="off", wal_keep_size="16GB")
        )
        return {name: (*ingest(compute, write), replay(primary, standby, write)) for name, write in workloads.items()}


def measure_all(scale: int, seconds: int) -> dict[str, tuple[float, float, float]]:
    def load_and_run(server: Server) -> None:
        pgbench.load(installed_major(), server.port, scale)
        pgbench.tps(installed_major(), server.port, ["-N", "-c", "4"], seconds)

    update = f"update pgbench_accounts set abalance = 1 where aid <= {scale * 40_000}"
    text = "select string_agg(md5(n || '.' || part), '') from generate_series(1, 8) part"
    insert = f"create table texts as select n, ({text}) from generate_series(1, {scale * 50_000}) n"
    found = measure({"pgbench's load and transactions": load_and_run, "UPDATE": lambda server: server.query(update)})
    # on its own, or its compaction would also pay for what the others have left
    return found | measure({"inserts of random text": lambda server: server.query(insert)})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=50, help="of pgbench (default 50: 0.6 to 0.8 GB of WAL for each workload)")
    parser.add_argument("--seconds", type=int, default=45, help="of pgbench's simple updates after the load")
    parser.add_argument("--times", type=int, default=3, help="runs, of which the median counts")
    options = parser.parse_args()
    runs = [measure_all(options.scale, options.seconds) for _ in range(options.times)]
    for workload in runs[0]:
        megabytes, ours, stock = map(statistics.median, zip(*(run[workload] for run in runs), strict=True))
        figure = f"{ours / stock:.2f}  ({ours:.1f} / {stock:.1f} s; ours {megabytes / ours:.0f} MB/s)"
        row(f"{megabytes:,.0f} MB of WAL from {workload}: ingest / standby", figure, ">= 100 MB/s")


if __name__ == "__main__":
    main()
