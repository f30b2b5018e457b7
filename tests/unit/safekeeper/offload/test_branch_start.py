"""A branch's WAL begins in mid-segment. Its objects leave out the empty pages before that, and each reader puts them back."""

from pathlib import Path

import pytest

from neon_services.ground.lsn import XLOG_BLCKSZ, Lsn
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.mirror import wal as wal_copy
from neon_services.mirror.store import Store
from neon_services.protocols.safekeeper_messages import NO_MEMBERSHIP
from neon_services.safekeeper.copies.restore import restore
from neon_services.safekeeper.log.remote_wal import whole_names
from neon_services.safekeeper.offload.partial_backup import collect_garbage
from neon_services.storage_scrubber.wal import check_wal
from tests.unit.safekeeper.offload.support import SEGMENT, World, back_up, back_up_partial, evicted, new_host, wal_of
from tests.unit.safekeeper.timeline_support import TTID

#: In a page, and at a page's first byte.
STARTS = [Lsn(SEGMENT + 100 * XLOG_BLCKSZ + 0x128), Lsn(SEGMENT + 100 * XLOG_BLCKSZ)]


@pytest.fixture(params=STARTS)
async def world(tmp_path: Path, request: pytest.FixtureRequest) -> World:
    """A branch with three commits, each in an object of its own."""
    made = World(tmp_path, 0, start=request.param)
    for _ in range(3):
        made.append(made.wal.record(1000).end)
        await back_up_partial(made.timeline)
    return made


def start_of(world: World) -> Lsn:
    return world.timeline.acceptor.state.timeline_start_lsn


def stored_bytes(world: World) -> int:
    return sum(map(len, world.bucket.objects().values()))


def first_object(world: World) -> Path:
    return Path(world.bucket.root, world.bucket.puts[0])


async def check_restore(world: World) -> None:
    timelines, start, end = new_host(world), start_of(world), world.wal.end
    assert await restore(timelines, TTID, NO_MEMBERSHIP, start, sync=False) == end
    assert await wal_of(timelines.get(TTID), start, end) == world.wal.slice(start, end)
    assert (await check_wal(world.bucket, TTID, None)).damage == []


async def test_a_small_branch_is_small_in_the_bucket(world: World) -> None:
    assert len(world.bucket.objects()) == 3 and stored_bytes(world) < 2 * XLOG_BLCKSZ
    await check_restore(world)


async def test_the_full_segment_replaces_the_pieces(world: World) -> None:
    world.append(world.wal.until(2 * SEGMENT + 1000, 60_000).end)
    await back_up(world, 2 * SEGMENT)
    await back_up_partial(world.timeline)
    assert len(world.bucket.objects()) == 2
    await check_restore(world)


@pytest.mark.parametrize("from_peer", [False, True])
async def test_an_evicted_branch_is_small_and_comes_back_with_the_same_file(world: World, from_peer: bool) -> None:
    segment = world.timeline.store.segments.partial_path(1)
    before = segment.read_bytes()
    world.save()
    assert await evicted(world)
    await collect_garbage(world.timeline)
    assert stored_bytes(world) < 2 * XLOG_BLCKSZ and not segment.exists()
    if from_peer:
        (own,) = world.bucket.root.rglob("*.partial")
        own.rename(own.with_name(own.name.replace("_sk1.", "_sk2.")))
    async with world.reboot().residence():
        assert segment.read_bytes() == before


async def test_a_truncated_object_is_found_and_uploaded_again(world: World) -> None:
    path, remote = first_object(world), world.timeline.remote
    assert remote is not None
    assert path.name in whole_names(await world.bucket.list_objects(remote.key("")), SEGMENT)
    path.write_bytes(path.read_bytes()[:-1])
    assert path.name not in whole_names(await world.bucket.list_objects(remote.key("")), SEGMENT)
    assert [damage.key for damage in (await check_wal(world.bucket, TTID, None)).damage] == [remote.key(path.name)]
    world.append(world.wal.record(1000).end)
    await back_up_partial(world.timeline)
    await check_restore(world)


async def test_the_mirror_checks_and_copies_the_objects_as_they_are(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal_copy, "_SIZE", SEGMENT)
    copy, path = wal_copy.WalCopy(world.bucket, Store(LocalFsStorage(world.base / "mirror")), TTID, {}), first_object(world)
    good = path.read_bytes()
    path.write_bytes(good[:-100] + bytes(100))
    await copy.copy_tail(start_of(world))
    assert list(copy.corrupt) == [path.name]
    path.write_bytes(good)
    await copy.copy_tail(start_of(world))
    assert copy.continuing(start_of(world)) == (world.bucket.objects(), world.wal.end)
