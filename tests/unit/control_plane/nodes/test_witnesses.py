"""What a control plane makes of a witness that does not answer with its links."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from neon_services.control_plane.nodes.client import NodeClient, Tokens
from neon_services.control_plane.nodes.observations import Observations, Patience, Probed
from neon_services.control_plane.nodes.witnesses import Witnesses
from neon_services.control_plane.reconcile.instability import broken_links, failing_witnesses
from neon_services.control_plane.state.model import ComputeHost, Safekeeper, State
from tests.harness.ports import free_port

GOOD = 200, '{"links": {}}'


async def after(*answers):
    """What it knows when a safekeeper and an agent have given each of these answers for ten seconds."""

    async def answer(_):
        return web.Response(status=status, text=text)

    application, nodes, state, hosts = web.Application(), NodeClient(Tokens()), State(), {"a": Probed()}
    application.router.add_post("/v1/links", answer)
    witnesses = Witnesses(nodes)
    async with TestServer(application, port=free_port()) as server:
        state.safekeepers[1] = Safekeeper(server.host, 1, server.port)
        state.compute_hosts["a"] = ComputeHost(f"http://{server.host}:{server.port}", [15])
        for status, text in (one for one in answers for _ in range(20)):  # noqa: B007 - the server reads them
            async with asyncio.TaskGroup() as work:
                witnesses.send(Observations(state, Patience(), hosts, {}, witnesses.safekeepers), work)
            witnesses.count()
            hosts["a"].count()
        await nodes.close()
    return Observations(state, Patience(), hosts, {}, witnesses.safekeepers)


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        ((401, '{"msg": "bad token"}'), "401 bad token"),
        ((500, '{"msg": "internal error"}'), "500 internal error"),
        ((200, '{"links": 1}'), "$.links"),
        ((200, "<html>"), "no usable answer"),
    ],
)
async def test_a_witness_that_fails_is_reported_and_does_not_count(answer, reason):
    seen = await after(GOOD, answer)
    safekeeper, agent = (problem.message for problem in failing_witnesses(seen))
    assert safekeeper.startswith("safekeeper 1 ") and agent.startswith("compute host a ")
    assert reason in safekeeper and reason in agent
    assert not seen.has_quorum([1])
    assert not list(broken_links(seen, "b"))


async def test_a_safekeeper_without_the_route_counts():
    """Upstream Neon's safekeeper lacks it. An agent that lacks it is not ours."""
    seen = await after((500, ""), (404, '{"msg": "404: Not Found"}'))
    assert seen.has_quorum([1])
    assert [problem.message.split()[0] for problem in failing_witnesses(seen)] == ["compute"]


async def test_a_repaired_witness_counts():
    seen = await after((500, ""), GOOD)
    assert seen.has_quorum([1])
    assert not list(failing_witnesses(seen))
