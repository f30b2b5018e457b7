"""Threads in C read what the oracle reads, from any layers and while those change; what they cannot apply, they leave."""

import asyncio
import gc
import random
import resource
import time
import weakref
from pathlib import Path

import numpy as np
import pytest

from neon_services.ground.ids import TimelineId
from neon_services.pageserver import keys
from neon_services.pageserver.compaction import image_creation, plan
from neon_services.pageserver.compaction.compact_and_gc import forget_history, maintain
from neon_services.pageserver.compaction.detach import detach_from_ancestor
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.keys import RelTag
from neon_services.pageserver.layers import format as layer_format
from neon_services.pageserver.layers.values import IMAGE, NATIVE, TOMBSTONE, WAL, WAL_INIT
from neon_services.pageserver.maintenance.scheduler import Housekeeper
from neon_services.pageserver.timeline.retention import GarbageCollected
from tests.harness import seeds
from tests.harness.waiting import eventually
from tests.unit.pageserver.page_service.fake_helper import DIE, HANG, LIE, REFUSE, redo
from tests.unit.pageserver.page_service.thread_fixtures import (
    BLOCKS,
    FORGETFUL,
    TAG,
    block_keys,
    by_python,
    by_threads,
    oracle_values,
    record,
    row,
    size_row,
    thread_engine,
    write,
)

ALL = range(BLOCKS)
OTHER = RelTag(1664, 0, 1262, 2)
NO_PAGES = [*(keys.slru_page(keys.COMMIT_TS, page) for page in range(4)), keys.twophase_file(9), keys.aux_file("pg_stat/a")]


def change(timeline, rng: random.Random, gone: set) -> int:
    """A batch in any order, with several rows of one page at one LSN. ``gone`` are the pages that end in a tombstone."""
    rows = []
    for step in sorted(rng.choices(range(1, 6), k=rng.choice((1, 4, 40)))):
        page = rng.choice((TAG, OTHER)), rng.choice((7, rng.randrange(BLOCKS)))
        kind = rng.choices((WAL, WAL_INIT, IMAGE, TOMBSTONE), (0 if page in gone else 60, 2, 2, 1))[0]
        (gone.add if kind == TOMBSTONE else gone.discard)(page)
        rows.append((step, row(rng, *page, kind)))
    for step in range(1, 6):
        kind = rng.choices((IMAGE, NATIVE, TOMBSTONE), (8, 8, 1))[0]
        value = b"" if kind == TOMBSTONE else rng.randbytes(rng.choice((0, 4, 8200, 70_000) if kind == IMAGE else (4, 20)))
        rows.append((step, (*rng.choice(NO_PAGES), kind, value)))
    order = {step: rng.random() for step in range(1, 6)}
    rows.sort(key=lambda x: order[x[0]])
    return write(timeline, [x[1] for x in rows], [x[0] for x in rows])


async def compare(timeline, rng: random.Random, lsn: int) -> int:
    """How many pages both routes gave. Threads may leave only what Python cannot read either."""
    tag, blocks = rng.choice((TAG, OTHER)), rng.choice((ALL, [7], rng.choices(range(BLOCKS + 2), k=20)))
    found = await by_threads(timeline, blocks, lsn, tag)
    try:
        expected = await by_python(timeline, blocks, lsn, tag)
    except GarbageCollected:
        expected = [None] * len(blocks)
    wrong = [block for block, one, other in zip(blocks, found, expected, strict=True) if one != other]
    assert not wrong, f"of {tag} at {lsn}, seed {seeds.current()}"
    return sum(page is not None for page in found)


async def compare_values(timeline, lsn: int) -> int:
    """How many values of other keys there are; each is the one that the oracle finds."""
    hi, lo = np.array(NO_PAGES, np.uint64).T.copy()
    if not timeline.retention_at(lsn).keeps(lsn):
        return 0
    found, expected = await timeline.get_many(hi, lo, lsn), await oracle_values(timeline, hi, lo, lsn)
    for one, other in zip(found, expected, strict=True):
        assert one == other if isinstance(other, bytes) else type(one) is type(other)
    return sum(isinstance(value, bytes) for value in found)


