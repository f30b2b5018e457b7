"""How long a major upgrade takes, and how long writes pause, for a small and a large database.

Run as root: ``python -m tests.majors --conda 15,17 tests.benchmarks.bench_major_upgrade [--megabytes 100 10000]``

Each page has one row, so that loading writes little WAL. The sizes take turns, so that a disturbance hits them alike.
"""

import argparse
import contextlib
import itertools
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psycopg

from debian_images.shell import say
from neon_services.ground.lsn import parse_lsn
from neon_services.ground.process import adopt_orphans
from neon_services.local.processes import descendants
from neon_services.local.services import installed_majors
from tests.benchmarks.table import row
from tests.support.control_plane_support import Whole, running_whole
from tests.support.upgrade_support import Upgradable
from tests.waiting import wait_until

_PAUSE_S = 0.1  # between two commits, and between two samples of CPU time
_ROWS_PER_MB = 128


class Run(NamedTuple):
    total_s: float  #: from the request to a commit on the new major
    pause_s: float  #: the longest time between two commits
    cpu_s: float


class Database:
    """A project with one table. Each upgrade is of the timeline that was loaded, under the name that has kept it."""

    def __init__(self, whole: Whole, megabytes: int) -> None:
        no_prewarming = {"pg_settings": {"effective_cache_size": "1MB"}}  # it would read the table beside each upgrade
        self.project = project = Upgradable(whole, min(installed_majors()), default_endpoint_settings=no_prewarming)
        self._megabytes, self._rows, self._branch = megabytes, megabytes * _ROWS_PER_MB, project.main
        project.query("create table t (id int primary key, pad text) with (fillfactor = 10); create table ticks ()")
        project.query(f"insert into t select g, repeat('x', 400) from generate_series(1, {self._rows}) g")
        assert project.query("select pg_relation_size('t') >> 20") == [(megabytes,)]
        lsn = parse_lsn(project.query("select pg_current_wal_flush_lsn()::text")[0][0])
        wait_until(lambda: parse_lsn(project.at_pageserver("GET")["last_record_lsn"]) >= lsn, "ingest", 1800)

    def settle(self) -> None:
        """End what loading has left to the background: autovacuum, compaction, uploads and writeback."""
        self.project.query("alter table t set (autovacuum_enabled = off)", self._branch)
        self.project.work("suspend", self._branch)
        path = "/checkpoint?compact=true&wait_until_uploaded=true"
        wait_until(lambda: self.project.at_pageserver("PUT", path, self._branch) is None, "compaction", 1800)
        os.sync()

    def upgrade(self) -> Run:
        project, uri, kept = self.project, self.project.uri(self._branch), f"before-{self._branch}"
        project.query("select 1", uri=uri)
        used, commits = [_cpu_s()], [time.monotonic()]

        def finalize() -> float:
            project.upgrade(max(installed_majors()), self._branch, finalize=True, preserve_under_name=kept)
            assert project.query(f"update t set pad = '' where id = {self._rows} returning id", uri=uri) == [(self._rows,)]
            return time.monotonic()

        def write() -> None:
            while not upgrading.done():
                # the suspension ends the session
                with contextlib.suppress(psycopg.OperationalError), psycopg.connect(uri, autocommit=True) as session:
                    while not upgrading.done():
                        session.execute("insert into ticks default values")
                        commits.append(time.monotonic())
                        time.sleep(_PAUSE_S)

        with ThreadPoolExecutor(2) as threads:
            upgrading = threads.submit(finalize)
            writing = threads.submit(write)
            while not writing.done():
                time.sleep(_PAUSE_S)
                used.append(_cpu_s())
            ended = upgrading.result()
            writing.result()
        project.work("suspend", self._branch)
        self._branch = project.branches()[kept]["id"]
        project.add_endpoint(self._branch)
        run = Run(ended - commits[0], max(_increases(sorted([*commits, ended]))), sum(_increases(used)))
        say(f"{self._megabytes:,} MB: {run.total_s:.1f} s, pause {run.pause_s:.1f} s, CPU {run.cpu_s:.1f} s")
        return run


def _increases(values: list[float]) -> list[float]:
    return [later - earlier for earlier, later in itertools.pairwise(values) if later > earlier]


def _cpu_s() -> float:
    """Of all services and computes. It drops when a compute ends, because no parent collects that one's time."""
    ticks = 0
    for pid in descendants(os.getpid()):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def report(when: str, sizes: list[int], rounds: list[list[Run]]) -> None:
    """Medians and ranges, and the ratio to the first size."""
    for field, (what, target) in enumerate((("upgrade", "1.1 x"), ("the pause of writes", "< 30 s"), ("CPU time", "none"))):
        by_size = [[run[field] for run in runs] for runs in zip(*rounds, strict=True)]
        for megabytes, times in zip(sizes, by_size, strict=True):
            figure = f"{median(times):.1f} s ({min(times):.1f} to {max(times):.1f})"
            row(f"{what} of {megabytes:,} MB, {when}", f"{figure} = {median(times) / median(by_size[0]):.2f} x", target)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[100, 10_000])
    parser.add_argument("--loads", type=int, default=3, help="how often each size is loaded, and upgraded at once")
    parser.add_argument("--rounds", type=int, default=5, help="further upgrades of each load, once it has settled")
    options = parser.parse_args()
    if min(options.loads, options.rounds, *options.megabytes) < 1:
        parser.error("all numbers must be positive")
    adopt_orphans()  # the servers that pg_ctl detaches count, too
    fresh, settled = [], []
    for _ in range(options.loads):
        with running_whole("bench-upgrade", agent_options=()) as whole:
            databases = []
            fresh.append([])
            for megabytes in options.megabytes:
                databases.append(database := Database(whole, megabytes))
                fresh[-1].append(database.upgrade())
                database.settle()
            settled += [[database.upgrade() for database in databases] for _ in range(options.rounds)]
    report("right after loading", options.megabytes, fresh)
    report("settled", options.megabytes, settled)


if __name__ == "__main__":
    main()
