"""The fast ways to pages give what the vectored read of any values gives, whatever the layers are like."""

import asyncio
import random
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.keys import PAGE_SIZE, RelTag, relation_block
from neon_services.pageserver.layers.values import IMAGE, WAL, ValueBatch
from neon_services.pageserver.read.reconstruct import RedoFailed
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.wal.redo import RedoRequest, RedoResult, RedoStatus
from tests.harness.waiting import eventually
from tests.unit.pageserver.engine_fixtures import Engine, new_shard
from tests.unit.pageserver.page_service.thread_fixtures import oracle_values

BLOCKS = 200
HI, FIRST_LO = relation_block(RelTag(1663, 5, 16384, 0), 0)


async def _overwrite(requests: Sequence[RedoRequest]) -> list[RedoResult]:
    """A record takes the place of the page's first bytes."""
    return [RedoResult(RedoStatus.OK, request.entries + (request.base or b"")[len(request.entries) :]) for request in requests]


async def make_timeline(engine: Engine) -> Timeline:
    engine.redo.apply = _overwrite  # type: ignore[method-assign]
    tenant = await engine.attach(new_shard())
    return await tenant.create_timeline(TimelineId.generate(), pg_version=15)


def write_pages(timeline: Timeline, rng: random.Random, blocks: Sequence[int], kind: int = IMAGE) -> None:
    lsn = timeline.last_record_lsn + 8
    half_random = lambda: rng.randbytes(PAGE_SIZE // 2) + bytes(PAGE_SIZE // 2)  # noqa: E731
    make = {IMAGE: lambda: rng.choice((half_random, lambda: rng.randbytes(PAGE_SIZE)))(), WAL: lambda: rng.randbytes(16)}[kind]
    rows = [(HI, FIRST_LO + block, lsn, kind, make()) for block in blocks]
    rows += [(HI, FIRST_LO + 0xFFFF_FFFF, lsn, IMAGE, BLOCKS.to_bytes(4, "little"))]
    timeline.ingest(ValueBatch.build(rows), lsn, timeline.last_record_lsn)


async def _compare(timeline: Timeline, blocks: Sequence[int], lsn: int) -> int:
    """How many of the pages could be read."""
    key_hi, key_lo = np.full(len(blocks), HI, np.uint64), np.array([FIRST_LO + block for block in blocks], np.uint64)
    expected = await oracle_values(timeline, key_hi, key_lo, lsn)
    room = np.zeros((len(blocks), PAGE_SIZE + 47), np.uint8)  # as in an answer: pages with something between them
    errors = await timeline.read_pages(key_hi, key_lo, lsn, room[:, 47:])
    assert not room[:, :47].any()
    for number, value in enumerate(expected):
        if isinstance(value, bytes):
            assert number not in errors and room[number, 47:].tobytes() == value
        else:
            assert type(errors[number]) is type(value)
    return len(blocks) - len(errors)


@pytest.mark.long
async def test_all_ways_to_a_page_lead_to_the_same(tmp_path: Path):
    rng = random.Random(1)
    engine = Engine(tmp_path)
    timeline = await make_timeline(engine)
    write_pages(timeline, rng, range(BLOCKS - 10))  # ten blocks are missing
    first, read = timeline.last_record_lsn, 0
    for step in range(60):
        write_pages(timeline, rng, rng.sample(range(BLOCKS - 10), rng.choice((1, 5))), rng.choice((IMAGE, WAL, WAL)))
        if step % 7 == 3:
            await timeline.freeze_and_flush()
        if step % 20 == 10:
            await create_image_layers(timeline)
        start = rng.randrange(BLOCKS - 64)
        for blocks in (range(start, start + 64), rng.choices(range(BLOCKS), k=20), [start]):
            read += await _compare(timeline, blocks, rng.randint(first, timeline.last_record_lsn))
            read += await _compare(timeline, blocks, timeline.last_record_lsn)
    assert read > 100
    await engine.crash()


async def test_a_page_with_very_many_records_holds_up_nobody(tmp_path: Path):
    """Neither other clients nor the redo helper, which takes 1 GiB at a time at most."""
    engine = Engine(tmp_path)
    timeline = await make_timeline(engine)
    largest, turns, lsn = 0, 0, timeline.last_record_lsn + 8

    async def redo(requests: Sequence[RedoRequest]) -> list[RedoResult]:
        nonlocal largest
        largest = max(largest, *(request.nrecords for request in requests))
        return [RedoResult(RedoStatus.OK, (request.base or b"") + request.entries) for request in requests]

    async def take_turns() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    engine.redo.apply = redo  # type: ignore[method-assign]
    records = [bytes([number % 251]) for number in range(50_000)]
    rows = [(HI, FIRST_LO, lsn + number, WAL if number else IMAGE, record) for number, record in enumerate(records)]
    timeline.ingest(ValueBatch.build(rows), rows[-1][2], timeline.last_record_lsn)
    others = asyncio.create_task(take_turns())
    assert await timeline.get(HI, FIRST_LO, timeline.last_record_lsn) == b"".join(records)
    others.cancel()
    assert turns >= 10 and largest <= 5000
    await engine.crash()


async def test_a_page_that_cannot_be_rebuilt_is_not_left_out_of_images(tmp_path: Path):
    engine = Engine(tmp_path)
    timeline = await make_timeline(engine)
    write_pages(timeline, random.Random(8), range(1, BLOCKS))
    write_pages(timeline, random.Random(8), [0], WAL)  # what it belongs to may still be found
    with pytest.raises(RedoFailed, match="needs a page image that no layer holds"):
        await create_image_layers(timeline)
    await engine.crash()


async def test_a_damaged_page_is_never_served(tmp_path: Path):
    engine = Engine(tmp_path)
    timeline = await make_timeline(engine)
    write_pages(timeline, random.Random(2), range(BLOCKS))
    (layer, *_) = await create_image_layers(timeline)
    await timeline.uploads.wait()
    assert await _compare(timeline, range(64), timeline.last_record_lsn) == 64
    content = bytearray(layer.path.read_bytes())
    content[300_000] ^= 1
    layer.path.write_bytes(content)
    key_hi, key_lo = np.full(64, HI, np.uint64), np.arange(FIRST_LO, FIRST_LO + 64, dtype=np.uint64)
    room = np.zeros((64, PAGE_SIZE), np.uint8)
    assert not await timeline.read_pages(key_hi, key_lo, timeline.last_record_lsn, room)
    assert engine.environment.damaged == 1
    assert await _compare(timeline, range(64), timeline.last_record_lsn) == 64
    await engine.crash()


async def test_pages_of_an_evicted_layer_come_from_the_bucket(tmp_path: Path):
    engine = Engine(tmp_path)
    engine.environment.request_bytes = 1000  # so it costs less to ask for blocks than to fetch a layer
    timeline = await make_timeline(engine)
    write_pages(timeline, random.Random(3), range(BLOCKS))
    (layer, *_) = await create_image_layers(timeline)
    await timeline.uploads.wait()
    key_hi, key_lo = np.full(8, HI, np.uint64), np.arange(FIRST_LO, FIRST_LO + 8, dtype=np.uint64)
    expected = await timeline.get_many(key_hi, key_lo, timeline.last_record_lsn)
    assert layer.evict()
    room = np.zeros((8, PAGE_SIZE), np.uint8)
    assert not await timeline.read_pages(key_hi, key_lo, timeline.last_record_lsn, room)
    assert not layer.resident and [row.tobytes() for row in room] == expected
    await engine.crash()


@pytest.mark.parametrize("damage", ["changed", "gone"])
async def test_a_layer_that_was_damaged_before_its_upload_leaves_the_wal_to_safekeepers(tmp_path: Path, damage: str):
    engine = Engine(tmp_path)
    timeline = await make_timeline(engine)
    write_pages(timeline, random.Random(3), range(BLOCKS))
    await timeline.freeze_and_flush()
    await timeline.uploads.wait()
    uploaded = timeline.uploads.remote_consistent_lsn
    timeline.uploads.set_mode(may_upload=False, may_delete=False)
    write_pages(timeline, random.Random(4), range(BLOCKS))
    await timeline.freeze_and_flush()
    newest = max(timeline.layer_map.layers, key=lambda layer: layer.name.lsn_end)
    content = bytearray(newest.path.read_bytes())
    content[len(content) // 2] ^= 1
    newest.path.unlink()
    if damage == "changed":
        newest.path.write_bytes(content)
    timeline.uploads.set_mode(may_upload=True, may_delete=True)
    await eventually(lambda: timeline.uploads.consecutive_failures, "the upload to be tried")
    assert timeline.uploads.remote_consistent_lsn == timeline.uploads.remote_consistent_lsn_visible == uploaded
    await engine.crash()

    again = Engine(tmp_path)
    again.tenants.start()
    timeline = (await again.tenant(timeline.tenant_shard_id)).get_timeline(timeline.timeline_id)
    assert timeline.last_record_lsn == uploaded and not newest.path.exists(), "from there WAL is received again"
    assert await timeline.get(HI, FIRST_LO, uploaded)
    await again.crash()
