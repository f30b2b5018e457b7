#!/usr/bin/python
"""Drain a compute host for its reboot, and return it to service."""

from __future__ import annotations

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_endpoint_moves import HOSTS, move_endpoints
from ..module_utils.neon_http import Api, ApiError
from ..module_utils.neon_turns import finish, wait_for_turn

DOCUMENTATION = r"""
module: neon_compute_drain
short_description: Drain a compute host before it is rebooted, or end such drains
description:
  - Returns when the endpoints that ran on the host run on other hosts. Does nothing if no other compute host is reachable.
  - Activates every other host that this module has drained, as M(neon_nodes) does. An operator's own drain stays.
  - Only warns if the endpoints cannot move or the control plane does not answer, because they then fail over.
options:
  control_plane:
    description: URL of a control plane.
    type: str
    required: true
  compute_host:
    description: Name of the compute host to drain. Without it, the module only activates hosts.
    type: str
  tokens:
    description: Authentication tokens, by scope. That of C(compute_agent) is for the agent of O(compute_host).
    type: dict
    default: {}
"""

EXAMPLES = r"""
- name: Drain compute1 before a reboot
  neon_services.cluster.neon_compute_drain:
    control_plane: http://10.213.0.1:1234
    compute_host: compute1
    tokens: "{{ cluster_operator_tokens }}"
"""

RETURN = r"""
changed:
  description: Whether the module has drained or activated a host.
  type: bool
  returned: success
"""

ARGUMENTS = {
    "control_plane": {"type": "str", "required": True},
    "compute_host": {"type": "str"},
    "tokens": {"type": "dict", "default": {}, "no_log": True},
}


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    api, name, changed = Api(p["control_plane"], token=p["tokens"].get("infra")), p["compute_host"], False
    try:
        for host in api.listed(HOSTS, check_mode=module.check_mode, patience_s=30):
            if host.get("until_restart") and host["id"] != name:
                changed = True
                if not module.check_mode:
                    api.call_patiently("PUT", f"{HOSTS}/{host['id']}/config", {"scheduling": "Active"}, patience_s=60)
        if name and not module.check_mode:
            drain = f"removal-compute_host-{name}"  # as M(neon_removal) calls it
            wait_for_turn(drain)
            changed |= move_endpoints(api, name, p["tokens"], module.warn)
            finish(drain)
    except ApiError as error:
        module.warn(f"Compute hosts were neither drained nor returned to service; the next site.yml does the latter: {error}")
    module.exit_json(changed=changed)


if __name__ == "__main__":
    main()
