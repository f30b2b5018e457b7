"""Which refusals of a node are worth a retry."""

import pytest
from aiohttp.test_utils import TestServer

from neon_services.control_plane.nodes.client import NodeClient, NodeError, Tokens
from neon_services.ground.auth import Scope
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.http import ApiError, make_application
from tests.harness.ports import free_port
from tests.unit.pageserver.engine_fixtures import Engine, new_shard


async def as_received(error):
    async def refuse(_):
        raise error

    application, nodes = make_application(), NodeClient(Tokens())
    application.router.add_get("/", refuse)
    async with TestServer(application, port=free_port()) as server:
        with pytest.raises(NodeError) as received:
            await nodes.call(Scope.PAGESERVER_API, "GET", str(server.make_url("/")))
        await nodes.close()
    return received.value


@pytest.mark.parametrize(
    ("message", "code", "may_pass"),
    [
        ("timeline 12 was not found", "", False),
        ("in other words", ErrorCode.TENANT_NOT_ATTACHED, True),
        ("tenant 12 was not found on this pageserver", "OF_A_LATER_RELEASE", False),
    ],
)
async def test_the_code_says_whether_something_missing_may_come_back(message, code, may_pass):
    assert (await as_received(ApiError(404, message, code))).may_pass == may_pass


async def test_a_tenant_that_its_pageserver_has_lost_may_come_back(tmp_path):
    engine = Engine(tmp_path)
    engine.tenants.starting = False
    with pytest.raises(ApiError) as refusal:
        engine.tenants.tenant_here(new_shard())
    assert (refusal.value.status, refusal.value.code) == (404, ErrorCode.TENANT_NOT_ATTACHED)
    assert (await as_received(refusal.value)).may_pass
    await engine.crash()
