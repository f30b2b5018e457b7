"""Waking endpoints."""

import asyncio
import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from neon_services.control_plane.nodes import computes as computes_module
from neon_services.control_plane.nodes.client import NodeClient, NodeError, Tokens
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.relocation import HOST_IS_FULL
from neon_services.control_plane.proxy_api import ProxyApi
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import (
    CatalogChange,
    ComputeHost,
    Endpoint,
    Pageserver,
    State,
)
from neon_services.ground.http import ApiError
from neon_services.ground.remote_storage import LocalFsStorage
from tests.unit.control_plane.support import fill


class _Agent(NodeClient):
    """The first endpoint that it is asked for starts slowly."""

    def __init__(self) -> None:
        super().__init__(Tokens())
        self.begun, self.go_on = asyncio.Event(), asyncio.Event()

    async def call(self, scope: Any, method: str, url: str, body: Any = None, **_: Any) -> Any:
        if not self.begun.is_set():
            self.begun.set()
            await self.go_on.wait()
        spec = body["config"]["spec"]
        outcomes = {str(change["id"]): {} for change in spec["catalog_changes"]}
        return {"state": "active", "timeline_id": spec["timeline_id"], "catalog_changes": outcomes}


def _reset_password(state: State) -> None:
    state.projects["p"].branches["b"].note(CatalogChange("role", "me"))


def _restore(state: State) -> None:
    state.projects["p"].branches["b"].timeline = "second"


@pytest.mark.parametrize("restored", [False, True])
async def test_a_slow_start_takes_away_only_the_changes_that_it_has_made(tmp_path: Path, restored: bool) -> None:
    log, agent = ControlLog(LocalFsStorage(tmp_path), writer="cp"), _Agent()
    computes = Computes(log, agent)
    await log.decide("begin", fill)
    await log.decide("reset", _reset_password)
    slow = asyncio.create_task(computes.wake("p", "e"))
    await agent.begun.wait()
    if restored:
        await log.decide("restore", _restore)
    else:
        await computes.wake("p", "e")
        assert not log.state.projects["p"].branches["b"].catalog_changes
        await log.decide("reset again", _reset_password)
    agent.go_on.set()
    await slow
    assert len(log.state.projects["p"].branches["b"].catalog_changes) == 1


class _Hanging(NodeClient):
    """One compute host hangs: it takes requests and never answers."""

    async def call(self, scope: Any, method: str, url: str, *_: Any, timeout_s: float = 30, **__: Any) -> Any:
        if url.startswith("http://ch/"):
            await asyncio.sleep(timeout_s)
            raise NodeError("no answer in time")
        return {"state": "active"}


async def test_an_endpoint_leaves_a_host_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(computes_module, "_SILENCE_S", 0.01)
    log = ControlLog(LocalFsStorage(tmp_path), writer="cp")
    await log.decide("begin", fill)
    await log.decide("another host", lambda state: state.compute_hosts.update(other=ComputeHost("http://other", [15])))
    async with asyncio.timeout(10):
        await Computes(log, _Hanging(Tokens())).wake("p", "e")
    assert log.state.projects["p"].endpoints["e"].compute_host == "other"


class _Stopping(NodeClient):
    """The first two requests for a suspension time out."""

    def __init__(self, *, is_stopping: bool) -> None:
        super().__init__(Tokens())
        self.is_stopping, self.timeouts = is_stopping, 2

    async def call(self, scope: Any, method: str, url: str, *_: Any, **__: Any) -> Any:
        if method == "POST" and self.timeouts:
            self.timeouts -= 1
            raise NodeError("no answer in time") from TimeoutError()
        return {"state": "idle", "is_stopping": self.is_stopping and method == "GET"}


async def test_a_suspension_is_waited_for_while_the_compute_stops(tmp_path: Path) -> None:
    log = ControlLog(LocalFsStorage(tmp_path), writer="cp")
    await log.decide("begin", fill)
    arguments = log.state, "e", log.state.projects["p"].endpoints["e"]
    assert await Computes(log, _Stopping(is_stopping=True)).suspend(*arguments) == {"state": "idle", "is_stopping": False}
    with pytest.raises(NodeError, match="no answer"):
        await Computes(log, _Stopping(is_stopping=False)).suspend(*arguments)


