"""The rest of ``/api/v2``: who asks, connection strings, and honest answers about what only the cloud has."""

from typing import Annotated, Any, Literal, Required, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources, responses
from neon_services.control_plane.api.access.organization import OPERATOR, OPERATOR_ID, email_of
from neon_services.control_plane.api.authorization import CALLER, STATE, default_branch, require_use
from neon_services.control_plane.api.catalog import reveal
from neon_services.control_plane.api.middleware import Handler
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.catalogs import DEFAULT_DATABASE
from neon_services.control_plane.state.model import Refused
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.api_errors import Cause

_EMAIL = "operator@example.org"
#: Typed clients want it.
_BILLING = dict.fromkeys(
    ["name", "address_city", "address_country", "address_line1", "address_line2", "address_postal_code", "address_state"], ""
) | {
    "state": "active",
    "payment_source": {"type": ""},
    "subscription_type": "UNKNOWN",
    "payment_method": "none",
    "quota_reset_at_last": "2026-01-01T00:00:00Z",
    "email": _EMAIL,
}
_NO_LIMIT = 1_000_000


class User(TypedDict):
    projects_limit: int
    branches_limit: Annotated[int, about("Per project, including snapshots.")]
    max_autoscaling_limit: Annotated[float, about("Compute units per endpoint.")]
    active_seconds_limit: Annotated[int, about("Not enforced.")]
    id: str
    login: str
    name: str
    last_name: resources.Placeholder
    email: str
    image: resources.Placeholder
    plan: resources.Placeholder
    auth_accounts: resources.Nothing
    billing_account: Annotated[dict[str, Any], about("A placeholder.")]


class Authentication(TypedDict):
    account_id: Annotated[str, about("The ID of the user, or a placeholder.")]
    auth_method: Literal["api_key_user", "oauth"]


class RegionList(TypedDict):
    regions: list[resources.Region]


class ConnectionUri(TypedDict):
    uri: str


class AccountHandlers:
    """The routes that belong to no project, and those that answer "nothing here"."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        branch = "/projects/{project}/branches/{branch}"
        return [
            web.get(f"{branch}/buckets", _empty_list("buckets")),
            web.get(f"{branch}/functions", _empty_list("functions")),
            web.get(f"{branch}/credentials", _no_credentials),
            web.get("/auth", self.check_key),
            web.get("/regions", self.regions),
            web.get("/users/me", self.me),
            web.get("/projects/{project}/connection_uri", self.connection_uri),
        ]

    @route(role="member")
    async def check_key(self, request: web.Request) -> Authentication:
        """Check an API key or a session."""
        caller = request[CALLER]
        return {"account_id": caller.user_id or OPERATOR_ID, "auth_method": "api_key_user" if caller.key else "oauth"}

    @route(role="member")
    async def regions(self, _: web.Request) -> RegionList:
        """List the one region."""
        return {"regions": [responses.region()]}

    @route(role="member")
    async def me(self, request: web.Request) -> User:
        """Get the caller's user, or a placeholder, and the cluster's limits."""
        limits, user, user_id = self._services.limits, request[CALLER].user, request[CALLER].user_id
        return {
            "id": user_id or OPERATOR,
            "login": user.label if user else OPERATOR,
            "name": user.name if user else OPERATOR,
            "last_name": "",
            "email": email_of(user_id, user) if user else _EMAIL,
            "image": "",
            "plan": "self-hosted",
            "projects_limit": limits.projects_limit,
            "branches_limit": limits.branches_limit,
            "max_autoscaling_limit": limits.max_autoscaling_limit,
            "active_seconds_limit": _NO_LIMIT,
            "auth_accounts": [],
            "billing_account": _BILLING,
        }

    @route(
        role="developer",
        query={
            "database_name": Required[str],
            "role_name": Required[str],
            "branch_id": Annotated[str, about("Defaults to the default branch.")],
            "endpoint_id": Annotated[str, about("Overrides branch_id.")],
            "pooled": Annotated[bool, about("Use the host name with the suffix -pooler, which leads to PgBouncer.")],
        },
        errors=[412],
    )
    async def connection_uri(self, request: web.Request) -> ConnectionUri:
        """Get a connection string, including the password."""
        project, query = request[STATE].project(request.match_info["project"]), request.query
        endpoint_id = query.get("endpoint_id")
        if endpoint_id is None:
            branch_id = query.get("branch_id") or default_branch(request)
            require_use(request, branch_id)
            project.branch(branch_id)
            endpoint_id = next(iter(project.public_endpoints(branch_id)), "")
            if not endpoint_id:
                raise Refused(404, f"branch {branch_id} has no endpoint: add one", Cause.ENDPOINT_NOT_FOUND)
        branch_id = project.endpoint(endpoint_id).branch
        require_use(request, branch_id)
        catalog = await self._services.catalog_for_login(request.match_info["project"], branch_id)
        for what, known, cause in (
            ("database_name", (*catalog.databases, DEFAULT_DATABASE), Cause.DATABASE_NOT_FOUND),
            ("role_name", catalog.public_roles, Cause.ROLE_NOT_FOUND),
        ):
            if what not in query:
                raise Refused(404, f"query parameter {what!r} is missing", cause)
            if query[what] not in known:
                raise Refused(404, f"{what}: {query[what]!r} does not exist on branch {project.branch(branch_id).name}", cause)
        database, role = query["database_name"], query["role_name"]
        password = await reveal(self._services, request, branch_id, role, catalog.roles[role])
        host = endpoint_id + ("-pooler" if query.get("pooled") == "true" else "")
        return {"uri": self._services.front.uri(host, role, password, database)}


@route(role="viewer", summary="List credentials (never available)", status=404, errors=[404])
async def _no_credentials(_: web.Request) -> None:
    """``neon env pull`` goes on after these words. After an empty list it tries to create a credential, and stops."""
    raise Refused(404, "platform credentials not available: this cluster has no AI gateway and no object storage for branches")


def _empty_list(name: str) -> Handler:
    """Return a handler that answers with an empty list, for a feature of Neon's cloud that clients ask about."""
    kind = msgspec.defstruct(name.title(), [(name, resources.Nothing)])

    @route(role="viewer", summary=f"List {name} (always empty)", returns=kind)
    async def answer(_: web.Request) -> msgspec.Struct:
        return kind([])

    return answer
