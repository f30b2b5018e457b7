"""The public API over mock nodes, with two projects and their keys."""

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from aiohttp.test_utils import TestClient, TestServer

from neon_services.control_plane.api.catalog import add_database, add_role
from neon_services.control_plane.api.responses import Front
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.attachments import Attachments
from neon_services.control_plane.nodes.client import NodeClient, Tokens
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.heartbeats import NodeWatch
from neon_services.control_plane.nodes.memberships import Memberships
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.server import make_server
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Branch, Endpoint, Project, State, Timeline
from neon_services.control_plane.state.secrets import PasswordSeal
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.protocols.catalogs import StoredCatalog
from simulation.control_plane.process import add_api_key
from simulation.control_plane.profile import Profile
from simulation.control_plane.world import World

KEYS = {
    "all": {},
    "reader": {"read_only": True},
    "mine": {"project": "mine"},
    "my reader": {"project": "mine", "read_only": True},
}
MINE, THEIRS = "/projects/mine/branches/br", "/projects/theirs/branches/br"


def fill(state: State, seal: PasswordSeal) -> None:
    for name in ("mine", "theirs"):
        branch = Branch(name="main", timeline="t", created_at=1, updated_at=1, default=True)
        add_role(branch, "owner", seal)
        add_role(branch, "root", seal, superuser=True)
        add_role(branch, "{odd}", seal)
        add_database(branch, "db", "owner")
        project = Project(name=name, tenant=name, pg_version=15, created_at=1, updated_at=1, pageserver=1)
        project.timelines["t"] = Timeline(safekeepers=[1], ready=True)
        project.branches["br"] = branch
        project.endpoints[f"ep-{name}"] = Endpoint(branch="br", compute_host="c", created_at=1, updated_at=1)
        state.projects[name] = project
    for name, limits in KEYS.items():
        add_api_key(state, name, name, **limits)  # type: ignore[arg-type]


@pytest.fixture
async def services(tmp_path: Path) -> AsyncIterator[Services]:
    seal, nodes, log = PasswordSeal(bytes(32)), NodeClient(Tokens()), ControlLog(LocalFsStorage(tmp_path), writer="test")
    await log.decide("begin", lambda state: fill(state, seal))
    computes = Computes(log, nodes)
    timelines = TimelineKeeper(nodes, computes)
    timelines.catalog = AsyncMock(return_value=StoredCatalog([], []))  # no compute has started yet
    watch = NodeWatch(nodes, patience_s=10)
    reconciler = Reconciler(log, Attachments(nodes), timelines, computes, Memberships(log, nodes, computes), watch)
    yield Services(log, nodes, timelines, computes, reconciler, seal, Front("example.org"))
    await nodes.close()


@pytest.fixture
async def client(services: Services) -> AsyncIterator[TestClient]:
    async with TestClient(TestServer(make_server(services, None))) as client:
        yield client


def play(script):
    """Run ``script(world, ask, answer of the creation)`` on a new project."""

    class Scene(World):
        def _run(self):
            for work in (self._set_up, begin):
                task = self.clients.loop.create_task(work())
                self.until(3600, task.done, "the requests are answered")
                task.result()

    async def begin():
        status, made = await world.ask("POST", "/api/v2/projects", {"project": {}}, timeout_s=200)
        assert status == 201

        async def ask(method, path, body=None):
            return await world.ask(method, f"/api/v2/projects/{made['project']['id']}{path}", body or {}, timeout_s=200)

        await script(world, ask, made)

    world = Scene(1, draw=lambda rng: replace(Profile.draw(rng), control_planes=1, death=0, busy=0))
    world.run()
