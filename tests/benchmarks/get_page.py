"""GetPage for uniformly random pages, by where their history lies. Stock Postgres has no such request.

Background compaction is off, so that each state stays as it is named.
"""

import contextlib
import itertools
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.benchmarks.pageserver_work import checkpoint, pageserver_cpu_s, wait_for_ingest
from tests.benchmarks.table import row
from tests.support.cluster import Cluster, Compute, client_environment, temporary_cluster

_ROWS_PER_PAGE = 111  # of 44 bytes, at a fillfactor of 60: there is room for 70 more versions
_SECONDS = 1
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


#: Each is made from the one before.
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


def measure(program: Path, compute: Compute, load: tuple[int, int]) -> tuple[float, float]:
    """Pages a second, and microseconds of the pageserver's CPU for each."""
    cluster, lsn = compute.cluster, wait_for_ingest(compute)
    (relation,) = compute.query(
        "select d.oid, pg_relation_filenode('t'), pg_relation_size('t') / 8192 from pg_database d where datname = 'postgres'"
    )
    command = [program, cluster.ps_pg_port, cluster.tenant, cluster.timeline, *relation, _LATEST, lsn]
    used = pageserver_cpu_s(cluster)
    pages, elapsed = map(float, subprocess.check_output([*map(str, (*command, *load, _SECONDS))]).split())
    return pages / elapsed, (pageserver_cpu_s(cluster) - used) / pages * 1e6


def measure_states(pages: int) -> None:
    with temporary_cluster("neon-bench-", safekeepers=1, safekeeper_options=()) as cluster:
        program, compute = cluster.base / "page_load", load(cluster, pages)
        subprocess.run(["cc", "-O2", "-Wall", "-Wextra", "-o", program, Path(__file__).with_name("page_load.c")], check=True)
        for state, make in _STATES.items():
            make(compute)
            measure(program, compute, (2, 32))  # opens layers, starts helpers
            for writing, (name, shape) in itertools.product((False, True), _LOADS.items()):
                with writer(compute) if writing else contextlib.nullcontext():
                    rate, cpu = measure(program, compute, shape)
                what = f"{state}, {name}{', beside a writer' if writing else ''}"
                row(what, f"{rate:,.0f} pages/s, {cpu:.0f} us of CPU each", "(stated)")
