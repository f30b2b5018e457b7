"""How long a major upgrade takes, and how long writes pause, for a small and a large database.

Run as root: ``python -m tests.majors --conda 15,17 tests.benchmarks.bench_major_upgrade [--megabytes 100 10000]``

Each page has one row, so that loading writes little WAL.
"""

import argparse
import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg

from neon_services.local.services import installed_majors
from tests.benchmarks.table import row
from tests.support.control_plane_support import Whole, running_whole
from tests.support.upgrade_support import Upgradable

_PAUSE_S = 0.1  # between two commits


def measure(whole: Whole, megabytes: int) -> tuple[float, float]:
    """Seconds of ``finalize``, and the longest time between two commits."""
    project, rows = Upgradable(whole, min(installed_majors())), megabytes * 128
    project.query("create table t (id int primary key, pad text) with (fillfactor = 10); create table ticks ()")
    project.query(f"insert into t select g, repeat('x', 400) from generate_series(1, {rows}) g")
    assert project.query("select pg_relation_size('t') >> 20") == [(megabytes,)]
    project.work("restart")  # waits for the pageserver to ingest it
    uri, commits = project.uri(), [time.monotonic()]
    with ThreadPoolExecutor(1) as thread:
        upgrading = thread.submit(project.upgrade, max(installed_majors()), finalize=True)
        while not upgrading.done():
            time.sleep(_PAUSE_S)
            try:
                project.query("insert into ticks default values", uri=uri)
            except psycopg.OperationalError:  # the suspension has ended the session
                continue
            commits.append(time.monotonic())
        upgrading.result()
    assert project.query(f"update t set pad = '' where id = {rows} returning id", uri=uri) == [(rows,)]
    commits.append(time.monotonic())
    return commits[-1] - commits[0], max(later - earlier for earlier, later in itertools.pairwise(commits))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[100, 10_000])
    sizes = parser.parse_args().megabytes
    with running_whole("bench-upgrade", agent_options=()) as whole:
        results = [measure(whole, megabytes) for megabytes in sizes]
    for megabytes, (total_s, pause_s) in zip(sizes, results, strict=True):
        row(f"upgrade of {megabytes:,} MB", f"{total_s:.1f} s = {total_s / results[0][0]:.2f} x", "1 x")
        row("the pause of writes in it", f"{pause_s:.1f} s = {pause_s / results[0][1]:.2f} x", "< 30 s")


if __name__ == "__main__":
    main()
