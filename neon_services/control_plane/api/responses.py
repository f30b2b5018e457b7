"""The objects of ``/api/v2`` as clients expect them, made of the state and the measured usage."""

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypeVar, cast
from urllib.parse import quote

import msgspec

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.middleware import format_time
from neon_services.control_plane.state.consumption import MONTHLY
from neon_services.control_plane.state.history import origin_of
from neon_services.control_plane.state.model import (
    Branch,
    Database,
    Endpoint,
    Operation,
    Preload,
    Project,
    Quota,
    Role,
)
from neon_services.control_plane.state.usage import ProjectUsage
from neon_services.protocols.keep_awake import known_reasons
from neon_services.protocols.usage import Counters

ORGANIZATION = "org-default"
REGION = "self-local"
PROVISIONER = "k8s-pod"  # the only value that typed clients accept
CREATION_SOURCE = "console"

Resource = TypeVar("Resource", bound=Mapping[str, object])


@dataclass(frozen=True, slots=True)
class Front:
    """The address that clients connect to. Every endpoint has a name in one DNS zone, and all names resolve to the proxies."""

    zone: str
    port: int = 5432

    def host(self, endpoint_id: str) -> str:
        """Return an endpoint's host name."""
        return f"{endpoint_id}.{self.zone}"

    def uri(self, endpoint_id: str, role_name: str, password: str, database_name: str) -> str:
        """Return a client's connection URI. Channel binding keeps libpq from giving the password to another server."""
        netloc = self.host(endpoint_id) + (f":{self.port}" if self.port != 5432 else "")
        login = f"{quote(role_name, safe='')}:{quote(password, safe='')}"
        return f"postgresql://{login}@{netloc}/{quote(database_name, safe='')}?sslmode=require&channel_binding=require"

    def uris(self, endpoint_id: str, role_name: str, password: str, database_name: str) -> list[resources.Connection]:
        """Return the connection URIs that come with a new project or branch."""
        parameters: resources.ConnectionParameters = {
            "database": database_name,
            "password": password,
            "role": role_name,
            "host": self.host(endpoint_id),
            "pooler_host": self.host(f"{endpoint_id}-pooler"),
        }
        uri = self.uri(endpoint_id, role_name, password, database_name)
        return [{"connection_uri": uri, "connection_parameters": parameters}]


def region() -> resources.Region:
    """Return the cluster's only region."""
    return {"region_id": REGION, "name": "Your own servers", "default": True, "geo_lat": "", "geo_long": ""}


def _counters(used: Counters) -> resources.Usage:
    return {
        "active_time_seconds": round(used.active_s),
        "compute_time_seconds": round(used.unit_s),
        "cpu_used_sec": round(used.cpu_s),
        "data_transfer_bytes": round(used.sent_bytes),
        "written_data_bytes": round(used.written_bytes),
    }


def _without_empty(kind: Any, body: Resource) -> Resource:
    """Return the body without those optional fields of the TypedDict that are empty or false."""
    return cast(Resource, {name: value for name, value in body.items() if value or name in kind.__required_keys__})


def _time_if(seconds: float | None) -> str:
    return format_time(seconds) if seconds else ""


def _preload(found: Preload) -> dict[str, Any]:
    return {"use_defaults": found.use_defaults, "enabled_libraries": found.libraries}


