"""What encryption at rest costs: ingest up to the bucket, and reads of single blocks from it.

Run as root: ``python -m tests.benchmarks.bench_encryption [--scale 10] [--pairs 3]``
"""

import argparse
import asyncio
import os
import random
import shutil
import statistics
import time
from pathlib import Path

from neon_services.ground.storage.encrypted import EncryptedStorage
from neon_services.ground.storage.keyring import Keyring
from neon_services.ground.storage.root_keys import RootKeys
from neon_services.local import services
from neon_services.local.processes import make_directory
from tests.benchmarks.bench_sustained_ingest import READ_CATALOGS, SETTINGS, paused
from tests.benchmarks.pageserver_work import checkpoint, wait_for_ingest
from tests.benchmarks.table import row
from tests.s3_store import slow_bucket
from tests.support.cluster import running_cluster

_LAYER_BYTES, _BLOCK_BYTES, _READS = 16 << 20, 16384, 500


def ingest_s(scale, encrypt):
    """A backlog of random text, which compresses little, until its layers are in a directory that serves as the bucket."""
    base = Path(f"/tmp/neon-bench-encryption-{os.getpid()}")
    make_directory(base)
    if encrypt:
        services.make_root_key(base)
    try:
        with running_cluster(base, safekeepers=1, safekeeper_options=()) as cluster:
            patience = dict.fromkeys(("walreceiver_connect_timeout", "lagging_wal_timeout"), "1h")
            cluster.ask_pageserver("PATCH", "/v1/tenant/config", {"tenant_id": str(cluster.tenant), **patience})
            compute = cluster.make_compute(**SETTINGS)
            compute.start()
            compute.query(READ_CATALOGS)
            wait_for_ingest(compute)
            text = "select string_agg(md5(n || '.' || part), '') from generate_series(1, 8) part"
            with paused(cluster.pageserver.popen.pid):
                compute.query(f"create table texts as select n, ({text}) from generate_series(1, {scale * 50_000}) n")
            begun = time.perf_counter()
            wait_for_ingest(compute)
            checkpoint(compute, "compact=true&wait_until_uploaded=true")
            return time.perf_counter() - begun
    finally:
        shutil.rmtree(base)


async def read_s(latency_s):
    """The median time of one unaligned block, plain and encrypted, alternately."""
    async with slow_bucket(latency_s) as (_, bucket):
        encrypted = EncryptedStorage(bucket, Keyring(bucket, RootKeys("benchmark", lambda: "ab" * 32)))
        storages, times = {"plain": bucket, "encrypted": encrypted}, {"plain": [], "encrypted": []}
        for name, storage in storages.items():
            await storage.put(name, os.urandom(_LAYER_BYTES))
        for _ in range(_READS):
            start = random.randrange(_LAYER_BYTES - _BLOCK_BYTES)
            for name in random.sample(list(storages), 2):
                begun = time.perf_counter()
                await storages[name].get(name, start, start + _BLOCK_BYTES)
                times[name].append(time.perf_counter() - begun)
        return [statistics.median(one) for one in times.values()]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=10, help="16 MB of WAL for each unit")
    parser.add_argument("--pairs", type=int, default=3)
    options = parser.parse_args()
    for latency_s in (0, 0.005):
        plain, encrypted = asyncio.run(read_s(latency_s))
        figure = f"{encrypted / plain:.2f}  ({encrypted * 1000:.2f} / {plain * 1000:.2f} ms)"
        row(f"a block from a store with {latency_s * 1000:g} ms of latency: encrypted / plain", figure, "<= 1.05")
    pairs = [(ingest_s(options.scale, True), ingest_s(options.scale, False)) for _ in range(options.pairs)]
    ratios = sorted(encrypted / plain for encrypted, plain in pairs)
    row("ingest: encrypted / plain", f"{statistics.median(ratios):.2f}  (from {ratios[0]:.2f} to {ratios[-1]:.2f})", "<= 1.05")


if __name__ == "__main__":
    main()
