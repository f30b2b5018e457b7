"""Requests that only look are answered while the bucket and a node are silent, and no longer than necessary from old state."""

import asyncio
import dataclasses
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp.test_utils import TestClient, TestServer

from neon_services.admin import reports
from neon_services.admin.client import Client
from neon_services.admin.cluster import Cluster
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.heartbeats import NodeWatch
from neon_services.control_plane.reconcile.diagnosis import Diagnosis
from neon_services.control_plane.server import make_server
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.log_repair import LogRepair
from neon_services.control_plane.state.model import Safekeeper, State
from neon_services.ground.net import Endpoint
from neon_services.ground.remote_storage import LocalFsStorage, RemoteStorageError
from simulation.control_plane.process import add_api_key
from tests.harness.waiting import eventually
from tests.unit.control_plane.api.support import MINE
from tests.unit.control_plane.api.support import services as services


@pytest.fixture
async def world(services: Services, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SimpleNamespace]:
    """While ``is_up`` is not set, reads wait for ever, or fail if ``refuses``. ``other`` is a second control plane."""
    log, get = services.log, services.log.storage.get
    world = SimpleNamespace(is_up=asyncio.Event(), refuses=False, log=log)
    world.other = ControlLog(LocalFsStorage(tmp_path), writer="other")

    async def get_when_up(key: str) -> bytes:
        if world.refuses:
            raise RemoteStorageError("connection refused")
        await world.is_up.wait()
        return await get(key)

    async def ask(path: str, key: str = "all") -> tuple[int, Any]:
        response = await client.get(f"/api/v2{path}", headers={"Authorization": f"Bearer {key}"})
        return response.status, await response.json()

    watch = NodeWatch(services.nodes, patience_s=10)
    diagnosis = Diagnosis(log, services.nodes, watch, services.usage, LogRepair(log), dict)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node = Safekeeper("127.0.0.1", 1, silent.getsockname()[1])
        await log.decide("node", lambda state: state.safekeepers.update({1: node}))
        monkeypatch.setattr(log.storage, "get", get_when_up)
        async with TestClient(TestServer(make_server(dataclasses.replace(services, diagnosis=diagnosis), None))) as client:
            world.ask, world.admin = ask, Cluster(Client(None, {}), Endpoint("127.0.0.1", client.port))
            yield world
            world.is_up.set()


@pytest.mark.parametrize("refuses", [False, True], ids=["silent", "refusing"])
async def test_status_and_api_list_the_nodes(world: SimpleNamespace, refuses: bool) -> None:
    world.refuses = refuses
    asked = asyncio.gather(world.ask("/cluster"), world.ask("/projects"), asyncio.to_thread(reports.status, world.admin))
    (_, cluster), (_, listed), status = await asyncio.wait_for(asked, 30)
    assert [(node["id"], node["reachable"]) for node in cluster["nodes"]] == [("1", False)]
    assert status.rows == [{"kind": "safekeeper", "up": 0, "down": 1, "draining": 0}]
    assert status.problems == [problem["message"] for problem in cluster["problems"]] != []
    assert any("The bucket has not answered" in note for note in status.notes)
    assert len(listed["projects"]) == 2


async def test_a_revocation_holds_once_a_slow_bucket_has_delivered_it(world: SimpleNamespace) -> None:
    def revoke(state: State) -> None:
        del state.api_keys[next(i for i, key in state.api_keys.items() if key.name == "mine")]

    await world.other.decide("revoke", revoke)
    password = asyncio.create_task(world.ask(f"{MINE}/roles/owner/reveal_password", "mine"))
    assert (await asyncio.wait_for(world.ask(MINE, "mine"), 30))[0] == 200
    world.is_up.set()
    assert (await password)[0] == 401
    await eventually(lambda: world.log.number == world.other.number, "the late read")
    assert (await world.ask(MINE, "mine"))[0] == 401


async def test_no_password_is_revealed_while_a_revocation_could_be_unknown(world: SimpleNamespace) -> None:
    world.refuses = True
    status, answer = await world.ask(f"{MINE}/roles/owner/reveal_password", "mine")
    assert status == 503 and "bucket" in answer["message"]


async def test_a_key_that_is_newer_than_the_cached_state_is_not_refused(world: SimpleNamespace) -> None:
    await world.other.decide("key", lambda state: add_api_key(state, "new", "new"))
    asking = asyncio.create_task(world.ask("/projects", "new"))
    await eventually(lambda: world.log.is_behind, "the first attempt to end")
    world.is_up.set()
    assert (await asking)[0] == 200
