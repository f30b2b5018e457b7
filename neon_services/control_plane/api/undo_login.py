"""The login with which a job applies an undo. It has a real password, so the caller gains no right that a client lacks."""

import secrets
import time
from dataclasses import dataclass

from aiohttp import web

from neon_services.control_plane.api.authorization import CALLER
from neon_services.control_plane.api.branches import BranchHandlers, BranchWish, NewBranchBody
from neon_services.control_plane.api.catalog import reveal
from neon_services.control_plane.api.endpoints import EndpointWish
from neon_services.control_plane.api.middleware import format_time
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import Refused
from neon_services.control_plane.state.passwords import known_password
from neon_services.protocols.row_history import Live

_TRIAL_LIFE_S = 86400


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
        """The stored one comes first, because the child of a protected branch has its own. Raises Refused."""
        role, seal = (await self.services.catalog(self._project_id, branch_id)).public_roles[self.role], self.services.seal
        if (stored := known_password(self.role, role, seal)) is None and not self.given_password:
            raise Refused(
                412, f"the password of role {self.role} is not stored: pass it as password, or to neon-admin as PGPASSWORD"
            )
        if CALLER not in self.request:
            return stored or self.given_password or ""
        try:
            return reveal(self.request, branch_id, self.role, role, seal)
        except Refused:
            if self.given_password:
                return self.given_password
            raise

    async def trial_branch(self, branches: BranchHandlers, parent_id: str) -> str:
        """A new child, whose endpoint is like the parent's. Raises Refused."""
        await self._password(parent_id)  # a refusal leaves no branch behind
        project, wish = self.services.log.state.project(self._project_id), EndpointWish()
        if primary := project.endpoints.get(project.primary_of(parent_id) or ""):
            wish.autoscaling_limit_max_cu = primary.compute_units
        name = f"undo-{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}-{secrets.token_hex(2)}"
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
