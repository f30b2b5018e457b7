"""Commit latency: a one-row INSERT through the proxy with TLS, against stock Postgres with one synchronous standby.

Run as root: ``python -m tests.benchmarks.bench_commit [--commits 5000]``. One client and default settings, on loopback. The
two sides take turns in rounds, so that noise disturbs both.
"""

import argparse
import contextlib
import statistics
import time

import psycopg

from tests.benchmarks.table import row
from tests.support.control_plane_support import Project, running_whole
from tests.support.stock_server import with_standby

_ROUNDS = 10


def latencies_ms(session, count):
    times = []
    for number in range(count):
        began = time.perf_counter()
        session.execute("insert into t values (%s)", (number,), prepare=True)
        times.append((time.perf_counter() - began) * 1e3)
    return times


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.bench_commit", description=__doc__)
    parser.add_argument("--commits", type=int, default=5000, help="on each side")
    count = max(1, parser.parse_args().commits // _ROUNDS)
    with running_whole("commit") as whole, contextlib.ExitStack() as stack:
        primary, _ = stack.enter_context(with_standby(whole.base, whole.major))
        uris = Project(whole, "commit").uri(), primary.uri
        sessions = [stack.enter_context(psycopg.connect(uri, autocommit=True)) for uri in uris]
        times = [], []
        for session in sessions:
            session.execute("create table t (n int)")
            latencies_ms(session, count)  # warms the caches
        for _ in range(_ROUNDS):
            for session, column in zip(sessions, times, strict=True):
                column += latencies_ms(session, count)
    for percentile in (50, 99):
        ours, stock = (statistics.quantiles(column, n=100)[percentile - 1] for column in times)
        what = f"commit latency p{percentile}, through the proxy / stock + sync standby"
        row(what, f"{ours / stock:.2f}  ({ours:.2f} / {stock:.2f} ms)", "(stated)")


if __name__ == "__main__":
    main()
