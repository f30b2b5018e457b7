"""A read in C asks for what it lacks: blocks in the bucket, an ancestor's WAL, a history that it cannot apply."""

import asyncio
import ctypes
import dataclasses
import random
import struct
from types import SimpleNamespace

import numpy as np
import pytest
import zstandard

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.pageserver.compaction.compact_and_gc import maintain
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.layers import format as layer_format
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.values import IMAGE, NATIVE, WAL, ValueBatch
from neon_services.pageserver.read.ancestry import keys_in_range
from neon_services.pageserver.read.reconstruct import Reconstructor
from neon_services.pageserver.timeline.timeline import Timeline, TimelineResources
from neon_services.wal import redo_for_threads
from tests.harness import seeds
from tests.unit.pageserver.page_service.thread_fixtures import (
    BLOCKS,
    TAG,
    block_keys,
    by_python,
    by_threads,
    oracle_values,
    row,
    thread_engine,
    write,
)

ALL = range(BLOCKS)
EVERYTHING = (0, 0), (1 << 63, 0)


async def evict_all(engine, timeline) -> None:
    """Nothing is left here, and nothing comes back but single blocks."""
    engine.environment.short_of_disk = True
    await timeline.uploads.wait()
    for layer in timeline.layer_map.layers:
        layer.evict()
        layer.close()


@pytest.mark.parametrize("cache_bytes", [0, 8 << 20])
async def test_the_bucket_gets_no_more_requests_than_from_the_oracle(tmp_path, monkeypatch, cache_bytes):
    monkeypatch.setattr(layer_format, "INDEX_BLOCK_ROWS", 16)  # so that the history of block 7 spans many
    rng, requests = random.Random(seeds.current()), []
    async with thread_engine(tmp_path, cache_bytes=cache_bytes) as engine:
        timeline, get = await engine.make_timeline(rng), engine.remote.get
        await create_image_layers(timeline)
        for _ in range(3):
            for _ in range(4):
                lsn = write(timeline, [row(rng, TAG, rng.choice((7, rng.randrange(BLOCKS))), WAL) for _ in range(15)])
            await timeline.freeze_and_flush()
        monkeypatch.setattr(engine.remote, "get", lambda *arguments: requests.append(arguments) or get(*arguments))

        async def cost(read, blocks, scan):
            await evict_all(engine, timeline)
            requests.clear()
            if scan:
                await keys_in_range(timeline, *EVERYTHING, lsn)
            return await read(timeline, *block_keys(blocks), lsn), len(requests)

        for blocks in (ALL, [7], [BLOCKS - 1], sorted(rng.sample(ALL, 10))):
            for scan in (False, True):
                expected, most = await cost(oracle_values, blocks, scan)
                found, count = await cost(Timeline.get_many, blocks, scan)
                assert found == expected and 0 < count <= most
                assert all(len(arguments) > 1 for arguments in requests), "each names a range"
        if cache_bytes:
            requests.clear()
            assert await by_threads(timeline, blocks, lsn) == expected and not requests
        assert not engine.environment.downloads


async def test_no_read_searches_in_python(tmp_path, monkeypatch):
    """Not for functional records, values of any size, very long histories, or keys that a branch does not inherit."""
    rng, key, aux = random.Random(1), (1 << 56, 5), (0x62 << 56, 1)
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(rng)
        large = rng.randbytes(40 << 20)
        write(timeline, [(*key, IMAGE, b"a"), *[(*key, NATIVE, b"b")] * 3, (*aux, IMAGE, large)])
        await timeline.freeze_and_flush()
        hi, lo, _, long_record = row(rng, TAG, 3, WAL)
        lsn = write(timeline, [(hi, lo, WAL, b"\xff" + bytes(2039))] * 8300 + [(hi, lo, WAL, long_record)])
        monkeypatch.setattr(timeline._reconstructor._redo, "apply", engine.redo.apply)
        expected = await by_python(timeline, [3], lsn)
        branch = await engine.last_tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=timeline.timeline_id)
        monkeypatch.delattr("simulation.page_search.Search")
        assert await timeline.get_many(*zip(key, aux, (hi, lo), strict=True), lsn) == [b"abbb", large, *expected]
        assert [isinstance(value, bytes) for value in await branch.get_many(*zip(key, aux, strict=True), lsn)] == [True, False]


