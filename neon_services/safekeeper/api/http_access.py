"""Tokens at the HTTP API: which endpoint needs which scope.

A tenant's token is with each of its computes, also with that of a branch which somebody tries things on. It reads; what moves,
changes or deletes a timeline, of whichever branch, is for the control plane.
"""

from aiohttp import web

from neon_services.ground.auth import KeyRing, Scope
from neon_services.ground.http import read_json_object, require_field
from neon_services.ground.http_access import HttpAccess, Needs, Table
from neon_services.ground.ids import TenantId
from neon_services.safekeeper.api.http_fields import TIMELINE_PATH, parse_id

NEEDS: Table = {
    ("GET", "/metrics"): Needs.NOTHING,
    ("GET", "/profile/cpu"): Needs.NOTHING,
    ("GET", "/profile/heap"): Needs.NOTHING,
    ("GET", "/v1/openapi.json"): Needs.NOTHING,
    ("GET", "/v1/status"): Needs.NOTHING,
    ("PUT", "/v1/failpoints"): Needs.SERVICE,
    ("GET", "/v1/utilization"): Needs.SERVICE,
    ("POST", "/v1/links"): Needs.SERVICE,
    ("GET", "/v1/debug/filesystem_usage"): Needs.SERVICE,
    ("GET", "/v1/debug_dump"): Needs.SERVICE,
    ("POST", "/v1/tenant/timeline"): Needs.TENANT,
    ("GET", "/v1/tenant/timeline"): Needs.SERVICE,
    ("DELETE", "/v1/tenant/{tenant_id}"): Needs.SERVICE,
    ("GET", TIMELINE_PATH): Needs.TENANT,
    ("DELETE", TIMELINE_PATH): Needs.SERVICE,
    ("PUT", TIMELINE_PATH + "/membership"): Needs.SERVICE,
    ("PUT", TIMELINE_PATH + "/exclude"): Needs.SERVICE,
    ("GET", TIMELINE_PATH + "/snapshot/{destination_id}"): Needs.TENANT,
    ("POST", "/v1/pull_timeline"): Needs.SERVICE,
    ("GET", TIMELINE_PATH + "/offloaded_wal"): Needs.TENANT,
    ("POST", TIMELINE_PATH + "/restore"): Needs.SERVICE,
    ("POST", "/v1/tenant/{tenant_id}/timeline/{source_timeline_id}/copy"): Needs.SERVICE,
    ("PATCH", TIMELINE_PATH + "/control_file"): Needs.SERVICE,
    ("POST", TIMELINE_PATH + "/checkpoint"): Needs.SERVICE,
    ("GET", TIMELINE_PATH + "/digest"): Needs.TENANT,
    ("GET", TIMELINE_PATH + "/wal"): Needs.SERVICE,
    ("POST", TIMELINE_PATH + "/backup_partial_reset"): Needs.SERVICE,
    ("POST", TIMELINE_PATH + "/term_bump"): Needs.SERVICE,
    ("POST", "/v1/record_safekeeper_info/{tenant_id}/{timeline_id}"): Needs.SERVICE,
}


async def _tenant_of(request: web.Request) -> TenantId:
    """The tenant that the path names, or for one endpoint the body, which stays readable for the handler."""
    named = request.match_info.get("tenant_id")
    if named is None:
        named = require_field(await read_json_object(request), "tenant_id", str)
    found: TenantId = parse_id(TenantId, named, "tenant_id")
    return found


def http_access(keys: KeyRing) -> HttpAccess:
    """The check of this API's tokens."""
    return HttpAccess(keys, NEEDS, Scope.SAFEKEEPER_DATA, _tenant_of)