class _SilentStorage(LocalFsStorage):
    """Reads wait for ``speaks``."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.speaks = asyncio.Event()
        self.speaks.set()

    async def get(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        await self.speaks.wait()
        return await super().get(key, start, end)


async def test_a_silent_bucket_keeps_nobody_from_an_endpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(computes_module, "_READ_PATIENCE_S", 0.01)
    monkeypatch.setattr(computes_module, "_SILENT_S", 1000)
    storage = _SilentStorage(tmp_path)
    log, other = ControlLog(storage, writer="cp"), ControlLog(LocalFsStorage(tmp_path), writer="other")
    await log.decide("begin", fill)
    computes = Computes(log, _Full(""))
    storage.speaks.clear()
    await other.decide("restore", _restore)
    async with asyncio.timeout(10):
        assert (await computes.wake("p", "e", await computes.state_soon()))["state"] == "active"
        monkeypatch.setattr(computes_module, "_READ_PATIENCE_S", 1000)
        states = [await computes.state_soon() for _ in range(100)]
    assert all(state.projects["p"].branches["b"].timeline == "first" for state in states), "only the first has waited"
    await other.decide("new", lambda state: state.projects["p"].endpoints.update(new=Endpoint("b", "ch", 1, 1)))
    storage.speaks.set()
    asked: Any = SimpleNamespace(query={"endpointish": "new"})
    state, *_ = await ProxyApi(computes, asked)._find(asked)
    assert state.projects["p"].branches["b"].timeline == "second", "what is not known soon is looked for with patience"


class _Gone(NodeClient):
    """A compute does not start with its first pageserver, which it does not find."""

    def __init__(self, log: ControlLog) -> None:
        super().__init__(Tokens())
        self.log, self.told = log, list[str]()

    async def call(self, *arguments: Any, **_: Any) -> Any:
        (body,) = [argument for argument in arguments if isinstance(argument, dict)]
        self.told.append(body["config"]["spec"]["pageserver_connstring"])
        if len(self.told) == 1:
            await self.log.decide("it was gone", _move)
        if "other" not in self.told[-1]:
            raise NodeError("no basebackup", 500)
        return {"state": "active"}


def _move(state: State) -> None:
    state.pageservers[2] = Pageserver("other", 1, "other", 2)
    state.projects["p"].pageserver = 2


async def test_an_endpoint_whose_pageserver_changes_while_it_starts_begins_anew(tmp_path: Path) -> None:
    log = ControlLog(LocalFsStorage(tmp_path), writer="cp")
    await log.decide("begin", fill)
    agent = _Gone(log)
    assert (await Computes(log, agent).wake("p", "e"))["state"] == "active"
    assert len(agent.told) == 2
    await log.decide("gone, too", lambda state: setattr(state.projects["p"], "pageserver", 1))
    with pytest.raises(NodeError, match="no basebackup"):
        await Computes(log, agent).wake("p", "e")


class _Full(NodeClient):
    """Compute hosts, some of which have no room."""

    def __init__(self, *full: str) -> None:
        super().__init__(Tokens())
        self.full = full

    async def call(self, _: Any, method: str, url: str, *__: Any, **___: Any) -> Any:
        is_full = url.split("/")[2] in self.full
        if method == "PUT" and is_full:
            raise NodeError("no room", HOST_IS_FULL)
        return {"state": "active", "running": 5, "max_running": 5 if is_full else 6}


async def test_an_endpoint_goes_where_there_is_room(tmp_path: Path) -> None:
    log = ControlLog(LocalFsStorage(tmp_path), writer="cp")
    await log.decide("begin", fill)
    await log.decide(
        "more hosts", lambda state: state.compute_hosts.update({i: ComputeHost(f"http://{i}", [15]) for i in "ab"})
    )
    before = log.number
    with pytest.raises(NodeError, match="no room"):
        await Computes(log, _Full("ch", "a", "b")).wake("p", "e")
    assert log.number == before, "nothing is decided where nothing would help"
    await Computes(log, _Full("ch", "a")).wake("p", "e")
    project = log.state.projects["p"]
    assert (project.endpoints["e"].compute_host, project.departed) == ("b", {"e": "ch"})


async def test_the_playbook_that_updates_postgres_recognises_full_hosts(tmp_path: Path) -> None:
    """It must not take them for a build on which no endpoint starts, which has the same status."""
    log = ControlLog(LocalFsStorage(tmp_path), writer="cp")
    await log.decide("begin", fill)
    with pytest.raises(ApiError) as refusal:
        await ProxyApi(Computes(log, _Full("ch")), None).wake_compute(SimpleNamespace(query={"endpointish": "e"}))
    tasks = (Path(__file__).parents[4] / "roles/nodes/tasks/wake.yml").read_text()
    assert re.search(r"__nodes_wake.code .* != '(\w+)'", tasks)[1] == refusal.value.code


class _Reserved(NodeClient):
    """Compute hosts with so many free units."""

    def __init__(self, **free: float) -> None:
        super().__init__(Tokens())
        self.free = free

    async def call(self, _: Any, method: str, url: str, body: Any = None, **__: Any) -> Any:
        free = self.free[url.split("/")[2]]
        if method == "PUT" and body["min_compute_units"] > free and not body["overcommit"]:
            raise NodeError("does not fit", HOST_IS_FULL)
        return {"state": "active", "running": 1, "max_running": 5, "free_units": free}


@pytest.mark.parametrize(
    ("free", "host"), [({"ch": 2, "a": 9, "b": 9}, "ch"), ({"ch": 1, "a": 1, "b": 2}, "b"), ({"ch": 0, "a": 1, "b": 1}, "ch")]
)
async def test_an_endpoint_moves_only_to_a_host_that_has_its_minimum(tmp_path: Path, free: dict[str, float], host: str) -> None:
    def fill_more(state: State) -> None:
        fill(state)
        state.compute_hosts.update({i: ComputeHost(f"http://{i}", [15]) for i in "ab"})
        state.projects["p"].endpoints["e"] = Endpoint("b", "ch", 1, 1, compute_units=2, compute_units_min=2, reserves=True)

    log = ControlLog(LocalFsStorage(tmp_path), writer="cp")
    await log.decide("begin", fill_more)
    assert (await Computes(log, _Reserved(**free)).wake("p", "e"))["state"] == "active"
    assert log.state.projects["p"].endpoints["e"].compute_host == host