@pytest.mark.long
@pytest.mark.parametrize("cache_bytes", [0, 1 << 20, 64 << 20])
async def test_both_routes_agree_on_random_histories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cache_bytes: int):
    monkeypatch.setattr(layer_format, "INDEX_BLOCK_ROWS", 16)  # so that a history spans several
    monkeypatch.setattr(image_creation, "_KEYS_PER_READ", 16)  # so that some batches have only pages
    rng = random.Random(seeds.current() + cache_bytes)
    conf = {**FORGETFUL, "compaction_threshold": 3, "compaction_target_size": 100_000}
    async with thread_engine(tmp_path, cache_bytes=cache_bytes, **conf) as engine:
        main = await engine.make_timeline(rng)
        first = write(main, [size_row(OTHER, BLOCKS), *(row(rng, OTHER, block, WAL_INIT) for block in ALL)])
        gone, pages, values = {main: set()}, 0, 0
        for _ in range(200):
            timeline = rng.choice(list(gone))
            change(timeline, rng, gone[timeline])
            match rng.choices(
                ("", "freeze", "flush", "compact", "image", "forget", "branch", "detach", "upgrade", "evict"),
                (20, 3, 8, 6, 1, 1, 1, 1, 1, 6),
            ):
                case ["evict"]:
                    engine.environment.request_bytes = rng.choice((100, 1 << 20))  # single blocks, or whole layers
                    await timeline.uploads.wait()
                    for layer in timeline.layer_map.layers:
                        layer.evict()
                case ["freeze"]:
                    timeline.freeze()
                case ["flush"]:
                    await timeline.freeze_and_flush()
                case ["compact"]:
                    await maintain(timeline)
                case ["image"]:
                    await create_image_layers(timeline)
                case ["forget"]:
                    lease = rng.randint(timeline.retention.cutoff_lsn, timeline.last_record_lsn)
                    timeline.retention.grant_lease(lease, now_ms=time.time_ns() // 1_000_000, length_ms=3_600_000)
                    await forget_history(timeline, horizon_bytes=rng.choice((0, 300)))
                case ["branch"]:
                    ancestor = timeline.timeline_id
                    branch = await engine.last_tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=ancestor)
                    gone[branch] = set(gone[timeline])
                case ["upgrade"]:
                    gone[await engine.upgrade(timeline)] = set(gone[timeline])
                case ["detach"]:
                    await detach_from_ancestor(timeline)
            timeline = rng.choice(list(gone))
            tip = timeline.last_record_lsn
            for lsn in (
                tip,
                rng.randint(max(first, tip - 200), tip),
                rng.choice([rng.randint(first, tip), *timeline.retention.leased_lsns()]),
            ):
                pages += await compare(timeline, rng, lsn)
                values += await compare_values(timeline, lsn)
        assert pages > 3000 and values > 500 and engine.environment.remote_reads > 50
        used = engine.resources.cache_statistics()
        assert used.bytes <= cache_bytes and (used.hits > 0) == (cache_bytes > 0)


async def test_reads_are_right_while_ingest_and_compaction_go_on(tmp_path: Path):
    rng = random.Random(seeds.current())
    async with thread_engine(tmp_path, cache_bytes=1 << 20, compaction_threshold=2) as engine:
        timeline = await engine.make_timeline(rng)
        found, writing = [], True

        async def read() -> None:
            while writing:
                lsn = timeline.last_record_lsn
                found.append((lsn, [page and hash(page) for page in await by_threads(timeline, ALL, lsn)]))

        readers = [asyncio.create_task(read()) for _ in range(3)]
        for step in range(120):
            write(timeline, [row(rng, TAG, rng.randrange(BLOCKS), rng.choice((WAL, WAL, IMAGE))) for _ in range(40)])
            await asyncio.sleep(0)
            if step % 30 == 29:
                await timeline.freeze_and_flush()
                await maintain(timeline)
        writing = False
        await asyncio.gather(*readers)
        assert len({lsn for lsn, _ in found}) > 3
        expected = {lsn: [hash(page) for page in await by_python(timeline, ALL, lsn)] for lsn in {lsn for lsn, _ in found}}
        for lsn, pages in found:
            assert pages == expected[lsn]


async def test_a_cached_page_is_the_base_of_later_versions_only(tmp_path: Path):
    rng = random.Random(1)
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(rng)
        lsns = [write(timeline, [row(rng, TAG, 3, WAL)]) for _ in range(10)]
        await timeline.freeze_and_flush()
        newest = max(timeline.layer_map.layers, key=lambda layer: layer.name.lsn_end)
        for version, records in ((5, 6), (5, 0), (8, 3), (2, 3)):
            before = newest.shared.records_read
            assert await by_threads(timeline, [3], lsns[version]) == await by_python(timeline, [3], lsns[version])
            # the first attempt collects them, too, before it finds that there is no helper
            assert newest.shared.records_read - before == records * (2 if before == 0 else 1)


