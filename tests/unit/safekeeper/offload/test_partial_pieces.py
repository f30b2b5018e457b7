"""Partial segments in pieces, on an S3 mock with latency: what they cost, and that the log comes back from them."""

import asyncio
import random
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from neon_services.ground.lsn import segment_file_name
from neon_services.ground.remote_storage import S3Storage
from neon_services.protocols.safekeeper_messages import NO_MEMBERSHIP, ProposerElected, TermLsn, VoteRequest
from neon_services.safekeeper.config import OffloadConfig
from neon_services.safekeeper.copies.restore import restore
from neon_services.safekeeper.log.control_file import PartialSegment
from neon_services.safekeeper.log.remote_wal import piece_start, timeline_prefix
from neon_services.safekeeper.offload.partial_backup import (
    MAX_ENTRIES,
    UPLOADED,
    continued,
    describe,
    finish,
    is_covered,
    partial_name,
)
from neon_services.safekeeper.offload.tasks import Offload
from neon_services.storage_scrubber.wal import check_wal
from tests.harness.s3_store import Store, slow_bucket
from tests.harness.waiting import eventually
from tests.releases import LAST_RELEASE, RELEASES, released_tree
from tests.unit.safekeeper.offload.support import SEGMENT, START, World, back_up_partial, evicted, idle_world, new_host, wal_of
from tests.unit.safekeeper.timeline_support import TTID, Clock, Leader
from tests.unit.safekeeper.walmaker import WalMaker


@pytest.fixture
async def mock() -> AsyncIterator[tuple[Store, S3Storage]]:
    async with slow_bucket(0.002) as made:
        yield made


@pytest.fixture
def store(mock: tuple[Store, S3Storage]) -> Store:
    return mock[0]


