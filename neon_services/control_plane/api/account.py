"""The rest of ``/api/v2``: who asks, API keys, connection strings, and honest answers about what only the cloud has."""

import time
from typing import Annotated, Any, Required, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources, responses
from neon_services.control_plane.api.catalog import check_name, password_of
from neon_services.control_plane.api.middleware import API_KEY, STATE, Handler, format_time, read_body
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import ApiKey, Refused, State
from neon_services.control_plane.state.secrets import api_key_hash, new_api_key
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.api_errors import Cause

_USER = "operator"
_USER_ID = "00000000-0000-4000-8000-000000000001"  # clients want a UUID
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
_CREATOR = {"id": _USER_ID, "name": _USER, "image": ""}
_NO_LIMIT = 1_000_000


class KeyBody(msgspec.Struct):
    """The body that makes an API key."""

    key_name: str
    project_id: Annotated[str, about("Limit the key to this project.")] = ""
    read_only: Annotated[bool, about("Limit the key to reading, without passwords.")] = False


class _Key(TypedDict):
    id: int
    name: str
    created_at: resources.Time
    project_id: str | None
    read_only: bool
    last_used_at: Annotated[resources.Time | None, about("Always null.")]
    last_used_from_addr: Annotated[str, about("Always empty.")]


class ListedKey(_Key):
    created_by: Annotated[dict[str, str], about("A placeholder.")]


class RevokedKey(ListedKey):
    revoked: bool


class CreatedKey(_Key):
    key: Annotated[str, about("The secret. Only this response contains it.")]
    created_by: resources.Placeholder


class User(TypedDict):
    projects_limit: int
    branches_limit: Annotated[int, about("Per project, including snapshots.")]
    max_autoscaling_limit: Annotated[float, about("Compute units per endpoint.")]
    active_seconds_limit: Annotated[int, about("Not enforced.")]
    id: resources.Placeholder
    login: resources.Placeholder
    name: resources.Placeholder
    last_name: resources.Placeholder
    email: resources.Placeholder
    image: resources.Placeholder
    plan: resources.Placeholder
    auth_accounts: resources.Nothing
    billing_account: Annotated[dict[str, Any], about("A placeholder.")]


class Authentication(TypedDict):
    account_id: resources.Placeholder
    auth_method: resources.Placeholder


class RegionList(TypedDict):
    regions: list[resources.Region]


class ConnectionUri(TypedDict):
    uri: str


def add_api_key(state: State, key: str, name: str, *, project: str = "", read_only: bool = False, after: int = 0) -> int:
    """Add a key to a draft; its id. Raises Refused, Missing.

    With the number of the log's last entry as ``after``, and an entry for each key, no key gets the id of a revoked one.
    """
    if project:
        state.project(project)
    number = max([after, *map(int, state.api_keys)]) + 1
    state.api_keys[str(number)] = ApiKey(
        name=check_name(name, "key name"),
        sha256=api_key_hash(key),
        created_at=time.time(),
        project=project,
        read_only=read_only,
    )
    return number