async def test_what_is_unusual_is_left_to_python(tmp_path: Path):
    rng = random.Random(2)
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(rng)
        (hi, *_), lo = (column.tolist() for column in block_keys(ALL))
        rows = [(1, NATIVE, b""), (2, WAL, record(REFUSE)), (3, IMAGE, b"short"), (4, WAL, b"\1odd"), (5, TOMBSTONE, b"")]
        rows += [(6, TOMBSTONE, b""), (6, WAL, record(bytes(8))), (7, WAL, record(bytes(8)))]
        lsn = write(timeline, [(hi, lo[block], kind, value) for block, kind, value in rows])
        blocks = [0, 1, 2, 3, 4, 5, 6, 7, BLOCKS, 0xFFFF_FFFF]
        assert [block for block, page in zip(blocks, await by_threads(timeline, blocks, lsn), strict=True) if page] == [0, 7]
        assert await by_threads(timeline, [0], lsn + 8) == [None], "it is not ingested yet"
        await engine.crash()
        assert await by_threads(timeline, [0], lsn) == [None]


@pytest.mark.parametrize("fault", [DIE, HANG, LIE])
async def test_a_helper_that_fails_is_replaced(tmp_path: Path, fault: bytes):
    rng = random.Random(3)
    async with thread_engine(tmp_path, timeout_s=2 if fault == HANG else 60) as engine:
        timeline = await engine.make_timeline(rng)
        hi, lo, *_ = row(rng, TAG, 1, WAL)
        lsn = write(timeline, [(hi, lo, WAL, record(fault)), row(rng, TAG, 2, WAL)])
        assert [page is None for page in await by_threads(timeline, [0, 1, 2], lsn)] == [False, True, True]
        assert await timeline.get(hi, lo + 1, lsn) == (await by_python(timeline, [2], lsn))[0]
        assert [helper.poll() is None for helper in engine.helpers] == [False, True]


@pytest.mark.parametrize("cache_bytes", [0, 8 << 20])
async def test_each_record_is_applied_by_the_major_that_wrote_it(tmp_path: Path, cache_bytes: int):
    """The bits of a block's number say under which of three majors it changes."""
    rng, blocks = random.Random(seeds.current()), range(8)
    async with thread_engine(tmp_path, cache_bytes=cache_bytes) as engine:
        timeline = await engine.make_timeline(rng)
        expected = await by_python(timeline, blocks, timeline.last_record_lsn)
        for era in range(3):
            for block in [block for block in blocks if block >> era & 1] * 2:
                write(timeline, [change := row(rng, TAG, block, WAL)])
                expected[block] = redo((*TAG, block), expected[block], change[-1], 1, 15 + era)
            timeline = await engine.upgrade(timeline) if era < 2 else timeline
        for step in (detach_from_ancestor, create_image_layers, maintain):
            for route in (by_python, by_threads, by_threads):
                assert await route(timeline, blocks, timeline.last_record_lsn) == expected
            await step(timeline)


async def test_tenants_share_no_helper_and_idle_helpers_end(tmp_path: Path):
    rng = random.Random(4)
    async with thread_engine(tmp_path, cache_bytes=0) as engine:
        timelines = [await engine.make_timeline(rng) for _ in range(2)]
        for timeline in timelines * 2:
            assert None not in await by_threads(timeline, [1], write(timeline, [row(rng, TAG, 1, WAL)]))
        engine.pools._idle_s = 0
        for running in (True, False):  # they were used before the first call
            await engine.pools.tend()
            assert [helper.poll() is None for helper in engine.helpers] == [running] * 2
        assert None not in await by_threads(timelines[0], [1], timelines[0].last_record_lsn)


