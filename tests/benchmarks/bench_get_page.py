"""GetPage for uniformly random pages, by where their history lies. Stock Postgres has no such request.

Run as root: ``python -m tests.benchmarks.bench_get_page [--pages 36000] [--seconds 2] [--only SUBSTRING] [--fixed-lsn]``

Background compaction is off, so that each state stays as it is named.
"""

import argparse
import contextlib
import statistics
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from tests.benchmarks.pageserver_work import checkpoint, pageserver_cpu_s, wait_for_ingest
from tests.benchmarks.table import row
from tests.releases import RELEASES, released_python, released_tree
from tests.support.cluster import Cluster, Compute, client_environment, temporary_cluster, wait_until

_ROWS_PER_PAGE = 111  # of 44 bytes, at a fillfactor of 60: there is room for 70 more versions
_RELEASE = "0.3.0"
_LATEST = (1 << 64) - 1
_LOADS = {"1 client": (1, 1), "8 clients": (8, 1), "queue of 32": (1, 32)}
_QUIET = {"compaction_period": "0s", "gc_period": "0s", "checkpoint_timeout": "1 day", "compaction_threshold": 2}


def load(cluster: Cluster, pages: int) -> Compute:
    cluster.ask_pageserver("PUT", "/v1/tenant/config", {"tenant_id": str(cluster.tenant), **_QUIET})
    compute = cluster.make_compute(shared_buffers="512MB", max_wal_size="8GB", autovacuum="off")
    compute.start()
    compute.query(
        "create table t (id int, version int, filler float8) with (fillfactor = 60); create table other (id int); "
        f"insert into t select id, 0, random() from generate_series(1, {pages * _ROWS_PER_PAGE}) as id; "
        f"create index on t (id) where id % {_ROWS_PER_PAGE} = 1"
    )
    return compute


def make_images(compute: Compute) -> None:
    compute.query("vacuum t")
    checkpoint(compute, "force_image_layer_creation=true&compact=true")


def add_records(compute: Compute, count: int, change: str = "version = version + 1") -> None:
    """So many HOT updates of each page. In one transaction, because pruning would add records."""
    compute.query("set enable_seqscan = off;" + f"update t set {change} where id % {_ROWS_PER_PAGE} = 1;" * count)


def image_bytes(cluster: Cluster) -> int:
    layers = cluster.ask_pageserver("GET", f"/v1/tenant/{cluster.tenant}/timeline/{cluster.timeline}/layer")
    return sum(layer["layer_file_size"] for layer in layers["historic_layers"] if layer["kind"] == "Image")


def make_deltas(compute: Compute) -> None:
    before = image_bytes(compute.cluster)
    checkpoint(compute, "compact=false")
    compute.query("insert into other values (1)")  # compaction wants two layers of level 0
    checkpoint(compute, "compact=true")
    assert image_bytes(compute.cluster) < before + (1 << 20), "compaction has replaced the deltas by images"


def deltas_with(count: int, *change: str) -> Callable[[Compute], None]:
    def make(compute: Compute) -> None:
        make_images(compute)
        add_records(compute, count, *change)
        make_deltas(compute)

    return make


_CHAINED = 4  #: so many states are each made from the one before
_STATES = {
    "images": make_images,
    "open layer, 8 records": lambda compute: add_records(compute, 8),
    "level 0, 8 records": lambda compute: checkpoint(compute, "compact=false"),
    "deltas, 8 records": make_deltas,
    "deltas, 1 record": deltas_with(1),
    "deltas, 60 records": deltas_with(60),
    "deltas, 8 random records": deltas_with(8, "version = random() * 2e9, filler = random()"),
}


@contextlib.contextmanager
def writer(compute: Compute) -> Iterator[None]:
    """200 transactions a second on another table of the timeline."""
    command = [compute.cluster.binary("pgbench"), "-n", "-R", "200", "-T", "600", "-f", "-", compute.connstr]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, env=client_environment()) as process:
        process.stdin.write(b"insert into other select generate_series(1, 50)")
        process.stdin.close()
        try:
            yield
            assert process.poll() is None, "the writer has failed"
        finally:
            process.terminate()


