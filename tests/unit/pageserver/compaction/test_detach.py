"""A branch that is detached reads as before, also below the point where it branched; and its ancestor can go."""

import asyncio
from pathlib import Path

import pytest

from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.compaction.detach import detach_from_ancestor
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.layers.values import IMAGE, WAL
from neon_services.pageserver.timeline.retention import GarbageCollected, Retention
from tests.unit.pageserver.engine_fixtures import Engine, deletion_done, new_shard, write


async def test_a_detached_branch_needs_no_ancestor(tmp_path: Path):
    engine, shard = Engine(tmp_path), new_shard()
    tenant = await engine.attach(shard)
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    for lsn, record in ((2000, b"a"), (2008, b"b"), (2016, b"c")):
        write(main, lsn, (0, IMAGE if lsn == 2000 else WAL, record), (5, IMAGE, b"%d" % lsn))
    middle = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id, start_lsn=Lsn(2008))
    write(middle, 3000, (0, WAL, b"m"))
    branch = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=middle.timeline_id)
    write(branch, 4000, (5, IMAGE, b"own"))
    await branch.freeze_and_flush()

    with pytest.raises(ApiError, match="child timelines"):
        await tenant.delete_timeline(middle.timeline_id)
    await detach_from_ancestor(branch)
    await detach_from_ancestor(branch)  # again is fine
    for timeline in (middle, main):
        await tenant.delete_timeline(timeline.timeline_id)
        await deletion_done(tenant, timeline.timeline_id)
    for _ in range(2):
        assert [await branch.get(0, 0, lsn) for lsn in (3000, 4000)] == [b"abm"] * 2
        assert [await branch.get(0, 5, lsn) for lsn in (3000, 4000)] == [b"2008", b"own"]
        with pytest.raises(GarbageCollected):
            await branch.get(0, 0, Lsn(2008))
        await engine.crash()
        engine = Engine(tmp_path)
        engine.tenants.start()
        branch = (await engine.tenant(shard)).get_timeline(branch.timeline_id)
    await engine.crash()


async def test_waiting_for_reads_that_are_under_way():
    retention = Retention(Lsn(0))
    before = retention.reading(Lsn(8))
    before.__enter__()
    ended = asyncio.create_task(retention.reads_of_now_ended())
    await asyncio.sleep(0)
    with retention.reading(Lsn(8)):
        await asyncio.sleep(0)
        assert not ended.done()
        before.__exit__(None, None, None)
        async with asyncio.timeout(5):
            await ended  # a read that began later is not waited for


@pytest.mark.parametrize("reader", ["client", "rewrite"])
async def test_what_goes_through_a_branch_finds_what_is_inherited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reader: str):
    engine, shard = Engine(tmp_path), new_shard()
    tenant = await engine.attach(shard)
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    write(main, 2000, (5, IMAGE, b"inherited"))
    middle = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id)
    write(middle, 3000, (6, IMAGE, b"own"))
    await middle.freeze_and_flush()
    branch = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=middle.timeline_id)

    (slow,) = middle.layer_map.layers
    reached, go_on, opens, reads_ended = (
        asyncio.Event(),
        asyncio.Event(),
        slow.open_for_threads,
        branch.retention.reads_of_now_ended,
    )

    async def open_late() -> bool:
        reached.set()
        await go_on.wait()
        return await opens()

    async def wait_for_reads() -> None:
        if reader == "client":
            go_on.set()
        await reads_ended()

    monkeypatch.setattr(slow, "open_for_threads", open_late)
    monkeypatch.setattr(branch.retention, "reads_of_now_ended", wait_for_reads)
    reading = asyncio.create_task(branch.get(0, 5, Lsn(3000)) if reader == "client" else create_image_layers(branch))
    await reached.wait()
    monkeypatch.setattr(slow, "open_for_threads", opens)
    await detach_from_ancestor(middle)
    assert reading.done() == (reader == "client"), "a client may need the ancestor"
    go_on.set()
    await reading
    assert await branch.get(0, 5, Lsn(3000)) == b"inherited"
    await engine.crash()


async def test_a_repeated_request_does_not_write_the_images_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Two layers would share one file, and evicting the first would remove the only copy of the second."""
    engine, shard = Engine(tmp_path), new_shard()
    tenant = await engine.attach(shard)
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    write(main, 2000, (5, IMAGE, b"inherited"))
    branch = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id)
    written, note = [], branch.layer_map.written
    monkeypatch.setattr(branch.layer_map, "written", lambda name, size: written.append(name) or note(name, size))

    await asyncio.gather(detach_from_ancestor(branch), detach_from_ancestor(branch))
    assert sorted(written) == [layer.name for layer in branch.layer_map.layers] != []
    assert await branch.get(0, 5, Lsn(2000)) == b"inherited"
    await engine.crash()
