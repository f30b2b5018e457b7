"""SQL through the proxy right after a cold start, on data that was just written, against the pageserver of release 0.2.0.

Run as root: ``python -m tests.benchmarks.bench_recent_reads [--scale 50] [--update-seconds 45]``

Settings are those of ``make local``, so compaction runs when it likes.
"""

import argparse
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg

from neon_services.ground.auth import Scope
from tests.benchmarks import pgbench
from tests.benchmarks.bench_cold_reads import cold_stock
from tests.benchmarks.stock import StockServer
from tests.benchmarks.table import row
from tests.benchmarks.with_baseline import BASELINE, cluster_of, pageserver_cpu_s
from tests.support.cluster import make_directory
from tests.support.control_plane_support import Project, Whole

_SCAN = "select sum(abalance) from pgbench_accounts"
_ONE_BY_ONE = "set max_parallel_workers_per_gather = 0; set enable_hashjoin = off; set enable_mergejoin = off"
_IDLE_S = 1.0  # of the neighbour between two starts
_TIMES = 3  # of each short measurement, of which the median counts


class Endpoint:
    """Of a new project with pgbench's tables."""

    def __init__(self, whole: Whole, name: str, scale: int) -> None:
        self.whole, self.project = whole, Project(whole, name)
        self.uri = self.project.uri()
        self._path = f"{self.project.path}/endpoints/{self.project.endpoint()['id']}"
        pgbench.load(whole.major, self.uri, scale)

    def suspend(self) -> None:
        """The next connection gets a new compute on an empty disk."""
        self.project.api("POST", f"{self._path}/suspend")


def seconds(uri: str, sql: str) -> float:
    """The time that a new session needs for a statement."""
    with psycopg.connect(uri, autocommit=True) as session:
        session.execute(f"{_ONE_BY_ONE}; select 1 from pgbench_branches limit 1")
        begun = time.perf_counter()
        session.execute(sql)
        return time.perf_counter() - begun


def random_rows(scale: int, seed: int) -> str:
    chosen = random.Random(seed).choices(range(1, 100_000 * scale + 1), k=5000)
    return f"select sum(abalance) from unnest(array{chosen}) as k join pgbench_accounts on aid = k"


def basebackup_ms(endpoint: Endpoint) -> float:
    whole, times = endpoint.whole, []
    tenant, timeline = whole.branch_of(endpoint.project.path, endpoint.project.main)
    lsn = whole.ask_pageserver("GET", f"/v1/tenant/{tenant}/timeline/{timeline}")["last_record_lsn"]
    login = {"user": "bench", "password": whole.token(Scope.PAGESERVER_API), "sslmode": "disable"}
    with psycopg.connect(host="127.0.0.1", port=whole.ps_pg_port, autocommit=True, **login) as client:
        for _ in range(3 * _TIMES):
            begun = time.perf_counter()
            with client.cursor().copy(f"basebackup {tenant} {timeline} {lsn} --gzip") as chunks:
                assert sum(map(len, chunks))
            times.append((time.perf_counter() - begun) * 1000)
    return statistics.median(times)


def after_cold_starts(when: str, endpoint: Endpoint, stock: StockServer, scale: int) -> dict[str, float]:
    whole, uri, figures, pairs = endpoint.whole, endpoint.uri, {}, []
    for seed in range(_TIMES):  # other rows each time, or the pageserver would have them cached
        cold_stock(stock)
        endpoint.suspend()
        pairs.append([seconds(server, random_rows(scale, seed)) for server in (uri, stock.uri)])
    figures["5,000 random rows, s"] = statistics.median(ours for ours, _ in pairs)
    figures["5,000 random rows / stock with a cold cache"] = statistics.median(ours / theirs for ours, theirs in pairs)
    endpoint.suspend()
    used = pageserver_cpu_s(whole)
    cold = figures["scan, s"] = seconds(uri, _SCAN)
    figures["pageserver CPU for that, s"] = pageserver_cpu_s(whole) - used
    figures["scan / warm scan"] = cold / statistics.median(seconds(uri, _SCAN) for _ in range(_TIMES))
    figures["gzip basebackup, ms"] = basebackup_ms(endpoint)
    endpoint.suspend()
    figures["pgbench -S -c 4 for 5 s, tps"] = pgbench.tps(whole.major, uri, ["-S", "-c", "4"], 5)
    return {f"{when}: {what}": figure for what, figure in figures.items()}


def beside_bulk_update(endpoint: Endpoint) -> dict[str, float]:
    """Another project of the same pageserver starts and scans a table of 13 MB."""
    neighbour = Endpoint(endpoint.whole, "neighbour", 1)

    def start_and_scan() -> float:
        neighbour.suspend()
        time.sleep(_IDLE_S)
        begun = time.perf_counter()
        neighbour.project.query(_SCAN, uri=neighbour.uri)
        return time.perf_counter() - begun

    alone, beside = statistics.median(start_and_scan() for _ in range(3 * _TIMES)), []
    with ThreadPoolExecutor(1) as thread:
        update = thread.submit(seconds, endpoint.uri, "update pgbench_accounts set abalance = abalance + 1")
        while not beside or not update.done():
            beside.append(start_and_scan())
        update.result()
    return {
        "neighbour's cold start and scan, s": alone,
        "the median beside a bulk UPDATE / alone": statistics.median(beside) / alone,
        "the slowest of those / alone": max(beside) / alone,
    }


def measure(whole: Whole, scale: int, update_seconds: int) -> dict[str, float]:
    make_directory(whole.base / "stock")
    stock = StockServer(whole.base / "stock" / "server", whole.major)
    try:
        stock.initialise()
        stock.start()
        pgbench.load(whole.major, stock.port, scale)
        endpoint = Endpoint(whole, "recent", scale)
        figures = after_cold_starts("after loading", endpoint, stock, scale)
        for server in (stock.uri, endpoint.uri):
            pgbench.tps(whole.major, server, ["-N", "-c", "4"], update_seconds)
        figures |= after_cold_starts("after updates", endpoint, stock, scale)
    finally:
        stock.destroy()
    return figures | beside_bulk_update(endpoint)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=50, help="of pgbench (default 50: 650 MB)")
    parser.add_argument("--update-seconds", type=int, default=45)
    options = parser.parse_args()
    results = []
    for commit in (None, BASELINE):
        with cluster_of(commit, whole=True) as whole:
            results.append(measure(whole, options.scale, options.update_seconds))
    ours, baseline = results
    targets = {"basebackup": "<= 0.25 x", "warm scan": "<= 5", "bulk UPDATE": "<= 2", "cold cache": "<= 1.5"}
    for what, figure in ours.items():
        target = next((text for word, text in targets.items() if word in what), "(stated)")
        ratio = f" = {figure / baseline[what]:.2f} x" if baseline[what] else ""  # CPU time comes in ticks
        row(what, f"{figure:,.2f} / {baseline[what]:,.2f}{ratio}", target)


if __name__ == "__main__":
    main()
