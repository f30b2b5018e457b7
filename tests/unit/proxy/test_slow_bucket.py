"""The proxy's questions to a real control plane whose bucket, an S3 mock, stops answering."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from aiohttp.test_utils import TestServer

from neon_services.compute_agent.resting_ports import REST_S
from neon_services.control_plane.nodes import computes
from neon_services.control_plane.nodes.client import NodeClient, Tokens
from neon_services.control_plane.proxy_api import ProxyApi
from neon_services.control_plane.state.log import ControlLog
from neon_services.ground.auth import TokenSource
from neon_services.ground.http import make_application
from neon_services.proxy import shared_answers
from neon_services.proxy.control_plane import FRESH_S, USABLE_S, ControlPlane
from neon_services.proxy.naming import Target
from neon_services.proxy.refusals import Refusal
from tests.harness.s3_store import slow_bucket
from tests.harness.waiting import eventually
from tests.unit.control_plane.support import fill

TARGET, CLIENT = Target("e"), "192.0.2.1"


class Agent(NodeClient):
    """Says where the endpoint runs, once it has ``started``."""

    def __init__(self) -> None:
        super().__init__(Tokens())
        self.port, self.started = 1000, asyncio.Event()
        self.started.set()

    async def call(self, *_: Any, **__: Any) -> Any:
        await self.started.wait()
        return {"state": "active", "host": "127.0.0.1", "port": self.port}


@pytest.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SimpleNamespace]:
    """The proxy has answers about the endpoint, and they are no longer fresh."""
    monkeypatch.setattr(computes, "_READ_PATIENCE_S", 1000)
    async with slow_bucket() as (store, storage), aiohttp.ClientSession() as session:
        log, agent, application = ControlLog(storage, writer="cp"), Agent(), make_application()
        await log.decide("begin", fill)
        await log.decide("allow", lambda state: setattr(state.projects["p"], "allowed_ips", [CLIENT]))
        application.add_routes(ProxyApi(computes.Computes(log, agent), None).routes())
        async with TestServer(application, host="127.0.0.1") as server:
            plane = ControlPlane(session, [f"http://127.0.0.1:{server.port}"], TokenSource())
            made = SimpleNamespace(store=store, log=log, agent=agent, plane=plane, server=server, now=0.0)
            plane._computes._clock = plane._allowed._clock = lambda: made.now
            assert await connect(made) == 1000
            made.now += FRESH_S
            yield made
            store.resume()
            agent.started.set()
            await plane.stop()


async def connect(world: SimpleNamespace, address: str = CLIENT) -> int:
    async with asyncio.timeout(10):
        await world.plane.check_address(TARGET.endpoint, address)
        return (await world.plane.wake(TARGET)).port


async def refreshed(world: SimpleNamespace) -> None:
    world.store.resume()
    await eventually(lambda: not world.plane._computes._asking and not world.plane._allowed._asking, "the refresh")


async def test_a_running_endpoint_is_reached_while_the_bucket_is_silent(world: SimpleNamespace) -> None:
    world.store.stalled, world.agent.port = {"GetObject"}, 2000
    assert await asyncio.gather(*(connect(world) for _ in range(20))) == [1000] * 20
    await refreshed(world)
    assert await connect(world) == 2000


async def test_an_address_whose_port_may_be_reused_is_not_served(world: SimpleNamespace) -> None:
    assert USABLE_S + 60 < REST_S
    world.store.stalled, world.agent.port, world.now = {"GetObject"}, 2000, USABLE_S - 1
    assert await connect(world) == 1000
    world.now = USABLE_S
    waking = asyncio.create_task(world.plane.wake(TARGET))
    await asyncio.sleep(0)
    await refreshed(world)
    assert (await waking).port == 2000


async def test_a_cold_start_is_waited_for(world: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    """The bucket answers, and the start is slow."""
    world.agent.started.clear()
    world.agent.port = 2000
    waking = asyncio.create_task(world.plane.wake(TARGET))
    await asyncio.sleep(0)
    monkeypatch.setattr(shared_answers, "PATIENCE_S", 1000)  # for the next question, however busy this machine is
    await eventually(lambda: world.plane._allowed._known["e"].since == world.now, "the proxy to try the control plane")
    world.agent.started.set()
    assert (await waking).port == 2000


async def test_a_deleted_endpoint_is_refused_from_the_first_refresh_on(world: SimpleNamespace) -> None:
    await world.log.decide("delete", lambda state: state.projects["p"].endpoints.pop("e"))
    world.store.stalled = {"GetObject"}
    assert await connect(world) == 1000
    await refreshed(world)
    with pytest.raises(Refusal):
        await connect(world)
    await world.server.close()
    with pytest.raises(shared_answers.Unanswered):
        await world.plane.wake(TARGET)


async def test_an_outage_does_not_bring_back_a_list_that_has_changed(world: SimpleNamespace) -> None:
    """No client connects between the change and the outage."""
    await world.log.decide("another", lambda state: setattr(state.projects["p"], "allowed_ips", ["192.0.2.2"]))
    following = asyncio.create_task(world.plane.follow(f"http://127.0.0.1:{world.server.port}", lambda *_: None))
    await eventually(lambda: world.plane._allowed._known["e"].answer == ("192.0.2.2",), "the proxy to hear of the change")
    following.cancel()
    await world.server.close()
    world.now += FRESH_S
    assert await connect(world, "192.0.2.2") == 1000
    with pytest.raises(Refusal):
        await connect(world)


async def test_a_changed_list_of_addresses(world: SimpleNamespace) -> None:
    await world.log.decide("another", lambda state: setattr(state.projects["p"], "allowed_ips", ["192.0.2.2"]))
    world.store.stalled = {"GetObject"}
    added = asyncio.create_task(connect(world, "192.0.2.2"))
    assert await connect(world) == 1000
    await refreshed(world)
    assert await added == 1000, "the stale list refuses no client"
    with pytest.raises(Refusal):
        await connect(world)
