"""Where standbys and secondaries go, and what counts as a lost node."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from neon_services.control_plane.nodes.client import NodeClient, NodeError, Tokens
from neon_services.control_plane.nodes.observations import PERIOD_S, Patience, Probed
from neon_services.control_plane.nodes.probes import Probes
from neon_services.control_plane.nodes.verdicts import Wait
from neon_services.control_plane.reconcile.failover import Failover
from neon_services.control_plane.reconcile.jobs import Jobs
from neon_services.control_plane.reconcile.rebalance import Health, choose_moves
from neon_services.control_plane.reconcile.secondaries import choose_secondary
from neon_services.control_plane.state.endpoints import choose_standby_host, move_endpoint
from neon_services.control_plane.state.model import (
    ComputeHost,
    Endpoint,
    Pageserver,
    Project,
    State,
)
from tests.harness.ports import free_port


@pytest.fixture
def state():
    zones = {"a": "1", "b": "1", "c": "2", "d": "2"}
    made = State(compute_hosts={name: ComputeHost(f"http://{name}", [15], zone) for name, zone in zones.items()})
    for number, (host, zone) in enumerate((("a", "1"), ("a", "1"), ("b", "1"), ("c", "2")), 1):
        made.pageservers[number] = Pageserver(host, 1, host, 2, zone, started=True)
    made.projects["p"] = Project("p", "tenant", 15, 1, 1, pageserver=1, attached_generation=1)
    made.projects["p"].endpoints["e"] = Endpoint("main", "a", 1, 1, standby=True)
    return made


@pytest.mark.parametrize(
    ("present", "answering", "gone", "chosen"),
    [
        ("", "abcd", "", "c"),
        ("", "ab", "cd", "b"),  # the same zone is better than none
        ("", "a", "", ""),
        ("d", "abcd", "", "d"),
        ("d", "abc", "", "d"),  # a short silence
        ("d", "abc", "d", "c"),
        ("d", "a", "bcd", "d"),
        ("b", "abcd", "", "c"),
        ("forgotten", "a", "", ""),
    ],
)
def test_a_standby_goes_to_another_zone_and_stays(state, present, answering, gone, chosen):
    project = state.projects["p"]
    project.endpoints["e"].standby_host = present
    assert choose_standby_host(state, project, "e", set(answering), set(gone)) == chosen


def test_primary_and_standby_change_places_and_a_host_that_was_left_gets_no_standby(state):
    project = state.projects["p"]
    endpoint = project.endpoints["e"]
    endpoint.standby_host = "c"
    move_endpoint(project, "e", "c", 5)
    assert (endpoint.compute_host, endpoint.standby_host, project.departed) == ("c", "a", {})
    move_endpoint(project, "e", "b", 6)
    assert (endpoint.moves, project.departed) == (2, {"e": "c"})
    assert choose_standby_host(state, project, "e", set("abc"), set()) == "a"


def test_a_tenant_fails_over_to_its_secondary_unless_that_is_in_doubt(state):
    project = state.projects["p"]
    assert choose_secondary(state, project, {1, 2}) is None  # one host
    assert choose_secondary(state, project, {1, 2, 3}) == 3
    project.secondary = choose_secondary(state, project, {1, 2, 3, 4})
    assert project.secondary == 4 == choose_secondary(state, project, {1})
    assert choose_moves(state, Health(frozenset({1}), set()), 0) == {"p": 4}
    assert choose_moves(state, Health(frozenset({1}), set(), frozenset({4})), 0) == {"p": 3}
    assert choose_moves(state, Health(frozenset({1}), set(), frozenset({2, 3, 4})), 0) == {}


@pytest.fixture
def failover(state):
    """Endpoint e runs on host a, which has just been lost, and has a standby on host c."""
    probes = Probes(NodeClient(Tokens()), Patience(long_s=9))
    probes.hosts = {"a": Probed(down_s=6, ports={"e": 1}), "c": Probed(standbys=frozenset("e"))}
    probes.pageservers = {number: Probed() for number in state.pageservers}
    state.projects["p"].endpoints["e"].standby_host = "c"
    computes = AsyncMock()
    computes.relocation.move_away.side_effect = lambda *arguments: _raise(arguments[3])  # as without room elsewhere
    made = Failover(Mock(state=state, is_silent=False), probes, computes, Mock())
    made.probes, made.moves = probes, computes.relocation.move_away
    return made


def _raise(error):
    raise error


async def run_rounds(failover, state, count):
    async with asyncio.TaskGroup() as work:
        jobs = Jobs(work, at_once=1, retry_s=0)
        for _ in range(count):
            failover._list_endpoints(state)
            failover._move_work(failover.probes.observe(state), jobs)
            await asyncio.sleep(0)  # the job has nothing to wait for, and ends in one turn of the loop
            failover.probes.hosts["a"].down_s += PERIOD_S


@pytest.mark.parametrize(
    ("standby_host", "pageserver", "wait"),
    [
        (Probed(down_s=2, standbys=frozenset("e")), Probed(), Wait.NO_HOST),
        (Probed(), Probed(), Wait.NO_STANDBY),
        (Probed(standbys=frozenset("e")), Probed(down_s=2), Wait.PAGESERVER_DOWN),
    ],
)
async def test_a_failover_that_waits_says_why_once(failover, state, caplog, standby_host, pageserver, wait):
    failover.probes.hosts["c"], failover.probes.pageservers[1] = standby_host, pageserver
    await run_rounds(failover, state, 4)
    assert failover.waits == {"endpoint e": wait.value} and not failover.moves.called
    assert caplog.messages == [f"endpoint e waits for its failover: {wait.value}"]
    failover.probes.hosts["a"].down_s = 0
    await run_rounds(failover, state, 1)
    assert failover.waits == {}


async def test_a_failover_without_room_is_retried_and_logged_once(failover, state, caplog):
    await run_rounds(failover, state, 4)
    assert failover.moves.call_count == 4 and failover.waits == {"endpoint e": Wait.NO_ROOM.value}
    assert caplog.messages == [f"move of endpoint e: {Wait.NO_ROOM.value}"]


@pytest.mark.parametrize(("fixed", "wait"), [(False, Wait.NO_PAGESERVER), (True, Wait.STATIC_COMPUTE)])
async def test_a_tenant_that_cannot_leave_a_lost_pageserver_says_why(failover, state, fixed, wait):
    state.projects["p"].fixed, failover.probes.hosts["a"] = fixed, Probed()
    failover.probes.pageservers = {number: Probed(down_s=3) for number in state.pageservers}
    await run_rounds(failover, state, 1)
    assert failover.waits == {"project p": wait.value}


@contextlib.asynccontextmanager
async def probed(url):
    """A function that runs so many rounds of probes, and returns what they found of the host at this URL."""
    state = State(compute_hosts={"it": ComputeHost(url, [15]), "other": ComputeHost(f"http://127.0.0.1:{free_port()}", [15])})
    nodes = NodeClient(Tokens())
    probes = Probes(nodes, Patience(short_s=2, long_s=2 * PERIOD_S))

    async def rounds(count):
        for _ in range(count):
            async with asyncio.TaskGroup() as work:
                probes.send(state, work)
            probes.count()
        return probes.hosts["it"]

    try:
        rounds.probes = probes
        yield rounds, nodes, lambda: probes.find_without_agent(state, "it", "e")
    finally:
        await probes.close()
        await nodes.close()


async def agent_with(handler):
    application = web.Application()
    application.router.add_get("/v1/{rest:.*}", handler)
    server = TestServer(application, port=free_port())
    await server.start_server()
    return server


async def test_a_host_is_lost_only_when_its_endpoints_are_silent_too():
    async def postgres(reader, writer):
        await reader.readexactly(8)
        writer.write(b"N")
        writer.close()

    async def running(_):
        return web.json_response({"ports": {"e": port}, "standbys": ["s"], "clock": 0})

    port = free_port()
    endpoint, agent = await asyncio.start_server(postgres, "127.0.0.1", port), await agent_with(running)
    async with probed(str(agent.make_url("")).rstrip("/")) as (rounds, _, find):
        host = await rounds(1)
        assert (host.ports, host.standbys) == ({"e": port}, {"s"})
        await agent.close()
        for _ in range(10):
            assert (await rounds(1)).down_s <= 2 * PERIOD_S
            assert (await find()).port == port
        endpoint.close()
        assert (await rounds(10)).down_s >= 10 * PERIOD_S and await find() is None


async def test_no_call_waits_for_a_silent_host_and_all_work_when_it_is_back():
    back = asyncio.Event()

    async def hang(_):
        await back.wait()
        return web.json_response({"id": "it", "ports": {}, "standbys": [], "clock": 0})

    agent = await agent_with(hang)
    url = str(agent.make_url("")).rstrip("/")
    async with probed(url) as (rounds, nodes, _):
        waiting = asyncio.create_task(nodes.call_agent("it", "GET", f"{url}/v1/status", timeout_s=3600))
        await rounds(3)
        with pytest.raises(NodeError):
            await waiting
        back.set()
        await rounds(2)
        assert (await nodes.call_agent("it", "GET", f"{url}/v1/status"))["id"] == "it"
    await agent.close()


async def test_a_started_or_noted_endpoint_is_expected_until_a_later_probe_is_answered():
    async def running(_):
        return web.json_response({"ports": {}, "standbys": [], "clock": 0})

    agent = await agent_with(running)
    async with probed(str(agent.make_url("")).rstrip("/")) as (rounds, _, _):
        probes = rounds.probes
        probes.recall({"it": ["noted"], "other": ["lost"], "removed": ["x"]})
        with probes.starting("it", "early"):
            assert (await rounds(1)).expected.keys() == {"early"}
        assert not (await rounds(1)).expected
        probes.recall({"it": ["stale"]})
        with probes.starting("it", "late"):
            await agent.close()
        await rounds(2)
        assert {name: set(host.expected) for name, host in probes.hosts.items()} == {"it": {"late"}, "other": {"lost"}}
