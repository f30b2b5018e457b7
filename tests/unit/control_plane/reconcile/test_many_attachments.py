"""After a pageserver's restart, projects that sleep are attached a few at a time, and no compute waits for them."""

import asyncio
from unittest.mock import AsyncMock, Mock

from neon_services.control_plane.nodes.heartbeats import Seen
from neon_services.control_plane.reconcile import reconciler
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Pageserver, Project
from neon_services.ground.remote_storage import LocalFsStorage
from tests.harness.waiting import eventually


async def test_a_wake_overtakes_the_queue(tmp_path, monkeypatch):
    def fill(state):
        state.pageservers[1] = Pageserver("ps", 1, "ps", 2)
        state.projects.update({f"p{n}": Project(f"p{n}", f"t{n}", 15, 0, 0, 1) for n in range(20)})

    async def attach(state, project):
        asked.append(project.name)
        await answers.wait()

    monkeypatch.setattr(reconciler, "_ATTACHMENTS_AT_ONCE", 2)
    log, asked, answers = ControlLog(LocalFsStorage(tmp_path), writer="test"), [], asyncio.Event()
    await log.decide("fill", fill)
    computes = Mock(look=AsyncMock(return_value={}))
    watch = Mock(look=AsyncMock(return_value=Seen({}, {}, {})), silent=lambda _: frozenset())
    running = asyncio.create_task(reconciler.Reconciler(log, AsyncMock(attach=attach), Mock(), computes, Mock(), watch).run())
    await eventually(lambda: len(asked) >= 2, "the first attachments")
    computes.on_wake("p19")
    await eventually(lambda: "p19" in asked, "the attachment for the wake")
    assert asked == ["p0", "p1", "p19"]
    answers.set()
    await eventually(lambda: all(one.attached_generation for one in log.state.projects.values()), "all attachments")
    running.cancel()
