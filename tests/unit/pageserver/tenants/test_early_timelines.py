"""A compute's timeline serves after a few requests to the bucket, however many other branches its tenant has."""

import asyncio

import pytest

from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.ground.remote_storage import LocalFsStorage, RemoteStorageError
from neon_services.pageserver.location_config import LocationConf
from neon_services.pageserver.remote.index_copies import IndexCopies
from tests.unit.pageserver.compaction.support import flushed
from tests.unit.pageserver.engine_fixtures import Engine, new_shard


class Gated(LocalFsStorage):
    """Reads of other timelines than the open ones wait; the first one then fails."""

    def __init__(self, path, open_timelines):
        super().__init__(path)
        self.open, self.gate, self.has_failed, self.written = tuple(map(str, open_timelines)), asyncio.Event(), False, []

    async def get(self, key):
        if not any(name in key for name in self.open):
            await self.gate.wait()
            if not self.has_failed:
                self.has_failed = True
                raise RemoteStorageError("the bucket is away")
        return await super().get(key)

    async def put(self, key, content):
        self.written.append(key)
        await super().put(key, content)


@pytest.mark.long
async def test_a_wanted_timeline_serves_before_its_siblings_are_loaded(tmp_path):
    engine, shard = Engine(tmp_path), new_shard()
    tenant = await engine.attach(shard)
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    branches = [
        await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id) for _ in range(40)
    ]
    leaf = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=branches[-1].timeline_id)
    lineage = {one.timeline_id for one in (main, branches[-1], leaf)}
    await engine.crash()

    remote = Gated(tmp_path / "remote", lineage)
    engine = Engine(tmp_path, remote)
    await engine.tenants.set_location(shard, LocationConf("AttachedSingle", 2))
    early, tenant = await engine.tenants.timeline_for_reads(shard, leaf.timeline_id), engine.tenants.tenant_here(shard)
    assert tenant.state == "Attaching" and tenant.timelines.keys() == lineage
    with pytest.raises(ApiError, match="not active"):  # so no GC, creation or deletion
        await engine.tenants.active_tenant(shard, 0)
    await flushed(early, b"written meanwhile")
    await early.uploads.wait()

    remote.written.clear()
    remote.gate.set()
    await engine.tenants.active_tenant(shard, 60)
    assert remote.has_failed and len(tenant.timelines) == 42 and tenant.timelines[leaf.timeline_id] is early
    assert not [key for key in remote.written if str(leaf.timeline_id) in key], "the second attempt has left its index alone"
    copy = IndexCopies(tenant.directory, engine.environment.disk).read(leaf.timeline_id)
    assert copy.disk_consistent_lsn == early.disk_consistent_lsn > leaf.disk_consistent_lsn
    with pytest.raises(ApiError, match="not found"):
        await engine.tenants.timeline_for_reads(shard, TimelineId.generate())
    await engine.crash()
