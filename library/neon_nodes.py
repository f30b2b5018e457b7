#!/usr/bin/python
"""Register the nodes of a cluster with its control plane."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import Api, ApiError
from ..module_utils.neon_turns import begun, finish

DOCUMENTATION = r"""
module: neon_nodes
short_description: Register the nodes of a cluster with its control plane
description:
  - Registers nodes that are new or have a new address. Warns about registered nodes that the inventory does not have.
  - Returns nodes to service whose removal was abandoned. Warns about other drained nodes, and leaves them drained.
options:
  control_plane:
    description: URL of a control plane.
    type: str
    required: true
  pageservers:
    description: Each with C(id), C(host), C(port), C(http_host), C(http_port) and C(zone).
    type: list
    elements: dict
    default: []
  safekeepers:
    description: Each with C(id), C(host), C(port), C(http_port) and C(zone).
    type: list
    elements: dict
    default: []
  compute_hosts:
    description: Each with its name as C(id), C(url), C(pg_versions) and optionally C(zone) and C(cores).
    type: list
    elements: dict
    default: []
  pageserver_pg_versions:
    description: The majors that every pageserver is known to have. If given, no other major is added to a cluster's offer.
    type: list
    elements: int
  end_draining:
    description: Also return nodes to service that an operator has drained through the control plane.
    type: bool
    default: false
  recovery:
    description: Whether the cluster replaces one that is lost. Compute hosts that the inventory lacks are then deregistered.
    type: bool
    default: false
  tokens:
    description: Authentication tokens, by scope.
    type: dict
    default: {}
"""

EXAMPLES = r"""
- name: Register a safekeeper
  neon_services.cluster.neon_nodes:
    control_plane: http://10.213.0.1:1234
    safekeepers: [{id: 4, host: 10.213.0.4, port: 5454, http_port: 7676, zone: default}]
    tokens: "{{ cluster_operator_tokens }}"
"""

RETURN = r"""
diff:
  description: The nodes that the module changes, as C(before) and C(after).
  type: dict
  returned: success
"""

PATHS = {
    "pageservers": "/control/v1/node",
    "safekeepers": "/control/v1/safekeeper",
    "compute_hosts": "/control/v1/compute_host",
}
#: The request that ends the draining of a node.
RESUME: dict[str, tuple[str, str, dict[str, str]]] = {
    "pageservers": ("PUT", "config", {"scheduling": "Active"}),
    "safekeepers": ("POST", "scheduling_policy", {"scheduling_policy": "active"}),
    "compute_hosts": ("PUT", "config", {"scheduling": "Active"}),
}
ARGUMENTS = {
    "control_plane": {"type": "str", "required": True},
    "pageserver_pg_versions": {"type": "list", "elements": "int"},
    "end_draining": {"type": "bool", "default": False},
    "recovery": {"type": "bool", "default": False},
    "tokens": {"type": "dict", "default": {}, "no_log": True},
    **{kind: {"type": "list", "elements": "dict", "default": []} for kind in PATHS},
}
_PATIENCE_S = 60


def plan(known: list[dict[str, Any]], desired: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the nodes to register: new ones, and those of which something is different."""
    by_id = {node["id"]: node for node in known}
    return [node for node in desired if any(by_id.get(node["id"], {}).get(name) != value for name, value in node.items())]


def premature(known: list[dict[str, Any]], desired: list[dict[str, Any]], on_pageservers: list[int] | None) -> set[int]:
    """Return the majors that are new to a cluster with compute hosts, and that a pageserver may lack."""
    if on_pageservers is None or not known:
        return set()
    offered, wanted = ({major for host in hosts for major in host["pg_versions"]} for hosts in (known, desired))
    return wanted - offered - {*on_pageservers}


