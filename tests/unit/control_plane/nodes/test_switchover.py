"""Switchovers while compute agents do not answer."""

import pytest

from neon_services.control_plane.nodes.client import NodeClient, NodeError, Tokens
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.handover import Handover
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import ComputeHost, Refused
from neon_services.ground.remote_storage import LocalFsStorage
from tests.unit.control_plane.support import fill


async def switch_over(directory, error, failing="/endpoint/e", others=(), to=None):
    class Agent(NodeClient):
        async def call(self, scope, method, url, *_, **__):
            if failing in url:
                raise error
            return {"state": "idle"}

    log, agent = ControlLog(LocalFsStorage(directory), writer="cp"), Agent(Tokens())
    await log.decide("begin", fill)
    hosts = {name: ComputeHost(f"http://{name}", [15]) for name in others}
    await log.decide("more hosts", lambda state: state.compute_hosts.update(hosts))
    return await Handover(log, agent, Computes(log, agent)).switch_over("e", to)


async def test_an_unanswered_request_does_not_mean_that_the_endpoint_is_suspended(tmp_path):
    with pytest.raises(NodeError, match="no answer"):
        await switch_over(tmp_path, NodeError("no answer in time"))


async def test_an_endpoint_that_its_agent_does_not_know_is_suspended(tmp_path):
    assert not (await switch_over(tmp_path, NodeError("no such endpoint", 404)))["was_running"]


async def test_a_silent_source_is_named(tmp_path):
    with pytest.raises(NodeError, match=r"endpoint e is unchanged: .* compute host ch"):
        await switch_over(tmp_path, NodeError("no answer in time"), "http://ch/")


async def test_a_silent_target_is_named_and_no_reason_for_a_restart_in_place(tmp_path):
    silent = NodeError("no answer in time"), "http://other/", ["other"]
    with pytest.raises(Refused, match="cannot move to other"):
        await switch_over(tmp_path / "default", *silent)
    assert (await switch_over(tmp_path / "chosen", *silent, to="ch"))["to"] == "ch"
