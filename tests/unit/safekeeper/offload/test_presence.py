"""WAL that vanishes from the bucket is uploaded again, or reported."""

import math
from types import SimpleNamespace

import pytest

from neon_services.safekeeper.log.remote_wal import Offloaded
from neon_services.safekeeper.offload.presence import check_presence
from neon_services.safekeeper.offload.removal import remove_offloaded_wal
from tests.unit.safekeeper.offload.support import SEGMENT, World, back_up, back_up_partial, evicted, idle_world


async def lost_after_check(world, by_name=False):
    await check_presence(world.bucket, [world.timeline], dict.fromkeys("0123456789abcdef", math.inf if by_name else 0))
    return [int(name[-2:], 16) if len(name) == 24 else "partial" for name in world.timeline.lost_objects]


async def delete_segment(world, segment):
    await world.bucket.delete([world.timeline.remote.segment_key(segment, SEGMENT)])


async def test_an_emptied_bucket_gets_segments_and_the_last_one_again(tmp_path):
    world = World(tmp_path)
    await back_up(world, 5 * SEGMENT)
    world.save()
    await back_up_partial(world.timeline)
    before, puts = world.bucket.objects(), len(world.bucket.puts)
    assert await lost_after_check(world) == [] and len(world.bucket.puts) == puts
    await world.bucket.delete(await world.bucket.list_keys(""))
    assert await lost_after_check(world) == []
    assert world.bucket.objects() == before and len(before) == 5


@pytest.mark.parametrize("size", [0, 100])
@pytest.mark.parametrize("by_name", [False, True])
async def test_truncated_objects_are_uploaded_again(tmp_path, size, by_name):
    world = World(tmp_path)
    await back_up(world, 5 * SEGMENT)
    world.save()
    await back_up_partial(world.timeline)
    before = world.bucket.objects()
    for key in await world.bucket.list_keys(""):
        await world.bucket.put(key, await world.bucket.get(key, 0, size))
    assert await lost_after_check(world, by_name) == []
    assert world.bucket.objects() == before


@pytest.mark.parametrize("number", [0, 1, 2])
@pytest.mark.parametrize("by_name", [False, True])
async def test_a_chain_with_a_missing_piece_becomes_whole_again(tmp_path, number, by_name):
    world = await idle_world(tmp_path)
    for _ in range(2):
        world.wal.records(3)
        world.append(world.wal.end)
        await back_up_partial(world.timeline)

    async def last_segment():
        offloaded = Offloaded.of(await world.timeline.remote.names(), SEGMENT)
        return await world.timeline.remote.read_partial(offloaded.partials[0], SEGMENT)

    before = await last_segment()
    await world.bucket.delete([world.timeline.remote.key(world.timeline.control.partial_backup[number].name)])
    assert await lost_after_check(world, by_name) == []
    assert await last_segment() == before


async def test_a_segment_without_a_copy_is_reported_while_it_is_needed(tmp_path):
    world = await idle_world(tmp_path)
    await delete_segment(world, 3)
    assert await lost_after_check(world) == [3]
    await delete_segment(world, 1)
    assert await lost_after_check(world) == [3]  # another member may have removed it
    world.timeline.senders[1] = SimpleNamespace(pageserver=object())
    assert await lost_after_check(world) == [1, 3]
    world.timeline.wal_needed_lsn = world.timeline.acceptor.peer_horizon_lsn = 5 * SEGMENT
    world.save()
    await remove_offloaded_wal(world.timeline, 4)
    assert await lost_after_check(world) == []


@pytest.mark.parametrize("delete_file", [False, True])
async def test_the_last_segment_of_an_evicted_timeline(tmp_path, delete_file):
    world = await idle_world(tmp_path)
    assert await evicted(world, delete_file=delete_file)
    before = world.bucket.objects()
    await world.bucket.delete([key for key in await world.bucket.list_keys("") if key.endswith(".partial")])
    assert await lost_after_check(world) == (["partial"] if delete_file else [])
    assert (world.bucket.objects() == before) != delete_file
