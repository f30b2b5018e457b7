"""A compute needs its safekeepers to shut down, so it is removed before its timeline."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.reconcile import reconciler
from neon_services.control_plane.reconcile.plans import DeleteTenant, DeleteTimeline, RemoveEndpoint
from neon_services.control_plane.state.model import Project, State

pytestmark = pytest.mark.parametrize("deletion", [DeleteTimeline("b1"), DeleteTenant()], ids=["branch", "project"])


async def failures_of(deletion, remove, deleted):
    project = Project("shop", "t1", 17, 0, 0, 1)
    log = AsyncMock(read=AsyncMock(return_value=State(projects={"p": project})))
    delete = AsyncMock(side_effect=lambda *_: deleted.set())
    timelines = Mock(delete=delete, delete_tenant=delete)
    worker = reconciler.Reconciler(log, AsyncMock(), timelines, Mock(remove=remove), Mock(), Mock())
    async with asyncio.timeout(60):
        return await worker._do_later("p", project, [deletion, RemoveEndpoint("ep", "host")])


async def test_the_compute_stops_first(deletion):
    deleted = asyncio.Event()

    async def remove(*_, **__):
        assert not await asyncio.to_thread(deleted.is_set)

    assert await failures_of(deletion, remove, deleted) == []
    assert deleted.is_set()


async def test_a_silent_compute_host_does_not_prevent_the_deletion(deletion, monkeypatch):
    monkeypatch.setattr(reconciler, "_COMPUTE_STOP_S", 0.01)
    deleted = asyncio.Event()

    async def remove(*_, **__):
        await deleted.wait()
        raise NodeError("no answer")

    assert await failures_of(deletion, remove, deleted) == ["no answer"]


async def test_an_agent_that_is_shutting_down_gets_time_to_stop_its_computes(deletion, monkeypatch):
    monkeypatch.setattr(reconciler, "_COMPUTE_STOP_S", 3600)
    deleted, refuse = asyncio.Event(), AsyncMock(side_effect=NodeError("connection refused"))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(failures_of(deletion, refuse, deleted), 0.5)
    assert not deleted.is_set()