def measure(program: Path, compute: Compute, load: tuple[int, int], seconds: float, fixed_lsn: bool) -> tuple[float, float]:
    """Pages a second, and microseconds of the pageserver's CPU for each."""
    cluster, lsn = compute.cluster, wait_for_ingest(compute)
    (relation,) = compute.query(
        "select d.oid, pg_relation_filenode('t'), pg_relation_size('t') / 8192 from pg_database d where datname = 'postgres'"
    )
    command = [program, cluster.ps_pg_port, cluster.tenant, cluster.timeline, *relation, lsn if fixed_lsn else _LATEST, lsn]
    used = pageserver_cpu_s(cluster)
    pages, elapsed = map(float, subprocess.check_output([*map(str, (*command, *load, seconds))]).split())
    return pages / elapsed, (pageserver_cpu_s(cluster) - used) / pages * 1e6


def restart_pageserver(cluster: Cluster, cache_pages: int | None, release_libraries: Path | None) -> None:
    """With a directory it is that of the release, whose libraries are built there: those of the tests are not optimized."""
    process = cluster.pageserver
    process.kill()
    if cache_pages is not None:
        settings = process.directory / "pageserver.toml"
        settings.write_text(f"page_cache_size = {cache_pages}\n{settings.read_text()}")
    if release_libraries is not None:
        process.argv[0] = str(released_python(RELEASES[_RELEASE]).with_name("pageserver"))
        process.environment["NEON_LIB_DIR"] = str(release_libraries)
        build = ["make", "-s", f"PG_CONFIG={cluster.binary('pg_config')}", f"OUT={release_libraries}/pg{cluster.major}"]
        subprocess.run(build, cwd=released_tree(RELEASES[_RELEASE]) / "postgres_ext", check=True)
    process.start()
    wait_until(cluster.timeline_detail, "the pageserver")


def report(state: str, run: Callable[..., tuple[float, float]], compute: Compute) -> None:
    for writing in (False, True):
        for name, shape in _LOADS.items():
            with writer(compute) if writing else contextlib.nullcontext():
                rate, cpu = run(compute, shape)
            what = f"{state}, {name}{', beside a writer' if writing else ''}"
            row(what, f"{rate:,.0f} pages/s, {cpu:.0f} us of CPU each", "(stated)")


def compare(state: str, run: Callable[..., tuple[float, float]], ours: Compute, released: Compute) -> None:
    for name, shape in _LOADS.items():
        pairs = [(run(ours, shape), run(released, shape)) for _ in range(5)]
        speed = statistics.median(new[0] / old[0] for new, old in pairs)
        new_us, old_us = (statistics.median(cpu for _, cpu in side) for side in zip(*pairs, strict=True))
        row(f"{state}, {name} / {_RELEASE}", f"{speed:.2f}; CPU a page {new_us:.0f} / {old_us:.0f} us", "2")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pages", type=int, default=36_000, help="of the table (default 36,000: 281 MiB)")
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--only", default="", help="measure only the states whose name contains this")
    parser.add_argument("--fixed-lsn", action="store_true", help="ask as our computes do; by default as Neon's, for the latest")
    parser.add_argument("--cache-pages", type=int, help="page_cache_size; 8 records for each of 36,000 pages are ten times 400")
    parser.add_argument("--against-release", action="store_true", help=f"in turns with the pageserver of {_RELEASE}")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch, contextlib.ExitStack() as stack:
        program, computes = Path(scratch, "page_load"), []
        Path(scratch).chmod(0o755)
        subprocess.run(["cc", "-O2", "-Wall", "-Wextra", "-o", program, Path(__file__).with_name("page_load.c")], check=True)
        for libraries in (None, Path(scratch)) if options.against_release else (None,):
            cluster = stack.enter_context(temporary_cluster("neon-bench-", safekeepers=1, safekeeper_options=()))
            restart_pageserver(cluster, options.cache_pages, libraries)
            computes.append(load(cluster, options.pages))
        states = list(_STATES.items())
        wanted = [n for n, (name, _) in enumerate(states) if options.only in name]
        for state, make in states[wanted[0] if wanted[0] >= _CHAINED else 0 : wanted[-1] + 1]:
            for compute in computes:
                make(compute)
            if options.only in state:
                run = partial(measure, program, seconds=options.seconds, fixed_lsn=options.fixed_lsn)
                for compute in computes:
                    run(compute, (2, 32))  # opens layers, starts helpers
                (compare if options.against_release else report)(state, run, *computes)


if __name__ == "__main__":
    main()