def project(project_id: str, found: Project, front: Front, usage: ProjectUsage | None = None) -> resources.Project:
    """Return a project as the API shows it. A new project has no ``usage``."""
    usage, now = usage or ProjectUsage(), time.time()
    body: resources.Project = {
        **_counters(usage.total),
        "id": project_id,
        "name": found.name,
        "platform_id": "self",
        "region_id": REGION,
        "provisioner": PROVISIONER,
        "pg_version": found.major_of(),
        "proxy_host": front.zone,
        "store_passwords": True,
        "creation_source": CREATION_SOURCE,
        "owner_id": "owner",
        "history_retention_seconds": found.history_retention_s,
        "org_id": ORGANIZATION,
        "branch_logical_size_limit": found.quota.logical_size_bytes >> 20,
        "branch_logical_size_limit_bytes": found.quota.logical_size_bytes,
        "settings": {
            "allowed_ips": {"ips": found.allowed_ips, "protected_branches_only": False},
            "enable_logical_replication": found.logical_replication,
            "share_passwords_with_branches": found.shares_passwords,
            "share_statements_with_branches": found.shares_statements,
            "preload_libraries": _preload(found.preload or Preload()),
        },
        "default_endpoint_settings": found.endpoint_defaults,
        "created_at": format_time(found.created_at),
        "updated_at": format_time(found.updated_at),
        "active_time": round(usage.total.active_s),
        "data_storage_bytes_hour": round(usage.byte_hours_at(now)),
        "consumption_period_start": format_time(found.created_at),
        "consumption_period_end": format_time(now),
    }
    if found.quota != Quota():
        body["settings"]["quota"] = msgspec.to_builtins(found.quota)
        body["quota_usage"], body["quota_reset_at"] = _counters(usage.history.this_month(now)), format_time(MONTHLY.end_of(now))
    if found.is_exhausted(now):
        body["quota_exceeded"] = found.exhausted
    if found.recoverable_until:
        body["deleted_at"] = format_time(found.recoverable_until - found.recovery_window_s)
        body["recoverable_until"] = format_time(found.recoverable_until)
    if sizes := usage.sizes(found):
        body["stored_size"] = sum(one.stored_bytes for one in sizes.values())
    if logical := usage.logical_bytes(found):
        body["logical_size"] = logical
    if (synthetic := usage.synthetic_bytes(found)) is not None:
        body["synthetic_storage_size"] = synthetic
    return body


def branch(
    project_id: str, branch_id: str, found: Branch, owner: Project, usage: ProjectUsage | None = None, lost_objects: int = 0
) -> resources.Branch:
    """Return a branch as the API shows it. ``usage`` is that of its project."""
    usage, root = usage or ProjectUsage(), owner.copied_root(found.timeline)
    (origin, copied_at), follow = origin_of(owner, found), owner.follow_of(branch_id)
    source = owner.branches.get(found.source)
    body: resources.Branch = {
        **_counters(usage.branches.get(branch_id, Counters())),
        "id": branch_id,
        "project_id": project_id,
        "name": found.name,
        "current_state": "ready" if owner.timelines[found.timeline].ready and (not follow or follow.copied_at) else "init",
        "state_changed_at": format_time(found.created_at),
        "creation_source": CREATION_SOURCE,
        "default": found.default,
        "primary": found.default,
        "protected": found.protected,
        "pg_version": owner.timeline_major(found.timeline),
        "init_source": "parent-data" if root is None else "schema-only",
        "created_at": format_time(found.created_at),
        "updated_at": format_time(found.updated_at),
        "owners_only": found.owners_only,
        "masked": root is not None and root.masking_rules is not None,
        "ttl_interval_seconds": found.ttl_s if found.expires_at else 0,
        "follows": follow.login.host if follow else "",
        "origin_id": origin,
        "origin_timestamp": (origin and found.parent_time) or format_time(copied_at),
        "parent_id": found.parent,
        "parent_lsn": found.parent_lsn,
        "parent_timestamp": found.parent_time,
        "expires_at": _time_if(found.expires_at),
        "last_reset_at": _time_if(found.last_reset_at),
        "refreshes_from": found.source if source and root and not owner.share_copy(found.timeline, source.timeline) else "",
        "refresh_interval_seconds": found.refresh_interval_s,
        "refresh_error": found.refresh_error,
    }
    body = _without_empty(resources.Branch, body)
    if sizes := usage.timelines.get(found.timeline):  # a size of 0 is shown
        body["stored_size"] = sizes.stored_bytes
        if sizes.logical_bytes is not None:
            body["logical_size"] = sizes.logical_bytes
    if found.created_by:
        body["created_by"] = {"name": found.created_by}
    if lost_objects:
        body["lost_objects"] = lost_objects
    return body


def deleted_branch(project_id: str, branch_id: str, owner: Project) -> resources.Branch:
    """Return a deleted but recoverable branch as the API shows it."""
    deleted = owner.deleted_branches[branch_id]
    recovery: resources.Recovery = {
        "deleted_at": format_time(deleted.deleted_at),
        "recoverable_until": format_time(owner.recoverable_until_of(deleted)),
        "deletion_method": "ttl" if deleted.has_expired else "user",
    }
    return branch(project_id, branch_id, deleted.branch, owner) | {"recovery": recovery}


