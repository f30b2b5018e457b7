"""One real database with a random-key index, whose layers are in a bucket that answers in 50 ms.

Run as root: ``python -m tests.benchmarks.bench_large_database [--gigabytes 20]``. It needs 2.5 times that much disk.
With ``--gigabytes 0`` it only compares two million inserts with stock Postgres.

Where the time of that comparison goes, by perf: two CPUs do twice stock's work, half of it in Postgres, and most of the rest in
the pageserver, whose largest share is zstd. In the cold scan the backend alone needs five times a warm scan's CPU time, for
hint bits and to keep the pages. The pageserver needs seven: 40 % in zstd, and 18 % each to find and to apply records.
"""

import argparse
import contextlib
import random
import re
import statistics
import time

from neon_services.ground.ids import TimelineId
from neon_services.local import services
from tests.benchmarks.bench_sustained_ingest import SETTINGS
from tests.benchmarks.pageserver_work import checkpoint, cold_compute, pageserver_cpu_s, processor_s, wait_for_ingest
from tests.benchmarks.slow_bucket import services_on_slow_bucket
from tests.benchmarks.table import row
from tests.harness.s3_store import ENVIRONMENT
from tests.support.cluster import temporary_cluster, wait_until
from tests.support.stock_server import StockServer

_ROWS_PER_GB, _SCANNED_PAGES, _RANDOM_PAGES = 840_000, 1 << 16, 600
#: A row has 1 kB, of which a sixth is random.
LOAD = """insert into t select md5(n::text)::uuid, 0, repeat(encode(sha512(int8send(n)) || sha512(int8send(-n)), 'hex'), 4)
from generate_series({}::int8, {}) n"""
_UPDATE = "update t set version = version + 1 where id = any (array(select md5(({})::text)::uuid from generate_series(1, {})))"
_COMPUTE = {"autovacuum": "off", "shared_buffers": "1GB", "max_wal_size": "2GB", "neon.cache_limit": "4GB"}
_CONF = {"checkpoint_distance": 256 << 20, "pitr_interval": "0s", "gc_period": "1m", "lsn_lease_length": "1m"}


def timed_s(work, *arguments):
    began = time.monotonic()
    work(*arguments)
    return time.monotonic() - began


def configure(cluster, **settings):
    cluster.ask_pageserver("PATCH", "/v1/tenant/config", {"tenant_id": str(cluster.tenant), **settings})


@contextlib.contextmanager
def writing(compute, what, store=None):
    """Prints what the pageserver has spent on the WAL of the block, until all of it is compacted and uploaded."""
    cluster, pid = compute.cluster, compute.cluster.pageserver.popen.pid

    def counters():
        loop_s, uploaded = processor_s(f"{pid}/task/{pid}"), store.bytes_in if store else 0
        return wait_for_ingest(compute) / 1e6, time.monotonic(), loop_s, pageserver_cpu_s(cluster), uploaded / 1e6

    before = counters()
    yield
    configure(cluster, compaction_threshold=2)  # or the next block would pay for what is left in level 0
    checkpoint(compute, "compact=true&wait_until_uploaded=true")
    configure(cluster, compaction_threshold=None)
    wal, seconds, loop_s, cpu_s, uploaded = (now - then for now, then in zip(counters(), before, strict=True))
    print(f"-- {what}: {wal:,.0f} MB of WAL in {seconds:.0f} s", flush=True)
    row(
        "pageserver CPU for each MB: the event loop, and all",
        f"{1000 * loop_s / wal:.1f} ms, {1000 * cpu_s / wal:.0f} ms",
        "3 ms",
    )
    if store:
        row("uploads of layers and indexes / WAL", f"{uploaded / wal:.2f}", "4")


def against_stock():
    insert = "create table u (id uuid primary key, n int); insert into u select gen_random_uuid(), generate_series(1, 2000000)"
    write, scan = (insert, "update u set n = n + 1"), "set max_parallel_workers_per_gather = 0; select sum(n) from u"
    with temporary_cluster("neon-bench-", safekeepers=1, safekeeper_options=()) as cluster, contextlib.ExitStack() as stack:
        stock, compute = StockServer(cluster.base / "stock", cluster.major), cluster.make_compute(**SETTINGS)
        stack.callback(stock.destroy)
        stock.initialise(autovacuum="off")
        stock.start()
        *writes_s, first_s, second_s = (timed_s(stock.query, sql) for sql in (*write, scan, scan))
        stock_s = sum(writes_s) + first_s
        stock.stop()
        compute.start()
        with writing(compute, "two million inserts with uuid keys, and an UPDATE of all"):
            began, branch = time.monotonic(), TimelineId.generate()
            for sql in write:
                compute.query(sql)
            wait_for_ingest(compute)
            cluster.create_timeline(branch, ancestor=cluster.timeline)
            reader = cluster.make_compute("reader", branch, **SETTINGS)
            reader.start()
            cold_s = timed_s(reader.query, scan)
            ours_s, warm_s = time.monotonic() - began, timed_s(reader.query, scan)
    row(
        "until a branch has read the result / stock Postgres",
        f"{ours_s / stock_s:.2f}  ({ours_s:.1f} / {stock_s:.1f} s)",
        "1.0",
    )
    row("its cold scan / a warm one", f"{cold_s / warm_s:.1f}  ({cold_s:.2f} / {warm_s:.2f} s)", "3")
    row("stock Postgres's first scan / its second", f"{first_s / second_s:.1f}  ({first_s:.2f} / {second_s:.2f} s)", "")


