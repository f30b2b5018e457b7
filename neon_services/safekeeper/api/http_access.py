"""Tokens at the HTTP API: each route declares its scope where it is added.

A tenant's token is with each of its computes, also with that of a branch which somebody tries things on. It reads; what moves,
changes or deletes a timeline, of whichever branch, is for the control plane.
"""

from aiohttp import web

from neon_services.ground.auth import KeyRing, Scope
from neon_services.ground.http import read_json_object, require_field
from neon_services.ground.http_access import HttpAccess
from neon_services.ground.ids import TenantId
from neon_services.safekeeper.api.http_fields import parse_id


async def _tenant_of(request: web.Request) -> TenantId:
    """The tenant that the path names, or for one endpoint the body, which stays readable for the handler."""
    named = request.match_info.get("tenant_id")
    if named is None:
        named = require_field(await read_json_object(request), "tenant_id", str)
    found: TenantId = parse_id(TenantId, named, "tenant_id")
    return found


def http_access(keys: KeyRing) -> HttpAccess:
    """The check of this API's tokens."""
    return HttpAccess(keys, None, Scope.SAFEKEEPER_DATA, _tenant_of)