def request(kind: str, node: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the path and body of the request that registers a node."""
    if kind == "pageservers":
        return PATHS[kind], {
            "node_id": node["id"],
            "listen_pg_addr": node["host"],
            "listen_pg_port": node["port"],
            "listen_http_addr": node["http_host"],
            "listen_http_port": node["http_port"],
            "availability_zone_id": node["zone"],
        }
    body = {name: value for name, value in node.items() if name != "id"}
    if kind == "safekeepers":
        body["availability_zone_id"] = body.pop("zone")
    return f"{PATHS[kind]}/{node['id']}", body


def drained(known: list[dict[str, Any]], desired: list[dict[str, Any]]) -> list[int]:
    """Return the nodes of the inventory whose load goes to others."""
    ours = {node["id"] for node in desired}
    return [node["id"] for node in known if node.get("scheduling") == "draining" and node["id"] in ours]


def unlisted(known: list[dict[str, Any]], desired: list[dict[str, Any]]) -> list[Any]:
    """Return nodes that the cluster counts on and the inventory lacks. They are dead: preflight refuses those that live."""
    ours = {node["id"] for node in desired}
    return [node["id"] for node in known if ours and node["id"] not in ours]  # without any it is not about this kind


def reason(removal: bool | None, *, end: bool) -> str | None:
    """Return why a node stays drained, or None if it should return to service.

    ``removal``: whether one is at work, and None when none was begun. ``end``: whether the operator wants the draining to end,
    or a restart was to end it that did not come.
    """
    if removal:
        return "playbooks/remove_host.yml is removing it, or reboot.yml is rebooting its host"
    if removal is None and not end:
        return "an operator requested it from the control plane. site.yml -e nodes_end_draining=true returns it to service"
    return None


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    api = Api(p["control_plane"], token=p["tokens"].get("infra"))
    before, after, steps, given_up = {}, {}, [], []
    try:
        for kind, path in PATHS.items():
            before[kind] = api.listed(path, check_mode=module.check_mode)
            absent = unlisted(before[kind], p[kind])
            replaced = absent if kind == "compute_hosts" and p["recovery"] else []  # they have no data
            for node_id in [] if replaced else absent:
                module.warn(
                    f"The cluster still depends on {kind[:-1]} {node_id}, which is not in the inventory and is unreachable. "
                    "Add it back to the inventory and run playbooks/remove_host.yml, so that other nodes replace it"
                )
            if kind == "compute_hosts" and (withheld := premature(before[kind], p[kind], p["pageserver_pg_versions"])):
                module.warn(
                    f"Postgres {', '.join(map(str, sorted(withheld)))} is not offered yet, because this run has not found it "
                    "on every pageserver. Run site.yml without --limit while all pageservers are reachable"
                )
                p[kind] = [host | {"pg_versions": sorted({*host["pg_versions"]} - withheld)} for host in p[kind]]
            missing = plan(before[kind], p[kind])
            steps += [("POST", *request(kind, node)) for node in missing]
            steps += [("DELETE", f"{path}/{node_id}", None) for node_id in replaced]
            nodes = {node["id"]: node for node in (*before[kind], *missing) if node["id"] not in replaced}
            for node_id in drained(before[kind], p[kind]):
                removal = f"removal-{kind[:-1]}-{node_id}"  # as M(neon_removal) calls it
                end = p["end_draining"] or nodes[node_id].get("until_restart", False)
                if why := reason(begun().get(removal), end=end):
                    module.warn(f"The control plane is draining {kind[:-1]} {node_id}: {why}")
                    continue
                method, what, body = RESUME[kind]
                steps.append((method, f"{path}/{node_id}/{what}", body))
                given_up.append(removal)
                nodes[node_id] = nodes[node_id] | {"scheduling": "active"}
            after[kind] = [*nodes.values()]
        if not module.check_mode:
            for method, path, body in steps:
                api.call_patiently(method, path, body, patience_s=_PATIENCE_S)
            for removal in given_up:
                finish(removal)
    except ApiError as error:
        module.fail_json(msg=str(error))
    module.exit_json(changed=bool(steps), diff={"before": before, "after": after})


if __name__ == "__main__":
    main()
