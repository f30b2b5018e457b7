"""An engine whose timelines are read by threads in C, with the same fake redo on both routes."""

import contextlib
import random
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.keys import PAGE_SIZE, RelTag, relation_block, relation_size
from neon_services.pageserver.layers.thread_resources import ThreadResources
from neon_services.pageserver.layers.values import IMAGE, TOMBSTONE, ValueBatch
from neon_services.pageserver.read.reconstruct import Reconstructor
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.wal.redo import RedoHelper, RedoRequest, RedoResult, RedoStatus
from neon_services.wal.redo_for_threads import ThreadRedoPools
from simulation.page_search import search_timeline
from tests.unit.pageserver.engine_fixtures import Engine, concatenate, new_shard
from tests.unit.pageserver.page_service import fake_helper

TAG = RelTag(1663, 5, 0x0100_4000, 0)  # its number reaches into both halves of a key
BLOCKS = 60
FORGETFUL = {"gc_horizon": 0, "pitr_interval": "0s", "lsn_lease_length": "0s"}


class ThreadEngine(Engine):
    def __init__(self, base: Path, cache_bytes: int = 8 << 20, timeout_s: float = 60, **conf: object) -> None:
        self.helpers: list[subprocess.Popen] = []
        self.pools = ThreadRedoPools(self._start_helper, timeout_s)
        self.resources = ThreadResources(cache_bytes, self.pools)
        super().__init__(base, node_conf=conf, threads=self.resources)
        self.node.reconstructor = lambda _, major: Reconstructor(
            SimpleNamespace(apply=partial(self._apply, major)), concatenate
        )

    async def _start_helper(self, major: int) -> RedoHelper:
        pipe, command = subprocess.PIPE, [sys.executable, "-IS", fake_helper.__file__, str(major)]
        self.helpers.append(subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0))  # noqa: ASYNC220
        return RedoHelper(self.helpers[-1], 60)

    async def _apply(self, major: int, requests: Sequence[RedoRequest]) -> list[RedoResult]:
        pages = [fake_helper.redo((r.spc, r.db, r.rel, r.fork, r.blk), r.base, r.entries, r.nrecords, major) for r in requests]
        return [RedoResult(RedoStatus.OK if page else RedoStatus.ERROR, page, "" if page else "refused") for page in pages]

    async def make_timeline(self, rng: random.Random) -> Timeline:
        """Of a new tenant, with an image of each block of TAG in the open layer."""
        self.last_tenant = await self.attach(new_shard())
        timeline = await self.last_tenant.create_timeline(TimelineId.generate(), pg_version=15)
        write(timeline, [size_row(TAG, BLOCKS), *(row(rng, TAG, block, IMAGE) for block in range(BLOCKS))])
        return timeline

    async def upgrade(self, ancestor: Timeline) -> Timeline:
        """A child of the next major that inherits everything."""

        async def fill(make):
            timeline = make(ancestor.last_record_lsn + 8, pg_version=ancestor.pg_version + 1)
            write(timeline, [size_row(TAG, BLOCKS)])
            return timeline

        made = await self.last_tenant.upgrade_timeline(TimelineId.generate(), ancestor, ancestor.last_record_lsn, fill)
        assert ancestor.uploads.remote_consistent_lsn >= made.ancestor_lsn
        return made


@contextlib.asynccontextmanager
async def thread_engine(base: Path, **options: object) -> AsyncIterator[ThreadEngine]:
    engine = ThreadEngine(base, **options)
    try:
        yield engine
    finally:
        await engine.crash()
        await engine.pools.close()
        engine.resources.close()


def record(content: bytes) -> bytes:
    return bytes([1 + len(content) // 8]) + bytes(7) + content


def row(rng: random.Random, tag: RelTag, block: int, kind: int) -> tuple[int, int, int, bytes]:
    if kind == IMAGE:
        value = rng.randbytes(rng.choice((64, PAGE_SIZE))).ljust(PAGE_SIZE, b"\0")  # compressed, or stored as it is
    else:
        value = b"" if kind == TOMBSTONE else record(rng.randbytes(8 * rng.choice((1, 5, 200))))
    return *relation_block(tag, block), kind, value


def size_row(tag: RelTag, blocks: int) -> tuple[int, int, int, bytes]:
    return *relation_size(tag), IMAGE, blocks.to_bytes(4, "little")


def write(timeline: Timeline, rows: Sequence[tuple[int, int, int, bytes]], steps: Sequence[int] = ()) -> int:
    """Ingest one batch, each row so many records after the tip (by default one); the new tip."""
    tip = timeline.last_record_lsn
    lsns = [tip + 8 * step for step in steps or [1] * len(rows)]
    batch = [(hi, lo, lsn, kind, value) for (hi, lo, kind, value), lsn in zip(rows, lsns, strict=True)]
    timeline.ingest(ValueBatch.build(batch), max(lsns), tip)
    return max(lsns)


def block_keys(blocks: Sequence[int], tag: RelTag = TAG) -> tuple[np.ndarray, np.ndarray]:
    hi, lo = np.array([relation_block(tag, block) for block in blocks], np.uint64).T
    return hi.copy(), lo.copy()


async def oracle_values(timeline: Timeline, hi: np.ndarray, lo: np.ndarray, lsn: int) -> list:
    with timeline.retention_at(lsn).reading(lsn):
        histories = await (await search_timeline(timeline, hi, lo, lsn)).histories()
        return await timeline.reconstruct(hi.tolist(), lo.tolist(), histories, lsn)


async def by_python(timeline: Timeline, blocks: Sequence[int], lsn: int, tag: RelTag = TAG) -> list[bytes | None]:
    """The oracle's pages; None where it gives an error."""
    values = await oracle_values(timeline, *block_keys(blocks, tag), lsn)
    return [value if isinstance(value, bytes) else None for value in values]


async def by_threads(timeline: Timeline, blocks: Sequence[int], lsn: int, tag: RelTag = TAG) -> list[bytes | None]:
    """The pages of the route in C; None where it leaves one."""
    room = np.zeros((len(blocks), 47 + PAGE_SIZE), np.uint8)  # as in an answer: pages with something between them
    left = (await timeline.thread_reads.read_pages(*block_keys(blocks, tag), lsn, room[:, 47:])).tolist()
    assert not room[:, :47].any()
    return [None if number in left else page[47:].tobytes() for number, page in enumerate(room)]
