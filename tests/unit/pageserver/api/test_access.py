"""Who may ask a pageserver for what: every route of its HTTP API with every kind of token."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from neon_services.ground.auth import KeyRing, Scope
from neon_services.ground.http import json_response, serve
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.pageserver.api.http_api import ManagementApi
from tests.harness.credentials import TokenKey
from tests.support.declared_scopes import PAGESERVER_NEEDS
from tests.unit.pageserver.engine_fixtures import Engine

TENANT, OTHER = TenantId.generate(), TenantId.generate()

# the contract, in its own words: what a tenant's own token opens, and what is open to all
TENANTS = """
GET /v1/location_config/{shard}
GET /v1/tenant/{shard}
GET /v1/tenant/{shard}/config
GET /v1/tenant/{shard}/timeline
POST /v1/tenant/{shard}/timeline
GET /v1/tenant/{shard}/timeline_and_offloaded
GET /v1/tenant/{shard}/timeline/{timeline}
GET /v1/tenant/{shard}/timeline/{timeline}/layer
GET /v1/tenant/{shard}/timeline/{timeline}/keyspace
GET /v1/tenant/{shard}/timeline/{timeline}/getpage
POST /v1/tenant/{shard}/timeline/{timeline}/lsn_lease
GET /v1/tenant/{shard}/timeline/{timeline}/get_lsn_by_timestamp
GET /v1/tenant/{shard}/timeline/{timeline}/get_timestamp_of_lsn
"""
OPEN = {("GET", "/metrics"), ("GET", "/v1/status")}


@contextlib.asynccontextmanager
async def serving(tmp_path: Path, key: TokenKey) -> AsyncIterator[tuple[web.Application, str]]:
    """The API with tokens, and a route of which nobody has said who may use it."""
    engine = Engine(tmp_path)
    engine.tenants.start()
    (tmp_path / "key.pem").write_bytes(key.public_pem)
    keys = KeyRing(tmp_path / "key.pem", "auth_validation_public_key_path")
    application = ManagementApi(engine.tenants, engine.services, 7, 15, keys).application

    async def forgotten(_: web.Request) -> web.Response:
        return json_response("the secret")

    application.router.add_get("/v1/tenant/{shard}/forgotten", forgotten)
    runner = await serve(application, "127.0.0.1", 0)
    try:
        yield application, f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()
        await engine.tenants.shutdown()


async def test_every_route_with_every_token(tmp_path: Path) -> None:
    key = TokenKey()
    tokens = {
        "none": None,
        "stranger": TokenKey().token("pageserverapi"),
        "expired": key.expired("pageserverapi"),
        "other tenant": key.token("tenant", OTHER),
        "tenant": key.token("tenant", TENANT),
        "compute": key.token("tenant", TENANT, timeline_id=str(TimelineId.generate())),
        **{scope: key.token(scope, TENANT) for scope in Scope if scope is not Scope.TENANT},
    }
    own = {tuple(line.split()) for line in TENANTS.strip().splitlines()}
    async with serving(tmp_path, key) as (application, url), aiohttp.ClientSession(trust_env=False) as session:
        resources = [(route.method, route.resource) for route in application.router.routes()]
        routes = {(method, resource.canonical) for method, resource in resources if resource is not None and method != "HEAD"}
        assert routes - {("GET", "/v1/tenant/{shard}/forgotten")} == PAGESERVER_NEEDS.keys() and own | OPEN <= routes
        for method, path in sorted(routes):
            for name, token in tokens.items():
                headers = {} if token is None else {"Authorization": f"Bearer {token}"}
                filled = path.format(shard=TENANT, timeline=TimelineId.generate(), layer="x")
                async with session.request(method, url + filled, headers=headers, data="{}") as answer:
                    text = await answer.text()
                what = f"{method} {path} with {name}: {answer.status} {text[:200]}"
                if (method, path) in OPEN:
                    assert answer.status == 200, what
                elif name in ("none", "stranger", "expired"):
                    assert answer.status == 401 and answer.headers["WWW-Authenticate"] == "Bearer", what
                elif path.endswith("/forgotten"):
                    assert answer.status == 403 and "the secret" not in text, what
                elif name == "compute" and method != "GET":
                    assert answer.status == 403, what
                elif name == Scope.PAGESERVER_API or (name in ("tenant", "compute") and (method, path) in own):
                    assert answer.status not in (401, 403), what
                else:
                    assert answer.status == 403, what


async def test_keys_are_read_again_on_request(tmp_path: Path) -> None:
    key, successor = TokenKey(), TokenKey()
    async with serving(tmp_path, key) as (_, url), aiohttp.ClientSession(trust_env=False) as session:

        async def status(signer: TokenKey, method: str, path: str) -> int:
            headers = {"Authorization": f"Bearer {signer.token('pageserverapi')}"}
            async with session.request(method, f"{url}/v1/{path}", headers=headers) as answer:
                return answer.status

        assert (await status(key, "GET", "tenant"), await status(successor, "GET", "tenant")) == (200, 401)
        (tmp_path / "key.pem").write_bytes(successor.public_pem)
        assert await status(successor, "POST", "reload_auth_validation_keys") == 401
        assert await status(key, "POST", "reload_auth_validation_keys") == 200
        assert (await status(key, "GET", "tenant"), await status(successor, "GET", "tenant")) == (401, 200)


async def test_nobody_is_asked_as_long_as_the_file_says_so(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    key = TokenKey()
    mark = tmp_path / "key.pem.open"
    mark.touch()
    async with serving(tmp_path, key) as (_, url), aiohttp.ClientSession(trust_env=False) as session:

        async def status(method: str, path: str) -> int:
            async with session.request(method, f"{url}/v1/{path}") as answer:
                return answer.status

        assert await status("GET", "tenant") == 200 and str(mark) in caplog.text
        mark.unlink()
        assert await status("POST", "reload_auth_validation_keys") == 200
        assert await status("GET", "tenant") == 401
