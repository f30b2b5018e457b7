"""Uncached reads: SQL through the proxy on a compute with an empty disk, against stock Postgres with nothing cached.

Run as root: ``python -m tests.benchmarks.bench_reads [--scale 50] [--update-seconds 45] [--get-page PAGES]``

Settings are those of ``make local``, so compaction runs in the background, and all layers are on the pageserver's disk.
New pages need WAL redo. Last, all pages are compacted into images, which are dropped from the kernel's cache for each run.
The endpoints have no cgroups, so no CPU weights protect the neighbour.
"""

import argparse
import random
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import psycopg

from tests.benchmarks import get_page, pgbench
from tests.benchmarks.pageserver_work import drop_from_page_cache, pageserver_cpu_s
from tests.benchmarks.table import row
from tests.support.cluster import make_directory
from tests.support.control_plane_support import Project, Whole, running_whole
from tests.support.stock_server import StockServer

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

    def compact(self) -> None:
        self.suspend()
        path = "/v1/tenant/{}/timeline/{}".format(*self.whole.branch_of(self.project.path, self.project.main))
        self.whole.ask_pageserver("PUT", f"{path}/checkpoint?force_image_layer_creation=true&compact=true")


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


def after_cold_starts(when: str, endpoint: Endpoint, stock: StockServer, scale: int, *, on_disk: bool = False) -> None:
    whole, servers = endpoint.whole, (endpoint.uri, stock.uri)

    def compare(what: str, measure: Callable[[str, int], float], target: str = "(stated)") -> None:
        pairs = []
        for number in range(_TIMES):
            stock.stop()
            drop_from_page_cache(stock.pgdata)
            stock.start()
            endpoint.suspend()
            if on_disk:
                drop_from_page_cache(whole.base / "pageserver")
            pairs.append([measure(server, number) for server in servers])
        ours, theirs = map(statistics.median, zip(*pairs, strict=True))
        ratio = statistics.median(mine / other for mine, other in pairs)
        row(f"{when}: {what} / stock", f"{ratio:.2f}  ({ours:,.2f} / {theirs:,.2f})", target)

    # other rows each time, or the pageserver would have them cached
    compare("5,000 random rows, s", lambda server, seed: seconds(server, random_rows(scale, seed)), "<= 1.5")
    used = pageserver_cpu_s(whole)
    compare("scan, s", lambda server, _: seconds(server, _SCAN))
    row(f"{when}: pageserver CPU for a start and that scan", f"{(pageserver_cpu_s(whole) - used) / _TIMES:.2f} s", "(stated)")
    compare("pgbench -S -c 4 for 2 s, tps", lambda server, _: pgbench.tps(whole.major, server, ["-S", "-c", "4"], 2))


def beside_bulk_update(endpoint: Endpoint) -> None:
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
    figure = (
        f"{statistics.median(beside) / alone:.2f}, slowest of {len(beside)} {max(beside) / alone:.2f}  (alone {alone:.2f} s)"
    )
    row("neighbour's cold start and scan, beside a bulk UPDATE / alone", figure, "(stated)")


def measure(whole: Whole, scale: int, update_seconds: int) -> None:
    make_directory(whole.base / "stock")
    stock = StockServer(whole.base / "stock" / "server", whole.major)
    try:
        stock.initialise()
        stock.start()
        pgbench.load(whole.major, stock.port, scale)
        endpoint = Endpoint(whole, "recent", scale)
        after_cold_starts("after loading", endpoint, stock, scale)
        for server in (stock.uri, endpoint.uri):
            pgbench.tps(whole.major, server, ["-N", "-c", "4"], update_seconds)
        after_cold_starts("after updates", endpoint, stock, scale)
        endpoint.compact()
        after_cold_starts("compacted", endpoint, stock, scale, on_disk=True)
    finally:
        stock.destroy()
    beside_bulk_update(endpoint)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=50, help="of pgbench (default 50: 650 MB)")
    parser.add_argument("--update-seconds", type=int, default=45)
    parser.add_argument("--get-page", type=int, metavar="PAGES", help="instead, GetPage requests for a table of that size")
    options = parser.parse_args()
    if options.get_page:
        get_page.measure_states(options.get_page)
        return
    with running_whole("recent") as whole:
        measure(whole, options.scale, options.update_seconds)


if __name__ == "__main__":
    main()
