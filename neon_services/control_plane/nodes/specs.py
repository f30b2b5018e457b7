"""What a compute agent is told to run, made from the desired state. Pure."""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from neon_services.control_plane.nodes.attachments import pageserver_connstring
from neon_services.control_plane.state.catalog_changes import due_changes
from neon_services.control_plane.state.configuration import PRELOAD, settings_of
from neon_services.control_plane.state.model import Endpoint, Project, State
from neon_services.ground.net import Endpoint as Address
from neon_services.protocols import personal_logins

DEFAULT_SUSPEND_TIMEOUT_S = 300
_SETTING_MAX = 2**31 - 1
_UPGRADE_UNITS_MIN = 2.0  # writes may wait for it


def operators_libraries(cluster_settings: Mapping[str, str]) -> list[str]:
    """The operator's libraries add to the default ones, and do not replace a project's."""
    return [library for library in cluster_settings.get(PRELOAD, "").split(",") if library]


def make_spec(
    state: State, project_id: str, endpoint_id: str, storage_token: str | None, cluster_settings: Mapping[str, str] = {}
) -> dict[str, Any]:
    """The specification of an endpoint, with the catalog changes that are due."""
    project = state.projects[project_id]
    endpoint = project.endpoint(endpoint_id)
    branch = project.branch(endpoint.branch)
    timeline = project.timelines[branch.timeline]
    pageserver = state.pageservers[project.pageserver]
    members = [state.safekeepers[i] for i in dict.fromkeys([*timeline.safekeepers, *timeline.new_safekeepers])]
    settings = settings_of(project, endpoint, operators_libraries(cluster_settings))
    settings |= {name: value for name, value in cluster_settings.items() if name != PRELOAD}
    if size := project.quota.logical_size_bytes:
        settings["neon.max_cluster_size"] = str(min(max(size >> 20, 1), _SETTING_MAX))
    if logins := {login.name: login.until for login in state.logins.values() if login.branch == endpoint.branch}:
        settings[personal_logins.SETTING] = personal_logins.format_setting(logins)
    spec: dict[str, Any] = {
        "format_version": 1.0,
        "operation_uuid": "00000000-0000-0000-0000-000000000000",
        "suspend_timeout_seconds": endpoint.suspend_timeout_s,
        "project_id": project_id,
        "branch_id": endpoint.branch,
        "endpoint_id": endpoint_id,
        "tenant_id": project.tenant,
        "timeline_id": branch.timeline,
        "mode": "Replica" if endpoint.read_only else "Primary",
        "pageserver_connstring": pageserver_connstring(pageserver),
        "safekeeper_connstrings": [Address(member.host, member.port).netloc for member in members],
        "safekeepers_generation": timeline.safekeepers_generation,
        "configuration_version": endpoint.version,
        "restart_version": endpoint.restart_version,
        "moves": endpoint.moves,
        "skip_pg_catalog_updates": True,
        "catalog_changes": [] if endpoint.read_only else msgspec.to_builtins(due_changes(project, branch)),
        "cluster": {"settings": [{"name": name, "value": value, "vartype": "string"} for name, value in settings.items()]},
    }
    spec |= {"keep_sessions": True} if endpoint.keep_sessions else {}
    spec |= {"copy_key": project.copy_key} if project.copy_key and not endpoint.read_only else {}
    return spec | ({} if storage_token is None else {"storage_auth_token": storage_token})


def make_request(project: Project, endpoint: Endpoint, spec: dict[str, Any]) -> dict[str, Any]:
    """The body that has an agent run an endpoint with this specification."""
    return {
        "config": {"spec": spec, "compute_ctl_config": {"jwks": {"keys": []}}},
        "pg_version": project.timeline_major(spec["timeline_id"]),
        "compute_units": endpoint.compute_units,
        "min_compute_units": endpoint.reserved_units,
        "suspend_timeout_seconds": endpoint.suspend_timeout_s or DEFAULT_SUSPEND_TIMEOUT_S,
    }


def make_upgrade_request(
    state: State, project_id: str, storage_token: str | None, cluster_settings: Mapping[str, str] = {}
) -> dict[str, Any]:
    """The body that has an agent run pg_upgrade for the project's upgrade."""
    project = state.projects[project_id]
    upgrade = project.upgrade
    assert upgrade is not None
    units = max([_UPGRADE_UNITS_MIN, *(endpoint.compute_units for endpoint in project.endpoints_of(upgrade.branch).values())])
    like = Endpoint(upgrade.branch, "", 0, 0, compute_units=units, read_only=True)
    if primary := project.endpoints.get(project.primary_of(upgrade.branch) or ""):  # its libraries, with their settings
        like.pg_settings, like.preload = primary.pg_settings, primary.preload
    trial = with_endpoint(state, project_id, upgrade.job_id, like)
    spec = make_spec(trial, project_id, upgrade.job_id, storage_token, {PRELOAD: cluster_settings.get(PRELOAD, "")}) | {
        "mode": {"Static": project.timelines[upgrade.timeline].ancestor_lsn},
        "upgrade": {"timeline_id": upgrade.timeline, "in_place": upgrade.finalize},
    }
    return make_request(project, like, spec) | {"upgrade_to": upgrade.pg_version}


def with_endpoint(state: State, project_id: str, endpoint_id: str, endpoint: Endpoint) -> State:
    """Return a state whose project has only this endpoint, to make the specification of a compute that is not in the log."""
    return replace(state, projects={project_id: replace(state.projects[project_id], endpoints={endpoint_id: endpoint})})
