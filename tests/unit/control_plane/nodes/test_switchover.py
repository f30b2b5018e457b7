"""Switchovers on a cluster with one compute host."""

import pytest

from neon_services.control_plane.nodes.client import NodeClient, NodeError, Tokens
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.handover import Handover
from neon_services.control_plane.state.log import ControlLog
from neon_services.ground.remote_storage import LocalFsStorage
from tests.unit.control_plane.support import fill


async def switch_over(directory, error):
    class Agent(NodeClient):
        async def call(self, scope, method, url, *_, **__):
            if url.endswith("/endpoint/e"):
                raise error
            return {}

    log, agent = ControlLog(LocalFsStorage(directory), writer="cp"), Agent(Tokens())
    await log.decide("begin", fill)
    return await Handover(log, agent, Computes(log, agent)).switch_over("e", None)


async def test_an_unanswered_request_does_not_mean_that_the_endpoint_is_suspended(tmp_path):
    with pytest.raises(NodeError, match="no answer"):
        await switch_over(tmp_path, NodeError("no answer in time"))


async def test_an_endpoint_that_its_agent_does_not_know_is_suspended(tmp_path):
    assert not (await switch_over(tmp_path, NodeError("no such endpoint", 404)))["was_running"]
