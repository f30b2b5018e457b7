#!/usr/bin/python
"""Drain nodes and deregister them from a control plane."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_endpoint_moves import move_endpoints
from ..module_utils.neon_http import Api, ApiError, listens, node_address
from ..module_utils.neon_turns import finish, is_awaited, wait_for_turn

DOCUMENTATION = r"""
module: neon_removal
short_description: Drain nodes and deregister them from a control plane
description:
  - Moves the nodes' data and endpoints to other nodes while clients work, then deregisters them. They may already be lost.
  - Can be interrupted at any moment; the next run continues. A node that is already deregistered is not an error.
  - The removal stops when the run that began it ends. M(neon_nodes) then returns a node of the inventory to service.
options:
  control_plane:
    description: URL of a control plane.
    type: str
    required: true
  pageserver:
    description: Node ID of a pageserver.
    type: int
  leaving:
    description: Node IDs of the pageservers that are removed in the same run, and so cannot replace this one.
    type: list
    elements: int
    default: []
  safekeeper:
    description: Node ID of a safekeeper.
    type: int
  compute_host:
    description: The name of a compute host.
    type: str
  address:
    description: The inventory's address of these nodes. Nodes with the same IDs at another address are left alone.
    type: str
    required: true
  patience_s:
    description: How long to wait for the drain, in seconds.
    type: int
    default: 3600
  tokens:
    description: Authentication tokens, by scope.
    type: dict
    default: {}
"""

EXAMPLES = r"""
- name: Drain and deregister pageserver 2
  neon_services.cluster.neon_removal:
    control_plane: http://10.213.0.1:1234
    pageserver: 2
    address: 10.213.0.2
    tokens: "{{ cluster_operator_tokens }}"
"""

RETURN = r"""
removed:
  description: The kinds of node that the module has removed.
  type: list
  returned: success
"""

ARGUMENTS = {
    "control_plane": {"type": "str", "required": True},
    "pageserver": {"type": "int"},
    "leaving": {"type": "list", "elements": "int", "default": []},
    "safekeeper": {"type": "int"},
    "compute_host": {"type": "str"},
    "address": {"type": "str", "required": True},
    "patience_s": {"type": "int", "default": 3600},
    "tokens": {"type": "dict", "default": {}, "no_log": True},
}
#: For each kind of node: its path, how many others must be there, and the request after which its load goes to them.
KINDS: dict[str, tuple[str, int, tuple[str, str, dict[str, str]] | None]] = {
    "compute_host": ("/control/v1/compute_host", 1, None),  # ``move_endpoints`` drains it
    "pageserver": ("/control/v1/node", 1, ("PUT", "config", {"scheduling": "Draining"})),
    "safekeeper": ("/control/v1/safekeeper", 3, ("POST", "scheduling_policy", {"scheduling_policy": "decomissioned"})),
}
_LOOK_EVERY_S = 2.0


class TooFew(Exception):
    """The others cannot do without the node."""


class Misnamed(Exception):
    """The given node ID belongs to another node."""


def judge(known: Mapping[str, list[dict[str, Any]]], wanted: Mapping[str, Any], address: str) -> None:
    """Raise Misnamed when one of the nodes is on another host: that would be drained, and services go from this one."""
    for kind, nodes in known.items():
        for where in (node_address(node)[0] for node in nodes if node["id"] == wanted.get(kind)):
            if where != address:
                raise Misnamed(
                    f"the cluster has {kind.replace('_', ' ')} {wanted[kind]} at {where}, but the inventory at {address}: "
                    "restore the host's original node ID. Nothing was changed"
                )


def plan(known: Mapping[str, list[dict[str, Any]]], wanted: Mapping[str, Any]) -> list[str]:
    """Return the kinds of which a node is to be removed and is still registered.

    ``known`` has other nodes only if they answer. Raises TooFew.
    """
    kinds = [kind for kind in KINDS if any(node["id"] == wanted.get(kind) for node in known[kind])]
    for kind in kinds:
        leaving = [wanted[kind], *(wanted.get("leaving", ()) if kind == "pageserver" else ())]
        others = [n for n in known[kind] if n["id"] not in leaving and n.get("scheduling", "active") == "active"]
        if len(others) < KINDS[kind][1]:
            name = kind.replace("_", " ")
            raise TooFew(
                f"{name} {wanted[kind]} cannot be removed: {KINDS[kind][1]} others are needed to replace it, and {len(others)} "
                "respond. Bring the unreachable ones back online, or add one to the inventory and run site.yml first"
            )
    return kinds


def remove(api: Api, kind: str, node_id: object, patience_s: float, sleep: Callable[[float], None] = time.sleep) -> None:
    """Wait until nothing counts on the node, and have it forgotten. Raises ApiError."""
    path, _, drain = KINDS[kind]
    if drain is not None:
        method, what, body = drain
        api.call_patiently(method, f"{path}/{node_id}/{what}", body, patience_s=60)
    deadline = time.monotonic() + patience_s
    while True:
        try:
            api.call_patiently("DELETE", f"{path}/{node_id}", patience_s=60)
            return
        except ApiError as error:
            if error.status == 404:
                return
            if error.status != 409 or time.monotonic() > deadline or not is_awaited():
                raise
        sleep(_LOOK_EVERY_S)


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    api = Api(p["control_plane"], token=p["tokens"].get("infra"))
    try:
        known = {kind: api.listed(path, check_mode=False) for kind, (path, _, _) in KINDS.items()}
        judge(known, p, p["address"])
        kinds = plan(
            {kind: [n for n in nodes if n["id"] == p[kind] or listens(node_address(n))] for kind, nodes in known.items()}, p
        )
        if not module.check_mode:
            for kind in kinds:
                removal = f"removal-{kind}-{p[kind]}"
                wait_for_turn(removal)
                if kind == "compute_host":
                    move_endpoints(api, p[kind], p["tokens"], module.warn)
                remove(api, kind, p[kind], p["patience_s"])
                finish(removal)
    except (ApiError, TooFew, Misnamed) as error:
        module.fail_json(msg=str(error))
    module.exit_json(changed=bool(kinds), removed=kinds)


if __name__ == "__main__":
    main()