async def test_a_corrupt_block_is_never_served_and_the_layer_is_repaired(tmp_path: Path):
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(random.Random(5))
        layer, *_ = await create_image_layers(timeline)
        await timeline.uploads.wait()
        lsn = timeline.last_record_lsn
        expected = await by_threads(timeline, ALL, lsn)
        content = bytearray(layer.path.read_bytes())
        content[len(content) // 2] ^= 1
        layer.path.write_bytes(content)
        assert await by_threads(timeline, ALL, lsn) == expected and engine.environment.damaged == 1
        assert await timeline.get_many(*block_keys(ALL), lsn) == expected
        assert await by_threads(timeline, ALL, lsn) == expected


@pytest.mark.parametrize("corrupt", [False, True])
async def test_a_new_image_layer_copies_the_blocks_of_unchanged_pages(tmp_path: Path, monkeypatch, corrupt: bool):
    rng, copied, pack = random.Random(9), [], image_creation.pack_blocks
    monkeypatch.setattr(image_creation, "_KEYS_PER_READ", 4)
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(rng)
        hi, lo, *_ = row(rng, TAG, 0, IMAGE)
        write(timeline, [(hi, lo + n, IMAGE, rng.randbytes(rng.choice((0, 900, 8192))).ljust(8192)) for n in ALL])
        old, *_ = await create_image_layers(timeline)
        await timeline.uploads.wait()
        lsn = write(timeline, [row(rng, TAG, 7, WAL), (hi, lo + 8, IMAGE, b"new!" * 2048), row(rng, TAG, 9, WAL)])
        expected = await by_python(timeline, ALL, lsn)
        if corrupt:
            content = bytearray(old.path.read_bytes())
            content[len(content) // 2] ^= 1
            old.path.write_bytes(content)
        monkeypatch.setattr(image_creation, "pack_blocks", lambda *given: copied.extend(given[2] > 0) or pack(*given))
        await create_image_layers(timeline)
        assert bool(engine.environment.damaged) == corrupt
        if not corrupt:
            assert (copied.count(False), len(copied)) == (2, BLOCKS - 4), "4 share a batch with keys that are no pages"
        assert await by_python(timeline, ALL, lsn) == await by_threads(timeline, ALL, lsn) == expected


async def test_parallel_batches_of_an_image_layer_ask_for_one_helper(tmp_path: Path, monkeypatch):
    rng = random.Random(10)
    monkeypatch.setattr(image_creation, "_KEYS_PER_READ", 4)
    async with thread_engine(tmp_path, cache_bytes=0) as engine:
        timeline = await engine.make_timeline(rng)
        write(timeline, [row(rng, TAG, block, IMAGE) for block in ALL])
        lsn = write(timeline, [row(rng, TAG, block, WAL) for block in ALL[4:-4] for _ in range(10)])
        expected = await by_python(timeline, ALL, lsn)
        await create_image_layers(timeline)
        (pool,) = timeline.thread_reads._pools.values()
        statistics = await pool._reap()
        assert statistics.frames > 4 and statistics.waits == 0
        assert await by_threads(timeline, ALL, lsn) == expected


def deleted_files(directory: Path) -> list[str]:
    links = (str(path.resolve()) for path in Path("/proc/self/fd").iterdir())
    return [link for link in links if link.startswith(str(directory)) and link.endswith("(deleted)")]


async def test_threads_keep_neither_evicted_files_nor_flushed_memory(tmp_path: Path):
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(random.Random(6))
        lsn, in_memory = timeline.last_record_lsn, weakref.ref(timeline.in_memory_layers()[0])
        layer, *_ = await create_image_layers(timeline)
        await timeline.uploads.wait()
        await eventually(lambda: gc.collect() >= 0 and in_memory() is None, "the flushed layer to be freed")
        assert None not in await by_threads(timeline, ALL, lsn)
        layer.access_time = 0
        layer.note_thread_reads()
        assert layer.access_time > 0 and layer.shared.is_open
        layer.note_thread_reads()
        assert not layer.shared.is_open
        assert None not in await by_threads(timeline, ALL, lsn)
        assert layer.evict() and not deleted_files(tmp_path)
        assert await by_threads(timeline, [1], lsn) == await by_python(timeline, [1], lsn)


async def test_threads_take_a_bounded_share_of_the_descriptors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    rng = random.Random(7)
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(rng)
        for _ in range(5):
            lsn = write(timeline, [row(rng, TAG, 1, WAL)])
            await timeline.freeze_and_flush()
        monkeypatch.setattr(resource, "getrlimit", lambda _: (24, 24))
        assert await by_threads(timeline, [1], lsn) == await by_python(timeline, [1], lsn)
        assert sum(layer.shared.has_descriptor for layer in timeline.layer_map.layers) == 3
        assert await timeline.get_many(*block_keys([1]), lsn) == await by_python(timeline, [1], lsn)


async def test_expensive_reads_bring_compaction_and_images_forward(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("neon_services.pageserver.maintenance.scheduler.RECORDS_READ_MIN", 1000)
    monkeypatch.setattr(plan, "RECORDS_READ_MIN", 1000)
    rng = random.Random(8)
    async with thread_engine(tmp_path, cache_bytes=0, gc_period="0s", compaction_threshold=2) as engine:
        timeline, keeper = await engine.make_timeline(rng), Housekeeper(lambda: [engine.last_tenant])

        async def steps() -> int:
            count = 0
            for care in keeper._cares.values():
                care.look_at = 0
            while await keeper.look_at_all():
                count += 1
            return count

        await create_image_layers(timeline)
        await steps()
        hi, lo, *_ = row(rng, TAG, 1, WAL)
        lsn = write(timeline, [(hi, lo + block, WAL, record(bytes(8))) for block in range(40) for _ in range(50)])
        await timeline.freeze_and_flush()
        expected = await by_python(timeline, ALL, lsn)
        assert await steps() == 0
        for _ in range(2):  # level 0 is merged, and then the deltas get an image
            for _ in range(3):
                assert await by_threads(timeline, ALL, lsn) == expected
            assert await steps() > 0
        before = sum(layer.shared.records_read for layer in timeline.layer_map.layers)
        assert await by_threads(timeline, ALL, lsn) == expected
        assert sum(layer.shared.records_read for layer in timeline.layer_map.layers) == before and await steps() == 0
