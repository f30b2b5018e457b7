"""Forgetting history and merging what is left: what may be read stays as it was, and nothing stops for good."""

import asyncio
import struct
import time
from pathlib import Path

import pytest

from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.catalogs.timestamps import Found, commit_times_us, find_lsn, newest_commit_us
from neon_services.pageserver.compaction import compact_and_gc
from neon_services.pageserver.compaction.compact_and_gc import forget_history, maintain
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.layers import merge
from neon_services.pageserver.layers.format import HEADER_SIZE
from neon_services.pageserver.layers.layer_map import LayerMap
from neon_services.pageserver.layers.values import IMAGE, WAL_INIT, split_key
from neon_services.pageserver.maintenance.scheduler import Housekeeper
from neon_services.pageserver.timeline import slru
from neon_services.pageserver.timeline.timeline import Timeline
from tests.unit.pageserver.compaction.support import CONF, PAGE, flushed, merge_without_end, put
from tests.unit.pageserver.engine_fixtures import Engine, new_shard


async def test_a_merge_puts_nothing_of_the_future_into_a_branch(tmp_path: Path):
    engine = Engine(tmp_path, node_conf=CONF)
    tenant = await engine.attach(new_shard())
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    put(main, PAGE, b"base", WAL_INIT)
    for _ in range(2):  # two layers that together have so many records that a merge makes an image
        for _ in range(40):
            lsn = put(main, PAGE, b".")
        await main.freeze_and_flush()
    branch = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id, start_lsn=lsn)
    put(main, PAGE, b"FUTURE")
    await main.freeze_and_flush()
    await create_image_layers(main)
    await flushed(main, b"x")
    await forget_history(main)
    for _ in range(3):
        await flushed(main, b"x")
    assert await maintain(main)
    assert await branch.get(*split_key(PAGE), lsn) == b"base" + b"." * 80
    await engine.crash()


async def test_a_merge_that_hangs_does_not_keep_a_timeline_from_stopping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(compact_and_gc, "_OWN_PROCESS_BYTES", 0)
    monkeypatch.setattr(merge, "carry_out", merge_without_end)
    engine = Engine(tmp_path, node_conf=CONF)
    main = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    for _ in range(3):
        await flushed(main, b"x")
    merging, directory = asyncio.create_task(maintain(main)), main.layer_map.directory
    async with asyncio.timeout(300):
        while not [*directory.glob("*.___temp")]:  # noqa: ASYNC110 - a file says so
            await asyncio.sleep(0.01)
        await engine.crash()
        with pytest.raises(asyncio.CancelledError):
            await merging
    assert not [*directory.glob("*.___temp")]


async def test_a_merge_in_parts_replaces_all_of_its_sources_or_nothing(tmp_path, monkeypatch):
    monkeypatch.setenv("NEON_CORES", "32")
    monkeypatch.setattr("neon_services.pageserver.layers.format.INDEX_BLOCK_ROWS", 1)
    engine, parts, carry_out = Engine(tmp_path, node_conf=CONF | {"compaction_target_size": 1024}), [], merge.carry_out
    main = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    for _ in range(3):
        put(main, (1 << 120) + 1, b"beyond the relations", IMAGE)
        await flushed(main, b"x")

    def fail_first_part_once(part, images):
        parts.append(part)
        written = carry_out(part, images)
        if part.edges[0] == 0 and len(parts) <= 2:
            raise OSError("no space")
        return written

    monkeypatch.setattr(merge, "carry_out", fail_first_part_once)
    before = sorted(main.layer_map.directory.iterdir())
    with pytest.raises(OSError, match="no space"):
        await maintain(main)
    assert len(parts) == 2 and sorted(main.layer_map.directory.iterdir()) == before
    assert await maintain(main) and main.layer_map.view.level0_count == 0 and len(parts) == 4
    assert await main.get(*split_key((1 << 120) + 1), main.last_record_lsn) == b"beyond the relations"
    await engine.crash()


