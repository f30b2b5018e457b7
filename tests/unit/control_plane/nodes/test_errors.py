"""Which refusals of a node are worth a retry."""

import pytest

from neon_services.control_plane.nodes.client import NodeError
from neon_services.ground.http import ApiError
from tests.unit.pageserver.engine_fixtures import Engine, new_shard


def test_a_missing_timeline_is_final():
    assert not NodeError("timeline 12 was not found", 404).may_pass


async def test_a_tenant_that_its_pageserver_has_lost_may_come_back(tmp_path):
    engine = Engine(tmp_path)
    engine.tenants.starting = False
    with pytest.raises(ApiError) as refusal:
        engine.tenants.tenant_here(new_shard())
    assert refusal.value.status == 404 and NodeError(str(refusal.value), 404).may_pass
    await engine.crash()
