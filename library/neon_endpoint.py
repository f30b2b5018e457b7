#!/usr/bin/python
"""Create, update or delete the endpoint of a branch."""

from __future__ import annotations

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import ApiError
from ..module_utils.neon_public_api import ACCESS, NotFound, PublicApi, differences, one
from ..module_utils.neon_sizes import AUTO, fitting_size

DOCUMENTATION = r"""
module: neon_endpoint
short_description: Create, update or delete the endpoint of a branch
description:
  - An endpoint is a Postgres that scales to zero when idle and starts when a client connects. A branch has at most one
    read-write endpoint, and may have read replicas.
options:
  api_url:
    description: URL of the API, such as https://api.db.example.org/api/v2.
    type: str
    required: true
  api_key_file:
    description: File with an API key, on the host where this module runs.
    type: path
    required: true
  state:
    description: Whether the branch is to have an endpoint. The data stay with the branch.
    type: str
    choices: [present, absent]
    default: present
  project:
    description: Name or id of the project.
    type: str
    required: true
  branch:
    description: Name or id of the branch.
    type: str
    required: true
  read_write:
    description: Whether to manage the read-write endpoint. If false, only I(replicas) counts.
    type: bool
    default: true
  replicas:
    description:
      - Read replicas of the branch. Each has a C(name), and may have C(state), C(compute_units), C(min_compute_units),
        C(suspend_after_s), C(pooler_enabled), C(keep_sessions) and C(pg_settings).
        Replicas that are not listed stay as they are.
    type: list
    elements: dict
  compute_units:
    description:
      - The endpoint's resource limit. A unit is one processor and 4 GiB of memory.
      - With V(auto), an endpoint whose size nobody has set gets a limit and a guarantee that fit O(compute_hosts).
        If it runs, it restarts.
    type: raw
  compute_hosts:
    description: The C(cores), C(memory_bytes) and optionally C(guaranteed_units) of each compute host.
    type: list
    elements: dict
    default: []
  min_compute_units:
    description: What the endpoint is guaranteed while it runs. A new endpoint has no guarantee, and 0 removes one.
    type: float
  suspend_after_s:
    description: Idle time in seconds after which the endpoint is suspended. 0 means the default, 5 minutes; -1 means never.
    type: int
  standby:
    description: Keep a standby on another compute host while the endpoint runs, for a failover within seconds.
    type: bool
  keep_sessions:
    description: Whether new sessions survive suspension, restarts, moves and failover.
    type: bool
  pooler_enabled:
    description: Whether its -pooler name leads to PgBouncer. True for a new endpoint.
    type: bool
  pg_settings:
    description: Settings for postgresql.conf, by name. Settings that are not listed are removed.
    type: dict
"""

EXAMPLES = r"""
- name: Give a branch an endpoint that suspends after ten idle minutes
  neon_services.cluster.neon_endpoint:
    api_url: https://api.db.example.org/api/v2
    api_key_file: /etc/neon/ansible-api.key
    project: shop
    branch: dev
    compute_units: 2
    suspend_after_s: 600
    pg_settings: {work_mem: 64MB}
"""

RETURN = r"""
host:
  description: The endpoint's DNS name.
  type: str
  returned: when the branch exists
replica_hosts:
  description: The DNS name of each listed replica, by its name.
  type: dict
  returned: when the branch exists
diff:
  description: The endpoint, as C(before) and C(after).
  type: dict
  returned: when the branch exists
"""

_SETTINGS = {
    "compute_units": {"type": "raw"},
    "min_compute_units": {"type": "float"},
    "suspend_after_s": {"type": "int"},
    "pooler_enabled": {"type": "bool"},
    "keep_sessions": {"type": "bool"},
    "pg_settings": {"type": "dict"},
}
_REPLICA = {"name": {"type": "str", "required": True}, "state": ACCESS["state"], **_SETTINGS}
ARGUMENTS = ACCESS | {
    "project": {"type": "str", "required": True},
    "branch": {"type": "str", "required": True},
    "read_write": {"type": "bool", "default": True},
    "standby": {"type": "bool"},
    "compute_hosts": {"type": "list", "elements": "dict", "default": []},
    "replicas": {"type": "list", "elements": "dict", "options": _REPLICA},
    **_SETTINGS,
}


def _identity(params: dict[str, Any]) -> dict[str, str]:
    return {"type": "read_only", "name": params["name"]} if "name" in params else {"type": "read_write"}