def evict_layers(cluster):
    path = f"/v1/tenant/{cluster.tenant}/timeline/{cluster.timeline}/layer"
    layers = cluster.ask_pageserver("GET", path)["historic_layers"]
    for name in (layer["layer_file_name"] for layer in layers if not layer["remote"]):
        cluster.ask_pageserver("DELETE", f"{path}/{name}")
    return layers


def scans_s(compute, pages):
    """Of three parts of the table."""
    scan = "set max_parallel_workers_per_gather = 0; select count(*) from t where ctid between '({},1)' and '({},1)'"
    length = min(pages // 3, _SCANNED_PAGES)
    return [timed_s(compute.query, scan.format(first, first + length)) for first in (0, pages // 3, 2 * pages // 3)]


def reads(compute, store):
    ((pages,),) = compute.query("select pg_relation_size('t') / 8192")
    cold_compute(compute)
    local_s = statistics.median(scans_s(compute, pages))
    cold_compute(compute)
    layers = evict_layers(compute.cluster)
    for kind in ("Image", "Delta"):
        sizes = [layer["layer_file_size"] for layer in layers if layer["kind"] == kind]
        row(f"{kind.lower()} layers", f"{len(sizes)}, with {sum(sizes) / 1e9:.2f} GB", "")

    def counters():
        return store.requests["GetObject"], store.bytes_out / 1e6, pageserver_cpu_s(compute.cluster), time.process_time()

    before = counters()
    remote_s = statistics.median(scans_s(compute, pages))
    spent = ((now - then) / 3 for now, then in zip(counters(), before, strict=True))
    row("a scan from the bucket", "{:.0f} GETs, {:.0f} MB; CPU of pageserver and mock: {:.1f}, {:.1f} s".format(*spent), "")
    row(
        "a scan's speed from the bucket / from local layers",
        f"{local_s / remote_s:.2f}  ({local_s:.1f} / {remote_s:.1f} s)",
        "0.5",
    )
    cold_compute(compute)
    evict_layers(compute.cluster)
    with compute.connect() as session:
        gets = []
        for page in random.sample(range(pages), _RANDOM_PAGES):
            before = store.requests["GetObject"]
            session.execute(f"select from t where ctid = '({page},1)'")
            gets.append(store.requests["GetObject"] - before)
    means = (statistics.mean(gets[first : first + 100]) for first in range(0, len(gets), 100))
    row("GETs for a random page, by hundreds", ", ".join(f"{mean:.2f}" for mean in means), "1.2")


def large(gigabytes):
    with temporary_cluster("neon-bench-", safekeepers=1, safekeeper_options=()) as cluster, services_on_slow_bucket() as store:
        compute, rows = cluster.make_compute(**_COMPUTE), gigabytes * _ROWS_PER_GB
        # Only the pageserver moves there: a mock in Python cannot also take the safekeeper's uploads of WAL.
        cluster.pageserver.kill()
        settings = cluster.pageserver.directory / "pageserver.toml"
        bucket = f"remote_storage = {services.bucket_option(cluster.base)}"
        settings.write_text(re.sub("remote_storage = .*", bucket, settings.read_text()))
        for path in (path for path in (cluster.base / "remote").rglob("*") if path.is_file()):
            store.objects[f"/b/{path.relative_to(cluster.base)}"] = path.read_bytes()
        cluster.pageserver.environment |= ENVIRONMENT
        cluster.pageserver.start()
        wait_until(cluster.timeline_detail, "the pageserver")
        configure(cluster, **_CONF)
        compute.start()
        compute.query("create table t (id uuid primary key, version int, filler text)")
        with writing(compute, "loading", store):
            for first in range(1, rows, _ROWS_PER_GB):
                compute.query(LOAD.format(first, first + _ROWS_PER_GB - 1))
        row("the database", compute.query("select pg_size_pretty(pg_database_size('postgres'))")[0][0], "")
        with writing(compute, "updates of random rows", store):
            for _ in range(gigabytes):
                compute.query(_UPDATE.format(f"1 + (random() * {rows - 1})::int8", _ROWS_PER_GB // 50))
        reads(compute, store)
        cluster.pageserver.kill()  # before its bucket goes


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gigabytes", type=int, default=20)
    parser.add_argument("--without-stock", action="store_true", help="skip the comparison with stock Postgres")
    arguments = parser.parse_args()
    if not arguments.without_stock:
        against_stock()
    if arguments.gigabytes:
        large(arguments.gigabytes)


if __name__ == "__main__":
    main()