class AccountHandlers:
    """The routes that belong to no project, and those that answer "nothing here"."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        """All of them."""
        branch = "/projects/{project}/branches/{branch}"
        return [
            web.get("/users/me/organizations", _empty_list("organizations")),
            web.get(f"{branch}/buckets", _empty_list("buckets")),
            web.get(f"{branch}/functions", _empty_list("functions")),
            web.get(f"{branch}/credentials", _no_credentials),
            web.get("/auth", self.check_key),
            web.get("/regions", self.regions),
            web.get("/users/me", self.me),
            web.get("/api_keys", self.list_keys),
            web.post("/api_keys", self.create_key),
            web.delete("/api_keys/{key}", self.revoke_key),
            web.get("/projects/{project}/connection_uri", self.connection_uri),
        ]

    @route()
    async def check_key(self, _: web.Request) -> Authentication:
        """Check an API key."""
        return {"account_id": _USER_ID, "auth_method": "api_key_user"}

    @route()
    async def regions(self, _: web.Request) -> RegionList:
        """List the one region."""
        return {"regions": [responses.region()]}

    @route()
    async def me(self, _: web.Request) -> User:
        """Get the cluster's limits, with a placeholder user."""
        limits = self._services.limits
        return {
            "id": _USER,
            "login": _USER,
            "name": _USER,
            "last_name": "",
            "email": _EMAIL,
            "image": "",
            "plan": "self-hosted",
            "projects_limit": limits.projects_limit,
            "branches_limit": limits.branches_limit,
            "max_autoscaling_limit": limits.max_autoscaling_limit,
            "active_seconds_limit": _NO_LIMIT,
            "auth_accounts": [],
            "billing_account": _BILLING,
        }

    @route()
    async def list_keys(self, request: web.Request) -> list[ListedKey]:
        """List API keys, without their secrets."""
        return [{**_key(number, key), "created_by": _CREATOR} for number, key in request[STATE].api_keys.items()]

    @route(body=KeyBody, errors=[404])
    async def create_key(self, request: web.Request) -> CreatedKey:
        """Create an API key."""
        body, key = await read_body(request, KeyBody), new_api_key()
        if request[API_KEY].project:
            raise Refused(403, "a project-scoped API key cannot create other keys")
        number = await self._services.log.decide(
            f"API key {body.key_name}",
            lambda state: add_api_key(
                state, key, body.key_name, project=body.project_id, read_only=body.read_only, after=self._services.log.number
            ),
            alone=True,
        )
        return {**_key(str(number), self._services.log.state.api_keys[str(number)]), "key": key, "created_by": _USER_ID}

    @route()
    async def revoke_key(self, request: web.Request) -> RevokedKey:
        """Revoke an API key."""
        number = request.match_info["key"]

        def revoke(state: State) -> ApiKey:
            if number not in state.api_keys:
                raise Refused(404, f"API key {number} does not exist")
            return state.api_keys.pop(number)

        revoked = await self._services.log.decide(f"revoke API key {number}", revoke)
        return {**_key(number, revoked), "created_by": _CREATOR, "revoked": True}

    @route(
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
            branch_id = query.get("branch_id") or project.default_branch()
            project.branch(branch_id)
            endpoint_id = next(iter(project.public_endpoints(branch_id)), "")
            if not endpoint_id:
                raise Refused(404, f"branch {branch_id} has no endpoint: add one", Cause.ENDPOINT_NOT_FOUND)
        branch_id = project.endpoint(endpoint_id).branch
        catalog = await self._services.catalog_for_login(request.match_info["project"], branch_id)
        for what, known, cause in (
            ("database_name", catalog.databases, Cause.DATABASE_NOT_FOUND),
            ("role_name", catalog.public_roles, Cause.ROLE_NOT_FOUND),
        ):
            if what not in query:
                raise Refused(404, f"query parameter {what!r} is missing", cause)
            if query[what] not in known:
                raise Refused(404, f"{what}: {query[what]!r} does not exist on branch {project.branch(branch_id).name}", cause)
        database, role = query["database_name"], query["role_name"]
        password = password_of(request[API_KEY], role, catalog.roles[role], self._services.seal)
        host = endpoint_id + ("-pooler" if query.get("pooled") == "true" else "")
        return {"uri": self._services.front.uri(host, role, password, database)}


def _key(number: str, key: ApiKey) -> _Key:
    return {
        "id": int(number),
        "name": key.name,
        "created_at": format_time(key.created_at),
        "last_used_at": None,
        "last_used_from_addr": "",
        "project_id": key.project or None,
        "read_only": key.read_only,
    }


@route(summary="List credentials (never available)", status=404, errors=[404])
async def _no_credentials(_: web.Request) -> None:
    """``neon env pull`` goes on after these words. After an empty list it tries to create a credential, and stops."""
    raise Refused(404, "platform credentials not available: this cluster has no AI gateway and no object storage for branches")


def _empty_list(name: str) -> Handler:
    """For a feature of Neon's cloud whose list clients ask for."""
    kind = msgspec.defstruct(name.title(), [(name, resources.Nothing)])

    @route(summary=f"List {name} (always empty)", returns=kind)
    async def answer(_: web.Request) -> msgspec.Struct:
        return kind([])

    return answer
