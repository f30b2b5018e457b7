"""Brings a deleted branch back."""

import time
from typing import Annotated

import msgspec
from aiohttp import web

from neon_services.control_plane.api.branches import BranchHandlers, RestoredBranch, check_free
from neon_services.control_plane.api.endpoints import EndpointHandlers
from neon_services.control_plane.api.middleware import read_body
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.reconcile.removal import recover_branch
from neon_services.control_plane.state.model import Missing, Refused, State
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.api_errors import Cause


class RecoveryBody(msgspec.Struct):
    """The body of POST; it may be absent."""

    name: Annotated[str | None, about("A new name, if another branch has taken the old one. Neon has no such field.")] = None


class BranchRecoveryHandlers:
    def __init__(self, services: Services, branches: BranchHandlers, endpoints: EndpointHandlers) -> None:
        self._services, self._branches, self._endpoints = services, branches, endpoints

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/projects/{project}/branches/{branch}/recover", self.recover)]

    @route(role="developer", body=RecoveryBody, errors=[409])
    async def recover(self, request: web.Request) -> RestoredBranch:
        """Recover a deleted or expired branch, with its passwords and connection strings, and without an expiry."""
        project_id, branch_id = request.match_info["project"], request.match_info["branch"]
        wish = await read_body(request, RecoveryBody)

        def recover(state: State) -> None:
            project = state.project(project_id)
            if branch_id in project.branches:
                raise Refused(409, f"branch {project.branches[branch_id].name} is not deleted")
            if branch_id not in project.deleted_branches:
                raise Missing(f"branch {branch_id} does not exist, or can no longer be recovered", code=Cause.BRANCH_NOT_FOUND)
            branch = project.deleted_branches[branch_id].branch
            if wish.name is None and any(other.name == branch.name for other in project.branches.values()):
                text = f'another branch has the name {branch.name!r} now: rename it, or give a new "name" in the body'
                raise Refused(409, text, Cause.BRANCH_ALREADY_EXISTS)
            branch.name = check_free(project, branch.name if wish.name is None else wish.name)
            recover_branch(state, project, branch_id, time.time())

        await self._services.change(project_id, f"recover branch {branch_id}", recover)
        endpoints = self._services.log.state.project(project_id).public_endpoints(branch_id)
        return {
            "branch": self._branches.describe(project_id, branch_id),
            "endpoints": await self._endpoints.describe(project_id, endpoints),
            "operations": [],
        }
