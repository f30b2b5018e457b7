"""The roles that users and the provider's groups have in a project. Neon has no such routes."""

from typing import Annotated, NotRequired, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api.access.organization import find_user
from neon_services.control_plane.api.authorization import STATE, require_delegation
from neon_services.control_plane.api.catalog import check_name
from neon_services.control_plane.api.middleware import read_body
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import Refused, State
from neon_services.control_plane.state.people import ProjectRole
from neon_services.control_plane.state.rights import grantee
from neon_services.ground.openapi import route
from neon_services.ground.validation import about

GRANTS_MAX = 500  #: for each project


class GrantBody(msgspec.Struct, forbid_unknown_fields=True):
    """The role to grant, and the user or group that gets it."""

    role: Annotated[ProjectRole | None, about("Null takes the role away.")]
    user_id: Annotated[str, about("From the members of the organization.")] = ""
    group: Annotated[str, about("Instead of user_id: a group, exactly as the provider names it.")] = ""


class Grant(TypedDict):
    name: Annotated[str, about("Of the user or group.")]
    role: ProjectRole
    user_id: NotRequired[str]
    group: NotRequired[str]


class Grants(TypedDict):
    grants: list[Grant]


class GrantHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/projects/{project}/grants", self.list_grants), web.put("/projects/{project}/grants", self.put)]

    @route(role="owner")
    async def list_grants(self, request: web.Request) -> Grants:
        """List the roles of users and groups."""
        return _grants(request[STATE], request.match_info["project"])

    @route(role="owner", body=GrantBody)
    async def put(self, request: web.Request) -> Grants:
        """Give one user or group a role, or take it away."""
        require_delegation(request, "grant roles")
        project_id, wish = request.match_info["project"], await read_body(request, GrantBody)
        if bool(wish.user_id) == bool(wish.group):
            raise Refused(422, "give either user_id or group")
        name = grantee(user_id=wish.user_id, group=wish.group and check_name(wish.group, "group"))

        def put(state: State) -> None:
            grants = state.project(project_id).grants
            if wish.user_id:
                find_user(state, wish.user_id)
            if wish.role is None:
                if grants.pop(name, None) is None:
                    raise Refused(404, f"{wish.group or wish.user_id} has no role in project {project_id}")
            elif name not in grants and len(grants) >= GRANTS_MAX:
                raise Refused(422, f"a project may have {GRANTS_MAX} grants: grant roles to groups")
            else:
                grants[name] = wish.role

        await self._services.log.decide(f"{name} is {wish.role} of {project_id}", put)
        return _grants(self._services.log.state, project_id)


def _grants(state: State, project_id: str) -> Grants:
    grants: list[Grant] = []
    for key, role in state.project(project_id).grants.items():
        kind, _, name = key.partition(":")
        if kind == "group":
            grants.append({"name": name, "role": role, "group": name})
        else:
            grants.append({"name": state.users[name].label, "role": role, "user_id": name})
    return {"grants": grants}
