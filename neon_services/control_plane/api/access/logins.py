"""Personal database logins: a role for each user or key, whose password expires and is stored nowhere. Neon has none."""

import re
import time
from typing import Annotated, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.authorization import CALLER, project_of
from neon_services.control_plane.api.catalog_work import change_catalog
from neon_services.control_plane.api.middleware import format_time, read_body
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.computes import check_quota
from neon_services.control_plane.reconcile.logins import announce_logins
from neon_services.control_plane.state.model import CatalogChange, Refused, State
from neon_services.control_plane.state.people import LoginChange, PersonalLogin
from neon_services.control_plane.state.rights import Caller
from neon_services.control_plane.state.secrets import new_password, scram_verifier
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.api_errors import Cause
from neon_services.protocols.catalogs import NOT_UTF8
from neon_services.protocols.personal_logins import PREFIX

LIFE_S, LIFE_MAX_S = 3600, 12 * 3600


class LoginBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of POST; it may be absent."""

    database_name: Annotated[str | None, about("Of the connection string. Defaults to the branch's first.")] = None
    role_name: Annotated[str | None, about("The role that the sessions act as. Defaults to the database's owner.")] = None
    ttl_seconds: Annotated[int, msgspec.Meta(ge=1, le=LIFE_MAX_S)] = LIFE_S


class DatabaseLogin(TypedDict):
    name: Annotated[str, about("Postgres shows it as session_user, in pg_stat_activity and in its log.")]
    role_name: str
    password: str
    expires_at: resources.Time
    uri: str


class LoginResult(resources.Operations):
    login: DatabaseLogin


def login_name(caller: Caller) -> str:
    """Return a role name that identifies the caller in pg_stat_activity. The ID keeps people of the same name apart."""
    readable = re.sub("[^a-z0-9]+", "_", caller.name.partition("@")[0].lower())[:30].strip("_")
    return "_".join(filter(None, (PREFIX.rstrip("_"), readable, caller.user_id.replace("-", "")[:12] or f"key{caller.id}")))


class LoginHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/projects/{project}/branches/{branch}/personal_login", self.create)]

    @route(role="developer", body=LoginBody, status=201, errors=[423])
    async def create(self, request: web.Request) -> LoginResult:
        """Create or renew the caller's own database login, which expires with its sessions."""
        project_id, branch_id, services = request.match_info["project"], request.match_info["branch"], self._services
        wish, project, caller = await read_body(request, LoginBody), project_of(request), request[CALLER]
        check_quota(project)
        catalog = await services.catalog(project_id, branch_id)
        database = wish.database_name or next(iter(catalog.databases), "")
        if database not in catalog.databases:
            raise Refused(404, f"database {database!r} does not exist on branch {branch_id}", Cause.DATABASE_NOT_FOUND)
        role = wish.role_name or catalog.databases[database].owner
        if role not in catalog.public_roles or NOT_UTF8 in role:
            raise Refused(404, f"role_name: {role!r} does not exist on branch {branch_id}", Cause.ROLE_NOT_FOUND)
        if not (endpoints := project.public_endpoints(branch_id)):
            raise Refused(404, f"branch {branch_id} has no endpoint: add one", Cause.ENDPOINT_NOT_FOUND)
        name, password, until = login_name(caller), new_password(), int(time.time()) + wish.ttl_seconds
        if caller.key and caller.key.expires_at:
            until = min(until, int(caller.key.expires_at))

        def allow(state: State) -> None:
            state.logins[f"{branch_id} {name}"] = PersonalLogin(project_id, branch_id, name, caller.id, until)
            announce_logins(state.project(project_id), branch_id)

        change = CatalogChange("role", name, login=LoginChange(scram_verifier(password), role, until))
        operation = await change_catalog(services, project_id, branch_id, project.branch(branch_id).timeline, change, allow)
        await services.reconciler.reconcile(project_id)  # so that running replicas accept it, too
        uri = services.front.uri(endpoints[0], name, password, database)
        login: DatabaseLogin = {
            "name": name,
            "role_name": role,
            "password": password,
            "expires_at": format_time(until),
            "uri": uri,
        }
        return {"login": login, "operations": services.operations(project_id, [operation])}
