"""What the control plane shows to a compute host opens nothing but that host's agent: whoever has a shell there can see it."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer, TestServer

from neon_services.compute_agent.http_api import HttpApi
from neon_services.control_plane.nodes.client import NodeClient, NodeError, Tokens
from neon_services.control_plane.nodes.heartbeats import NodeWatch
from neon_services.control_plane.state.model import ComputeHost, State
from neon_services.ground.auth import KeyRing, Scope
from neon_services.ground.http import json_response, make_application
from tests.harness.credentials import TokenKey


class _Agent:
    """Has no endpoints."""

    async def describe_all(self, tenant: str | None) -> list[object]:
        return []


@pytest.fixture
async def key(tmp_path: Path) -> TokenKey:
    key = TokenKey()
    (tmp_path / "keys.pem").write_bytes(key.public_pem)
    return key


@pytest.fixture
async def nodes(key: TokenKey, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NodeClient]:
    """Every server here answers at once, so a pause of a busy machine must not count as its silence."""
    monkeypatch.setattr("neon_services.control_plane.nodes.client._CONNECT_TIMEOUT_S", 60)
    monkeypatch.setattr("neon_services.control_plane.nodes.heartbeats._LOOK_TIMEOUT_S", 60)
    client = NodeClient(Tokens(key.key))
    yield client
    await client.close()


async def test_only_the_host_that_the_token_names_takes_it(tmp_path: Path, key: TokenKey, nodes: NodeClient) -> None:
    api = HttpApi(_Agent(), "one", tmp_path)  # type: ignore[arg-type]
    async with TestServer(api.application(KeyRing(tmp_path / "keys.pem", "keys"))) as server:
        url = str(server.make_url("/v1/endpoint"))
        assert (await nodes.call_agent("one", "GET", url))["endpoints"] == []
        with pytest.raises(NodeError, match="403 the token is for another compute host"):
            await nodes.call_agent("two", "GET", url)
        for scope in Scope:  # one of a tenant that names none is no token
            with pytest.raises(NodeError, match=r"40[13] "):
                await nodes.call(scope, "GET", url)


async def test_whoever_has_the_port_of_an_agent_sees_no_other_token(tmp_path: Path, nodes: NodeClient) -> None:
    shown: list[str] = []

    async def look(request: web.Request) -> web.Response:
        shown.append(request.headers["Authorization"].removeprefix("Bearer "))
        return json_response({"endpoints": []})

    thief = make_application()
    thief.router.add_get("/v1/endpoint", look)
    async with TestServer(thief) as server:
        state = State(compute_hosts={"one": ComputeHost(str(server.make_url("")).rstrip("/"), [15])})
        assert (await NodeWatch(nodes, patience_s=10).look(state)).endpoints == {"one": {}}
    (claims,) = (KeyRing(tmp_path / "keys.pem", "keys").check(token) for token in shown)
    assert (claims.scope, claims.compute_host) == (Scope.COMPUTE_AGENT, "one")


_ENDPOINT = {"endpoint_id": "ep-a", "state": "active", "host": "one", "port": 1, "started_at": 5}
_ENDPOINT |= dict.fromkeys(("project_id", "timeline_id", "pageserver_connstring"), "x")
_LIES = {
    "nothing": "",
    "a list": "[]",
    "no list": '{"endpoints": 1}',
    "no fields": '{"endpoints": [{}]}',
    "another type": json.dumps({"endpoints": [_ENDPOINT | {"project_id": []}]}),
    "a path": json.dumps({"endpoints": [_ENDPOINT | {"endpoint_id": "../x"}]}),
    "no time": json.dumps({"endpoints": [_ENDPOINT | {"started_at": 10**30}]}),
    "deep": "[" * 100_000,
    "long": '{"endpoints": []}' + " " * (9 << 20),
    "redirect": "",
}


@pytest.mark.parametrize("lie", _LIES)
async def test_a_host_that_talks_nonsense_is_a_silent_one(nodes: NodeClient, lie: str) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path.startswith("/good/"):
            return json_response({"endpoints": [_ENDPOINT]})
        return web.Response(text=_LIES[lie], status=303 if lie == "redirect" else 200, headers={"Location": "/good/"})

    async with RawTestServer(answer) as server:
        state = State(compute_hosts={name: ComputeHost(str(server.make_url(f"/{name}")), [15]) for name in ("good", "bad")})
        assert (await NodeWatch(nodes, patience_s=10).look(state)).endpoints == {"good": {"ep-a": _ENDPOINT}}
        for method, path in (("GET", "endpoint/ep-a"), ("PUT", "endpoint/ep-a"), ("GET", "status")):
            with pytest.raises(NodeError):
                await nodes.call_agent("bad", method, f"{state.compute_hosts['bad'].url}/v1/{path}")


def test_a_token_is_reused_for_a_minute_and_only_for_its_host(key: TokenKey, monkeypatch: pytest.MonkeyPatch) -> None:
    tokens = Tokens(key.key)

    def token_at(now: float, host: str) -> str | None:
        monkeypatch.setattr("time.time", lambda: now)
        return tokens.for_service(Scope.COMPUTE_AGENT, host)

    first = token_at(6000, "one")
    assert token_at(6059, "one") == first
    assert len({first, token_at(6059, "two"), token_at(6060, "one")}) == 3