def _size(current: dict[str, Any] | None, params: dict[str, Any]) -> tuple[float | None, float | None]:
    """Return the minimum and the maximum. None leaves one as it is."""
    low, high = params["min_compute_units"], params["compute_units"]
    if high != AUTO:
        return low, None if high is None else float(high)
    if (current is not None and current.get("has_own_size", True)) or not params["compute_hosts"]:
        return low, None
    fitting_low, high = fitting_size(params["compute_hosts"])
    return (fitting_low, high) if low is None else (low, max(low, high))


def plan(current: dict[str, Any] | None, params: dict[str, Any]) -> tuple[str, dict[str, Any]] | None:
    """Return the method and body of the request that is due, or None."""
    if params["state"] == "absent":
        return None if current is None else ("DELETE", {})
    (low, high), settings = _size(current, params), params["pg_settings"]
    wish = {
        "autoscaling_limit_min_cu": low,
        "autoscaling_limit_max_cu": high,
        "suspend_timeout_seconds": params["suspend_after_s"],
        "keep_sessions": params.get("keep_sessions"),
        "standby": params.get("standby"),
        "pooler_enabled": params["pooler_enabled"],
        "settings": None if settings is None else {"pg_settings": {name: _text(value) for name, value in settings.items()}},
    }
    if current is not None and current.get("has_minimum") is False:
        current = current | {"autoscaling_limit_min_cu": 0}
    change = differences(current or {}, wish)
    if current is None:
        return "POST", _identity(params) | change
    return ("PATCH", change) if change else None


def _text(value: Any) -> str:
    return ("on" if value else "off") if isinstance(value, bool) else str(value)


def _ensure(api: PublicApi, path: str, branch_id: str, endpoints: list[dict[str, Any]], wish: dict[str, Any]) -> dict[str, Any]:
    """Bring one endpoint to its desired state, and return the module's result for it."""
    current = next((endpoint for endpoint in endpoints if not differences(endpoint, _identity(wish))), None)
    due, answer = plan(current, wish), None
    if due is not None:
        method, body = due
        body |= {} if current else {"branch_id": branch_id}
        answer = api.change(method, path + (f"/{current['id']}" if current else ""), {"endpoint": body} if body else None)
        is_sized = wish["compute_units"] == AUTO and body.keys() & {"autoscaling_limit_min_cu", "autoscaling_limit_max_cu"}
        if is_sized and current and current["current_state"] != "idle":  # only a start changes the shared buffers
            api.change("POST", f"{path}/{current['id']}/restart")
    after = {} if wish["state"] == "absent" else (current or {}) | (due[1] if due else {})
    host = (answer["endpoint"] if answer else current or {}).get("host")
    return {"changed": due is not None, "host": host, "diff": {"before": current or {}, "after": after}}


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    names = [replica["name"] for replica in p["replicas"] or ()]
    if "" in names or len(set(names)) < len(names):
        module.fail_json(msg=f"the replicas of branch {p['branch']} are called {names}: give each a name of its own")
    wishes = ([p] if p["read_write"] else []) + [wish | {"compute_hosts": p["compute_hosts"]} for wish in p["replicas"] or ()]
    try:
        api = PublicApi(p, check_mode=module.check_mode)
        project = api.project(p["project"])
        branch = one(api.branches(project), p["branch"], "branch") if project else None
        is_wanted = any(wish["state"] == "present" for wish in wishes)
        if branch is None and (module.check_mode or not is_wanted):
            module.exit_json(changed=is_wanted)
        if project is None or branch is None:
            raise NotFound("there is no such branch")
        endpoints = api.get(f"/projects/{project['id']}/branches/{branch['id']}/endpoints")["endpoints"]
        results = [_ensure(api, f"/projects/{project['id']}/endpoints", branch["id"], endpoints, wish) for wish in wishes]
    except (ApiError, NotFound, OSError, ValueError) as error:
        module.fail_json(msg=f"endpoint of branch {p['branch']} of project {p['project']}: {error}")
    primary = results.pop(0) if p["read_write"] else {"changed": False, "host": None, "diff": {"before": {}, "after": {}}}
    replicas = dict(zip(names, results, strict=True))
    for side, endpoint in primary["diff"].items() if replicas else ():
        endpoint["replicas"] = {name: result["diff"][side] for name, result in replicas.items()}
    module.exit_json(
        changed=any(result["changed"] for result in (primary, *results)),
        host=primary["host"],
        replica_hosts={name: result["host"] for name, result in replicas.items()},
        diff=primary["diff"],
    )


if __name__ == "__main__":
    main()