def annotation(branch_id: str, found: Branch) -> resources.Annotation:
    return {"object": {"type": "console/branch", "id": branch_id}, "value": found.annotations}


def endpoint(
    project_id: str, endpoint_id: str, found: Endpoint, front: Front, seen: dict[str, Any] | None
) -> resources.Endpoint:
    """Return an endpoint as the API shows it. ``seen`` is its host's report on it."""
    running = {} if seen is None else seen
    preload = {"preload_libraries": _preload(found.preload)} if found.preload else {}
    pooler_problem = found.pooler_enabled and running.get("pooler_problem")
    standby_state = running.get("standby_state", "idle") if found.standby_host else "unplaced"
    body: resources.Endpoint = {
        "id": endpoint_id,
        "host": front.host(endpoint_id),
        "project_id": project_id,
        "branch_id": found.branch,
        "type": "read_only" if found.read_only else "read_write",
        "current_state": running.get("state", "idle"),
        "region_id": REGION,
        "provisioner": PROVISIONER,
        "autoscaling_limit_min_cu": found.compute_units_min,
        "has_minimum": found.reserves,
        "has_own_size": found.has_own_size,
        "autoscaling_limit_max_cu": found.compute_units,
        "settings": {"pg_settings": found.pg_settings, **preload},
        "pooler_enabled": found.pooler_enabled,
        "pooler_mode": "transaction",
        "disabled": found.disabled,
        "passwordless_access": True,
        "creation_source": CREATION_SOURCE,
        "created_at": format_time(found.created_at),
        "updated_at": format_time(found.updated_at),
        "proxy_host": front.zone,
        "suspend_timeout_seconds": found.suspend_timeout_s,
        "keep_sessions": found.keep_sessions,
        "standby": found.standby,
        "standby_state": standby_state if found.standby else "",
        "host_unreachable": running.get("host_unreachable", False),
        "problem": running.get("problem") or "",
        "pooler_notice": f"the -pooler name connects directly: {pooler_problem}" if pooler_problem else "",
        "name": found.name,
        "last_active": _time_if(running.get("last_active")),
        "kept_awake_by": known_reasons(running.get("kept_awake_by", ())),
        "started_at": _time_if(running.get("started_at")),
    }
    return _without_empty(resources.Endpoint, body)


def snapshot(snapshot_id: str, found: Branch) -> resources.Snapshot:
    body: resources.Snapshot = {
        "id": snapshot_id,
        "name": found.name,
        "created_at": format_time(found.created_at),
        "manual": not found.scheduled,
        "lsn": found.parent_lsn,
        "timestamp": found.parent_time,
        "source_branch_id": found.parent,
        "expires_at": _time_if(found.expires_at),
    }
    return _without_empty(resources.Snapshot, body)


def role(branch_id: str, name: str, found: Role, password: str | None = None) -> resources.Role:
    """Return a role as the API shows it, with its password only when that is new."""
    body: resources.Role = {
        "branch_id": branch_id,
        "name": name,
        "protected": found.protected,
        "authentication_method": "no_login" if found.no_login else "password",
        "created_at": format_time(found.created_at),
        "updated_at": format_time(found.updated_at),
    }
    return body if password is None else body | {"password": password}


def database(branch_id: str, name: str, found: Database) -> resources.Database:
    return {
        "id": found.id,
        "branch_id": branch_id,
        "name": name,
        "owner_name": found.owner,
        "created_at": format_time(found.created_at),
        "updated_at": format_time(found.updated_at),
    }


def operation(project_id: str, operation_id: str, found: Operation) -> resources.Operation:
    ended = found.finished_at or found.created_at
    body: resources.Operation = {
        "id": operation_id,
        "project_id": project_id,
        "action": found.action,
        "status": "failed" if found.error else "finished" if found.finished_at else "running",
        "failures_count": 0,
        "created_at": format_time(found.created_at),
        "updated_at": format_time(ended),
        "total_duration_ms": round((ended - found.created_at) * 1000),
        "branch_id": found.branch,
        "endpoint_id": found.endpoint,
        "error": found.error,
        "warning": found.warning,
    }
    return _without_empty(resources.Operation, body)
