"""SQL on a compute with an empty disk, on data that was just written, against the pageserver of release 0.2.0.

Run as root: ``python -m tests.benchmarks.bench_recent_reads [--scale 50] [--update-seconds 45]``

The client connects to the compute directly. Tenant settings are the defaults, so compaction runs when it likes.
"""

import argparse
import copy
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg

from neon_services.ground.ids import TenantId, TimelineId
from tests.benchmarks import pgbench
from tests.benchmarks.bench_cold_reads import cold_stock, seconds
from tests.benchmarks.stock import StockServer
from tests.benchmarks.table import row
from tests.benchmarks.with_baseline import BASELINE, cluster_of, pageserver_cpu_s, wait_for_ingest
from tests.support.cluster import Cluster, Compute, make_directory

_SCAN = "select sum(abalance) from pgbench_accounts"


def wake(compute: Compute) -> None:
    """A new compute on an empty disk."""
    compute.kill_everything()
    compute.wipe()
    compute.start()


def random_rows(scale: int) -> str:
    chosen = random.Random(scale).choices(range(1, 100_000 * scale + 1), k=5000)
    return f"select sum(abalance) from unnest(array{chosen}) as k join pgbench_accounts on aid = k"


def basebackup_ms(cluster: Cluster, lsn: str) -> float:
    times = []
    with psycopg.connect(host="127.0.0.1", port=cluster.ps_pg_port, user="bench", sslmode="disable", autocommit=True) as client:
        for _ in range(5):
            begun = time.perf_counter()
            with client.cursor().copy(f"basebackup {cluster.tenant} {cluster.timeline} {lsn} --gzip") as chunks:
                assert sum(map(len, chunks))
            times.append((time.perf_counter() - begun) * 1000)
    return statistics.median(times)


def after_wakes(when: str, compute: Compute, scale: int) -> dict[str, float]:
    cluster, figures = compute.cluster, {}
    wait_for_ingest(compute)
    figures[f"{when}: gzip basebackup, ms"] = basebackup_ms(cluster, cluster.timeline_detail()["last_record_lsn"])
    wake(compute)
    figures[f"{when}: 5,000 random rows, s"] = seconds(compute.port, random_rows(scale))[0]
    wake(compute)
    used = pageserver_cpu_s(cluster)
    cold = figures[f"{when}: scan, s"] = seconds(compute.port, _SCAN)[0]
    figures[f"{when}: pageserver CPU for that, s"] = pageserver_cpu_s(cluster) - used
    figures[f"{when}: scan / warm scan"] = cold / min(seconds(compute.port, _SCAN)[0] for _ in range(3))
    wake(compute)
    figures[f"{when}: pgbench -S -c 4 for 5 s, tps"] = pgbench.tps(cluster.major, compute.port, ["-S", "-c", "4"], 5)
    return figures


def beside_bulk_update(compute: Compute) -> dict[str, float]:
    """Another tenant of the same pageserver wakes and scans a table of 13 MB."""
    other = copy.copy(compute.cluster)  # the same processes, and the same list of computes to end
    other.tenant, other.timeline = TenantId.generate(), TimelineId.generate()
    other.attach_tenant()
    other.create_timeline(other.timeline)
    neighbour = other.make_compute("neighbour")
    neighbour.start()
    pgbench.load(other.major, neighbour.port, 1)

    def wake_and_scan() -> float:
        begun = time.perf_counter()
        wake(neighbour)
        neighbour.query(_SCAN)
        return time.perf_counter() - begun

    alone, beside = statistics.median(wake_and_scan() for _ in range(3)), []
    with ThreadPoolExecutor(1) as thread:
        update = thread.submit(compute.query, "update pgbench_accounts set abalance = abalance + 1")
        while not beside or not update.done():
            beside.append(wake_and_scan())
        update.result()
    return {"neighbour's wake and scan, s": alone, "the slowest beside a bulk UPDATE / alone": max(beside) / alone}


def measure(cluster: Cluster, scale: int, update_seconds: int) -> dict[str, float]:
    compute = cluster.make_compute(shared_buffers="128MB", max_wal_size="4GB")
    compute.start()
    pgbench.load(cluster.major, compute.port, scale)
    figures = after_wakes("after loading", compute, scale)
    pgbench.tps(cluster.major, compute.port, ["-N", "-c", "4"], update_seconds)
    return figures | after_wakes("after updates", compute, scale) | beside_bulk_update(compute)


def stock_random_rows_s(cluster: Cluster, scale: int) -> float:
    make_directory(cluster.base / "stock")
    stock = StockServer(cluster.base / "stock" / "server", cluster.major)
    try:
        stock.initialise()
        stock.start()
        pgbench.load(cluster.major, stock.port, scale)
        cold_stock(stock)
        return seconds(stock.port, random_rows(scale))[0]
    finally:
        stock.destroy()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=50, help="of pgbench (default 50: 650 MB)")
    parser.add_argument("--update-seconds", type=int, default=45)
    options = parser.parse_args()
    with cluster_of(None) as cluster:
        stock_s = stock_random_rows_s(cluster, options.scale)
        ours = measure(cluster, options.scale, options.update_seconds)
    with cluster_of(BASELINE) as cluster:
        baseline = measure(cluster, options.scale, options.update_seconds)
    targets = {"basebackup": "<= 0.25 x", "warm scan": "<= 5", "bulk UPDATE": "<= 2"}
    targets["random rows"] = f"<= 1.5 x stock with a cold cache, {stock_s:.2f} s"
    for what, figure in ours.items():
        target = next((text for word, text in targets.items() if word in what), "(stated)")
        ratio = f" = {figure / baseline[what]:.2f} x" if baseline[what] else ""  # CPU time comes in ticks
        row(what, f"{figure:,.2f} / {baseline[what]:,.2f}{ratio}", target)


if __name__ == "__main__":
    main()
