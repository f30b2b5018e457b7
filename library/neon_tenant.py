#!/usr/bin/python
"""Attach a tenant to a pageserver."""

from __future__ import annotations

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import Api, ApiError

DOCUMENTATION = r"""
module: neon_tenant
short_description: Attach a tenant to a pageserver
description:
  - Attaches the tenant, with all that object storage has of it, or changes its configuration in place.
  - A new attachment gets a generation above all that object storage knows, so no former pageserver can write any more.
options:
  pageserver:
    description: URL of the pageserver's HTTP API.
    type: str
    required: true
  tenant_id:
    description: The tenant, 32 hexadecimal digits.
    type: str
    required: true
  generation:
    description: The minimum attachment generation. Raise it to attach the tenant again.
    type: int
    required: true
  config:
    description: Tenant configuration, by Neon's names.
    type: dict
    default: {}
  tokens:
    description: Authentication tokens, by scope.
    type: dict
    default: {}
"""

EXAMPLES = r"""
- name: Attach a tenant
  neon_services.cluster.neon_tenant:
    pageserver: http://10.213.0.2:9898
    tenant_id: "3aa4c5e2b1d94f0e8c6d7f1029384756"
    generation: 1
    tokens: "{{ cluster_operator_tokens }}"
"""

RETURN = r"""
diff:
  description: The tenant's attachment, as C(before) and C(after).
  type: dict
  returned: success
"""

ARGUMENTS = {
    "pageserver": {"type": "str", "required": True},
    "tenant_id": {"type": "str", "required": True},
    "generation": {"type": "int", "required": True},
    "config": {"type": "dict", "default": {}},
    "tokens": {"type": "dict", "default": {}, "no_log": True},
}
ATTACHED = "AttachedSingle"
_PATIENCE_S = 60


def is_attached(current: dict[str, Any] | None) -> bool:
    """Return whether the pageserver has the tenant and may write, or could until lately."""
    return current is not None and str(current.get("mode")).startswith("Attached")


def plan(current: dict[str, Any] | None, desired: dict[str, Any], used_generation: int = 0) -> dict[str, Any] | None:
    """Return the location_config to put, or None when the pageserver has it already.

    ``current`` is the pageserver's answer (None: it does not have the tenant), ``used_generation`` the highest one that object
    storage knows, for a tenant that is not attached here. A generation never goes back.
    """
    if current is None or not is_attached(current):
        return desired | {"generation": max(desired["generation"], used_generation + 1)}
    desired = desired | {"generation": max(desired["generation"], current.get("generation") or 0)}
    same = (
        current["mode"] == ATTACHED
        and current.get("generation") == desired["generation"]
        and _explicit(current.get("tenant_conf")) == desired["tenant_conf"]
    )
    return None if same else desired


def used_generation(scan: dict[str, Any] | None) -> int:
    """Return the highest generation in the pageserver's answer about object storage, or 0 when it has nothing of the tenant."""
    return max((shard.get("generation") or 0 for shard in (scan or {}).get("shards", ())), default=0)


def _explicit(config: dict[str, Any] | None) -> dict[str, Any]:
    """Return the set values of a tenant's configuration. A service may list unset ones as null."""
    return {key: value for key, value in (config or {}).items() if value is not None}


def location(generation: int, config: dict[str, Any]) -> dict[str, Any]:
    """Return the location_config of an unsharded tenant that is attached here and nowhere else."""
    return {
        "mode": ATTACHED,
        "generation": generation,
        "secondary_conf": None,
        "shard_number": 0,
        "shard_count": 0,
        "shard_stripe_size": 0,
        "tenant_conf": config,
    }


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    api = Api(p["pageserver"], token=p["tokens"].get("pageserverapi"))
    path = f"/v1/location_config/{p['tenant_id']}"
    try:
        current = api.find(path)
        scan = None if is_attached(current) else api.find(f"/v1/tenant/{p['tenant_id']}/scan_remote_storage")
        desired = plan(current, location(p["generation"], p["config"]), used_generation(scan))
        if desired and not module.check_mode:
            api.call_patiently("PUT", f"/v1/tenant/{p['tenant_id']}/location_config", desired, patience_s=_PATIENCE_S)
    except ApiError as error:
        module.fail_json(msg=f"tenant {p['tenant_id']}: {error}")
    module.exit_json(changed=desired is not None, diff={"before": current or {}, "after": desired or current})


if __name__ == "__main__":
    main()
