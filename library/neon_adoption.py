#!/usr/bin/python
"""Register the tenants of an inventory as projects of a control plane."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import Api, ApiError

DOCUMENTATION = r"""
module: neon_adoption
short_description: Register the tenants of an inventory as projects of a control plane
description:
  - A tenant that is attached keeps its pageserver and its generation, a timeline its safekeepers. Nothing is restarted.
  - Run it before pageservers ask the control plane for their tenants, because they drop the tenants that it does not know.
options:
  control_plane:
    description: URL of a control plane that knows all nodes.
    type: str
    required: true
  tenants:
    description: The tenants with their timelines, as in C(neon_tenants).
    type: list
    elements: dict
    required: true
  fixed:
    description: Ids of the tenants that must stay on their pageserver, because a compute that Ansible runs reads from it.
    type: list
    elements: str
    default: []
  pageservers:
    description: All pageservers, each with C(name), C(id), C(host) and C(http_port).
    type: list
    elements: dict
    required: true
  safekeepers:
    description: All safekeepers, each with C(id), C(host) and C(http_port).
    type: list
    elements: dict
    required: true
  tokens:
    description: Authentication tokens, by scope.
    type: dict
    default: {}
"""

EXAMPLES = r"""
- name: Adopt the inventory's tenants as projects
  neon_services.cluster.neon_adoption:
    control_plane: http://10.213.0.1:1234
    tenants: "{{ neon_tenants }}"
    pageservers: "{{ cluster_topology.pageservers }}"
    safekeepers: "{{ cluster_topology.safekeepers }}"
    tokens: "{{ cluster_operator_tokens }}"
"""

RETURN = r"""
adopted:
  description: What the control plane has adopted in this run.
  type: list
  returned: success
tenants:
  description: The given tenants, each with the pageserver that it has now.
  type: list
  returned: success
"""

ARGUMENTS = {
    "control_plane": {"type": "str", "required": True},
    "tenants": {"type": "list", "elements": "dict", "required": True},
    "fixed": {"type": "list", "elements": "str", "default": []},
    "pageservers": {"type": "list", "elements": "dict", "required": True},
    "safekeepers": {"type": "list", "elements": "dict", "required": True},
    "tokens": {"type": "dict", "default": {}, "no_log": True},
}
_PATIENCE_S = 60


class AdoptionError(Exception):
    """A tenant cannot be adopted now; the message says why."""


def is_due(tenant: Mapping[str, Any], known: Mapping[str, Any] | None, *, fixed: bool) -> bool:
    """Return whether the control plane lacks the tenant or one of its timelines, or has another value of ``fixed``."""
    timelines = {timeline["id"] for timeline in tenant.get("timelines", ())}
    return known is None or known["fixed"] != fixed or not timelines <= set(known["timelines"])


def location(current: Mapping[str, Any] | None, used_generation: int, least: int) -> dict[str, Any]:
    """Return the generation with which the control plane begins, and whether the tenant is attached already."""
    if current is not None and str(current.get("mode")).startswith("Attached"):
        return {"attached": True, "generation": current["generation"]}
    return {"attached": False, "generation": max(least, used_generation + 1)}


def members(statuses: Iterable[Mapping[str, Any] | None], everybody: list[int]) -> dict[str, Any]:
    """Return a timeline's members as its safekeepers report them, or all safekeepers of the inventory for a new timeline."""
    known = [status["mconf"] for status in statuses if status and (status.get("mconf") or {}).get("generation")]
    if not known:
        return {"safekeepers": everybody, "safekeepers_generation": 1}
    newest = max(known, key=lambda mconf: mconf["generation"])
    if newest.get("new_members"):
        raise AdoptionError(
            "its timelines are being moved to other safekeepers: finish that first (docs/operate/safekeeper.md)"
        )
    return {
        "safekeepers": sorted(member["id"] for member in newest["members"]),
        "safekeepers_generation": newest["generation"],
    }


