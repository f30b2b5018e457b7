"""When the open layer is frozen, and where."""

import asyncio
import time

import pytest

from neon_services.ground.errors import Cancelled
from neon_services.pageserver.layers.values import IMAGE, ValueBatch
from neon_services.pageserver.location_config import TenantConf
from neon_services.pageserver.timeline import open_layer
from neon_services.pageserver.timeline.open_layer import STOPPED_S, OpenLayer
from neon_services.pageserver.timeline.timeline import Timeline
from tests.support.memory_timeline import in_memory_timeline

CONF = TenantConf({"checkpoint_distance": 1000, "checkpoint_timeout": "10s"})


def test_frozen_by_distance_size_or_age(monkeypatch: pytest.MonkeyPatch):
    now = 100.0
    monkeypatch.setattr(open_layer.time, "monotonic", lambda: now)
    layer = OpenLayer(50)
    assert not layer.is_due(1049, CONF, 0) and layer.is_due(1050, CONF, 0)
    assert not layer.is_due(4049, CONF, 4) and layer.is_due(4050, CONF, 4)  # four shards share the WAL
    now = 109.0
    layer.append(ValueBatch.build([(0, 0, 60, IMAGE, bytes(900))]))
    assert not layer.is_due(60, CONF, 0, 59) and layer.is_due(60, CONF, 0, 60)  # 40 bytes for the row itself
    now = 118.0
    assert not layer.is_due(60, CONF, 0), "its age counts from the first row"
    now = 119.0
    assert layer.is_due(60, CONF, 0)


def test_layers_follow_each_other_without_gap():
    layer = OpenLayer(50)
    assert layer.freeze(49) is None
    layer.append(ValueBatch.build([(0, 0, 60, IMAGE, b"x")]))
    first, nothing, empty = layer.freeze(60), layer.freeze(60), layer.freeze(70)
    assert first is not None and nothing is None and empty is not None
    assert (first.start_lsn, first.end_lsn, len(first)) == (50, 61, 1)
    assert (empty.start_lsn, empty.end_lsn, len(empty), layer.start_lsn) == (61, 71, 0, 71)


async def test_one_rewrite_at_a_time_and_none_after_the_timeline():
    timeline, running, begun = in_memory_timeline(15, 10), [], asyncio.Event()

    async def rewrite(_: Timeline) -> None:
        running.append(True)
        begun.set()
        await asyncio.Event().wait()

    first, second = (asyncio.create_task(timeline.rewrite_layers(rewrite)) for _ in range(2))
    await begun.wait()
    await timeline.shutdown(flush=False)
    with pytest.raises(asyncio.CancelledError):
        await first
    with pytest.raises(Cancelled):
        await second
    assert running == [True]


def test_it_is_due_soon_after_a_stop_unless_more_comes():
    layer, rows = OpenLayer(8), ValueBatch.build([(0, 0, 8, IMAGE, b"x")])
    layer.append(rows)
    layer.stopped_at = time.monotonic()
    assert not layer.is_due(8, TenantConf(), 1)
    layer.stopped_at -= STOPPED_S
    assert layer.is_due(8, TenantConf(), 1)
    layer.append(rows)
    assert not layer.is_due(8, TenantConf(), 1)
