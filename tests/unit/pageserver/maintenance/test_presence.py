"""Objects that vanish from the bucket are uploaded again, or reported."""

import math
import shutil

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.layers.remote_layout import index_key
from neon_services.pageserver.layers.values import IMAGE, ValueBatch
from neon_services.pageserver.maintenance.presence import PresenceCheck
from neon_services.pageserver.maintenance.repair import scrub_timeline
from neon_services.pageserver.tenants.secondary import heatmap_of
from neon_services.pageserver.tenants.upcalls import Assignment
from tests.unit.pageserver.engine_fixtures import INITDB_LSN, Engine, deletion_done
from tests.unit.pageserver.maintenance.support import copies, follow, newest, some_timeline


@pytest.fixture
async def engine(tmp_path):
    made = Engine(tmp_path)
    yield made
    await made.crash()


async def confirm(generations):
    return set(generations)


async def deny(_generations):
    return set()


async def test_an_emptied_bucket_is_filled_again_only_for_a_tenant_that_is_still_assigned(engine):
    timeline = await some_timeline(engine, layers=1)
    needed = {index_key(timeline.owner), *(layer.remote_key for layer in timeline.layer_map.layers)}
    shutil.rmtree(engine.base / "remote/tenants")
    for validate in (None, deny):
        await PresenceCheck(engine.remote, lambda: [timeline], validate).check()
        assert await engine.remote.list_keys("") == []
        assert timeline.uploads.lost == {index_key(timeline.owner): "missing"}
    await PresenceCheck(engine.remote, lambda: [timeline], confirm).check()
    assert set(await engine.remote.list_keys("")) == needed
    assert timeline.uploads.lost == {}
    assert await scrub_timeline(timeline) == (len(needed) - 1, [])


async def test_a_layer_without_a_copy_is_reported_until_it_is_restored(engine):
    timeline = await some_timeline(engine, layers=2)
    check = PresenceCheck(engine.remote, lambda: [timeline]).check
    kept, evicted = newest(timeline)
    assert evicted.evict()
    objects = {path: path.read_bytes() for path in (copies(engine, layer)[1] for layer in (kept, evicted))}
    for path in objects:
        path.unlink()
    await check()
    assert [path.exists() for path in objects] == [True, False]
    assert timeline.uploads.lost == {evicted.remote_key: "missing"}
    path = copies(engine, evicted)[1]
    path.write_bytes(objects[path])
    await check()
    assert timeline.uploads.lost == {}
    assert {path: path.read_bytes() for path in objects} == objects


async def test_a_truncated_layer_is_uploaded_again_or_reported(engine):
    timeline = await some_timeline(engine, layers=2)
    kept, evicted = newest(timeline)
    assert evicted.evict()
    objects = {path: path.read_bytes() for path in (copies(engine, layer)[1] for layer in (kept, evicted))}
    for path, content in objects.items():
        path.write_bytes(content[:100])
    await PresenceCheck(engine.remote, lambda: [timeline]).check()
    assert [path.read_bytes() == content for path, content in objects.items()] == [True, False]
    assert timeline.uploads.lost == {evicted.remote_key: "corrupt"}


async def restart(engine, assignments):
    await engine.crash()
    again = Engine(engine.base)
    again.node.needs_validation = True
    again.tenants.start(assignments)
    return again


@pytest.mark.parametrize("gone", ["everything", "one timeline", "the newest index"])
async def test_a_restart_before_the_repair_loses_nothing(engine, gone):
    first = await some_timeline(engine, layers=1)
    shard, main, idle = first.tenant_shard_id, first.timeline_id, TimelineId.generate()
    await (await engine.tenant(shard)).create_timeline(idle, pg_version=15)
    second = await restart(engine, {shard: Assignment("AttachedSingle", 2)})
    timeline = (await second.tenant(shard)).get_timeline(main)
    lsn = timeline.last_record_lsn + 8
    timeline.ingest(ValueBatch.build([(0, 5, lsn, IMAGE, b"newest")]), lsn, 0)
    await timeline.uploads.wait_lsn(await timeline.freeze_and_flush(), 60)
    index = index_key(timeline.owner)
    prefix = {"everything": "", "one timeline": index.rpartition("/")[0], "the newest index": index}[gone]
    await engine.remote.delete(await engine.remote.list_keys(prefix))

    third = await restart(second, {shard: Assignment("AttachedSingle", 3)})
    assert (await third.tenant(shard)).timelines.keys() == {main, idle}
    await PresenceCheck(third.remote, third.tenants.timelines, confirm).check()
    await third.crash()
    elsewhere = Engine(engine.base / "elsewhere", engine.remote)
    tenant = await elsewhere.attach(shard, 4)
    assert await tenant.get_timeline(main).get(0, 5, lsn) == b"newest"
    assert await tenant.get_timeline(idle).get(0, 0, INITDB_LSN + 8) == b"initdb"
    await elsewhere.crash()


@pytest.mark.parametrize("is_marked", [True, False])
async def test_a_timeline_that_another_node_has_deleted_is_not_restored(engine, is_marked):
    kept = await some_timeline(engine, layers=1)
    shard, doomed = kept.tenant_shard_id, TimelineId.generate()
    await (await engine.tenant(shard)).create_timeline(doomed, pg_version=15)
    other = Engine(engine.base / "other", engine.remote)
    tenant = await other.attach(shard, 2)
    await tenant.delete_timeline(doomed)
    await deletion_done(tenant, doomed)
    await other.crash()
    if not is_marked:
        await engine.remote.delete([key for key in await engine.remote.list_keys("") if str(doomed) in key])
    again = await restart(engine, {shard: Assignment("AttachedSingle", 3)})
    assert (await again.tenant(shard)).timelines.keys() == {kept.timeline_id}
    await again.crash()


async def test_the_files_of_an_unassigned_tenant_stay_and_restore_the_bucket(engine):
    timeline = await some_timeline(engine, layers=2)
    shard, before = timeline.tenant_shard_id, {key: await engine.remote.get(key) for key in await engine.remote.list_keys("")}
    shutil.rmtree(engine.base / "remote/tenants")
    again = await restart(engine, {})
    assert again.tenants.copies[shard].evict(math.inf) == 0
    assert await again.tenants.restore_objects(shard, 2, set()) == {"indexes": 0, "layers": 0}
    assert await again.tenants.restore_objects(shard, 2, {timeline.timeline_id}) == {"indexes": 1, "layers": len(before) - 1}
    assert {key: await engine.remote.get(key) for key in await engine.remote.list_keys("")} == before


async def test_a_secondary_restores_its_intact_copies_of_lost_layers(engine):
    timeline = await some_timeline(engine, layers=2)
    shard, second = timeline.tenant_shard_id, Engine(engine.base / "second", engine.remote)
    await follow(second, shard, heatmap_of([timeline]))
    check, (intact, corrupt) = PresenceCheck(engine.remote, lambda: [timeline]).check, newest(timeline)
    for layer in (intact, corrupt):
        assert layer.evict()
        await engine.remote.delete([layer.remote_key])
    (second.base / corrupt.path.relative_to(engine.base)).write_bytes(bytes(corrupt.file_size))
    await check()
    await follow(second, shard, heatmap_of([timeline]))
    assert await second.tenants.restore_objects(shard, 1, {timeline.timeline_id}) == {"indexes": 0, "layers": 1}
    await check()
    assert timeline.uploads.lost == {corrupt.remote_key: "missing"}