@pytest.fixture
async def world(tmp_path: Path, mock: tuple[Store, S3Storage]) -> World:
    """Half of the first segment is written and uploaded."""
    made = World(tmp_path, 0, mock[1])
    made.append(made.wal.until(START + SEGMENT // 2, 60_000).end)
    await back_up_partial(made.timeline)
    return made


async def write(world: World, size: int = 1000) -> None:
    world.append(world.wal.record(size).end)
    await back_up_partial(world.timeline)


async def check_restore(world: World, name: str = "new") -> None:
    timelines = new_host(world, name)
    assert await restore(timelines, TTID, NO_MEMBERSHIP, START, sync=False) == world.wal.end
    assert await wal_of(timelines.get(TTID), START, world.wal.end) == world.wal.slice(START, world.wal.end)
    assert (await check_wal(world.bucket, TTID, None)).damage == []


def paths(world: World) -> list[str]:
    return [f"/b/ours/{timeline_prefix(TTID)}{part.name}" for part in world.timeline.control.partial_backup]


@pytest.mark.long
async def test_a_day_of_small_writes_costs_what_its_wal_does(world: World, store: Store) -> None:
    """The endpoint wakes before each write, so every piece has a term of its own."""
    before, began = store.bytes_in, world.wal.end
    for term in range(2, 98):
        world.lead(term)
        await write(world)
    assert store.bytes_in - before < 4 * (world.wal.end - began)
    assert sorted(store.objects) == sorted(paths(world)) and len(store.objects) <= 17
    await check_restore(world)


@pytest.mark.long
@pytest.mark.parametrize("sizes", [(100, 101), (1, 10_000), (1, 1_000_000)])
def test_chain_and_bytes_stay_bounded_through_a_whole_segment(sizes: tuple[int, int]) -> None:
    rng, size = random.Random(1), 16 << 20
    chain: tuple[PartialSegment, ...] = ()
    end, sent = size, 0
    for _ in range(20_000):
        if end + (step := rng.randrange(*sizes)) >= 2 * size:
            break
        end += step
        kept = continued(chain, wanted := PartialSegment(0, "", end, end, 1), size, size)
        start = kept[-1].commit_lsn if kept else None
        wanted = replace(wanted, name=partial_name(segment_file_name(1, size), 1, end, end, 1, start))
        chain = tuple(part for part in finish((*chain, wanted), wanted.name, kept) if part.status == UPLOADED)
        sent += end - (start or size)
        assert len(chain) <= 25
    assert sent < 12 * (end - size)


async def test_uncommitted_wal_of_a_deposed_leader_is_not_taken_from_an_earlier_piece(world: World) -> None:
    world.append(world.wal.record(500).end)
    stray, committed = world.wal, world.wal.end
    world.leader.append(stray.record(3000), stray.end, committed)
    await back_up_partial(world.timeline)
    world.wal = WalMaker(START, SEGMENT).until(START + SEGMENT // 2, 60_000).record(500).record(40).record(5000)
    world.leader = Leader(world.timeline, 2)
    world.leader.connection.greeted = True
    world.leader.say(VoteRequest(0, 2))
    world.leader.say(ProposerElected(0, 2, committed, (*world.timeline.acceptor.state.term_history, TermLsn(2, committed))))
    world.append(world.wal.end)
    await back_up_partial(world.timeline)
    assert piece_start(paths(world)[-1].rpartition("/")[2]) == committed and len(paths(world)) == 3
    await check_restore(world)


async def test_a_missing_piece_is_reported_and_sent_again(world: World, store: Store) -> None:
    first_end = world.wal.end
    for _ in range(3):
        await write(world)
    del store.objects[paths(world)[1]]
    found = (await check_wal(world.bucket, TTID, None)).damage
    assert {damage.what for damage in found} == {"the object that it continues is missing"}
    assert await restore(new_host(world, "early"), TTID, NO_MEMBERSHIP, START, sync=False) == first_end
    await write(world)
    await check_restore(world)


async def test_a_corrupt_piece_is_named(world: World, store: Store) -> None:
    for _ in range(3):
        await write(world)
    path = paths(world)[2]
    store.objects[path] = store.objects[path][:500] + b"corrupt" + store.objects[path][507:]
    assert [f"/b/ours/{damage.key}" for damage in (await check_wal(world.bucket, TTID, None)).damage] == [path]


async def test_an_evicted_timeline_has_one_object_as_earlier_releases_expect(tmp_path: Path) -> None:
    world = await idle_world(tmp_path)
    await write(world)
    world.save()
    assert len(world.timeline.control.partial_backup) == 2
    assert await evicted(world)
    assert [part.name for part in world.timeline.control.partial_backup if part.status == UPLOADED] == [
        describe(world.timeline).name
    ]
    async with world.reboot().residence():
        assert await wal_of(world.timeline, 5 * SEGMENT, world.wal.end) == world.wal.slice(5 * SEGMENT, world.wal.end)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["denied", "stalled"])
async def test_uploads_go_on_while_nothing_can_be_deleted(world: World, store: Store, fault: str) -> None:
    setattr(store, fault, {"DeleteObjects"})
    clock, timeline = Clock(), world.timeline
    offload = Offload(OffloadConfig(partial_backup_timeout_s=100), 1, clock=clock)

    def tend_until(condition) -> bool:
        clock.now += 100
        offload.tend(timeline)
        return condition()

    for _ in range(4 * MAX_ENTRIES):
        world.append(world.wal.record(1000).end)
        await eventually(lambda: tend_until(lambda: is_covered(timeline.control.partial_backup, describe(timeline))), "a piece")
    assert store.requests["DeleteObjects"] and len(store.objects) == 1 + 4 * MAX_ENTRIES
    await check_restore(world)
    store.denied = set()
    store.resume()
    await eventually(lambda: tend_until(lambda: {p.status for p in timeline.control.partial_backup} == {UPLOADED}), "deletions")
    assert sorted(store.objects) == sorted(paths(world))
    await check_restore(world, "later")
    await offload.stop()


#: Runs in a released tree: its safekeeper uploads the partial segment of the timeline in a directory.
RELEASED_UPLOAD = """
import asyncio, sys
from pathlib import Path
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.safekeeper.timelines import Timelines

if Path("neon_services/safekeeper/partial_backup.py").exists():
    from neon_services.safekeeper import partial_backup
else:
    from neon_services.safekeeper.offload import partial_backup

async def upload(base):
    assert Path(partial_backup.__file__).is_relative_to(Path.cwd())
    timelines = Timelines(base / "data", 1, sync=False)
    timelines.storage = LocalFsStorage(base / "bucket")
    timelines.load()
    await partial_backup.back_up_partial(timelines.get(TenantTimelineId(TenantId(b"t" * 16), TimelineId(b"l" * 16))))

asyncio.run(upload(Path(sys.argv[1])))
"""


@pytest.mark.long
@pytest.mark.parametrize("commit", RELEASES.values())
async def test_an_upgrade_continues_the_objects_of_a_release_and_a_rollback_replaces_or_continues_the_pieces(
    tmp_path: Path, commit: str
) -> None:
    world = World(tmp_path, 0)
    world.append(world.wal.records(20).end)
    ours: set = set()
    for term in (2, 3):
        world.save()
        released = await asyncio.create_subprocess_exec(
            sys.executable, "-c", RELEASED_UPLOAD, tmp_path, cwd=released_tree(commit)
        )
        assert await released.wait() == 0
        theirs = set(world.bucket.objects())
        knows_pieces = commit not in (RELEASES["0.1.0"], RELEASES["0.2.0"])
        assert ours <= theirs if knows_pieces else len(theirs) == 1
        await check_restore(world, f"from the release {term}")
        world.reboot()
        world.lead(term)
        for _ in range(2):
            await write(world)
        ours = set(world.bucket.objects())
        assert theirs <= ours and len(ours) == len(theirs) + 2
        await check_restore(world, f"from both {term}")


@pytest.mark.long
async def test_a_rollback_replaces_an_object_that_skips_pages_and_an_upgrade_continues_that(tmp_path: Path) -> None:
    start = START + SEGMENT // 2
    world = World(tmp_path, 0, start=start)
    await write(world)
    assert ["_skip" in name for name in world.bucket.objects()] == [True]
    world.append(world.wal.record(1000).end)
    world.save()
    released = await asyncio.create_subprocess_exec(
        sys.executable, "-c", RELEASED_UPLOAD, tmp_path, cwd=released_tree(LAST_RELEASE)
    )
    assert await released.wait() == 0
    world.reboot()
    world.lead(2)
    await write(world)
    assert ["_skip" in name for name in world.bucket.objects()] == [False, False]
    timelines = new_host(world)
    assert await restore(timelines, TTID, NO_MEMBERSHIP, start, sync=False) == world.wal.end
    assert await wal_of(timelines.get(TTID), start, world.wal.end) == world.wal.slice(start, world.wal.end)