async def test_forgetting_does_not_read_the_layers_of_an_idle_timeline(tmp_path: Path):
    engine = Engine(tmp_path, node_conf=CONF)
    main = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    read = []
    for _ in range(2):
        await flushed(main, b"x")
        for _ in range(3):
            await forget_history(main)
            read.append([layer.access_time for layer in main.layer_map.layers])
    assert read[0] == read[1] == read[2]
    assert read[3] == read[4] == read[5]
    assert max(read[3]) > max(read[0])
    await engine.crash()


async def test_a_branch_at_a_leased_lsn_is_readable(tmp_path: Path):
    engine = Engine(tmp_path, node_conf=CONF)
    tenant = await engine.attach(new_shard())
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    leased = put(main, PAGE, b"old", IMAGE)
    main.retention.grant_lease(leased, now_ms=time.time_ns() // 1_000_000, length_ms=600_000)
    await flushed(main, b"new", key=PAGE)
    await forget_history(main)
    assert main.retention.cutoff_lsn > leased
    branch = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id, start_lsn=leased)
    assert await branch.get(*split_key(PAGE), leased) == b"old"
    await engine.crash()


async def test_a_stop_writes_pages_with_long_histories(tmp_path: Path):
    engine, shard, main = Engine(tmp_path, node_conf=CONF), new_shard(), TimelineId.generate()
    timeline = await (await engine.attach(shard)).create_timeline(main, pg_version=15)
    put(timeline, PAGE, b"x", WAL_INIT)
    for _ in range(100):
        last = put(timeline, PAGE, b".")
    async with asyncio.timeout(20):
        await engine.tenants.shutdown()
    again = Engine(tmp_path, node_conf=CONF)
    again.tenants.start()
    assert (await again.tenant(shard)).get_timeline(main).last_record_lsn == last
    await again.crash()


def put_clog(timeline: Timeline, pages: dict[int, int]) -> None:
    """Make segments of the commit status: pages by segment number."""
    directory, *sizes = keys.slru_directory(keys.CLOG), *(keys.slru_segment_size(keys.CLOG, segment) for segment in pages)
    put(timeline, directory[0] << 64 | directory[1], slru.encode_segments(set(pages)), IMAGE)
    for (hi, lo), count in zip(sizes, pages.values(), strict=True):
        put(timeline, hi << 64 | lo, count.to_bytes(4, "little"), IMAGE)


def put_commit(timeline: Timeline, page: int, second: int | None) -> int:
    """The newest commit on a page of the commit status, in seconds since 2000; None: there is none yet."""
    hi, lo = keys.slru_page(keys.CLOG, page)
    return put(timeline, hi << 64 | lo, bytes(8192) + (b"" if second is None else struct.pack(">q", second * 1_000_000)), IMAGE)


async def test_the_newest_commit_after_transaction_ids_began_again(tmp_path: Path):
    engine = Engine(tmp_path, node_conf=CONF)
    timeline = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    put_clog(timeline, {0xFFE: 32, 0xFFF: 32, 0: 32})
    for segment, second in ((0xFFE, 1), (0xFFF, 2), (0, 3)):
        put_commit(timeline, segment * 32 + 31, second)
    assert await newest_commit_us(timeline, timeline.last_record_lsn) == 946_684_803_000_000
    await engine.crash()


