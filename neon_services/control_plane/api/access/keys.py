"""API keys, by Neon's routes for an account and for an organization.

A key that a user creates is *personal*, and ends with that user's rights. Only an admin creates keys that belong to nobody.
"""

import asyncio
import time
from typing import Annotated, NotRequired, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.access.organization import OPERATOR, OPERATOR_ID, check_organization
from neon_services.control_plane.api.authorization import CALLER, STATE, require_delegation
from neon_services.control_plane.api.catalog import check_name
from neon_services.control_plane.api.middleware import format_time, read_body, read_time
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import Refused, State
from neon_services.control_plane.state.people import ApiKey, ProjectRole
from neon_services.control_plane.state.rights import Caller, all_keys, table_of
from neon_services.control_plane.state.secrets import api_key_hash
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.development import new_api_key

PERSONAL_KEYS_MAX = 100  #: for each user
SAVE_USES_S = 300.0
_EXPIRED_KEPT_S = 30 * 86400  # so that its user finds out why it is refused


class KeyBody(msgspec.Struct):
    """The body that makes an API key."""

    key_name: str
    project_id: Annotated[str | None, about("Limit the key to this project.")] = None
    read_only: Annotated[bool, about("Limit the key to reading, without passwords.")] = False
    role: Annotated[ProjectRole | None, about("Without one, the key owns its project, or administers the cluster.")] = None
    expires_at: resources.Time | None = None
    branch_id: Annotated[str | None, about("Limit the key to this branch and its descendants, by default as a developer.")] = (
        None
    )


class _Key(TypedDict):
    id: int
    name: str
    created_at: resources.Time
    read_only: bool
    role: NotRequired[ProjectRole]
    expires_at: NotRequired[resources.Time]
    branch_id: NotRequired[str]
    branch_name: NotRequired[str]
    user_id: NotRequired[Annotated[str, about("Of a personal key.")]]
    last_used_at: Annotated[resources.Time | None, about("Up to five minutes old if another control plane served the key.")]
    last_used_from_addr: Annotated[str, about("Always empty.")]


class ListedKey(_Key):
    project_id: str | None
    created_by: Annotated[dict[str, str], about("The id and name of a user, or a placeholder.")]


class RevokedKey(ListedKey):
    revoked: bool


class OrganizationKey(_Key):
    project_id: NotRequired[str]
    created_by: dict[str, str]


class _KeyResult(_Key):
    project_id: NotRequired[str]
    created_by: Annotated[str, about("The ID of a user, or a placeholder.")]


class CreatedKey(_KeyResult):
    key: Annotated[str, about("The secret. Only this response contains it.")]


class RevokedOrganizationKey(_KeyResult):
    revoked: bool


def make_key(secret: str, wish: KeyBody) -> ApiKey:
    """Build the stored API key from its secret and the request's body. Raises Refused for invalid limits."""
    # An unset variable of a script must not widen a key. Released consoles send an empty project for a key without one.
    if wish.branch_id == "" or (wish.project_id == "" and (wish.role or wish.expires_at)):
        raise Refused(422, "the key's project or branch is empty: give an ID, or leave it out for a key without that limit")
    role = wish.role or ("developer" if wish.branch_id else None)
    if wish.read_only and role:
        raise Refused(422, "read_only cannot be combined with a role or a branch: use the role viewer")
    if wish.branch_id and (role == "owner" or not wish.project_id):
        raise Refused(422, "a key for one branch needs the branch's project, and the role viewer or developer")
    key = ApiKey(check_name(wish.key_name, "key name"), api_key_hash(secret), time.time(), read_only=wish.read_only)
    key.project, key.role, key.branch = wish.project_id or "", role, wish.branch_id or ""
    key.expires_at = 0 if wish.expires_at is None else read_time(wish.expires_at, "expires_at", future=True)
    return key


def add_key(state: State, key: ApiKey, after: int) -> int:
    """Add an API key to a draft, and return its ID. Raises Refused, Missing.

    With the number of the log's last entry as ``after``, and an entry for each key, no key gets the id of a revoked one.
    """
    if key.project:
        project = state.project(key.project)
        if key.branch:
            project.branch(key.branch)
    keys = all_keys(state)
    if key.user and sum(other.user == key.user for other in keys.values()) >= PERSONAL_KEYS_MAX:
        raise Refused(422, f"a user may have {PERSONAL_KEYS_MAX} API keys: revoke one first")
    for old_id in [i for i, other in keys.items() if 0 < other.expires_at < key.created_at - _EXPIRED_KEPT_S]:
        del state.narrow_keys[old_id]
    number = max([after, *map(int, keys)]) + 1
    (state.narrow_keys if key.is_narrow else state.api_keys)[str(number)] = key
    return number


async def save_key_uses(services: Services) -> None:
    """Store when keys were used. Raises NeonError."""
    uses = dict(services.key_uses)

    def save(state: State) -> None:
        for key_id, used_at in uses.items():
            if key := table_of(state, key_id).get(key_id):
                key.last_used_at = max(key.last_used_at, used_at)

    if uses:
        await services.log.decide("API keys were used", save)
    for key_id, used_at in uses.items():
        if services.key_uses.get(key_id) == used_at:
            del services.key_uses[key_id]


async def keep_saving_key_uses(services: Services) -> None:
    """Save the API keys' last uses periodically, until cancelled. An entry per request would cost a write to the bucket."""
    while True:
        await asyncio.sleep(SAVE_USES_S)
        await save_key_uses(services)


class KeyHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        of_organization = "/organizations/{org}/api_keys"
        return [
            web.get("/api_keys", self.list_keys),
            web.post("/api_keys", self.create_key),
            web.delete("/api_keys/{key}", self.revoke_key),
            web.get(of_organization, self.list_of_organization),
            web.post(of_organization, self.create_key),
            web.delete(f"{of_organization}/{{key}}", self.revoke_of_organization),
        ]

    @route(role="member")
    async def list_keys(self, request: web.Request) -> list[ListedKey]:
        """List one's own API keys, or as an admin all, without their secrets."""
        return [_listed(self._services, request[STATE], i, key) for i, key in _visible(request).items()]

    @route(role="member")
    async def list_of_organization(self, request: web.Request) -> list[OrganizationKey]:
        """List the same keys."""
        check_organization(request)
        return [
            {**_key(self._services, i, key), **_scope(key), "created_by": _creator(request[STATE], key)}
            for i, key in _visible(request).items()
        ]

    @route(role="member", body=KeyBody, errors=[404])
    async def create_key(self, request: web.Request) -> CreatedKey:
        """Create an API key. A user's key is personal, unless an admin creates it below an organization."""
        check_organization(request)
        require_delegation(request, "create keys")
        caller, secret, log = request[CALLER], new_api_key(), self._services.log
        key = make_key(secret, await read_body(request, KeyBody))
        _refuse_misnamed_limits(msgspec.json.decode(await request.read()))
        key.created_by = caller.user_id
        key.user = "" if caller.is_admin and "org" in request.match_info else caller.user_id
        if key.project:
            project = request[STATE].projects.get(key.project)
            caller.require(key.role or "viewer", key.project, project, "this key")
        number = await log.decide(f"API key {key.name}", lambda state: add_key(state, key, log.number), alone=True)
        return {**_result(self._services, str(number), key), "key": secret}

    @route(role="member")
    async def revoke_key(self, request: web.Request) -> RevokedKey:
        """Revoke an API key."""
        key = await _revoke(self._services, request)
        return {**_listed(self._services, request[STATE], request.match_info["key"], key), "revoked": True}

    @route(role="member")
    async def revoke_of_organization(self, request: web.Request) -> RevokedOrganizationKey:
        """Revoke an API key."""
        check_organization(request)
        key = await _revoke(self._services, request)
        return {**_result(self._services, request.match_info["key"], key), "revoked": True}


def _refuse_misnamed_limits(body: dict[str, object]) -> None:
    """Raise Refused for a misspelled field.

    Other routes ignore an unknown field, but here that would make a wider key than the client believes it has.
    """
    for name in body.keys() - set(KeyBody.__struct_fields__):
        if meant := next((known for known in KeyBody.__struct_fields__[1:] if known[:3] == name[:3].lower()), None):
            raise Refused(422, f"the body has the unknown field {name!r}: did you mean {meant!r}?")


def _visible(request: web.Request) -> dict[str, ApiKey]:
    caller: Caller = request[CALLER]
    if caller.key and not caller.is_admin:
        raise Refused(403, f"{caller} is limited, so it cannot manage keys: sign in, or use a key without limits")
    keys = sorted(all_keys(request[STATE]).items(), key=lambda item: int(item[0]))
    return {i: key for i, key in keys if caller.is_admin or key.user == caller.user_id}


async def _revoke(services: Services, request: web.Request) -> ApiKey:
    key_id = request.match_info["key"]
    is_visible = key_id in _visible(request)

    def revoke(state: State) -> ApiKey:
        if not is_visible or key_id not in table_of(state, key_id):
            raise Refused(404, f"API key {key_id} does not exist")
        return table_of(state, key_id).pop(key_id)

    return await services.log.decide(f"revoke API key {key_id}", revoke)


def _key(services: Services, key_id: str, key: ApiKey) -> _Key:
    used_at = max(key.last_used_at, services.key_uses.get(key_id, 0))
    body: _Key = {
        "id": int(key_id),
        "name": key.name,
        "created_at": format_time(key.created_at),
        "last_used_at": format_time(used_at) if used_at else None,
        "last_used_from_addr": "",
        "read_only": key.read_only,
    }
    if key.role:
        body["role"] = key.role
    if key.expires_at:
        body["expires_at"] = format_time(key.expires_at)
    if key.branch:
        body["branch_id"] = key.branch
        if (project := services.log.state.projects.get(key.project)) and key.branch in project.branches:
            body["branch_name"] = project.branches[key.branch].name
    if key.user:
        body["user_id"] = key.user
    return body


class _Scope(TypedDict, total=False):
    project_id: str


def _scope(key: ApiKey) -> _Scope:
    """Return the key's project field, or no field.

    Neon's CLI takes a null for another scope than it asked for, and revokes the key.
    """
    return {"project_id": key.project} if key.project else {}


def _creator(state: State, key: ApiKey) -> dict[str, str]:
    user = state.users.get(key.created_by)
    return {"id": key.created_by or OPERATOR_ID, "name": user.label if user else key.created_by or OPERATOR, "image": ""}


def _listed(services: Services, state: State, key_id: str, key: ApiKey) -> ListedKey:
    return {**_key(services, key_id, key), "project_id": key.project or None, "created_by": _creator(state, key)}


def _result(services: Services, key_id: str, key: ApiKey) -> _KeyResult:
    return {**_key(services, key_id, key), **_scope(key), "created_by": key.created_by or OPERATOR_ID}
