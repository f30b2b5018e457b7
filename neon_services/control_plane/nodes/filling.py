"""Fills the root timeline of a schema-only or masked branch, under a lease in the log.

Invariants: the timeline is not ready, so nothing starts on it or branches from it, until the copy is complete. Every other end
deletes the branch: here, or at any control plane when the lease expires.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.leases import keep_lease
from neon_services.control_plane.nodes.specs import make_request, make_spec
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Branch, Endpoint, Filling, Project, Refused, State
from neon_services.control_plane.state.placement import choose_compute_host
from neon_services.protocols.branch_copy import TIMEOUT_S, CopyOrder

log = logging.getLogger(__name__)

LEASE_S = 30.0
_SILENCE_S = 5.0
_Prepare = Callable[[], Awaitable[Callable[[Project], None]]] | None


@dataclass(frozen=True, slots=True)
class FillingWork:
    """Fills one schema-only or masked branch with its copy of the data."""

    control_log: ControlLog
    nodes: NodeClient
    timelines: TimelineKeeper
    computes: Computes
    project_id: str
    branch_id: str

    def _find(self, state: State) -> tuple[Project, Branch, Filling]:
        project = state.project(self.project_id)
        branch = project.branch(self.branch_id)
        if branch.filling is None:
            raise Refused(409, f"the copy into branch {branch.name} has ended")
        return project, branch, branch.filling

    async def run(self, source: Branch, like: Endpoint, approved_columns: str | None = None, prepare: _Prepare = None) -> None:
        """Copy from a branch that is not in the log, on a compute like this one. Raises NeonError."""
        work = f"the copy into {self.branch_id}"
        lease = asyncio.create_task(keep_lease(self.control_log, work, lambda state: self._find(state)[2], LEASE_S))
        try:
            await self._fill(source, like, approved_columns, prepare)
        finally:
            lease.cancel()

    async def _fill(self, source: Branch, like: Endpoint, approved_columns: str | None, prepare: _Prepare) -> None:
        state = self.control_log.state
        project, branch, filling = self._find(state)
        host = await self._choose_host(state, project.timeline_major(branch.timeline))
        await self.timelines.create(state, project, source.timeline)
        missing = await self.timelines.create(state, project, branch.timeline)
        order = CopyOrder(self._spec(source, like), project.timelines[branch.timeline].masking_rules, approved_columns, True)
        spec = self._spec(replace(branch, takeover=None), like) | {"copy": msgspec.to_builtins(order)}
        url = f"{state.compute_hosts[host].url}/v1/endpoint/{filling.job_id}/copy"
        columns = await self.nodes.call_agent(host, "POST", url, make_request(project, like, spec), timeout_s=TIMEOUT_S + 60)
        end = await self.timelines.last_commit(state, project, branch.timeline, may_wake=False)
        finish = await prepare() if prepare else lambda project: project.end_filling(self.branch_id)

        def complete(draft: State) -> None:
            project, branch, _ = self._find(draft)
            made = project.timelines[branch.timeline]
            made.ready, made.safekeepers_missing, made.first_lsn = True, missing, end
            made.covered_columns = columns if approved_columns is None else approved_columns
            branch.updated_at = time.time()
            finish(project)

        await self.control_log.decide(f"the copy into {self.branch_id} is complete", complete)

    async def _choose_host(self, state: State, major: int) -> str:
        """Return the least loaded compute host that answers.

        After a failover, the lost host would seem the best. Raises NoRoom.
        """
        silent: frozenset[str] = frozenset()
        while True:
            host = choose_compute_host(state, major, but=silent)
            try:
                await self.nodes.call_agent(host, "GET", f"{state.compute_hosts[host].url}/v1/status", timeout_s=_SILENCE_S)
                return host
            except NodeError as error:
                log.warning("the copy into %s needs another compute host: %s", self.branch_id, error)
                silent |= {host}

    def _spec(self, branch: Branch, like: Endpoint) -> dict[str, Any]:
        state = self.control_log.state
        project, _, filling = self._find(state)
        trial = replace(project, branches={like.branch: branch}, endpoints={filling.job_id: like})
        token = self.nodes.tokens.for_timeline(project.tenant, branch.timeline, branch.timeline)
        state = replace(state, projects={self.project_id: trial})
        return make_spec(state, self.project_id, filling.job_id, token, self.computes.cluster_settings)
