"""An index whose layers are in lists: what it costs, and everything that reads, copies, repairs or deletes it."""

import json
import random

import pytest

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TenantTimelineId, TimelineId
from neon_services.mirror.pages import read_index
from neon_services.pageserver.compaction.compact_and_gc import maintain
from neon_services.pageserver.layers.layer_map import LayerMetadata
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.remote_layout import index_key, timeline_prefix
from neon_services.pageserver.layers.values import IMAGE, ValueBatch
from neon_services.pageserver.location_config import TenantConf
from neon_services.pageserver.maintenance.orphans import delete_unnamed_objects
from neon_services.pageserver.maintenance.presence import PresenceCheck
from neon_services.pageserver.maintenance.repair import scrub_index
from neon_services.pageserver.metrics import EngineCollector
from neon_services.pageserver.remote.index_part import IndexPart, load_index
from neon_services.pageserver.remote.layer_lists import LIST_NAME, Listing, entries_after, extended
from neon_services.storage_scrubber.pages import check_shard
from neon_services.storage_scrubber.unnamed import find_unnamed
from tests.unit.pageserver.engine_fixtures import Engine, new_shard

CONF = {"compaction_fanout": 2, "compaction_period": "0s", "gc_period": "0s"}


def images(count):
    return Listing().changed((LayerName.image(n, n + 1, 1), LayerMetadata(1 << 27, 1)) for n in range(count))


def uploads(layers, rounds, own_max):
    """After each random change: the layers, the index, and all lists that were ever written."""
    rng, chain, lists, names = random.Random(1), [], {}, list(layers)
    index = IndexPart(8, None, TimelineId.generate(), 8, 8, 8, 15, has_wide_deltas=True)
    for lsn in range(2, rounds + 2):
        removed = [names.pop(rng.randrange(len(names))) for _ in range(rng.randint(0, 4))]
        added = [LayerName.image(n, n + 1, lsn) for n in rng.sample(range(len(names) + 2), 2)]
        names += added
        layers = layers.changed(((name, LayerMetadata(lsn, 2)) for name in added), removed)
        chain, content = extended(chain, layers, own_max, 2)
        if content is not None:
            assert chain[-1].content() == content
            lists[chain[-1].name] = content
        yield layers, index.to_json_with_lists([one.name for one in chain], entries_after(chain, layers)), lists


def test_each_index_has_the_layers_of_its_time():
    longest = 0
    for layers, content, lists in uploads(images(100), 150, 4):
        index = IndexPart.parse(content, "index", lists)
        assert index.layers == dict(layers)
        longest = max(longest, len(index.lists))
    assert 3 <= longest <= 6


@pytest.mark.long
def test_the_bytes_of_an_upload_hardly_depend_on_the_number_of_layers():
    def mean_bytes(count):
        *_, (_, _, lists) = found = list(uploads(images(count), 500, 32))
        return (sum(len(content) for _, content, _ in found) + sum(map(len, list(lists.values())[1:]))) / len(found)

    assert mean_bytes(10_000) <= 1.5 * mean_bytes(100) <= 6000


def test_an_index_is_refused_without_all_its_lists_intact():
    *_, (_, content, lists) = uploads(images(100), 20, 4)
    assert (
        json.loads(content)["version"] == 17
        and not {"layer_metadata", "metadata", "metadata_bytes"} & json.loads(content).keys()
    )
    for name in IndexPart.parse(content, "index", lists).lists:
        with pytest.raises(CorruptionError, match=f"{name} is missing"):
            IndexPart.parse(content, "index", {other: lists[other] for other in lists.keys() - {name}})
        for damaged in (b"", lists[name][:-1], lists[name].replace(b'"generation":2', b'"generation":3')):
            with pytest.raises(CorruptionError, match=f"{name} fails its checksum"):
                IndexPart.parse(content, "index", lists | {name: damaged})


async def flush(timeline, count):
    for _ in range(count):
        lsn = timeline.last_record_lsn + 8
        timeline.ingest(ValueBatch.build([(0, lsn, lsn, IMAGE, b"value")]), lsn, lsn - 8)
        await timeline.freeze_and_flush()
        await timeline.uploads.wait()


@pytest.fixture
async def engine(tmp_path):
    made = Engine(tmp_path, node_conf=CONF)
    yield made
    await made.crash()


@pytest.fixture
async def timeline(engine):
    made = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    made.has_wide_deltas = True
    await flush(made, 20 - len(made.layer_map.listing))
    assert len(made.uploads.index_lists) == 2
    return made


def stored_lists(engine, timeline):
    directory = engine.base / "remote" / timeline_prefix(timeline.owner.shard, timeline.timeline_id)
    return {path.name: path for path in sorted(directory.glob(f"{LIST_NAME}*"))}


async def stored_index(engine, timeline):
    key = index_key(timeline.owner)
    return await load_index(engine.remote, key, await engine.remote.get(key))


async def attached_again(engine, timeline, generation):
    """After a crash."""
    await engine.crash()
    vars(engine).update(vars(Engine(engine.base, node_conf=CONF)))
    loaded = (await engine.attach(timeline.owner.shard, generation)).get_timeline(timeline.timeline_id)
    assert dict(loaded.layer_map.listing) == dict(timeline.layer_map.listing)
    return loaded


