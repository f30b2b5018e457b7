"""The port of a deleted endpoint goes to no other one while proxies may still use its address."""

import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from neon_services.compute_agent import resting_ports
from neon_services.compute_agent.agent import Agent
from neon_services.compute_agent.wanted import EndpointFile, HostSettings, parse_wanted
from neon_services.ground.http import ApiError
from tests.unit.compute_agent.support import body


async def test_a_port_rests_across_a_restart_of_the_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(s=0.0)
    monkeypatch.setattr(resting_ports, "time", SimpleNamespace(monotonic=lambda: clock.s))
    monkeypatch.setattr("neon_services.compute_agent.place._is_free", lambda host, port: True)

    async def clear(directory: Path, *, crashed: bool) -> bool:
        return False

    def restarted() -> Agent:
        return Agent(tmp_path, HostSettings("127.0.0.1", tmp_path), SimpleNamespace(clear=clear), None, 55433, 10)

    with restarted()._use("ep") as endpoint:
        port = endpoint._place.choose_port(endpoint.id, None)
        endpoint.file = EndpointFile(parse_wanted(body()), port)
        await endpoint.delete()
    with restarted()._use("ep") as endpoint:  # the same name, so it would choose the same port
        clock.s = resting_ports.REST_S - 1
        assert endpoint._place.choose_port(endpoint.id, None) != port
        clock.s = resting_ports.REST_S
        assert endpoint._place.choose_port(endpoint.id, None) == port
    assert not list(tmp_path.glob("_left_port_*"))


async def test_a_port_is_taken_from_an_endpoint_that_has_long_been_suspended(tmp_path, monkeypatch):
    monkeypatch.setattr("neon_services.compute_agent.place._is_free", lambda host, port: True)
    monkeypatch.setattr("neon_services.compute_agent.wanted.PORT_RANGE", 6)

    async def clear(directory, *, crashed):
        return False

    def restarted():
        return Agent(
            tmp_path, HostSettings("127.0.0.1", tmp_path), SimpleNamespace(clear=clear, endpoints=set), None, 55433, 10
        )

    agent = restarted()
    for name in ("recent", "old"):
        with agent._use(name) as endpoint:
            endpoint._save(EndpointFile(parse_wanted(body()), endpoint._place.choose_port(endpoint.id, None)))
    (tmp_path / "old.log").write_text("a line\n")
    port = endpoint.file.first_port
    with agent._use("new") as new:
        with pytest.raises(ApiError, match="no port is free") as refusal:
            new._place.choose_port(new.id, None)
        assert refusal.value.status == 507
    os.utime(tmp_path / "old.log", (0, time.time() - resting_ports.REST_S))
    agent = restarted()
    await agent.start()
    with agent._use("new") as new:
        assert new._place.choose_port(new.id, None) == port
    assert [path.name for path in tmp_path.glob("*.json")] == ["recent.json"]
    assert [found["endpoint_id"] for found in await agent.describe_all()] == ["recent"]
    assert await agent.describe_all("another tenant") == []
    assert (await agent.log_page("old", 10, "")).lines == ["a line"]
