"""Warm wake, a bounded cache, and a read replica's start and lag; all through the proxy.

Run as root: ``python -m tests.benchmarks.bench_endpoints [--scale 30] [--seconds 5] [--pairs 3]``
"""

import argparse
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg

from tests.benchmarks import pgbench
from tests.benchmarks.table import row
from tests.support.control_plane_support import Project, Whole, running_whole

_MB_PER_SCALE = 15
_READ = ["-S", "-c", "4"]
_PROBE_EVERY_S = 0.02


def loaded(whole: Whole, name: str, scale: int) -> Project:
    project = Project(whole, name)
    pgbench.load(whole.major, project.uri(), scale)
    return project


def suspend(project: Project, endpoint_id: str) -> None:
    project.api("POST", f"{project.path}/endpoints/{endpoint_id}/suspend")


def warm_wake(whole: Whole, project: Project, seconds: int, pairs: int) -> None:
    uri, ratios = project.uri(), []
    for _ in range(pairs):
        warm = pgbench.tps(whole.major, uri, _READ, seconds)
        suspend(project, project.endpoint()["id"])
        ratios.append(pgbench.tps(whole.major, uri, _READ, seconds) / warm)
    row(f"pgbench -S in the first {seconds} s after a wake / before", f"{statistics.median(ratios):.2f}", ">= 0.8")


def replica(whole: Whole, project: Project, seconds: int, pairs: int) -> None:
    project.query("create table probe as select 0 as n")
    replica_id = project.add_replica()
    uris = {project.endpoint()["id"]: project.uri(), replica_id: project.endpoint_uri(replica_id)}
    starts: dict[str, list[float]] = {endpoint_id: [] for endpoint_id in uris}
    for _ in range(3 * pairs):
        for endpoint_id, uri in uris.items():
            suspend(project, endpoint_id)
            begun = time.perf_counter()
            project.query("table probe", uri=uri)
            starts[endpoint_id].append((time.perf_counter() - begun) * 1e3)
    of_primary, of_replica = map(statistics.median, starts.values())
    row(
        "start of a replica / of the primary", f"{of_replica:.0f} / {of_primary:.0f} ms = {of_replica / of_primary:.2f}", "<= 1"
    )

    lags = []
    with (
        psycopg.connect(project.uri(), autocommit=True) as writer,
        psycopg.connect(uris[replica_id], autocommit=True) as reader,
        ThreadPoolExecutor(1) as thread,
    ):
        load = thread.submit(pgbench.tps, whole.major, project.uri(), ["-c", "4"], seconds * pairs)
        while not load.done() or not lags:
            (written,) = writer.execute("update probe set n = n + 1 returning n").fetchone()
            begun = time.perf_counter()
            while reader.execute("table probe").fetchone() != (written,):
                time.sleep(0.001)
            lags.append((time.perf_counter() - begun) * 1e3)
            time.sleep(_PROBE_EVERY_S)
    median, p99 = statistics.median(lags), sorted(lags)[len(lags) * 99 // 100]
    row(f"replica's lag beside {load.result():,.0f} tps, median and p99", f"{median:.0f} and {p99:.0f} ms", "p99 <= 100 ms")


def bounded_cache(whole: Whole, unbounded: Project, scale: int, seconds: int, pairs: int) -> None:
    """The database is five times the cache, and the working set half of the cache."""
    limit_mb = max(8, scale * _MB_PER_SCALE // 5)
    with running_whole("bounded", agent_options=("--cache-limit-mb", str(limit_mb))) as other:
        begun = time.perf_counter()
        bounded = loaded(other, "bounded", scale)
        row(f"pgbench -i with a cache of {limit_mb} MB", f"{time.perf_counter() - begun:.0f} s", "(stated)")
        script = whole.base / "part.sql"
        script.write_text(f"\\set aid random(1, {scale * 10_000})\nselect abalance from pgbench_accounts where aid = :aid;")
        arguments = ["-f", str(script), "-c", "4"]
        for project in (bounded, unbounded):  # small shared buffers, or the working set would never be read from the files
            wish = {"endpoint": {"settings": {"pg_settings": {"shared_buffers": "8MB"}}}}
            project.api("PATCH", f"{project.path}/endpoints/{project.endpoint()['id']}", wish)
            pgbench.tps(whole.major, project.uri(), arguments, seconds)
        ratio, ours, base = pgbench.paired(whole.major, bounded.uri(), unbounded.uri(), arguments, seconds, pairs)
        row("a working set that fits, bounded / unbounded cache", f"{ratio:.2f}  ({ours:,.0f} / {base:,.0f} tps)", ">= 0.9")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=30, help="of pgbench (default 30: 450 MB)")
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--pairs", type=int, default=3)
    options = parser.parse_args()
    with running_whole("endpoints", agent_options=()) as whole:
        begun = time.perf_counter()
        project = loaded(whole, "endpoints", options.scale)
        row("pgbench -i with an unbounded cache", f"{time.perf_counter() - begun:.0f} s", "(stated)")
        bounded_cache(whole, project, options.scale, options.seconds, options.pairs)
        wish = {"endpoint": {"settings": {"pg_settings": {}}}}
        project.api("PATCH", f"{project.path}/endpoints/{project.endpoint()['id']}", wish)
        warm_wake(whole, project, options.seconds, options.pairs)
        replica(whole, project, options.seconds, options.pairs)


if __name__ == "__main__":
    main()