@pytest.mark.parametrize("is_inline", [True, False])
async def test_a_very_long_history_is_applied_inline_or_else_in_pieces(tmp_path, monkeypatch, is_inline):
    """It would exceed a helper's frame, and in pieces it takes ten times the CPU time."""
    rng, page = random.Random(1), b"p" * 8192

    @ctypes.CFUNCTYPE(ctypes.c_bool, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p)
    def inline_redo(_request, _body, out):
        ctypes.memmove(out, page, len(page))
        return is_inline

    monkeypatch.setattr(redo_for_threads, "load_waldec", lambda _: SimpleNamespace(inline_redo=inline_redo))
    async with thread_engine(tmp_path) as engine:
        engine.pools.inline = True
        timeline = await engine.make_timeline(rng)
        hi, lo, _, _ = row(rng, TAG, 3, WAL)
        lsn = write(timeline, [(hi, lo, WAL, b"\xff" + bytes(2039))] * 8300)
        assert await timeline.get_many([hi], [lo], lsn) == ([page] if is_inline else await by_python(timeline, [3], lsn))
        assert not engine.helpers


async def test_a_read_keeps_its_layers_while_it_waits_for_the_bucket(tmp_path, monkeypatch):
    rng, asked, go_on, fetch = random.Random(2), asyncio.Event(), asyncio.Event(), Layer.stored_blocks

    async def slowly(layer, kind, numbers):
        asked.set()
        await go_on.wait()
        return await fetch(layer, kind, numbers)

    async with thread_engine(tmp_path, cache_bytes=0, compaction_threshold=2) as engine:
        timeline = await engine.make_timeline(rng)
        for _ in range(3):
            lsn = write(timeline, [row(rng, TAG, block, WAL) for block in ALL])
            await timeline.freeze_and_flush()
        expected, before = await by_python(timeline, ALL, lsn), set(timeline.layer_map.view.layers)
        await evict_all(engine, timeline)
        monkeypatch.setattr(Layer, "stored_blocks", slowly)
        reading = asyncio.create_task(timeline.get_many(*block_keys(ALL), lsn))
        await asked.wait()
        monkeypatch.undo()
        await maintain(timeline)
        await timeline.uploads.wait()
        assert before - set(timeline.layer_map.view.layers)
        go_on.set()
        assert await reading == expected


async def test_only_a_read_that_comes_so_far_waits_for_the_ancestor(tmp_path):
    rng = random.Random(3)
    async with thread_engine(tmp_path) as engine:
        parent = await engine.make_timeline(rng)
        branch = await engine.last_tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=parent.timeline_id)
        lsn = parent.last_record_lsn + 8  # as after a crash in which the parent lost its last record
        index = dataclasses.replace(branch.index(), ancestor_lsn=lsn, disk_consistent_lsn=lsn)
        branch = Timeline(branch.owner, index, TimelineResources(engine.environment, Reconstructor(), tmp_path), parent)
        write(branch, [own := row(rng, TAG, 1, IMAGE)])
        assert await by_threads(branch, [1], branch.last_record_lsn) == [own[-1]]
        waits = asyncio.Event()
        parent.on_wal_wanted = waits.set
        reading = asyncio.create_task(by_threads(branch, [2], branch.last_record_lsn))
        await waits.wait()
        write(parent, [late := row(rng, TAG, 2, IMAGE)])
        assert await reading == [late[-1]]


async def test_an_index_block_as_long_as_its_rows_is_still_decompressed(tmp_path):
    rng = random.Random(4)
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(rng)
        await timeline.freeze_and_flush()
        lsn, compress = timeline.last_record_lsn + 8, zstandard.ZstdCompressor(level=1).compress
        some_keys = ((rng.getrandbits(rng.randrange(56)) | 1 << 56, rng.getrandbits(rng.randrange(64))) for _ in range(200_000))
        key = next(key for key in some_keys if len(compress(struct.pack("<3Q3IB", *key, lsn, 0, 0, 5, IMAGE))) == 37)
        write(timeline, [(*key, IMAGE, b"value")])
        await timeline.freeze_and_flush()
        directory = (await max(timeline.layer_map.layers, key=lambda layer: layer.name.lsn_end).file()).directory
        assert directory.index_stored[0] == directory.index_raw[0]
        assert await timeline.get(*key, lsn) == b"value"


async def test_rows_that_make_no_sense_are_corruption(tmp_path):
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(random.Random(5))
        batch, lsn = ValueBatch.build([(1 << 56, 0, timeline.last_record_lsn + 8, IMAGE, b"x")]), timeline.last_record_lsn + 8
        timeline.ingest(batch, lsn, 0)
        await timeline.freeze_and_flush()
        file = await max(timeline.layer_map.layers, key=lambda layer: layer.name.lsn_end).file()
        file.directory.data_raw = np.zeros_like(file.directory.data_raw)  # as from a faulty writer: rows leave their blocks
        with pytest.raises(CorruptionError, match="has the right checksum, but is malformed"):
            await timeline.get(1 << 56, 0, lsn)
