"""Tokens at the HTTP API: which endpoint needs which scope.

A tenant's token lets its computes read, branch and keep leases. What moves, rewrites or deletes is for the control plane.
"""

from aiohttp import web

from neon_services.ground.auth import KeyRing, Scope
from neon_services.ground.http_access import HttpAccess, Needs, Table
from neon_services.ground.ids import TenantId
from neon_services.pageserver.layers.shard import TenantShardId

_TENANT, _TIMELINE = "/v1/tenant/{shard}", "/v1/tenant/{shard}/timeline/{timeline}"

NEEDS: Table = {
    ("GET", "/metrics"): Needs.NOTHING,
    ("GET", "/v1/status"): Needs.NOTHING,
    ("POST", "/v1/reload_auth_validation_keys"): Needs.SERVICE,
    ("POST", "/v1/check_bucket"): Needs.SERVICE,
    ("POST", "/v1/usage"): Needs.SERVICE,
    ("PUT", "/v1/recovery_drill"): Needs.SERVICE,
    ("GET", "/v1/location_config"): Needs.SERVICE,
    ("GET", "/v1/location_config/{shard}"): Needs.TENANT,
    ("GET", "/v1/tenant"): Needs.SERVICE,
    ("PUT", "/v1/tenant/config"): Needs.SERVICE,
    ("PATCH", "/v1/tenant/config"): Needs.SERVICE,
    ("GET", _TENANT): Needs.TENANT,
    ("DELETE", _TENANT): Needs.SERVICE,
    ("PUT", _TENANT + "/location_config"): Needs.SERVICE,
    ("GET", _TENANT + "/heatmap"): Needs.SERVICE,
    ("PUT", _TENANT + "/heatmap"): Needs.SERVICE,
    ("POST", _TENANT + "/restore_objects"): Needs.SERVICE,
    ("GET", _TENANT + "/config"): Needs.TENANT,
    ("GET", _TENANT + "/scan_remote_storage"): Needs.SERVICE,
    ("POST", _TENANT + "/timeline"): Needs.TENANT,
    ("GET", _TENANT + "/timeline"): Needs.TENANT,
    ("GET", _TENANT + "/timeline_and_offloaded"): Needs.TENANT,
    ("GET", _TIMELINE): Needs.TENANT,
    ("DELETE", _TIMELINE): Needs.SERVICE,
    ("PUT", _TIMELINE + "/import_basebackup"): Needs.SERVICE,
    ("GET", _TIMELINE + "/layer"): Needs.TENANT,
    ("GET", _TIMELINE + "/layer/{layer}"): Needs.SERVICE,
    ("DELETE", _TIMELINE + "/layer/{layer}"): Needs.SERVICE,
    ("GET", _TIMELINE + "/keyspace"): Needs.TENANT,
    ("GET", _TIMELINE + "/getpage"): Needs.TENANT,
    ("PUT", _TIMELINE + "/checkpoint"): Needs.SERVICE,
    ("PUT", _TIMELINE + "/compact"): Needs.SERVICE,
    ("PUT", _TIMELINE + "/do_gc"): Needs.SERVICE,
    ("PUT", _TIMELINE + "/scrub"): Needs.SERVICE,
    ("PUT", _TIMELINE + "/detach_ancestor"): Needs.SERVICE,
    ("PUT", _TIMELINE + "/archival_config"): Needs.SERVICE,
    ("POST", _TIMELINE + "/lsn_lease"): Needs.TENANT,
    ("GET", _TIMELINE + "/fullbackup"): Needs.SERVICE,
    ("GET", _TIMELINE + "/catalog"): Needs.SERVICE,
    ("GET", _TIMELINE + "/get_lsn_by_timestamp"): Needs.TENANT,
    ("GET", _TIMELINE + "/get_timestamp_of_lsn"): Needs.TENANT,
}


async def _tenant_of(request: web.Request) -> TenantId:
    return TenantShardId.parse(request.match_info["shard"]).tenant_id


def http_access(keys: KeyRing) -> HttpAccess:
    """The check of this API's tokens."""
    return HttpAccess(keys, NEEDS, Scope.PAGESERVER_API, _tenant_of)
