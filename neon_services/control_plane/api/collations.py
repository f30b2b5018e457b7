"""The indexes of a branch that need a rebuild on its compute host's glibc or ICU."""

from typing import Annotated, Any

import msgspec
from aiohttp import web

from neon_services.control_plane.api.authorization import STATE
from neon_services.control_plane.api.middleware import read_body
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import Refused
from neon_services.ground.openapi import route
from neon_services.protocols.collations import CollationReport


class RefreshBody(msgspec.Struct, forbid_unknown_fields=True):
    """The database whose indexes the client has rebuilt."""

    database: Annotated[str, msgspec.Meta(pattern=r"^[^\x00]+$", max_length=63)]


class CollationHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        path = "/projects/{project}/branches/{branch}/collations"
        return [web.get(path, self.check), web.post(f"{path}/refresh", self.refresh)]

    @route(role="developer", body=RefreshBody, returns=CollationReport, errors=[423])
    async def refresh(self, request: web.Request) -> dict[str, Any]:
        """Record the host's collation versions after a rebuild, and list the mismatches that remain."""
        return await self._ask(request, (await read_body(request, RefreshBody)).database)

    @route(role="developer", returns=CollationReport, errors=[422, 423])
    async def check(self, request: web.Request, refreshed: str = "") -> dict[str, Any]:
        """List the indexes that another collation version has built."""
        return await self._ask(request, refreshed)

    async def _ask(self, request: web.Request, refreshed: str) -> dict[str, Any]:
        """Ask the branch's read-write endpoint, which this wakes."""
        project_id, branch_id = request.match_info["project"], request.match_info["branch"]
        project = request[STATE].project(project_id)
        project.branch(branch_id)
        if (endpoint_id := project.primary_of(branch_id)) is None:
            raise Refused(422, f"branch {branch_id} has no read-write endpoint, whose host decides the versions: create one")
        return await self._services.computes.collations(project_id, endpoint_id, refreshed)
