"""How fast a pageserver takes WAL from a safekeeper into compacted layers, against the pageserver of release 0.2.0.

Run as root: ``python -m tests.benchmarks.bench_sustained_ingest [--scale 50] [--seconds 45] [--times 3]``

The pageserver is paused while Postgres writes, so that the two do not compete for the CPUs and the disk. The time ends when
all WAL is flushed and compaction has nothing left to do.
"""

import argparse
import contextlib
import os
import signal
import statistics
import time
from collections.abc import Callable, Iterator

from tests.benchmarks import pgbench
from tests.benchmarks.table import row
from tests.benchmarks.with_baseline import BASELINE, checkpoint, cluster_of, wait_for_ingest
from tests.support.cluster import Compute

# A session does not keep the last page that it fetched, so that is one of a table that the workloads do not need.
_READ_CATALOGS = """create extension pg_prewarm;
select pg_prewarm(oid, 'read', fork) from pg_class, unnest('{main,fsm,vm}'::text[]) fork
where pg_relation_size(oid, fork) > 0 order by relname = 'sql_parts'"""
_SETTINGS = {"max_replication_write_lag": "-1", "autovacuum": "off", "max_wal_size": "16GB"}


def catch_up(compute: Compute, write: Callable[[], object]) -> tuple[float, float]:
    """MB of WAL, and MB a second."""
    pageserver, start_lsn = compute.cluster.pageserver.popen, wait_for_ingest(compute)
    pageserver.send_signal(signal.SIGSTOP)
    try:
        write()
        os.sync()
    finally:
        pageserver.send_signal(signal.SIGCONT)
    begun = time.perf_counter()
    megabytes = (wait_for_ingest(compute) - start_lsn) / 1e6
    checkpoint(compute, "compact=true")
    return megabytes, megabytes / (time.perf_counter() - begun)


@contextlib.contextmanager
def fresh_compute(commit: str | None) -> Iterator[Compute]:
    with cluster_of(commit) as cluster:
        patience = dict.fromkeys(("walreceiver_connect_timeout", "lagging_wal_timeout"), "1h")  # the pause is no fault
        cluster.ask_pageserver("PATCH", "/v1/tenant/config", {"tenant_id": str(cluster.tenant), **patience})
        compute = cluster.make_compute(**_SETTINGS)
        compute.start()
        compute.query(_READ_CATALOGS)  # from here on it needs no page of the pageserver
        yield compute


def measure(commit: str | None, scale: int, seconds: int) -> dict[str, tuple[float, float]]:
    with fresh_compute(commit) as compute:

        def load_and_run() -> None:
            pgbench.load(compute.cluster.major, compute.port, scale)
            pgbench.tps(compute.cluster.major, compute.port, ["-N", "-c", "4"], seconds)

        update = f"update pgbench_accounts set abalance = 1 where aid <= {scale * 40_000}"
        rates = {
            "pgbench's load and transactions": catch_up(compute, load_and_run),
            "UPDATE": catch_up(compute, lambda: compute.query(update)),
        }
    with fresh_compute(commit) as compute:  # or its compaction would also pay for what the others have left
        text = "select string_agg(md5(n || '.' || part), '') from generate_series(1, 8) part"
        insert = f"create table texts as select n, ({text}) from generate_series(1, {scale * 50_000}) n"
        return rates | {"inserts of random text": catch_up(compute, lambda: compute.query(insert))}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=50, help="of pgbench (default 50: 0.6 to 0.8 GB of WAL for each workload)")
    parser.add_argument("--seconds", type=int, default=45, help="of pgbench's simple updates after the load")
    parser.add_argument("--times", type=int, default=3, help="our runs, of which the median counts; the baseline has one")
    options = parser.parse_args()
    ours = [measure(None, options.scale, options.seconds) for _ in range(options.times)]
    for workload, (megabytes, baseline) in measure(BASELINE, options.scale, options.seconds).items():
        rates = [run[workload][1] for run in ours]
        rate = statistics.median(rates)
        figure = f"{rate:.0f} ({min(rates):.0f} to {max(rates):.0f}) / {baseline:.0f} MB/s = {rate / baseline:.2f} x"
        row(f"ingest with compaction, {megabytes:,.0f} MB of WAL from {workload}", figure, ">= 100 MB/s")


if __name__ == "__main__":
    main()
