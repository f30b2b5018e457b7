#!/usr/bin/python
"""Have a branch answer SQL, or not."""

from __future__ import annotations

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import ApiError
from ..module_utils.neon_public_api import ACCESS, NotFound, PublicApi, differences, one

DOCUMENTATION = r"""
module: neon_endpoint
short_description: Create, update or delete the endpoint of a branch
description:
  - An endpoint is a Postgres that scales to zero when idle and starts when a client connects. A branch has at most one.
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
  replica:
    description: Name of a read replica of the branch. Without it, the module manages the read-write endpoint.
    type: str
  compute_units:
    description: The endpoint's resource limit. A unit is one processor and 4 GiB of memory.
    type: float
  min_compute_units:
    description: What the endpoint is guaranteed while it runs. Without it, it has no guarantee.
    type: float
  suspend_after_s:
    description: Idle time in seconds after which the endpoint is suspended. 0 means the default, 5 minutes; -1 means never.
    type: int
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
diff:
  description: The endpoint, as C(before) and C(after).
  type: dict
  returned: when the branch exists
"""

ARGUMENTS = ACCESS | {
    "project": {"type": "str", "required": True},
    "branch": {"type": "str", "required": True},
    "replica": {"type": "str"},
    "compute_units": {"type": "float"},
    "min_compute_units": {"type": "float"},
    "suspend_after_s": {"type": "int"},
    "pg_settings": {"type": "dict"},
}


def plan(current: dict[str, Any] | None, params: dict[str, Any]) -> tuple[str, dict[str, Any]] | None:
    """Method and body of the request that is due, or None."""
    if params["state"] == "absent":
        return None if current is None else ("DELETE", {})
    units, settings = params["compute_units"], params["pg_settings"]
    wish = {
        "autoscaling_limit_min_cu": params["min_compute_units"],
        "autoscaling_limit_max_cu": units,
        "suspend_timeout_seconds": params["suspend_after_s"],
        "settings": None if settings is None else {"pg_settings": {name: _text(value) for name, value in settings.items()}},
    }
    change = differences(current or {}, wish)
    if current is None:
        return "POST", (
            {"type": "read_only", "name": params["replica"]} if params["replica"] else {"type": "read_write"}
        ) | change
    return ("PATCH", change) if change else None


def _text(value: Any) -> str:
    return ("on" if value else "off") if isinstance(value, bool) else str(value)


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    if p["replica"] == "":  # that would be taken for the read-write endpoint
        module.fail_json(msg=f"a replica of branch {p['branch']} has an empty name")
    try:
        api = PublicApi(p, check_mode=module.check_mode)
        project = api.project(p["project"])
        branch = one(api.branches(project), p["branch"], "branch") if project else None
        if branch is None and (module.check_mode or p["state"] == "absent"):
            module.exit_json(changed=p["state"] == "present")
        if project is None or branch is None:
            raise NotFound("there is no such branch")
        path = f"/projects/{project['id']}/endpoints"
        endpoints = api.get(f"/projects/{project['id']}/branches/{branch['id']}/endpoints")["endpoints"]
        wanted = {"type": "read_only", "name": p["replica"]} if p["replica"] else {"type": "read_write"}
        current = next((endpoint for endpoint in endpoints if not differences(endpoint, wanted)), None)
        due = plan(current, p)
        answer = None
        if due is not None:
            method, body = due
            body |= {} if current else {"branch_id": branch["id"]}
            answer = api.change(method, path + (f"/{current['id']}" if current else ""), {"endpoint": body} if body else None)
    except (ApiError, NotFound, OSError) as error:
        module.fail_json(msg=f"endpoint of branch {p['branch']} of project {p['project']}: {error}")
    after = {} if p["state"] == "absent" else (current or {}) | (due[1] if due else {})
    host = (answer["endpoint"] if answer else current or {}).get("host")
    module.exit_json(changed=due is not None, host=host, diff={"before": current or {}, "after": after})


if __name__ == "__main__":
    main()