class Cluster:
    """The cluster as its pageservers and safekeepers report it."""

    def __init__(self, params: Mapping[str, Any]) -> None:
        self._pageservers = {node["name"]: node for node in reversed(params["pageservers"])}  # each host's first process
        self._tokens, token = params["tokens"], params["tokens"].get("safekeeperdata")
        self._safekeepers = {
            node["id"]: Api(f"http://{node['host']}:{node['http_port']}", token=token) for node in params["safekeepers"]
        }

    def wish(self, tenant: Mapping[str, Any], *, fixed: bool) -> dict[str, Any]:
        """Return the body that adopts a tenant as it is now."""
        timelines, path = tenant.get("timelines", []), f"/v1/tenant/{tenant['id']}"
        majors = {int(timeline["pg_version"]) for timeline in timelines if timeline.get("pg_version")}
        if len(majors) != 1:
            raise AdoptionError(
                "it has no timelines, or timelines of several Postgres major versions: a project needs exactly one version"
            )
        found = []
        for number, timeline in enumerate(timelines):
            statuses = [api.find(f"{path}/timeline/{timeline['id']}") for api in self._safekeepers.values()]
            found.append(
                {
                    "timeline_id": timeline["id"],
                    "name": timeline.get("name") or (timeline["id"] if number else "main"),
                    "ancestor_timeline_id": timeline.get("ancestor_timeline_id") or "",
                }
                | members(statuses, sorted(self._safekeepers))
            )
        return {
            "name": tenant.get("name") or tenant["id"],
            "tenant_id": tenant["id"],
            "pg_version": majors.pop(),
            "pageserver": self._pageservers[tenant["pageserver"]]["id"],
            "fixed": fixed,
            "timelines": found,
        } | self._location(tenant)

    def _location(self, tenant: Mapping[str, Any]) -> dict[str, Any]:
        node, least = self._pageservers[tenant["pageserver"]], int(tenant.get("generation", 1))
        api = Api(f"http://{node['host']}:{node['http_port']}", timeout_s=10, token=self._tokens.get("pageserverapi"))
        try:
            current = api.find(f"/v1/location_config/{tenant['id']}", patience_s=0)
            scan = api.find(f"/v1/tenant/{tenant['id']}/scan_remote_storage") or {}
        except ApiError as error:
            if error.status is not None:
                raise
            if self._has_wal(tenant):
                raise AdoptionError(
                    f"it already exists, and its pageserver must be reachable to report its generation: {error}"
                ) from None
            return location(None, 0, least)
        return location(current, max((shard["generation"] for shard in scan.get("shards", ())), default=0), least)

    def _has_wal(self, tenant: Mapping[str, Any]) -> bool:
        anybody = next(iter(self._safekeepers.values()))
        paths = [f"/v1/tenant/{tenant['id']}/timeline/{timeline['id']}" for timeline in tenant.get("timelines", ())]
        return any(
            anybody.call("GET", f"{path}/offloaded_wal")["end_lsn"] != "0/0"
            or any(api.find(path) is not None for api in self._safekeepers.values())
            for path in paths
        )


def place(node_id: int | None, pageservers: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the keys by which a tenant's entry names this pageserver: its host, and its process unless it is the first."""
    host = next((node["name"] for node in pageservers if node["id"] == node_id), None)
    if host is None:
        return {}
    process = [node["id"] for node in pageservers if node["name"] == host].index(node_id)
    return {"pageserver": host} | ({"process": process} if process else {})


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    api, cluster, adopted = Api(p["control_plane"], token=p["tokens"].get("infra")), Cluster(p), []
    try:
        known = {one["tenant_id"]: one for one in api.listed("/control/v1/project", check_mode=module.check_mode)}
        for tenant in p["tenants"]:
            fixed = tenant["id"] in p["fixed"]
            if is_due(tenant, known.get(tenant["id"]), fixed=fixed):
                adopted.append(tenant["id"])
                if not module.check_mode:
                    api.call_patiently("POST", "/control/v1/project", cluster.wish(tenant, fixed=fixed), patience_s=_PATIENCE_S)
    except (ApiError, AdoptionError) as error:
        module.fail_json(msg=f"tenant {adopted[-1] if adopted else ''} cannot become a project: {error}")
    tenants = [tenant | place(known.get(tenant["id"], {}).get("pageserver"), p["pageservers"]) for tenant in p["tenants"]]
    module.exit_json(changed=bool(adopted), adopted=adopted, tenants=tenants)


if __name__ == "__main__":
    main()