async def test_times_of_commits_are_found_behind_pages_without_one_and_after_a_wrong_one(tmp_path: Path):
    engine = Engine(tmp_path, node_conf=CONF)
    timeline = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    put_clog(timeline, {0: 1})
    put_commit(timeline, 0, None)
    assert await newest_commit_us(timeline, timeline.last_record_lsn) is None
    put_clog(timeline, {0: 32, 1: 8})
    earliest = put_commit(timeline, 30, 100)
    early = put_commit(timeline, 31, 200)
    for page in range(32, 40):  # a transaction with many subtransactions, which goes on
        put_commit(timeline, page, None)
    assert (await commit_times_us(timeline, timeline.last_record_lsn))[-1] == 946_684_800_000_000 + 200_000_000
    assert await find_lsn(timeline, 946_684_800_000_000 + 150_000_000) == Found("present", Lsn(earliest))
    assert await find_lsn(timeline, 946_684_800_000_000 + 250_000_000) == Found("future", Lsn(early))
    first = put_commit(timeline, 39, 300)
    last = put_commit(timeline, 38, 400)  # it began before the other one
    assert await find_lsn(timeline, 946_684_800_000_000 + 350_000_000) == Found("present", Lsn(last - 8))
    assert first == last - 8
    long_open = put_commit(timeline, 2, 450)
    assert await find_lsn(timeline, 946_684_800_000_000 + 420_000_000) == Found("present", Lsn(long_open - 8))
    put_commit(timeline, 38, 9_000)  # a clock was ahead, and then right again
    put_commit(timeline, 39, 500)
    assert (await commit_times_us(timeline, timeline.last_record_lsn))[-1] == 946_684_800_000_000 + 500_000_000
    await engine.crash()


