"""A compute host with the meters of a week of short-lived branches is still metered."""

import time
from types import SimpleNamespace

from aiohttp.test_utils import TestServer

from neon_services.compute_agent.agent import Agent
from neon_services.compute_agent.http_api import HttpApi
from neon_services.compute_agent.wanted import HostSettings
from neon_services.control_plane.nodes import usage
from neon_services.control_plane.nodes.client import NodeClient, Tokens
from neon_services.control_plane.nodes.usage import ask_compute_host
from neon_services.control_plane.state.model import ComputeHost
from neon_services.protocols.usage import Counters, Meter


async def test_all_meters_come_in_pages_and_recent_ones_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(usage, "TIMEOUT_S", 120)  # the agent shares this thread, so the deadline would measure the machine
    agent = Agent(tmp_path, HostSettings("127.0.0.1", tmp_path), SimpleNamespace(), None, 55433, 10)
    counters, now, meters = (
        Counters(active_s=1.123456789, cpu_s=0.123456789, sent_bytes=123456),
        time.time(),
        agent._metering.meters,
    )
    meters |= {f"{n:016x}": Meter("p" * 40, "b" * 40, counters, now - 3600 * n) for n in range(40_000)}
    nodes = NodeClient(Tokens())
    async with TestServer(HttpApi(agent, "c", tmp_path).application(None)) as server:
        host = ComputeHost(str(server.make_url("")).rstrip("/"), [15])
        assert (await ask_compute_host(nodes, "c", host)).meters == meters
        assert len((await ask_compute_host(nodes, "c", host, 6 * 3600)).meters) == 6
    await nodes.close()
