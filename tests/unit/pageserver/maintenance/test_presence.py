"""Objects that vanish from the bucket are uploaded again, or reported."""

import shutil

import pytest

from neon_services.pageserver.layers.remote_layout import index_key
from neon_services.pageserver.maintenance.presence import PresenceCheck
from neon_services.pageserver.maintenance.repair import scrub_timeline
from tests.unit.pageserver.engine_fixtures import Engine
from tests.unit.pageserver.maintenance.test_scrubber import copies, newest, some_timeline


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
