"""A secondary location follows heatmaps, and an attachment there uses its files."""

import math

import pytest

from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.pageserver.tenants.secondary import Heatmap, HotLayer, heatmap_of
from tests.unit.pageserver.engine_fixtures import Engine, new_shard
from tests.unit.pageserver.maintenance.support import follow


@pytest.fixture
async def pair(tmp_path):
    first, shard = Engine(tmp_path / "first"), new_shard()
    tenant = await first.attach(shard)
    await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    second = Engine(tmp_path / "second", first.remote)
    yield second, shard, heatmap_of(tenant.timelines.values())
    await first.crash()
    await second.tenants.shutdown()


async def test_an_attachment_finds_the_copies_and_refuses_a_late_heatmap(pair):
    second, shard, heatmap = pair
    assert await follow(second, shard, heatmap) == {layer.name for layer in heatmap.layers} != set()
    (timeline,) = (await second.attach(shard, 2)).timelines.values()
    assert all(layer.resident for layer in timeline.layer_map.layers) and not second.tenants.copies
    with pytest.raises(ApiError, match="is attached here"):
        await second.tenants.follow_heatmap(shard, heatmap)


async def test_copies_go_when_they_are_cold_or_the_disk_is_short(pair):
    second, shard, heatmap = pair
    assert await follow(second, shard, heatmap) and not await follow(second, shard, Heatmap([]))
    await follow(second, shard, heatmap)
    assert second.tenants.copies[shard].evict(math.inf) == sum(layer.size for layer in heatmap.layers)
    second.tenants.downloads.has_room = lambda _: False
    assert not await follow(second, shard, heatmap)


async def test_a_layer_that_is_gone_is_passed_over_and_a_path_is_no_name(pair):
    second, shard, heatmap = pair
    layer = heatmap.layers[0]
    gone = HotLayer(layer.timeline_id, layer.name[:-1] + "9", 1)
    assert await follow(second, shard, Heatmap([gone, layer])) == {layer.name}
    for bad in (HotLayer("..", layer.name, 1), HotLayer(layer.timeline_id, f"../{layer.name}", 1)):
        with pytest.raises(ValueError, match=r"\.\."):
            await second.tenants.follow_heatmap(shard, Heatmap([bad]))