async def test_timelines_take_turns_and_one_that_fails_stands_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    engine = Engine(tmp_path, node_conf=CONF)
    tenant = await engine.attach(new_shard())
    busy, other, bad = [await tenant.create_timeline(TimelineId.generate(), pg_version=15) for _ in range(3)]
    for timeline in (busy, other, bad):
        for _ in range(6 if timeline is busy else 3):
            await flushed(timeline, b"x")
    steps: list[LayerMap] = []
    original = compact_and_gc.write_images

    async def write_images(timeline: Timeline, *arguments: int) -> object:
        steps.append(timeline.layer_map)
        if timeline is bad:
            raise NeonError("a page that cannot be rebuilt")
        return await original(timeline, *arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(compact_and_gc, "write_images", write_images)
    housekeeper = Housekeeper(lambda: [tenant])
    while await housekeeper.look_at_all():
        pass
    assert {busy.layer_map, other.layer_map, bad.layer_map} == set(steps[:3])
    for timeline in (busy, other, bad):
        assert sum(layer.name.is_l0 for layer in timeline.layer_map.layers) < 3
        assert timeline.retention.cutoff_lsn == timeline.disk_consistent_lsn
    await engine.crash()


async def test_a_long_rewrite_on_request_keeps_no_other_timeline_waiting(tmp_path: Path):
    engine = Engine(tmp_path, node_conf=CONF)
    tenant = await engine.attach(new_shard())
    large, other = [await tenant.create_timeline(TimelineId.generate(), pg_version=15) for _ in range(2)]
    for _ in range(3):
        await flushed(other, b"x")
    begun, go_on = asyncio.Event(), asyncio.Event()

    async def rewrite(_: Timeline) -> None:
        begun.set()
        await go_on.wait()

    rewriting = asyncio.create_task(large.rewrite_layers(rewrite))
    await begun.wait()
    housekeeper = Housekeeper(lambda: [tenant])
    async with asyncio.timeout(60):
        while await housekeeper.look_at_all():
            pass
    assert sum(layer.name.is_l0 for layer in other.layer_map.layers) < 3
    go_on.set()
    await rewriting
    await engine.crash()


async def test_a_damaged_layer_does_not_keep_others_from_being_merged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(compact_and_gc, "_OWN_PROCESS_BYTES", 0)
    engine = Engine(tmp_path, node_conf=CONF)
    main = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    for _ in range(3):
        await flushed(main, b"x")
    await main.uploads.wait()
    damaged = next(layer for layer in main.layer_map.layers if layer.name.is_l0)
    content = bytearray(damaged.path.read_bytes())
    content[HEADER_SIZE] ^= 1
    damaged.path.write_bytes(content)
    with pytest.raises(CorruptionError, match="data block 0"):
        await maintain(main)
    assert await maintain(main), "it has been replaced"
    await engine.crash()


@pytest.mark.parametrize("just_downloaded", [False, True])
@pytest.mark.parametrize("scrubbed", [False, True])
async def test_open_layers_whose_files_were_deleted_are_merged(tmp_path: Path, just_downloaded, scrubbed):
    engine = Engine(tmp_path, node_conf=CONF)
    main = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    for _ in range(3):
        await flushed(main, b"x")
    await main.uploads.wait()
    for layer in main.layer_map.layers:
        if just_downloaded:
            assert layer.evict() and await layer.download()
        await layer.verify()
        layer.path.unlink()
        if scrubbed:
            await layer.verify()
            assert not layer.resident
    assert await maintain(main)
    assert not any(layer.name.is_l0 for layer in main.layer_map.layers)
    await engine.crash()


class Clocks:
    """What the clocks of a pageserver and a compute show, in place of the module ``time``. Each is wrong for some hours."""

    def __init__(self, *, pageserver: float, compute: float) -> None:
        """By how many days they are wrong."""
        self._begin_s = time.time()
        self._wrong = {"pageserver": (range(72, 84), pageserver), "compute": (range(90, 102), compute)}
        self.hour = 0

    def _shown(self, whose: str) -> float:
        hours, days = self._wrong[whose]
        return self._begin_s + self.hour * 3600 + (days * 86_400 if self.hour in hours else 0)

    def time(self) -> float:
        return self._shown("pageserver")

    def time_ns(self) -> int:
        return int(self.time() * 1e9)

    def monotonic(self) -> float:
        return self.hour * 3600.0

    @property
    def commit_s(self) -> int:
        """As Postgres counts."""
        return int(self._shown("compute")) - 946_684_800


@pytest.mark.long
@pytest.mark.parametrize("pageserver", [0, -8, 8])
@pytest.mark.parametrize("compute", [0, -8, 8])
async def test_history_is_kept_for_its_interval_though_clocks_were_wrong(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pageserver: int, compute: int
):
    clocks = Clocks(pageserver=pageserver, compute=compute)
    monkeypatch.setattr(compact_and_gc, "time", clocks)
    conf, shard = CONF | {"pitr_interval": "7 days"}, new_shard()
    engine = Engine(tmp_path, node_conf=conf)
    timeline = await (await engine.attach(shard)).create_timeline(TimelineId.generate(), pg_version=15)
    put_clog(timeline, {0: 1})
    commits = {}
    for clocks.hour in range(0, 14 * 24, 6):
        if clocks.hour == 12 * 24:
            await engine.tenants.shutdown()
            engine = Engine(tmp_path, node_conf=conf)
            engine.tenants.start()
            timeline = (await engine.tenant(shard)).get_timeline(timeline.timeline_id)
        commits[clocks.hour] = put_commit(timeline, 0, clocks.commit_s)
        await timeline.freeze_and_flush()
        await forget_history(timeline)
        kept = [clocks.hour - hour for hour, lsn in commits.items() if timeline.retention.keeps(lsn)]
        assert max(kept) >= min(clocks.hour, 7 * 24), f"in hour {clocks.hour}"
    assert max(kept) < 7.5 * 24
    await engine.crash()


async def test_level_0_is_merged_without_waiting_for_the_period(tmp_path: Path):
    engine = Engine(tmp_path, node_conf=CONF | {"compaction_period": "1h"})
    tenant = await engine.attach(new_shard())
    timeline = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    housekeeper = Housekeeper(lambda: [tenant])
    for flushes in (0, 3):
        for _ in range(flushes):
            await flushed(timeline, b"x")
        while await housekeeper.look_at_all():
            pass
    assert sum(layer.name.is_l0 for layer in timeline.layer_map.layers) < 3
    await engine.crash()
