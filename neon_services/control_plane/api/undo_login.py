"""The login with which a job applies an undo or builds an index.

It has a real password, so the caller gains no right that a client lacks.
"""

import time
from dataclasses import dataclass

from aiohttp import web

from neon_services.control_plane.api.authorization import CALLER
from neon_services.control_plane.api.branches import BranchHandlers, BranchWish, NewBranchBody
from neon_services.control_plane.api.catalog import reveal
from neon_services.control_plane.api.catalog_work import with_own_password
from neon_services.control_plane.api.endpoints import EndpointWish
from neon_services.control_plane.api.middleware import format_time
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import Branch, Refused, State
from neon_services.control_plane.state.passwords import known_password
from neon_services.protocols.catalogs import UNASSIGNED
from neon_services.protocols.row_history import Live

_TRIAL_LIFE_S = 86400
MARK_BYTES = 4  # the name of a trial's branch and the ID of its job end with the same mark


async def discard_trial(services: Services, project_id: str, parent_id: str, job_id: str) -> None:
    """Let the branch of a trial expire now. Any other job has no such branch."""

    def is_trial(branch: Branch) -> bool:
        has_mark = branch.name.startswith(("undo-", "advice-")) and branch.name.endswith(f"-{job_id[-2 * MARK_BYTES :]}")
        return has_mark and branch.parent == parent_id and branch.expires_at > time.time()

    def expire(state: State) -> None:
        for branch in filter(is_trial, state.project(project_id).branches.values()):
            branch.expires_at = time.time()

    if any(map(is_trial, services.log.state.project(project_id).branches.values())):
        await services.change(project_id, "discard the branch of a trial", expire)


@dataclass(frozen=True, slots=True)
class UndoLogin:
    services: Services
    request: web.Request
    role: str
    given_password: str | None

    @property
    def _project_id(self) -> str:
        return self.request.match_info["project"]

    async def _password(self, branch_id: str) -> str:
        """Return the role's password.

        Raises Refused. The stored password comes first, because a trial's branch has passwords of its own.
        """
        services = self.services
        role = (await services.catalog(self._project_id, branch_id)).public_roles[self.role]
        if role.verifier != UNASSIGNED and known_password(self.role, role, services.seal) is None:
            if self.given_password:
                return self.given_password
            raise Refused(
                412, f"the password of role {self.role} is not stored: pass it as password, or to neon-admin as PGPASSWORD"
            )
        if CALLER not in self.request:
            role = await with_own_password(services, self._project_id, branch_id, self.role, role)
            return known_password(self.role, role, services.seal) or ""
        try:
            return await reveal(services, self.request, branch_id, self.role, role)
        except Refused:
            if self.given_password:
                return self.given_password
            raise

    async def trial_branch(self, branches: BranchHandlers, parent_id: str, mark: str, purpose: str = "undo") -> str:
        """Create a child branch for a trial, with an endpoint like the parent's. Raises Refused."""
        await self._password(parent_id)  # a refusal leaves no branch behind
        project, wish = self.services.log.state.project(self._project_id), EndpointWish()
        if primary := project.endpoints.get(project.primary_of(parent_id) or ""):
            wish.autoscaling_limit_max_cu = primary.compute_units
        name = f"{purpose}-{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}-{mark}"
        body = NewBranchBody(BranchWish(name, parent_id, expires_at=format_time(time.time() + _TRIAL_LIFE_S)), [wish])
        creator = self.request[CALLER].name if CALLER in self.request else ""
        return (await branches.create_branch(self._project_id, body, creator=creator))[0]

    async def to(self, branch_id: str) -> tuple[Live, str]:
        """Wake the branch's primary. Returns also its compute host. Raises Refused, NodeError."""
        project = self.services.log.state.project(self._project_id)
        if project.takes_outside_wal(branch_id) or project.is_run_by_others(branch_id):
            raise Refused(422, "no endpoint of the API writes to this branch: get the SQL, and run it where the writes go")
        if not (endpoint_id := project.primary_of(branch_id)) or project.endpoints[endpoint_id].disabled:
            raise Refused(422, "the branch has no read-write endpoint that is enabled: create or enable one")
        password, compute = await self._password(branch_id), await self.services.computes.wake(self._project_id, endpoint_id)
        host = self.services.log.state.project(self._project_id).endpoint(endpoint_id).compute_host
        return Live(branch_id, compute["host"], compute["port"], password), host
