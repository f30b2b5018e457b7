#!/usr/bin/python
"""Wait until a safekeeper may stop."""

from __future__ import annotations

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import ApiError
from ..module_utils.neon_quorum import QuorumError, wait_for_others

DOCUMENTATION = r"""
module: neon_dispensable
short_description: Wait until a safekeeper may stop
description:
  - Returns when the quorum holds without this safekeeper, so that no commit waits while its host is down. Fails on timeout.
options:
  safekeepers:
    description: All safekeepers of the cluster, each with C(id), C(host) and C(http_port).
    type: list
    elements: dict
    required: true
  safekeeper_id:
    description: Node ID of the safekeeper to stop.
    type: int
    required: true
  token:
    description: Authentication token for the safekeepers.
    type: str
  patience_s:
    description: How long to wait, in seconds.
    type: int
    default: 300
"""

EXAMPLES = r"""
- name: Wait until the quorum holds without safekeeper 2
  neon_services.cluster.neon_dispensable:
    safekeepers: "{{ cluster_topology.safekeepers }}"
    safekeeper_id: 2
    token: "{{ cluster_operator_tokens.safekeeperdata }}"
"""

RETURN = r"""
changed:
  description: Always false.
  type: bool
  returned: success
"""

ARGUMENTS = {
    "safekeepers": {"type": "list", "elements": "dict", "required": True},
    "safekeeper_id": {"type": "int", "required": True},
    "token": {"type": "str", "no_log": True},
    "patience_s": {"type": "int", "default": 300},
}


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    try:
        wait_for_others(p["safekeeper_id"], p["safekeepers"], p["patience_s"], p["token"])
    except (QuorumError, ApiError) as error:
        module.fail_json(msg=str(error))
    module.exit_json(changed=False)


if __name__ == "__main__":
    main()
