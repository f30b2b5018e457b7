"""An archived timeline takes nothing but room in the bucket, and comes back as it was."""

from pathlib import Path

import pytest

from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.pageserver.layers.values import IMAGE
from tests.unit.pageserver.engine_fixtures import Engine, deletion_done, new_shard, write


async def test_an_archived_timeline_rests_until_it_is_wanted(tmp_path: Path):
    engine, shard = Engine(tmp_path), new_shard()
    tenant = await engine.attach(shard)
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    write(main, 2000, (0, IMAGE, b"kept"))
    branch = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id)
    with pytest.raises(ApiError, match="archive its branches first"):
        await tenant.archive_timeline(main.timeline_id, archived=True)
    for timeline in (branch, main):
        await tenant.archive_timeline(timeline.timeline_id, archived=True)
        await tenant.archive_timeline(timeline.timeline_id, archived=True)
        assert timeline.timeline_id not in engine.services.active
        assert not any(layer.resident for layer in timeline.layer_map.layers)
    with pytest.raises(ApiError, match="is archived: unarchive it first"):
        await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id)
    await engine.crash()

    again = Engine(tmp_path)
    again.tenants.start()
    tenant = await again.tenant(shard)
    assert again.services.active == set()
    with pytest.raises(ApiError, match=f"unarchive {main.timeline_id} first"):
        await tenant.archive_timeline(branch.timeline_id, archived=False)
    for timeline_id in (main.timeline_id, branch.timeline_id):
        await tenant.archive_timeline(timeline_id, archived=False)
        assert timeline_id in again.services.active
        assert await tenant.get_timeline(timeline_id).get(0, 0, 2000) == b"kept"
    await tenant.delete_timeline(branch.timeline_id)
    await deletion_done(tenant, branch.timeline_id)
    await again.crash()
