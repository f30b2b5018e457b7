#!/usr/bin/python
"""Drain a pageserver before its host is rebooted."""

from __future__ import annotations

import time
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import Api, ApiError, listens, node_address
from ..module_utils.neon_turns import finish, is_awaited, wait_for_turn

DOCUMENTATION = r"""
module: neon_drain
short_description: Drain a pageserver before its host is rebooted
description:
  - Returns when no client reads from the pageserver any more. Does nothing if no other host has a reachable pageserver.
  - The pageserver accepts tenants again after its next restart, whatever causes it. If it never restarts, M(neon_nodes)
    returns it to service. A pageserver that an operator has drained stays drained.
options:
  control_plane:
    description: URL of a control plane.
    type: str
    required: true
  pageserver:
    description: Node ID of the pageserver.
    type: int
    required: true
  patience_s:
    description: How long to wait for the tenants to move, in seconds.
    type: int
    default: 900
  tokens:
    description: Authentication tokens, by scope.
    type: dict
    default: {}
"""

EXAMPLES = r"""
- name: Drain pageserver 2 before a reboot
  neon_services.cluster.neon_drain:
    control_plane: http://10.213.0.1:1234
    pageserver: 2
    tokens: "{{ cluster_operator_tokens }}"
"""

RETURN = r"""
changed:
  description: Whether the module has drained the pageserver.
  type: bool
  returned: success
"""

ARGUMENTS = {
    "control_plane": {"type": "str", "required": True},
    "pageserver": {"type": "int", "required": True},
    "patience_s": {"type": "int", "default": 900},
    "tokens": {"type": "dict", "default": {}, "no_log": True},
}
_LOOK_EVERY_S = 1.0


def has_others(nodes: list[dict[str, Any]], pageserver: int) -> bool:
    """Return whether a pageserver of another host takes tenants."""
    here = {node_address(node)[0] for node in nodes if node["id"] == pageserver}
    others = (node for node in nodes if node_address(node)[0] not in here and node.get("scheduling", "active") == "active")
    return any(listens(node_address(node)) for node in others)


def is_active(nodes: list[dict[str, Any]], pageserver: int) -> bool:
    """Return whether the pageserver accepts tenants."""
    return any(node["id"] == pageserver and node.get("scheduling", "active") == "active" for node in nodes)


def is_used(projects: list[dict[str, Any]], pageserver: int) -> bool:
    """Return whether clients may still read from it. Tenants whose computes are in the inventory stay."""
    return any(pageserver in (p["pageserver"], *p["former_pageservers"]) for p in projects if not p["fixed"])


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    api, number = Api(p["control_plane"], token=p["tokens"].get("infra")), p["pageserver"]
    drain, nodes = f"removal-pageserver-{number}", "/control/v1/node"  # as M(neon_removal) calls it
    try:
        known = api.listed(nodes, check_mode=module.check_mode)
        begun = any(node["id"] == number and node.get("until_restart") for node in known)
        changed = (begun or is_active(known, number)) and has_others(known, number)
        if changed and not module.check_mode:
            wait_for_turn(drain)
            deadline = time.monotonic() + p["patience_s"]
            while True:
                if is_active(api.call_patiently("GET", nodes, patience_s=60), number):  # also when it has died meanwhile
                    api.call_patiently("PUT", f"{nodes}/{number}/config", {"scheduling": "PauseForRestart"}, patience_s=60)
                if not is_used(api.call_patiently("GET", "/control/v1/project", patience_s=60), number):
                    break
                if time.monotonic() > deadline or not is_awaited():
                    module.fail_json(msg=f"not all tenants of pageserver {number} have moved to other pageservers")
                time.sleep(_LOOK_EVERY_S)
            finish(drain)
    except ApiError as error:
        module.fail_json(msg=str(error))
    module.exit_json(changed=changed)


if __name__ == "__main__":
    main()
