"""Which pageserver has a tenant: attaching, moving to another one, and taking over from one that is gone.

A move costs clients nothing but a slow page: the new pageserver catches up before computes are told of it, and the old one
answers until then. When the old one is silent, the new one begins at once from the bucket and from the safekeepers' WAL.

Invariants: each attachment has a generation of its own, which is in the log before any pageserver hears of it; what an older
one deletes counts for nothing. The old pageserver is detached only after computes know the new one.
"""

import asyncio
import logging
import time
from typing import Any

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.state.model import Pageserver, Project, State
from neon_services.ground.auth import Scope
from neon_services.ground.lsn import parse_lsn
from neon_services.ground.net import Endpoint

log = logging.getLogger(__name__)

_CATCH_UP_S = 60.0
_CATCH_UP_BYTES = 1 << 20
_POLL_S = 0.2
_LOOK_TIMEOUT_S = 3.0
_RESTORE_S = 60.0  # the next attempt goes on where this one has ended


def pageserver_url(server: Pageserver) -> str:
    """The HTTP API of a pageserver."""
    return f"{Endpoint(server.http_host, server.http_port).url}/v1"


def pageserver_connstring(server: Pageserver) -> str:
    """Return the connection string with which computes read pages from this pageserver."""
    return f"postgresql://no_user@{Endpoint(server.host, server.port).netloc}"


def move_project(project: Project, pageserver: int) -> None:
    """Put a project on another pageserver in a draft."""
    if project.pageserver != pageserver:
        project.former_pageservers = [*(n for n in project.former_pageservers if n != pageserver), project.pageserver]
        project.pageserver, project.placed, project.counted_on = pageserver, False, None
        project.generation += 1
        if project.secondary == pageserver:
            project.secondary = None


class Attachments:
    """Tells pageservers what they have."""

    def __init__(self, nodes: NodeClient) -> None:
        self._nodes = nodes

    async def attach(self, state: State, project: Project) -> None:
        """Attach the tenant where it belongs; with a former pageserver that lives, return when the new one has caught up."""
        former = [state.pageservers[node_id] for node_id in project.former_pageservers if node_id in state.pageservers]
        await self._put(
            state.pageservers[project.pageserver], project, "AttachedMulti" if former else "AttachedSingle", project.generation
        )
        for server in former:
            try:
                await self._take_over(server, state.pageservers[project.pageserver], project)
            except NodeError as error:
                log.warning("project %s fails over without its former pageserver: %s", project.name, error)

    async def load(self, state: State, project: Project) -> None:
        """A pageserver loads the tenants first that it is asked about, and a running compute needs it to ingest WAL."""
        try:
            await self._get(f"{pageserver_url(state.pageservers[project.pageserver])}/tenant/{project.tenant}/timeline")
        except NodeError as error:
            log.info("project %s is still being loaded: %s", project.name, error)

    async def settle(self, state: State, project: Project) -> None:
        """Computes know where the tenant is: from now on it may delete what no one needs."""
        if project.former_pageservers:
            await self._put(state.pageservers[project.pageserver], project, "AttachedSingle", project.generation)

    async def restore_objects(self, state: State, project: Project, node_id: int) -> bool:
        """Ask a former or secondary pageserver to upload the objects that the bucket has lost.

        Return whether it restored an index.
        """
        if node_id not in state.pageservers or project.deleting:
            return False
        unwanted = project.unwanted_timelines()
        body = {"generation": project.generation, "timelines": [i for i in project.timelines if i not in unwanted]}
        url = f"{pageserver_url(state.pageservers[node_id])}/tenant/{project.tenant}/restore_objects"
        return bool((await self._nodes.call(Scope.PAGESERVER_API, "POST", url, body, timeout_s=_RESTORE_S))["indexes"])

    async def detach(self, state: State, project: Project, node_id: int) -> None:
        """Tell a former pageserver to drop the tenant. The tenant's objects stay in the bucket."""
        if node_id in state.pageservers:
            await self._put(state.pageservers[node_id], project, "Detached", None)

    async def _take_over(self, old: Pageserver, new: Pageserver, project: Project) -> None:
        tenant = f"tenant/{project.tenant}"
        location = await self._get(f"{pageserver_url(old)}/location_config/{project.tenant}")
        deadline = time.monotonic() + _CATCH_UP_S
        while time.monotonic() < deadline:
            there = await self._positions(f"{pageserver_url(new)}/{tenant}/timeline")
            here = await self._positions(f"{pageserver_url(old)}/{tenant}/timeline")
            if all(there.get(timeline, 0) >= lsn - _CATCH_UP_BYTES for timeline, lsn in here.items()):
                break
            await asyncio.sleep(_POLL_S)
        await self._put(old, project, "AttachedStale", location["generation"])

    async def _positions(self, url: str) -> dict[str, int]:
        return {info["timeline_id"]: parse_lsn(info["last_record_lsn"]) for info in await self._get(url)}

    async def _get(self, url: str) -> Any:
        return await self._nodes.call(Scope.PAGESERVER_API, "GET", url, timeout_s=_LOOK_TIMEOUT_S)

    async def _put(self, server: Pageserver, project: Project, mode: str, generation: int | None) -> None:
        conf = {} if generation is None else {"pitr_interval": f"{project.history_retention_s}s"}
        body = {"mode": mode, "generation": generation, "tenant_conf": conf}
        url = f"{pageserver_url(server)}/tenant/{project.tenant}/location_config"
        await self._nodes.call(Scope.PAGESERVER_API, "PUT", url, body, timeout_s=60)
