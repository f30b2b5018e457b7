"""When work with the bucket begins and ends, as time passes and members come and go."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from neon_services.ground.lsn import Lsn
from neon_services.protocols.feedback import PageserverFeedback
from tests.unit.safekeeper.offload.scene import CONFIG, Scene
from tests.unit.safekeeper.offload.support import SEGMENT, back_up_partial, failing


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    made = Scene(tmp_path)
    yield made
    await made.offload.stop()


async def test_the_chosen_one_sends_and_stops_when_another_is_chosen(scene: Scene) -> None:
    scene.tend()
    assert not scene.timeline.offloading, "nobody was heard, not even we"
    scene.heard(1)
    scene.tend()
    assert scene.timeline.offloading
    scene.clock.now += CONFIG.heartbeat_timeout_s + 1
    scene.tend()
    assert not scene.timeline.offloading, "we were not heard for long"
    scene.heard(1)
    scene.tend()
    assert scene.timeline.offloading
    await scene.backed_up()
    scene.tend()
    assert not scene.timeline.offloading, "all is done and nobody writes"
    number = int.from_bytes(scene.timeline.ttid.timeline_id.raw, "big") % 2
    scene.timeline.acceptor.backup_lsn = Lsn(2 * SEGMENT)
    scene.heard(2)
    scene.tend()
    assert scene.timeline.offloading == (number == 0)


async def test_a_deleted_timeline_is_left_alone(scene: Scene) -> None:
    scene.heard(1)
    scene.world.bucket.before = failing(10**9, "put")
    scene.tend()
    assert scene.timeline.offloading
    scene.timeline.close("deleted")
    scene.offload.prune(set())
    assert not scene.timeline.offloading
    async with asyncio.timeout(20):
        while [t for t in asyncio.all_tasks() if t.get_name().startswith("WAL backup")]:
            await asyncio.wait([t for t in asyncio.all_tasks() if t.get_name().startswith("WAL backup")])


async def test_the_pieces_of_a_segment_stay_until_all_of_it_is_in_the_bucket(scene):
    async def after_the_timeout():
        for _ in range(3):  # the new segment is noticed, its piece is sent, and what that replaces is deleted
            scene.clock.now += CONFIG.partial_backup_timeout_s
            scene.tend()
            await scene.idle()
        return scene.uploads()

    (piece,) = await after_the_timeout()
    scene.world.append(scene.world.wal.until(scene.world.wal.end + SEGMENT, 60_000).end)
    assert await after_the_timeout() == [piece]
    scene.heard(1)
    scene.tend()
    await scene.backed_up()
    (later,) = (name for name in await after_the_timeout() if name.endswith(".partial"))
    assert later != piece


async def test_an_upload_that_has_waited_into_the_next_segment_keeps_the_pieces(scene):
    world = scene.world
    await back_up_partial(scene.timeline)
    (piece,) = scene.uploads()
    world.append(world.wal.until(world.wal.end + 1, 100).end)
    for _ in range(2):  # the segment is noticed, and its upload becomes due
        scene.tend()
        scene.clock.now += CONFIG.partial_backup_timeout_s
    world.append(world.wal.until(world.wal.end + SEGMENT, 60_000).end)
    await scene.idle()
    scene.tend()
    await scene.idle()
    assert scene.uploads() == [piece]


async def test_the_last_segment_is_sent_when_its_time_has_come_and_then_the_timeline_goes(scene: Scene) -> None:
    world, timeline, clock = scene.world, scene.timeline, scene.clock
    scene.tend()
    await scene.idle()
    clock.now += CONFIG.partial_backup_timeout_s
    scene.tend()
    await scene.idle()
    assert len(scene.uploads()) == 1, "after a start it is not later than the timeout"
    world.wal.records(10)
    world.append(world.wal.end)
    for seconds, count in ((0, 1), (99, 1), (1, 2)):
        clock.now += seconds
        world.bucket.puts.clear()
        scene.tend()
        await scene.idle()
        assert len(world.bucket.puts) == count - 1
    assert len(scene.uploads()) == 2, "the older one, and a piece with the new WAL"
    # full segments, and everything at the pageserver
    scene.heard(1)
    scene.tend()
    await scene.backed_up()
    scene.tend()
    timeline.acceptor.remote_consistent_lsn = timeline.acceptor.commit_lsn
    scene.offload.remove_below(timeline, timeline.acceptor.commit_lsn // SEGMENT)
    await scene.idle()
    assert world.segments() == [5]
    scene.tend()
    await scene.idle()
    assert not timeline.evicted, "it must have been here for a while"
    clock.now += 1.5 * CONFIG.eviction_min_resident_s
    with timeline.hold_removal():
        scene.tend()
        await scene.idle()
        assert not timeline.evicted
    scene.tend()
    await scene.idle()
    assert timeline.evicted and world.segments() == []


async def test_wal_that_nobody_needs_leaves_the_bucket(scene: Scene) -> None:
    world, timeline = scene.world, scene.timeline
    acceptor = timeline.acceptor
    scene.heard(1)
    scene.tend()
    await scene.backed_up()
    everything = scene.uploads()
    assert len(everything) == 4

    async def tended() -> int:
        world.save()
        scene.offload.remove_offloaded(timeline)
        await scene.idle()
        return len(scene.uploads())

    timeline.pageserver_feedback(PageserverFeedback(remote_consistent_lsn=acceptor.commit_lsn, wal_needed_lsn=Lsn(3 * SEGMENT)))
    assert acceptor.peer_horizon_lsn < 2 * SEGMENT
    assert await tended() == 4, "a member that lags may need it"
    acceptor.peer_horizon_lsn = acceptor.commit_lsn
    with timeline.hold_removal():
        assert await tended() == 4
    assert await tended() == 2
    assert scene.uploads() == everything[2:]
    # what is still here does not go back there
    world.bucket.puts.clear()
    scene.offload.remove_below(timeline, 4)
    await scene.idle()
    assert world.segments()[0] == 4 and world.bucket.puts == []


async def test_failing_work_is_begun_again_later(scene: Scene) -> None:
    scene.world.bucket.before = failing(1, "put")
    scene.clock.now += CONFIG.partial_backup_timeout_s
    scene.tend()
    scene.clock.now += CONFIG.partial_backup_timeout_s
    scene.tend()
    await scene.idle()
    scene.tend()
    await scene.idle()
    assert scene.uploads() == [], "not at once"
    scene.clock.now += 60
    scene.tend()
    await scene.idle()
    assert len(scene.uploads()) == 1
