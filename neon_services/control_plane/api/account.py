"""The rest of ``/api/v2``: who asks, API keys, connection strings, and honest answers about what only the cloud has."""

import time
from dataclasses import asdict
from typing import Any

import msgspec
from aiohttp import web

from neon_services.control_plane.api import responses
from neon_services.control_plane.api.catalog import check_name, password_of
from neon_services.control_plane.api.middleware import API_KEY, STATE, format_time, read_body
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import ApiKey, Refused, State
from neon_services.control_plane.state.secrets import api_key_hash, new_api_key
from neon_services.ground.http import json_response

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
_NO_LIMIT = 1_000_000


class KeyBody(msgspec.Struct):
    """The body that makes an API key. ``project_id`` limits it to one project, ``read_only`` to looking."""

    key_name: str
    project_id: str = ""
    read_only: bool = False


def add_api_key(state: State, key: str, name: str, *, project: str = "", read_only: bool = False, after: int = 0) -> int:
    """Add a key to a draft; its id. Raises Refused, Missing.

    With the number of the log's last entry as ``after``, no key gets the id of a revoked one.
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
        constant: dict[str, dict[str, Any]] = {
            "/users/me/organizations": {"organizations": []},
            "/auth": {"account_id": _USER_ID, "auth_method": "api_key_user"},
            "/regions": {"regions": [responses.region()]},
            f"{branch}/buckets": {"buckets": []},
            f"{branch}/functions": {"functions": []},
            f"{branch}/credentials": {"credentials": []},
        }
        return [
            *(web.get(path, _constant(body)) for path, body in constant.items()),
            web.get("/users/me", self.me),
            web.get("/api_keys", self.list_keys),
            web.post("/api_keys", self.create_key),
            web.delete("/api_keys/{key}", self.revoke_key),
            web.get("/projects/{project}/connection_uri", self.connection_uri),
        ]

    async def me(self, _: web.Request) -> web.Response:
        """Whoever has the key."""
        body = {
            "id": _USER,
            "login": _USER,
            "name": _USER,
            "last_name": "",
            "email": _EMAIL,
            "image": "",
            "plan": "self-hosted",
        }
        limits = asdict(self._services.limits) | {"active_seconds_limit": _NO_LIMIT}
        return json_response(body | limits | {"auth_accounts": [], "billing_account": _BILLING})

    async def list_keys(self, request: web.Request) -> web.Response:
        """All keys, without themselves."""
        return json_response([_key(number, key) for number, key in request[STATE].api_keys.items()])

    async def create_key(self, request: web.Request) -> web.Response:
        """A new key, told only now."""
        body, key = await read_body(request, KeyBody), new_api_key()
        if request[API_KEY].project:
            raise Refused(403, "a project-scoped API key cannot create other keys")
        number = await self._services.log.decide(
            f"API key {body.key_name}",
            lambda state: add_api_key(
                state, key, body.key_name, project=body.project_id, read_only=body.read_only, after=self._services.log.number
            ),
        )
        return json_response(
            _key(str(number), self._services.log.state.api_keys[str(number)]) | {"key": key, "created_by": _USER_ID}
        )

    async def revoke_key(self, request: web.Request) -> web.Response:
        """From now on it is refused."""
        number = request.match_info["key"]

        def revoke(state: State) -> ApiKey:
            if number not in state.api_keys:
                raise Refused(404, f"API key {number} does not exist")
            return state.api_keys.pop(number)

        return json_response(
            _key(number, await self._services.log.decide(f"revoke API key {number}", revoke)) | {"revoked": True}
        )

    async def connection_uri(self, request: web.Request) -> web.Response:
        """What a client connects with, password included."""
        project, query = request[STATE].project(request.match_info["project"]), request.query
        database, role = query.get("database_name", ""), query.get("role_name", "")
        endpoint_id = query.get("endpoint_id")
        if endpoint_id is None:
            branch_id = query.get("branch_id") or project.default_branch()
            project.branch(branch_id)
            endpoint_id = next(iter(project.public_endpoints(branch_id)), "")
            if not endpoint_id:
                raise Refused(404, f"branch {branch_id} has no endpoint: add one")
        branch_id = project.endpoint(endpoint_id).branch
        catalog = await self._services.catalog_for_login(request.match_info["project"], branch_id)
        for what, name, known in (("database_name", database, catalog.databases), ("role_name", role, catalog.public_roles)):
            if name not in known:
                raise Refused(404, f"{what}: {name!r} does not exist on branch {project.branch(branch_id).name}")
        password = password_of(request[API_KEY], role, catalog.roles[role], self._services.seal)
        host = endpoint_id + ("-pooler" if query.get("pooled") == "true" else "")
        return json_response({"uri": self._services.front.uri(host, role, password, database)})


def _key(number: str, key: ApiKey) -> dict[str, Any]:
    creator = {"id": _USER_ID, "name": _USER, "image": ""}
    body = {"id": int(number), "name": key.name, "created_at": format_time(key.created_at), "created_by": creator}
    return body | {
        "last_used_at": None,
        "last_used_from_addr": "",
        "project_id": key.project or None,
        "read_only": key.read_only,
    }


def _constant(body: dict[str, Any]) -> Any:
    async def answer(_: web.Request) -> web.Response:
        return json_response(body)

    return answer
