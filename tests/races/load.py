"""Connections and batches read a timeline in threads while it ingests, flushes, compacts, evicts and collects garbage.

``python -m tests.races.load SEED STEPS`` is for a process under ThreadSanitizer. It checks each page, too.
"""

import asyncio
import ctypes
import itertools
import os
import random
import socket
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.compaction import compact_and_gc
from neon_services.pageserver.compaction.compact_and_gc import forget_history, maintain
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.keys import PAGE_SIZE
from neon_services.pageserver.layers.values import IMAGE, NATIVE, WAL
from neon_services.pageserver.read.thread_stream import ThreadStream
from neon_services.protocols import pagestream
from neon_services.protocols.pgwire import copy_data
from tests.support.client_messages import encode_request
from tests.unit.pageserver.page_service.fake_helper import redo
from tests.unit.pageserver.page_service.thread_fixtures import BLOCKS, FORGETFUL, TAG, block_keys, row, thread_engine, write

SLRU_KEY = (1 << 56, 7)
LATEST = (1 << 64) - 1


class Load:
    def __init__(self, engine, rng):
        self.engine, self.rng, self.running = engine, rng, True
        self.versions = [set() for _ in range(BLOCKS)]  # the hashes of all that each page has been
        self.served = self.batches = 0

    def note(self, block, page):
        self.pages[block] = page
        self.versions[block].add(hash(page))

    def ingest(self):
        blocks = self.rng.choices(range(BLOCKS), k=self.rng.choice((1, 30)))
        rows = [row(self.rng, TAG, block, self.rng.choice((WAL, WAL, IMAGE))) for block in blocks]
        for block, (_, _, kind, value) in zip(blocks, rows, strict=True):
            self.note(block, value if kind == IMAGE else redo((*TAG, block), self.pages[block], value, 1))
        filler = [(*SLRU_KEY, IMAGE, b"x")] * 100  # so that the open layer's arrays have to grow
        write(self.timeline, [*rows, *filler, (*SLRU_KEY, NATIVE, b"x")])

    def converse(self, timeline, rng):
        """Blocking: requests that are there already, so that the thread stays in C for long."""
        blocks = rng.choices(range(BLOCKS), k=200)
        requests = (pagestream.Request(pagestream.GET_PAGE, LATEST, 8, (*TAG, block), 1) for block in blocks)
        received = b"".join(copy_data(encode_request(request, pagestream.V3)) for request in requests)
        (ours, theirs), served = socket.socketpair(), ctypes.c_uint64()
        with ours, theirs, ThreadPoolExecutor(1) as client:
            reading = client.submit(ours.makefile("rb").read)
            ThreadStream(timeline.thread_reads, pagestream.V3, received).serve(theirs, 0, served)
            theirs.shutdown(socket.SHUT_WR)
            answers = reading.result()
        size = len(answers) // max(1, served.value)
        return [(block, answers[(n + 1) * size - PAGE_SIZE : (n + 1) * size]) for n, block in enumerate(blocks[: served.value])]

    async def read(self, timelines, as_connection):
        rng = random.Random(self.rng.random())
        while self.running:
            timeline = rng.choice(timelines)
            pages = await asyncio.to_thread(self.converse, timeline, rng) if as_connection else []
            self.served += len(pages)
            if len(pages) < 200:  # as the event loop does for a connection that came back: it opens layers and starts helpers
                pages += enumerate(await timeline.get_many(*block_keys(range(BLOCKS)), timeline.last_record_lsn))
                assert set(await timeline.get(*SLRU_KEY, timeline.last_record_lsn)) == set(b"x")
                self.batches += 1
            assert all(hash(page) in self.versions[block] for block, page in pages), "a page that never was"

    async def maintain(self):
        timeline, rng, environment = self.timeline, self.rng, self.engine.environment
        while self.running:
            await timeline.freeze_and_flush()
            await rng.choice((maintain, maintain, create_image_layers, forget_history))(timeline)
            await timeline.uploads.wait()
            environment.request_bytes = rng.choice((100, 1 << 20))  # single blocks, or whole layers
            for layer in timeline.layer_map.layers:
                rng.choice((layer.evict, layer.note_thread_reads, layer.note_thread_reads))()
            self.engine.resources.cache_statistics()
            await self.engine.pools.tend()
            if rng.random() < 0.2:
                for pool in list(self.engine.pools.running):
                    await pool.end_helpers()
            await self.step.wait()

    async def republish(self):
        """Views are replaced far more often than in production, so that some are retired in the middle of a search."""
        while self.running:
            self.timeline.publish_layers()
            await asyncio.sleep(0.001)

    def has_done_everything(self):
        """How far readers and maintenance get in one step depends on the machine."""
        has_read = self.served > 1000 and self.batches > 50 and self.engine.environment.remote_reads > 0
        return has_read and self.timeline.layer_map.version > 5

    async def run(self, steps):
        self.timeline = timeline = await self.engine.make_timeline(self.rng)
        self.pages, self.step = [None] * BLOCKS, asyncio.Event()
        for block, page in enumerate(
            await timeline.get_many(*block_keys(range(BLOCKS)), write(timeline, [(*SLRU_KEY, IMAGE, b"x")]))
        ):
            self.note(block, page)
        tenant = self.engine.last_tenant
        branch = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=timeline.timeline_id)
        async with asyncio.TaskGroup() as group:
            for timelines, as_connection in (([timeline], True), ([timeline, timeline, branch], True), ([timeline], False)):
                group.create_task(self.read(timelines, as_connection))
            group.create_task(self.maintain())
            group.create_task(self.republish())
            for step in itertools.count():
                if step >= steps and self.has_done_everything():
                    break
                self.ingest()
                (self.step.set if step % 15 == 0 else self.step.clear)()
                await asyncio.sleep(0.005)  # the pace of the WAL
            self.running = False
            self.step.set()


async def main(seed, steps):
    with tempfile.TemporaryDirectory() as base:
        async with thread_engine(Path(base), cache_bytes=1 << 20, compaction_threshold=2, **FORGETFUL) as engine:
            await (load := Load(engine, random.Random(seed))).run(steps)
            print(load.served, load.batches, engine.environment.remote_reads, load.timeline.layer_map.version)


if __name__ == "__main__":
    os.environ.pop("LD_PRELOAD", None)  # redo helpers have no threads to watch
    # On a slow machine a merge can grow large enough for a worker process, which cannot load the instrumented library.
    compact_and_gc._OWN_PROCESS_BYTES = sys.maxsize
    asyncio.run(main(*map(int, sys.argv[1:])))
