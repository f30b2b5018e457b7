"""What the proxy costs: time of connections and queries against a direct connection, processor time against a copy in C.

Run: ``python -m tests.benchmarks.bench_proxy [--queries 20000] [--connections 100] [--pairs 5]``. One client, prepared
``SELECT 1`` over TLS, on loopback, both ways in turns.
"""

import argparse
import statistics
import subprocess
import time
from collections.abc import Callable
from functools import partial

import psycopg

from tests.benchmarks.c_chain import compile_c
from tests.benchmarks.table import row
from tests.support.cluster import free_port, wait_until
from tests.support.proxy_support import running_front

_RESULT = "select repeat('x', 10000) from generate_series(1, 20000)"  # 200 MB


def processor_time_s(pid: int) -> float:
    """What the process has used so far, with the kernel's work for it."""
    return time.clock_gettime((~pid << 3) | 2)  # as clock_getcpuclockid() makes it


def cost_s(pid: int, connection: str, work: Callable[[psycopg.Connection], None]) -> float:
    """Processor time of a process during work on a session through it."""
    with psycopg.connect(connection, autocommit=True) as session:
        session.execute("select 1", prepare=True)
        before = processor_time_s(pid)
        work(session)
        return processor_time_s(pid) - before


def compare(what: str, ways: tuple[Callable[[], object], Callable[[], object]], count: int) -> None:
    """Print how much longer something takes the first way than the second, done in turns, so that others disturb both."""
    times: tuple[list[float], list[float]] = ([], [])
    for _ in range(count):
        for do, column in zip(ways, times, strict=True):
            before = time.perf_counter()
            do()
            column.append((time.perf_counter() - before) * 1e6)
    for part, name in ((0, "the fastest tenth"), (4, "the median")):
        ours, base = (statistics.quantiles(column, n=10)[part] for column in times)
        row(f"time per {what}, proxy / direct, {name}", f"{ours / base:.2f} ({ours:.0f} / {base:.0f} us)", "(stated)")


def main() -> None:
    """Print all rows."""
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.bench_proxy", description=__doc__)
    parser.add_argument("--queries", type=int, default=20_000)
    parser.add_argument("--connections", type=int, default=100)
    parser.add_argument("--pairs", type=int, default=5)
    options = parser.parse_args()

    def queries(session: psycopg.Connection) -> None:
        for _ in range(options.queries):
            session.execute("select 1", prepare=True)

    def result(session: psycopg.Connection) -> None:
        session.execute(_RESULT)

    with running_front() as front:
        ends = front.connstr(), front.connstr(port=str(front.server.port))
        proxied, direct = (partial(psycopg.connect, connection) for connection in ends)
        compare("connection", (lambda: proxied().close(), lambda: direct().close()), options.connections)
        with proxied(autocommit=True) as one, direct(autocommit=True) as other:
            first, second = (partial(session.execute, "select 1", prepare=True) for session in (one, other))
            compare("query", (first, second), options.queries)
        port = free_port()
        program = compile_c("relay", front.directory / "relay")
        relay = subprocess.Popen([program, str(port), str(front.server.port)])
        try:
            through_relay = front.connstr(port=str(port))
            wait_until(lambda: psycopg.connect(through_relay).close() is None, "the relay")
            assert front.proxy.popen is not None
            ways = ((front.proxy.popen.pid, front.connstr()), (relay.pid, through_relay))
            for what, work, unit, scale, target in (
                ("query", queries, "us", 1e6 / options.queries, "<= 10 us more"),
                ("200 MB result", result, "ms", 1e3, "(stated)"),
            ):
                pairs = [[cost_s(pid, connection, work) * scale for pid, connection in ways] for _ in range(options.pairs)]
                ours, base = (min(column) for column in zip(*pairs, strict=True))
                more = statistics.median(first - second for first, second in pairs)
                figure = f"{ours:.1f} / {base:.1f} {unit} at best, {more:+.1f} {unit} in the median pair"
                row(f"processor time per {what}, proxy / copy in C", figure, target)
        finally:
            relay.kill()
            relay.wait()


if __name__ == "__main__":
    main()