async def test_only_the_lists_of_the_newest_index_stay(engine, timeline):
    assert tuple(stored_lists(engine, timeline)) == timeline.uploads.index_lists
    assert len(list(engine.base.glob(f"tenants/*/indexes/*.{LIST_NAME}*"))) == 2
    assert (await stored_index(engine, timeline)).to_json() == timeline.index().to_json()


async def test_a_reader_that_comes_too_late_for_a_list_gets_the_newer_index(engine, timeline):
    key = index_key(timeline.owner)
    old, named = await engine.remote.get(key), set(timeline.uploads.index_lists)
    await flush(timeline, 5)
    assert named - stored_lists(engine, timeline).keys()
    assert (await load_index(engine.remote, key, old)).to_json() == timeline.index().to_json()


@pytest.mark.parametrize("generations", [(1, 1), (2, 3)])
async def test_an_attachment_deletes_older_lists_only_when_no_kept_index_names_them(engine, timeline, generations):
    first = set(timeline.uploads.index_lists)
    for generation, stay in zip(generations, (first, set()), strict=True):
        timeline = await attached_again(engine, timeline, generation)
        await delete_unnamed_objects(timeline)
        await timeline.uploads.wait()
        assert first & stored_lists(engine, timeline).keys() == stay
        await flush(timeline, 1)
        await delete_unnamed_objects(timeline)
        await timeline.uploads.wait()
        assert (await stored_index(engine, timeline)).to_json() == timeline.index().to_json()


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_lost_list_is_noticed_and_replaced(engine, timeline, is_restarted):
    if is_restarted:
        timeline = await attached_again(engine, timeline, 1)
    stored_lists(engine, timeline)[timeline.uploads.index_lists[0]].unlink()
    (damage,) = (await check_shard(engine.remote, timeline.owner.shard)).damage
    assert "is missing" in damage.what
    await PresenceCheck(engine.remote, lambda: [timeline]).check()
    assert (await stored_index(engine, timeline)).to_json() == timeline.index().to_json()


async def test_a_corrupt_list_is_replaced(engine, timeline):
    stored_lists(engine, timeline)[timeline.uploads.index_lists[1]].write_bytes(b"{}")
    assert [finding.mended for finding in await scrub_index(timeline)] == [True]
    assert (await stored_index(engine, timeline)).to_json() == timeline.index().to_json()


@pytest.mark.parametrize("with_the_index", [False, True])
async def test_an_attachment_restores_what_the_bucket_has_lost_from_the_disk(engine, timeline, with_the_index):
    for path in stored_lists(engine, timeline).values():
        path.unlink()
    if with_the_index:
        await engine.remote.delete([index_key(timeline.owner)])
    await attached_again(engine, timeline, 2)


async def test_an_attachment_replaces_a_corrupt_list_from_the_disk(engine, timeline):
    for path in stored_lists(engine, timeline).values():
        path.write_bytes(path.read_bytes().replace(b"1", b"2"))
    await attached_again(engine, timeline, 2)


async def test_the_gauge_for_a_rollback_is_not_0_before_the_tenant_is_loaded(engine, timeline):
    def gauge(of):
        families = EngineCollector(of.tenants, of.environment, 0).collect()
        return next(one.samples[0].value for one in families if one.name == "pageserver_wide_delta_timelines")

    assert gauge(engine) == 1
    await engine.crash()
    restarted = Engine(engine.base)
    restarted.tenants.start()
    assert not restarted.tenants.timelines() and gauge(restarted) == 1
    await restarted.crash()


async def test_the_disk_keeps_the_lists_through_a_restart(engine, timeline):
    timeline = await attached_again(engine, timeline, 1)
    for path in stored_lists(engine, timeline).values():
        path.unlink()
    await attached_again(engine, timeline, 1)


async def test_the_scrubber_and_the_mirror_see_all_layers(engine, timeline):
    shard, layers = timeline.owner.shard, dict(timeline.layer_map.listing)
    findings = await check_shard(engine.remote, shard)
    assert not findings.damage and findings.objects == 1 + len(layers)
    assert not await find_unnamed(engine.remote, shard.tenant_id, [shard], 0)
    copied = await read_index(engine.remote, TenantTimelineId(shard.tenant_id, timeline.timeline_id))
    assert IndexPart.parse(copied.content, "the copy").layers == layers


async def test_the_index_that_resumes_a_deletion_needs_no_list(engine, timeline):
    await timeline.mark_deleted()
    assert (await stored_index(engine, timeline)).deleted_at and not stored_lists(engine, timeline)


async def test_a_fanout_of_0_leads_back_to_the_first_version(engine, timeline):
    timeline.conf = TenantConf(CONF | {"compaction_fanout": 0})
    while await maintain(timeline):
        pass
    await timeline.uploads.wait()
    assert json.loads(await engine.remote.get(index_key(timeline.owner)))["version"] == 15
    assert not stored_lists(engine, timeline)
