"""pgbench, sysbench and TPC-H through the proxy with TLS, against stock Postgres with TLS and a synchronous standby.

Run as root: ``python -m tests.benchmarks.bench_workloads [--size 1] [--seconds 3] [--pairs 3] [--only REGEX]``

The sides take turns, and have default settings, except for equal sizes of the planner's cache. At size 1 each workload has
330 MB. With a small cache, that and the shared buffers of both sides have 64 MB each. A figure is our rate divided by
stock's. Stock reads from the kernel's cache, except in the last column: there a memory cgroup leaves it as much as our small
cache, plus 64 MB for its processes, and the rest comes from the disk. The pageserver's memory is not bounded.

What limits the small cache, by perf: in TPC-H the pageserver shares the two CPUs, and mostly decompresses pages. In pgbench
nearly each transaction misses one page, whose round trip costs as much CPU time as the transaction, half of it in the kernel.
Q20's correlated subquery is not batched, so it suffers most from a network.
"""

import argparse
import contextlib
import os
import re
import statistics
import subprocess
import time
from functools import partial

import psycopg

from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from neon_services.local.processes import descendants
from tests.benchmarks import pgbench, tpch
from tests.benchmarks.pageserver_work import drop_from_page_cache
from tests.benchmarks.relay import delayed
from tests.support.api_support import ApiProject
from tests.support.control_plane_support import running_whole
from tests.support.memory_cgroup import limited
from tests.support.stock_server import with_standby

_CLIENTS, _ROUND_TRIP_S = 8, 0.0005
_ANSWERS = {}


def sysbench(size, server, *arguments):
    login = {name.removesuffix("name"): value for name, value in psycopg.conninfo.conninfo_to_dict(server).items()}
    environment = os.environ | {f"PG{name.upper()}": login.pop(name) for name in ("hostaddr", "sslmode") if name in login}
    login = {name: login[name] for name in ("host", "port", "user", "password", "db") if name in login}
    command = ["sysbench", "oltp_read_write", "--db-driver=pgsql", "--tables=4", f"--table-size={int(330_000 * size)}"]
    return subprocess.check_output(
        [*command, *(f"--pgsql-{name}={value}" for name, value in login.items()), *arguments], text=True, env=environment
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
        sides, turns = (compute.uri, stock.uri), 1 if name.startswith("Q") and not is_cached else pairs
        for side in () if name.startswith("Q") else sides:
            work(side)
        before = compute.cache_state()
        runs = [[work(side) for side in sides[::step]][::step] for step in ((-1) ** turn for turn in range(turns))]
        after = compute.cache_state()
        ratios[name] = statistics.median(ours / theirs for ours, theirs in runs)
        rates = "".join(f"{statistics.median(side):10.1f}" for side in zip(*runs, strict=True))
        pages, trips = (after.fetched_pages - before.fetched_pages) // turns, (after.round_trips - before.round_trips) // turns
        print(f"  {name:20}{ratios[name]:6.2f}{rates}{pages:9}{trips:8}", flush=True)
    if of_queries := [ratio for name, ratio in ratios.items() if name.startswith("Q")]:
        print(f"  TPC-H: geometric mean {statistics.geometric_mean(of_queries):.2f}, least {min(of_queries):.2f}", flush=True)


class Compute:
    """The endpoint of a new project."""

    def __init__(self, whole):
        self._whole, self._project = whole, ApiProject(whole)
        self._project.add_role("root", superuser=True)
        self.uri = self._project.conninfo()

    def query(self, *statements):
        return self._project.sql(*statements, role="root")

    def cache_state(self):
        (path,) = self._whole.base.glob(f"**/{self._project.endpoint()['id']}/*/{MAP_FILE}")
        return read_cache_state(path)

    def compact(self):
        path = "/v1/tenant/{}/timeline/{}".format(*self._whole.branch_of(self._project.path, self._project.main))
        self._whole.ask_pageserver("PUT", f"{path}/checkpoint?compact=true")

    def restart(self, round_trip_s=0):
        """With an empty cache, and so far from the storage."""
        self._project.api("POST", f"{self._project.path}/endpoints/{self._project.endpoint()['id']}/suspend")
        ports = {None: self._whole.ps_pg_port} | {member.id: member.pg_port for member in self._whole.safekeepers}
        ports = {number: delayed(port, round_trip_s) if round_trip_s else port for number, port in ports.items()}

        def reroute(state):
            for number, node in [*((None, node) for node in state.pageservers.values()), *state.safekeepers.items()]:
                node.port = ports[number]

        self._whole.decide(reroute)
        self._project.api("PATCH", self._project.path, {"project": {}})  # the control plane reads the log for that
        self.query("select")
        return self


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=float, default=1)
    parser.add_argument("--seconds", type=int, default=3, help="of one run of pgbench or sysbench")
    parser.add_argument("--pairs", type=int, default=3, help="of those runs")
    parser.add_argument("--only", default="", metavar="REGEX", help="of the workloads' names")
    options = parser.parse_args()
    subprocess.run(["tools/install-packages", "bench"], check=True)
    small = f"{round(64 * options.size)}MB"
    with running_whole("workloads") as whole, contextlib.ExitStack() as stack:
        tls = {"ssl": "on", "ssl_cert_file": whole.base / "tls/server.crt", "ssl_key_file": whole.base / "tls/server.key"}
        stock, _ = stack.enter_context(with_standby(whole.base, whole.major, **tls, effective_cache_size="3GB"))
        compute = Compute(whole)
        compute.query("alter system set effective_cache_size = '3GB'", "select pg_reload_conf()")
        load(whole.major, (compute.uri, stock.uri), options)
        for server in (compute, stock):
            server.query("vacuum analyze")
            server.query("checkpoint")
        compute.compact()  # what would otherwise run beside the first workloads
        against = partial(compare, stock=stock, chosen=workloads(whole.major, options), pairs=options.pairs)
        against("all cached", compute, is_cached=True)
        compute.query(*(f"alter system set {name} = '{small}'" for name in ("shared_buffers", "neon.cache_limit")))
        stock.stop()
        stock.configure(shared_buffers=small)
        stock.start()
        against("small cache", compute.restart())
        assert compute.query("select current_setting('neon.cache_limit'), current_setting('shared_buffers')") == [
            (small, small)
        ]
        against("small cache and 0.5 ms", compute.restart(_ROUND_TRIP_S))
        with bounded(stock, round(128 * options.size) + 64):
            against("small cache, against bounded stock", compute.restart())


if __name__ == "__main__":
    main()
