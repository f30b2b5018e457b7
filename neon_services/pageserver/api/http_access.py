"""Tokens at the HTTP API: each route declares its scope where it is added.

A tenant's token lets its computes read, branch and keep leases. What moves, rewrites or deletes is for the control plane.
"""

from aiohttp import web

from neon_services.ground.auth import KeyRing, Scope
from neon_services.ground.http_access import HttpAccess
from neon_services.ground.ids import TenantId
from neon_services.pageserver.layers.shard import TenantShardId


async def _tenant_of(request: web.Request) -> TenantId:
    return TenantShardId.parse(request.match_info["shard"]).tenant_id


def http_access(keys: KeyRing) -> HttpAccess:
    """The check of this API's tokens."""
    return HttpAccess(keys, None, Scope.PAGESERVER_API, _tenant_of)
