"""The status of a pageserver names the tenants and timelines that it cannot serve, and only while it cannot."""

import asyncio

import pytest
from aiohttp.test_utils import make_mocked_request
from msgspec import json

from neon_services.ground import supervision
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.pageserver.api.http_api import ManagementApi
from neon_services.pageserver.tenants.tenant import Tenant
from tests.unit.pageserver.engine_fixtures import Engine, new_shard


async def reported(engine):
    api = ManagementApi(engine.tenants, None, 1, 15)
    status = json.decode((await api.status(make_mocked_request("GET", "/v1/status"))).body)
    return [(one["cause"], one["blocks_clients"], one["message"]) for one in status.get("problems", [])]


async def stopped_with_tenants(directory, count):
    engine, shards, main = Engine(directory), [new_shard() for _ in range(count)], TimelineId.generate()
    for shard in shards:
        await (await engine.attach(shard)).create_timeline(main, pg_version=15)
    assert await reported(engine) == []
    await engine.crash()
    return Engine(directory), shards, main


@pytest.mark.parametrize(
    ("error", "cause", "kind"),
    [
        (OSError("too many open files"), "pageserver", "tenants failed to load (2)"),
        (RemoteStorageError("the store is unreachable"), "bucket", "tenants cannot be loaded from the bucket (2)"),
    ],
)
async def test_a_load_that_fails_is_reported_and_requests_get_its_cause(tmp_path, monkeypatch, error, cause, kind):
    monkeypatch.setattr(supervision, "FIRST_DELAY_S", 0.01)
    engine, shards, _ = await stopped_with_tenants(tmp_path, 2)
    failed = {shard: asyncio.Event() for shard in shards}

    async def fail(tenant):
        failed[tenant.shard].set()
        raise error

    with monkeypatch.context() as fault:
        fault.setattr(Tenant, "_load", fail)
        engine.tenants.start()
        await asyncio.gather(*(event.wait() for event in failed.values()))
        assert await reported(engine) in ([(cause, True, f"{kind}: {shard}: {error}")] for shard in shards)
        with pytest.raises(ApiError, match=str(error)):
            await engine.tenants.active_tenant(shards[0], 0)
    await asyncio.gather(*(tenant._load_task for tenant in engine.tenants.tenants.values()))
    assert await reported(engine) == []
    await engine.crash()


async def test_a_slow_load_is_reported_once_a_request_has_failed_for_it(tmp_path, monkeypatch):
    engine, shards, _ = await stopped_with_tenants(tmp_path, 2)
    load, may_load = Tenant._load, asyncio.Event()

    async def slow_load(tenant):
        await may_load.wait()
        await load(tenant)

    monkeypatch.setattr(Tenant, "_load", slow_load)
    engine.tenants.start()
    assert await reported(engine) == []
    with pytest.raises(ApiError, match="it is Attaching"):
        await engine.tenants.active_tenant(shards[1], 0)
    assert await reported(engine) == [
        ("pageserver", True, f"requests wait for tenants that are still loading (1): {shards[1]}")
    ]
    may_load.set()
    await engine.tenant(shards[1])
    assert await reported(engine) == []
    await engine.crash()


async def test_a_corrupt_index_is_reported(tmp_path):
    engine, (shard,), main = await stopped_with_tenants(tmp_path, 1)
    (tmp_path / f"remote/tenants/{shard}/timelines/{main}/index_part.json-00000001").write_text("{")
    engine.tenants.start()
    await engine.tenant(shard)
    ((cause, blocks_clients, message),) = await reported(engine)
    assert (cause, blocks_clients) == ("lost_objects", False)
    assert message.startswith(f"timelines cannot be used, see docs/operate/corruption.md (1): {main}: ")
    await engine.crash()
