"""Replaced layers leave the disk and the bucket of an idle pageserver too."""

import asyncio
import gc
from unittest.mock import patch

import pytest

from neon_services.ground.errors import NeonError
from neon_services.ground.ids import TimelineId
from neon_services.pageserver.compaction.compact_and_gc import forget_history, maintain
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.layers import merge
from neon_services.pageserver.maintenance.retired_layers import release_retired_layers
from tests.harness.waiting import eventually
from tests.unit.pageserver.compaction.support import CONF, flushed
from tests.unit.pageserver.engine_fixtures import Engine, new_shard


@pytest.fixture
async def timeline(tmp_path):
    engine = Engine(tmp_path, node_conf=CONF)
    made = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    for _ in range(3):
        await flushed(made, b"x")
    await made.uploads.wait()
    gc.disable()
    yield made
    gc.enable()
    await engine.crash()


async def test_after_a_failed_merge(timeline):
    paths = [layer.path for layer in timeline.layer_map.layers if layer.name.is_l0]
    assert len(paths) >= 3
    with patch.object(merge, "carry_out", side_effect=NeonError), pytest.raises(NeonError):
        await maintain(timeline)
    assert await maintain(timeline)
    releasing = asyncio.create_task(release_retired_layers(timeline.layer_map.environment, period_s=0.1))
    await eventually(lambda: not any(path.exists() for path in paths), "the merged layers to be deleted", 60)
    releasing.cancel()


async def test_after_garbage_collection_without_a_later_rewrite(timeline):
    await create_image_layers(timeline)
    paths = [layer.path for layer in await forget_history(timeline)]
    assert paths
    await eventually(lambda: not any(path.exists() for path in paths), "the collected layers to be deleted")
