"""What the mirror takes of a timeline's WAL, and keeps when the source loses it."""

import pytest

from neon_services.ground.lsn import segment_file_name
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.mirror import wal as wal_copy
from neon_services.mirror.store import Store
from neon_services.mirror.wal import WalCopy
from neon_services.safekeeper.offload import presence
from neon_services.safekeeper.offload.partial_backup import collect_garbage, send_partial
from neon_services.safekeeper.offload.wal_backup import upload_segment
from tests.harness.s3_store import slow_bucket
from tests.unit.safekeeper.offload.support import SEGMENT, START, World
from tests.unit.safekeeper.timeline_support import TTID


@pytest.fixture
async def scene(tmp_path, monkeypatch):
    """A safekeeper's three full segments, and a last one in two pieces."""
    monkeypatch.setattr(wal_copy, "_SIZE", SEGMENT)
    (tmp_path / "source").mkdir()
    world = World(tmp_path / "source", segments=3)
    world.append(world.wal.end)
    for segment in range(START // SEGMENT, world.wal.end // SEGMENT):
        await upload_segment(world.timeline, segment)
    for _ in range(2):
        await commit(world)
    return world, WalCopy(world.bucket, Store(LocalFsStorage(tmp_path / "mirror")), TTID, {})


async def commit(world):
    world.append(world.wal.record(1000).end)
    await send_partial(world.timeline)


def paths(world):
    return sorted(path for path in world.bucket.root.rglob("*") if path.is_file())


@pytest.mark.parametrize(
    "damage", [lambda content: bytes(len(content)), lambda content: content[::-1], lambda content: content[:-8]]
)
async def test_garbage_is_not_copied_and_ends_the_usable_wal_until_it_is_repaired(scene, damage):
    world, copy = scene
    for path in paths(world):
        copy.tail.clear()
        good = path.read_bytes()
        path.write_bytes(damage(good))
        await copy.copy_tail(START)
        names, end = copy.continuing(START)
        assert list(copy.corrupt) == [path.name] and all(name < path.name for name in names) and end < world.wal.end
        path.write_bytes(good)
        await copy.copy_tail(START)
        assert not copy.corrupt and copy.continuing(START)[1] == world.wal.end


async def test_deletions_and_overwrites_do_not_reach_the_copy(scene):
    world, copy = scene
    await copy.copy_tail(START)
    before = copy.continuing(START)
    for number, path in enumerate(paths(world)):
        path.unlink() if number % 2 else path.write_bytes(b"garbage")
    await copy.copy_tail(START)
    assert copy.continuing(START) == before and before[1] == world.wal.end


async def test_pieces_leave_the_copy_when_others_have_replaced_them(scene):
    world, copy = scene
    for _ in range(40):
        await commit(world)
        await copy.copy_tail(START)
        assert copy.continuing(START)[1] == world.wal.end
    assert copy.tail.keys() <= {path.name for path in paths(world)}
    last = world.wal.end // SEGMENT
    world.append(world.wal.record(SEGMENT).end)
    await upload_segment(world.timeline, last)
    await copy.copy_tail(START)
    assert list(copy.tail)[-1] == max(copy.tail) == segment_file_name(last, SEGMENT)


async def test_segments_before_a_base_become_its_history_without_a_second_copy(scene):
    world, copy = scene
    await copy.copy_tail(START)
    full = {name: blob for name, blob in copy.tail.items() if len(name) == 24}
    assert await copy.copy_history(world.wal.end, {}) == full
    copy.forget_before(world.wal.end)
    assert not full.keys() & copy.tail.keys() and copy.continuing(world.wal.end) == (copy.tail, world.wal.end)


async def test_a_new_leader_whose_pieces_sort_first_is_followed_at_once(scene):
    world, copy = scene
    for term in (9, 10):
        world.lead(term)
        for _ in range(2):
            await commit(world)
            await copy.copy_tail(START)
            assert copy.continuing(START)[1] == world.wal.end


async def test_periodic_work_scans_no_delete_markers(tmp_path, monkeypatch):
    monkeypatch.setattr(wal_copy, "_SIZE", SEGMENT)
    monkeypatch.setattr(presence, "_SLOW_PAGE_S", 0)
    async with slow_bucket(0) as (store, bucket):
        world, slow_until = World(tmp_path, 0, bucket), {}
        copy = WalCopy(bucket, Store(LocalFsStorage(tmp_path / "mirror")), TTID, {})
        for turn in range(20):
            await commit(world)
            await collect_garbage(world.timeline)
            await copy.copy_tail(START)
            await copy.copy_history(START, {}, START)
            if turn % 19 == 0:
                await presence.check_presence(bucket, [world.timeline], slow_until)
            assert copy.continuing(START)[1] == world.wal.end
        assert len(store.delete_markers) > 10 and store.markers_scanned == 0
