"""A recovery that begins while the pageserver still attaches its tenants."""

from unittest.mock import AsyncMock

import pytest

from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.reconcile import recovery
from neon_services.ground.error_codes import ErrorCode


async def test_it_waits_for_a_starting_pageserver_but_not_for_ever(monkeypatch):
    monkeypatch.setattr(recovery, "_ATTACH_RETRY_S", 0)
    nodes = AsyncMock()
    nodes.call.side_effect = [NodeError("unknown", 404, code=ErrorCode.TENANT_NOT_ATTACHED), NodeError("starting", 503), None]
    await recovery._checkpoint(nodes, "url")
    assert nodes.call.await_count == 3
    for status, attempts in ((503, recovery._ATTACH_ATTEMPTS), (500, 1)):
        nodes.call = AsyncMock(side_effect=NodeError("failing", status))
        with pytest.raises(NodeError):
            await recovery._checkpoint(nodes, "url")
        assert nodes.call.await_count == attempts
