"""What the proxy costs: time of connections and queries against a direct connection.

Run: ``python -m tests.benchmarks.bench_proxy [--queries 20000] [--connections 100]``. One client, prepared
``SELECT 1`` over TLS, on loopback, both ways in turns.
"""

import argparse
import statistics
import time
from collections.abc import Callable
from functools import partial

import psycopg

from tests.benchmarks.table import row
from tests.support.proxy_support import running_front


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
    options = parser.parse_args()

    with running_front() as front:
        ends = front.connstr(), front.connstr(port=str(front.server.port))
        proxied, direct = (partial(psycopg.connect, connection) for connection in ends)
        compare("connection", (lambda: proxied().close(), lambda: direct().close()), options.connections)
        with proxied(autocommit=True) as one, direct(autocommit=True) as other:
            first, second = (partial(session.execute, "select 1", prepare=True) for session in (one, other))
            compare("query", (first, second), options.queries)


if __name__ == "__main__":
    main()
