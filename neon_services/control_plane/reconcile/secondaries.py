"""Secondary locations: another pageserver keeps copies of the layers that a project's running computes use.

The control plane passes the list of those layers, the heatmap, from one pageserver to the other. So it costs no object in the
bucket, and nothing for a project that sleeps. A secondary makes failover faster, but any pageserver can take over.
It also uploads its copies of layers that the bucket and the tenant's pageserver have lost.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Set
from functools import partial

from neon_services.control_plane.nodes.attachments import Attachments, pageserver_url
from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.heartbeats import NodeWatch
from neon_services.control_plane.nodes.observations import witnesses_of
from neon_services.control_plane.nodes.probes import Probes
from neon_services.control_plane.reconcile.jobs import Jobs
from neon_services.control_plane.reconcile.usage_ledger import UsageLedger
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Project, State
from neon_services.ground.auth import Scope

PERIOD_S = 10.0
_REPAIR_EVERY_S = 60.0


def choose_secondary(state: State, project: Project, answering: Set[int]) -> int | None:
    """Choose a pageserver on another host, in another zone if possible.

    A secondary that is only silent stays, unless there is another.
    """
    own = state.pageservers[project.pageserver]
    usable = {
        i: node
        for i, node in state.pageservers.items()
        if node.host != own.host and i not in project.former_pageservers and (node.scheduling == "active" or node.until_restart)
    }
    candidates = [i for i, node in usable.items() if i in answering and node.scheduling == "active"]
    if project.secondary in candidates or not candidates:
        return project.secondary if project.secondary in usable else None
    load = Counter(node_id for _, other in state.peek() for node_id in (other.pageserver, other.secondary))
    return min(candidates, key=lambda i: (usable[i].zone == own.zone, load[i], i))


class Secondaries:
    """Maintains the secondary locations of all projects."""

    def __init__(
        self,
        control_log: ControlLog,
        nodes: NodeClient,
        watch: NodeWatch,
        *,
        enabled: bool = True,
        usage: UsageLedger | None = None,
    ) -> None:
        self.probes: Probes | None = None
        self._usage, self._attachments = usage or UsageLedger(), Attachments(nodes)
        self._log, self._nodes, self._watch, self._enabled = control_log, nodes, watch, enabled

    async def run(self) -> None:
        """Maintain the secondary locations, and repair lost objects from them, until cancelled."""
        async with asyncio.TaskGroup() as work:
            jobs, repair_at = Jobs(work, at_once=4, retry_s=PERIOD_S), dict[str, float]()
            while True:
                state, seen = self._log.state, self._watch.latest[1]
                for project_id, project in state.peek() if len(state.pageservers) > 1 else ():
                    if self._can_repair(project_id, project) and time.monotonic() >= repair_at.get(project_id, 0):
                        assert project.secondary is not None
                        repair_at[project_id] = time.monotonic() + _REPAIR_EVERY_S
                        repair = partial(self._attachments.restore_objects, state, project, project.secondary)
                        jobs.begin(f"repair of project {project_id} from its secondary", repair)
                    runs = any(found["state"] == "active" for _, _, found in seen.of_project.get(project_id, ()))
                    if runs and self._enabled and not project.fixed:
                        jobs.begin(f"secondary of project {project_id}", partial(self._keep, project_id, seen.locations.keys()))
                    elif project.secondary is not None and (project.fixed or not self._enabled):
                        drop = partial(_set_secondary, project_id=project_id, answering=None)
                        jobs.begin(f"secondary of project {project_id}", partial(self._log.decide, "no secondary", drop))
                await asyncio.sleep(PERIOD_S)

    def _can_repair(self, project_id: str, project: Project) -> bool:
        """Return whether the tenant's pageserver has reported lost objects, of which a secondary may have copies."""
        sizes = self._usage.of(project_id).timelines
        return project.secondary is not None and any(found.lost_objects for found in sizes.values())

    def _candidates(self, project: Project, answering: Set[int]) -> Set[int]:
        """Return the pageservers that may be the secondary.

        A secondary that its safekeepers hear stays, or the two ends of a broken link would replace each other's choice.
        """
        if self.probes is None or project.secondary is None or project.secondary in answering:
            return answering
        seen = self.probes.observe(self._log.state)
        loss = seen.loss(seen.state.pageservers[project.secondary], witnesses_of(project), 0, is_missed=True, refuses=True)
        return answering if loss.is_lost else {*answering, project.secondary}

    async def _keep(self, project_id: str, answering: Set[int]) -> None:
        project = self._log.state.stored_project(project_id)
        if project.pageserver not in answering or project.attached_generation != project.generation:
            return
        candidates = self._candidates(project, answering)
        if choose_secondary(self._log.state, project, candidates) != project.secondary:
            change = partial(_set_secondary, project_id=project_id, answering=candidates)
            await self._log.decide(f"choose the secondary of {project_id}", change)
        state = self._log.state
        project = state.stored_project(project_id)
        if project.secondary is None or project.secondary not in answering:
            return
        source, target = (pageserver_url(state.pageservers[i]) for i in (project.pageserver, project.secondary))
        path = f"tenant/{project.tenant}/heatmap"
        try:
            heatmap = await self._nodes.call(Scope.PAGESERVER_API, "GET", f"{source}/{path}")
            await self._nodes.call(Scope.PAGESERVER_API, "PUT", f"{target}/{path}", heatmap)
        except NodeError as error:
            if error.status not in (404, 409):  # the tenant has just moved
                raise


def _set_secondary(state: State, project_id: str, answering: Set[int] | None) -> None:
    project = state.stored_project(project_id)
    project.secondary = None if answering is None else choose_secondary(state, project, answering)
