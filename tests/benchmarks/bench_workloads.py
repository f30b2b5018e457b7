"""pgbench, sysbench and TPC-H directly on a compute, against stock Postgres with a synchronous standby. The sides take turns.

Run as root: ``python -m tests.benchmarks.bench_workloads [--size 1] [--seconds 3] [--pairs 3] [--only REGEX]``

At size 1 each workload has 330 MB, and shared buffers and the small cache have 64 MB each. A figure is our rate divided by
stock's. Stock reads from the kernel's cache, except in the last column: there a memory cgroup leaves it as much as our small
cache, plus 64 MB for its processes, and the rest comes from the disk. The pageserver's memory is not bounded.

What limits the small cache, by perf: in TPC-H the pageserver shares the two CPUs, and mostly decompresses pages. In pgbench
nearly each transaction misses one page, whose round trip costs as much CPU time as the transaction, half of it in the kernel.
Q20's correlated subquery is not batched, so it suffers most from a network.
"""

import argparse
import re
import statistics
import subprocess
import time
from functools import partial
from unittest.mock import patch

import psycopg

from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from neon_services.local.processes import descendants
from tests.benchmarks import pgbench, tpch
from tests.benchmarks.pageserver_work import checkpoint, drop_from_page_cache
from tests.benchmarks.relay import delayed
from tests.support.cluster import temporary_cluster
from tests.support.memory_cgroup import limited
from tests.support.stock_server import with_standby

_CLIENTS, _ROUND_TRIP_S = 8, 0.0005
_ANSWERS = {}


def sysbench(size, server, *arguments):
    login = {name.removesuffix("name"): value for name, value in psycopg.conninfo.conninfo_to_dict(server).items()}
    command = ["sysbench", "oltp_read_write", "--db-driver=pgsql", "--tables=4", f"--table-size={int(330_000 * size)}"]
    return subprocess.check_output(
        [*command, *(f"--pgsql-{name}={value}" for name, value in login.items()), *arguments], text=True
    )


def query_rate(text, server):
    with psycopg.connect(server, autocommit=True) as session:
        began = time.perf_counter()
        rows = session.execute(text).fetchall()
        took_s = time.perf_counter() - began
    assert _ANSWERS.setdefault(text, sorted(rows)) == sorted(rows), f"the answers differ: {text}"
    return 1 / took_s


def workloads(major, options):
    """Each gives a server's rate."""

    def oltp(server):
        printed = sysbench(options.size, server, f"--threads={_CLIENTS}", f"--time={options.seconds}", "run")
        return float(re.search(r"transactions: +\d+ +\(([\d.]+)", printed)[1])

    found = {name: partial(query_rate, text) for name, text in tpch.queries().items()}
    for name, script in (("pgbench read-only", "select-only"), ("pgbench read-write", "tpcb-like")):
        found[name] = partial(pgbench.tps, major, arguments=[f"-b{script}", f"-c{_CLIENTS}", "-j2"], seconds=options.seconds)
    return {name: work for name, work in (found | {"sysbench": oltp}).items() if re.search(options.only, name)}


def load(major, servers, options):
    tpch.load(servers, 0.22 * options.size)
    for server in servers:
        pgbench.load(major, server, max(1, round(22 * options.size)))
        if re.search(options.only, "sysbench"):
            sysbench(options.size, server, "--threads=2", "prepare")


def bounded(stock, megabytes):
    stock.stop()
    drop_from_page_cache(stock.pgdata)
    stock.start()
    return limited([stock.postmaster_pid, *descendants(stock.postmaster_pid)], megabytes)


def compare(title, compute, stock, chosen, pairs, is_cached=False):
    """With a small cache a query runs once, and finds the cache as the one before has left it."""
    print(f"{title}: ratio, our rate, stock's rate, and our pages and round trips in one run", flush=True)
    ratios = {}
    for name, work in chosen.items():
        sides, turns = (compute.connstr, stock.uri), 1 if name.startswith("Q") and not is_cached else pairs
        for side in () if name.startswith("Q") else sides:
            work(side)
        before = read_cache_state(compute.pgdata / MAP_FILE)
        runs = [[work(side) for side in sides[::step]][::step] for step in ((-1) ** turn for turn in range(turns))]
        after = read_cache_state(compute.pgdata / MAP_FILE)
        ratios[name] = statistics.median(ours / theirs for ours, theirs in runs)
        rates = "".join(f"{statistics.median(side):10.1f}" for side in zip(*runs, strict=True))
        pages, trips = (after.fetched_pages - before.fetched_pages) // turns, (after.round_trips - before.round_trips) // turns
        print(f"  {name:20}{ratios[name]:6.2f}{rates}{pages:9}{trips:8}", flush=True)
    if of_queries := [ratio for name, ratio in ratios.items() if name.startswith("Q")]:
        print(f"  TPC-H: geometric mean {statistics.geometric_mean(of_queries):.2f}, least {min(of_queries):.2f}", flush=True)


def shared_settings(size):
    """The planner's among them, so that both sides choose the same plans."""
    sizes = {"shared_buffers": f"{round(64 * size)}MB", "effective_cache_size": "3GB"}
    return sizes | {"jit": "off", "shared_preload_libraries": "pg_stat_statements"}


def small_compute(cluster, name, size, round_trip_s=0):
    """In place of the one that runs."""
    cluster.computes[-1].process.stop(120)
    ports = [cluster.ps_pg_port, *(member.pg_port for member in cluster.voters)]
    pageserver, *safekeepers = [delayed(port, round_trip_s) for port in ports] if round_trip_s else ports
    settings = shared_settings(size) | {"max_wal_size": "4GB", "neon.cache_limit": f"{round(64 * size)}MB"}
    with patch.object(cluster, "ps_pg_port", pageserver):
        compute = cluster.make_compute(name, safekeeper_ports=safekeepers, **settings)
    compute.start()
    return compute


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=float, default=1)
    parser.add_argument("--seconds", type=int, default=3, help="of one run of pgbench or sysbench")
    parser.add_argument("--pairs", type=int, default=3, help="of those runs")
    parser.add_argument("--only", default="", metavar="REGEX", help="of the workloads' names")
    options = parser.parse_args()
    subprocess.run(["tools/install-packages", "bench"], check=True)
    with (
        temporary_cluster("neon-bench-", safekeeper_options=()) as cluster,
        with_standby(cluster.base, cluster.major, **shared_settings(options.size)) as (stock, _),
    ):
        compute = cluster.make_compute(max_wal_size="4GB", **shared_settings(options.size))
        compute.start()
        load(cluster.major, (compute.connstr, stock.uri), options)
        for server in (compute, stock):
            server.query("vacuum analyze")
            server.query("checkpoint")
        checkpoint(compute, "compact=true")  # what would otherwise run beside the first workloads
        against = partial(compare, stock=stock, chosen=workloads(cluster.major, options), pairs=options.pairs)
        against("all cached", compute, is_cached=True)
        against("small cache", small_compute(cluster, "near", options.size))
        against("small cache and 0.5 ms", small_compute(cluster, "far", options.size, _ROUND_TRIP_S))
        with bounded(stock, round(128 * options.size) + 64):
            against("small cache, against bounded stock", small_compute(cluster, "again", options.size))


if __name__ == "__main__":
    main()
