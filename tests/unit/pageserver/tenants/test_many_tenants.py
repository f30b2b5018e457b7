"""What an attachment and a read from the bucket cost, in requests."""

import asyncio
import random

from neon_services.ground.admission import Admission
from neon_services.ground.ids import TimelineId
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import index_key, timeline_prefix, timelines_prefix
from neon_services.pageserver.layers.values import IMAGE
from neon_services.pageserver.location_config import LocationConf
from neon_services.pageserver.remote import takeover
from neon_services.pageserver.tenants.upcalls import Assignment
from neon_services.pageserver.walreceiver import backpressure
from tests.harness.s3_store import slow_bucket
from tests.unit.pageserver.engine_fixtures import Engine, deletion_done, new_shard, write
from tests.unit.pageserver.maintenance.support import KEYS, uploaded


async def test_deleted_branches_do_not_slow_an_attachment_and_their_marks_expire(tmp_path, monkeypatch):
    async with slow_bucket() as (store, remote):
        shard, main, old = new_shard(), TimelineId.generate(), Engine(tmp_path / "old", remote)
        await (await old.attach(shard, 1)).create_timeline(main, pg_version=15)
        await old.crash()
        for _ in range(100):
            await remote.put(index_key(LayerOwner(shard, TimelineId.generate(), 1)), takeover.deletion_mark())
        store.requests.clear()
        new = Engine(tmp_path / "new", remote)
        tenant = await new.attach(shard, 2)
        assert tenant.timelines.keys() == {main} and not tenant.damaged and store.requests.total() <= 15

        branch = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main)
        await tenant.delete_timeline(branch.timeline_id)
        await deletion_done(tenant, branch.timeline_id)
        await tenant.sweep_marks()  # this store dates all objects long ago
        store.requests.clear()
        await tenant.sweep_marks()
        assert not store.requests
        monkeypatch.setattr(takeover, "_MARK_KEPT_S", -10)
        await tenant.sweep_marks()
        assert await remote.list_directories(timelines_prefix(shard)) == [str(main)]
        await new.crash()


async def test_a_mark_that_is_swept_during_a_takeover_leaves_no_damaged_timeline(tmp_path):
    engine, owner = Engine(tmp_path), LayerOwner(new_shard(), TimelineId.generate(), 2)
    listed = index_key(LayerOwner(owner.shard, owner.timeline_id, 1))
    assert await takeover.read_indexes(engine.remote, engine.environment.writes, {owner: listed}, may_write=True) == ({}, {})
    assert await engine.remote.list_keys(timeline_prefix(owner.shard, owner.timeline_id)) == []


async def test_a_tenant_that_is_asked_for_does_not_wait_for_the_others_to_load(tmp_path):
    engine, shards = Engine(tmp_path), [new_shard() for _ in range(3)]
    engine.node.loads = Admission(1)
    async with engine.node.loads.take("a slow tenant"):
        for shard in shards:
            await engine.tenants.set_location(shard, LocationConf("AttachedSingle", 1))
        await asyncio.sleep(0)
        await engine.tenant(shards[2])
        assert [engine.tenants.tenants[shard].state for shard in shards] == ["Attaching", "Attaching", "Active"]
    await asyncio.wait_for(engine.tenants.tenants[shards[1]].ready.wait(), 10)
    await engine.crash()


async def test_a_page_in_the_bucket_costs_one_request_and_near_ones_share_it(tmp_path):
    async with slow_bucket() as (store, remote):
        engine = Engine(tmp_path, remote)
        engine.environment.request_bytes, engine.environment.short_of_disk = 128 << 10, True
        timeline, pages, layer = await uploaded(engine)
        await layer.file()
        store.requests.clear()
        for key in random.Random(1).sample(range(KEYS), 10):
            assert await timeline.get(0, key, 2000) == pages[key]
        assert store.requests == {"GetObject": 10}
        blocks = await layer.stored_blocks(0, [*range(0, 60, 3), 150])
        assert blocks == [pages[key] for key in (*range(0, 60, 3), 150)] and store.requests == {"GetObject": 12}
        await engine.crash()


async def test_ingest_slows_down_while_level_0_grows(tmp_path, monkeypatch):
    monkeypatch.setattr(backpressure, "BACKLOG_MIN", 4)
    engine, slowdowns = Engine(tmp_path, node_conf={"compaction_threshold": 2}), {}
    timeline = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    for lsn in range(2000, 2100, 8):
        write(timeline, lsn, (1, IMAGE, b"page"))
        await timeline.freeze_and_flush()
        slowdowns[timeline.layer_map.view.level0_count] = backpressure.level0_slowdown(timeline)
    assert [slowdowns[count] for count in (4, 5, 8, 12)] == [0, 1, 4, 4]
    await engine.crash()


async def test_a_start_syncs_no_file_for_a_tenant_before_its_turn(tmp_path):
    engine, shard = Engine(tmp_path), new_shard()
    directory = (await engine.attach(shard, 1)).directory
    await engine.crash()
    again = Engine(tmp_path)
    again.tenants.start({shard: Assignment("AttachedSingle", 2)})
    assert LocationConf.load(directory).generation == 1
    await again.tenant(shard)
    assert LocationConf.load(directory).generation == 2
    await again.crash()
