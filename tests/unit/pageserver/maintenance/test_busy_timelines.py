"""Periodic work skips the timelines that sleep, and misses none that has WAL."""

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.maintenance import scheduler
from neon_services.pageserver.maintenance.busy_timelines import BusyTimelines
from tests.unit.pageserver.compaction.support import CONF, due_for_a_merge, flushed, is_merged
from tests.unit.pageserver.engine_fixtures import Engine, new_shard


@pytest.fixture
async def tenant(tmp_path):
    engine = Engine(tmp_path, node_conf=CONF)
    yield await engine.attach(new_shard())
    await engine.crash()


async def test_a_timeline_is_busy_until_its_wal_is_in_the_bucket(tenant):
    timeline, now = await tenant.create_timeline(TimelineId.generate(), pg_version=15), 0
    busy = BusyTimelines(tenant.timelines.values, lambda: now)
    assert busy.current() == []
    busy.note(timeline)
    timeline.uploads.set_mode(may_upload=False, may_delete=False)
    await flushed(timeline, b"x")
    now = 30
    assert busy.current() == [timeline]
    assert BusyTimelines(tenant.timelines.values).current() == [timeline], "a scan finds it without a note"
    tenant.apply_mode(timeline)
    await timeline.uploads.wait()
    assert busy.current() == []


async def test_the_housekeeper_looks_at_busy_and_new_timelines_between_its_scans(tenant, monkeypatch):
    monkeypatch.setattr(scheduler, "_LOOKS_PER_INTERVAL", 1)
    monkeypatch.setattr(scheduler, "_LOOK_INTERVAL_S", 3600)
    busy, scans = [], []
    housekeeper = scheduler.Housekeeper(lambda: scans.append(1) or [tenant], busy=lambda: busy)

    async def work():
        while await housekeeper.look_at_all():
            pass
        await housekeeper.look_at_all()  # which finds nothing left to do

    first = await due_for_a_merge(tenant)
    await work()
    assert is_merged(first) and len(scans) == 1
    for _ in range(3):
        await flushed(first, b"y")
    await work()
    assert not is_merged(first)
    busy.append(first)
    await work()
    assert is_merged(first) and len(scans) == 1
    busy.append(await due_for_a_merge(tenant))
    await work()
    assert is_merged(busy[1]) and len(scans) == 2
