"""Reading the past: a read-only compute at one LSN of a branch, started by a connection and gone when it is idle.

It is not in the log. Its id follows from the branch and the LSN, so every control plane finds the same one.
"""

import hashlib
from typing import Any

from neon_services.control_plane.api.branches import BranchHandlers
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.catalogs import catalog_of
from neon_services.control_plane.state.model import PAST_PREFIX, Branch, Endpoint, Refused
from neon_services.protocols.catalogs import UNASSIGNED

IDLE_TIMEOUT_S = 60


class Past:
    """Starts the computes that read a branch at a point of its past."""

    def __init__(self, services: Services, branches: BranchHandlers) -> None:
        self._services, self._branches = services, branches

    async def wake(self, project_id: str, branch_id: str, lsn: str | None, moment: str | None) -> dict[str, Any]:
        """Start a compute at a point of the branch's past, and return the agent's answer. Raises Refused, NodeError."""
        point = await self._branches.point(project_id, branch_id, lsn, moment)
        state = self._services.log.state
        project = state.project(project_id)
        primary = project.endpoints.get(project.primary_of(branch_id) or "")
        if primary is not None and primary.disabled and not primary.internal_until:
            raise Refused(406, f"the endpoint of branch {branch_id} is disabled")
        like = Endpoint(branch_id, "", 0, 0, suspend_timeout_s=IDLE_TIMEOUT_S, read_only=True)
        like.version = project.branch(branch_id).revocations
        if primary is not None:
            like.compute_host, like.compute_units = primary.compute_host, primary.compute_units
            like.pg_settings, like.preload = primary.pg_settings, primary.preload
        stored = await self._services.timelines.catalog(state, project, point.timeline, point.lsn)
        if stored is None:
            raise Refused(501, "the pageserver of this project cannot serve the past yet: upgrade it")
        then = catalog_of(Branch("", point.timeline, 0, 0), stored).roles
        # Today's password of a role that could do more at that time must not lead to the host.
        verifiers = {
            name: role.verifier
            for name, role in (await self._services.catalog(project_id, branch_id)).roles.items()
            if name in then
            and role.verifier.startswith("SCRAM-SHA-256$")
            and role.verifier != UNASSIGNED
            and not (role.no_login or role.expired)
            and (role.reaches_host or role.superuser or not (then[name].reaches_host or then[name].superuser))
        }
        name = PAST_PREFIX + hashlib.sha256(f"{branch_id} {point.timeline} {point.lsn}".encode()).hexdigest()[:24]
        past = {"endpoint_id": name, "timeline_id": point.timeline, "mode": {"Static": point.lsn}, "verifiers": verifiers}
        return await self._services.computes.start_past(state, project_id, like, past)
