"""The cost table of docs/operate/object-storage.md: requests and bytes of the production code, counted at the S3 mock.

Usage: python -m tests.benchmarks.bench_object_storage [--bill BRANCHES]
"""

import argparse
import asyncio
import os
import random
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

import psycopg

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn
from neon_services.local import services
from neon_services.pageserver.layers.values import IMAGE, ValueBatch
from neon_services.pageserver.maintenance.repair import scrub_timeline
from neon_services.safekeeper.offload.partial_backup import collect_garbage, send_partial
from neon_services.safekeeper.offload.wal_backup import upload_segment
from neon_services.storage_scrubber.probe import probe
from tests.harness.s3_store import ENVIRONMENT, Store, running_store, slow_bucket
from tests.support.control_plane_support import Project, running_whole
from tests.support.mirror_support import Mirrored
from tests.unit.pageserver.engine_fixtures import Engine, new_shard
from tests.unit.safekeeper.offload import support
from tests.unit.safekeeper.offload.support import back_up_partial

PRICES = {"GetObject": 4e-7, "DeleteObjects": 0}
MIB = 1 << 20
UPLOADS_A_DAY = 96  # --partial-backup-timeout 15m
PIECES_A_DAY, PIECES_COUNTED = 17280, 240  # --wal-upload-interval 5s


@contextmanager
def counted(store: Store, what: str, scale: float = 1) -> Iterator[None]:
    """Print a row for the requests of the block."""
    requests, sent, received = store.requests.copy(), store.bytes_in, store.bytes_out
    yield
    requests = store.requests - requests
    reads, deletions = requests["GetObject"], requests["DeleteObjects"] + requests["DeleteObject"]
    counts = [f"{scale * count:,.0f}" for count in (requests.total() - reads - deletions, reads, deletions)]
    sizes = [f"{scale * size / MIB:,.1f}" for size in (store.bytes_in - sent, store.bytes_out - received)]
    print(f"| {' | '.join([what, *counts, *sizes])} |", flush=True)


async def wal(base: Path) -> None:
    base.mkdir()
    start = Lsn(WAL_SEGMENT_SIZE + 0x2028)
    with patch.multiple(support, SEGMENT=WAL_SEGMENT_SIZE, START=start):
        async with slow_bucket() as (store, storage):
            world = support.World(base, 0, storage)
            world.append(world.wal.until(start + WAL_SEGMENT_SIZE // 2, 60_000).end)
            await back_up_partial(world.timeline)
            for what, uploads, size, scale in (
                ("each member, a day of 10 KiB of WAL every 15 minutes", UPLOADS_A_DAY, 10 << 10, 1),
                ("the elected member, a day of 1 KiB every 5 s", PIECES_COUNTED, 1 << 10, PIECES_A_DAY / PIECES_COUNTED),
            ):
                with counted(store, what, scale):
                    for _ in range(uploads):
                        world.append(world.wal.record(size).end)
                        await send_partial(world.timeline, verify=scale == 1)
                        await collect_garbage(world.timeline)
            world.append(world.wal.until(3 * WAL_SEGMENT_SIZE, 60_000).end)
            with counted(store, "1 GiB of WAL in full segments", 32):
                for segment in (1, 2):
                    await upload_segment(world.timeline, segment)


async def pages(base: Path) -> None:
    async with slow_bucket() as (store, storage):
        engine, rng = Engine(base, storage), random.Random(1)
        timeline = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)

        async def flush(count: int) -> None:
            lsn = timeline.last_record_lsn + 8
            timeline.ingest(ValueBatch.build([(0, key, lsn, IMAGE, rng.randbytes(8192)) for key in range(count)]), lsn, 0)
            await timeline.freeze_and_flush()
            await timeline.uploads.wait()

        with counted(store, "a layer of one page, and its index"):
            await flush(1)
        with counted(store, "1 GiB of layers of 64 MiB, and their indexes", 16):
            await flush(8192)
        with counted(store, "scrubbing 1 GiB of them", 16):
            await scrub_timeline(timeline)
        await engine.crash()
        with counted(store, "the probe of site.yml"):
            await probe(storage)


def bill(branches: int, seconds: int) -> None:
    """One control plane, one pageserver, four safekeepers and a mirror, encrypted. Each project commits once a second."""

    def option(base: Path, name: str = "remote") -> str:
        bucket = f"bucket_name = 'b', bucket_region = 'r', endpoint = '{store.url}', prefix_in_bucket ="
        keys = f"root_keys_file = '{base / services.ROOT_KEY}', keys = {{ {bucket} '{name.removesuffix('-wal')}' }}"
        return f"{{ {bucket} '{name}', encryption = {{ {keys} }} }}"

    with running_store() as store, ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, ENVIRONMENT))
        stack.enter_context(patch.object(services, "bucket_option", option))
        stack.enter_context(patch.object(Mirrored, "mirror_option", property(lambda it: f"--mirror={option(it.base, 'far')}")))
        whole = stack.enter_context(running_whole("bill", kind=Mirrored, encrypt=True, environment=ENVIRONMENT))
        uris = [Project(whole, f"p{number}").uri() for number in range(branches)]
        sessions = [stack.enter_context(psycopg.connect(uri, autocommit=True)) for uri in uris]
        whole.mirror.environment["AWS_ACCESS_KEY_ID"] = "mirror"
        whole.mirror.start()
        for duration in (90, seconds):  # the first has what a start does once
            before, until = store.callers.copy(), time.monotonic() + duration
            while time.monotonic() < until:
                for session in sessions:
                    session.execute("select pg_logical_emit_message(true, '', repeat('x', 1000))")
                time.sleep(1)
        assert whole.mirror_status()["works"] and not whole.mirror_status()["problems"]
        dollars = {"cluster": 0.0, "mirror": 0.0}
        for (caller, operation), count in (store.callers - before).items():
            dollars["mirror" if caller == "mirror" else "cluster"] += count * PRICES.get(operation, 5e-6) * 30 * 86400 / seconds
        print(f"30 days of {branches} written branches:", ", ".join(f"{who} ${amount:.2f}" for who, amount in dollars.items()))
        print(dict(store.callers - before), store.markers_scanned, "delete markers scanned")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--bill", type=int, metavar="BRANCHES", help="instead, the monthly price of a running cluster's requests"
    )
    parser.add_argument("--seconds", type=int, default=900)
    options = parser.parse_args()
    if options.bill is not None:
        bill(options.bill, options.seconds)
        return
    print("| work | PUT, POST, LIST | GET | deletions | MiB up | MiB down |\n|---|---|---|---|---|---|")
    with tempfile.TemporaryDirectory(prefix="neon-cost-") as directory:
        asyncio.run(wal(Path(directory, "wal")))
        asyncio.run(pages(Path(directory, "pages")))


if __name__ == "__main__":
    main()
