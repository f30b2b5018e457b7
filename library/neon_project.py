#!/usr/bin/python
"""Create, update or delete a project."""

from __future__ import annotations

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import ApiError
from ..module_utils.neon_public_api import ACCESS, PublicApi, differences, in_place_upgrade

DOCUMENTATION = r"""
module: neon_project
short_description: Create, update or delete a project
description:
  - A new project has a branch with a database, a role that owns it, and an endpoint.
  - C(state=absent) deletes a project with everything in it.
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
    description: Whether the project should exist.
    type: str
    choices: [present, absent]
    default: present
  name:
    description: Name of the project, or its id.
    type: str
    required: true
  pg_version:
    description: Postgres major of the default branch. For a new project, by default the newest that compute hosts have.
    type: int
  upgrade:
    description: Upgrade the default branch in place if its major is older than O(pg_version). Otherwise that is an error.
    type: bool
    default: false
  branch:
    description: Name of the first branch of a new project.
    type: str
    default: main
  database:
    description: Name of the first database of a new project. The role C(DATABASE_owner) owns it.
    type: str
    default: neondb
  history_retention_s:
    description: History retention for point-in-time reads and branches, in seconds.
    type: int
  allowed_ips:
    description: Addresses and networks from which clients may connect. Empty allows all.
    type: list
    elements: str
"""

EXAMPLES = r"""
- name: Create a project with a week of history
  neon_services.cluster.neon_project:
    api_url: https://api.db.example.org/api/v2
    api_key_file: /etc/neon/ansible-api.key
    name: shop
    database: orders
    history_retention_s: 604800
    allowed_ips: [192.0.2.0/24]
"""

RETURN = r"""
id:
  description: The project's ID.
  type: str
  returned: success
diff:
  description: The project, as C(before) and C(after).
  type: dict
  returned: success
"""

ARGUMENTS = ACCESS | {
    "name": {"type": "str", "required": True},
    "pg_version": {"type": "int"},
    "upgrade": {"type": "bool", "default": False},
    "branch": {"type": "str", "default": "main"},
    "database": {"type": "str", "default": "neondb"},
    "history_retention_s": {"type": "int"},
    "allowed_ips": {"type": "list", "elements": "str"},
}


def plan(current: dict[str, Any] | None, params: dict[str, Any]) -> tuple[str, dict[str, Any]] | None:
    """Return the method and body of the request that is due, or None."""
    if params["state"] == "absent":
        return None if current is None else ("DELETE", {})
    major, allowed = params["pg_version"], params["allowed_ips"]
    wish = {"history_retention_seconds": params["history_retention_s"]}
    if current is None:
        new = {"name": params["name"], "branch": {"name": params["branch"], "database_name": params["database"]}}
        new |= differences({}, wish | {"pg_version": major})
        return "POST", new | ({"settings": {"allowed_ips": {"ips": allowed}}} if allowed else {})
    change = differences(current, wish)
    if allowed is not None and allowed != current["settings"].get("allowed_ips", {}).get("ips", []):
        change["settings"] = {"allowed_ips": {"ips": allowed}}
    return ("PATCH", change) if change else None


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    name = module.params["name"]
    try:
        api = PublicApi(module.params, check_mode=module.check_mode)
        current = api.project(name)
        due = plan(current, module.params)
        answer = None
        upgrade = in_place_upgrade(current, module.params) if current and module.params["state"] == "present" else None
        if upgrade:
            api.upgrade(next(branch for branch in api.branches(current) if branch["default"]), upgrade)
        if due is not None:
            path = "/projects" if current is None else f"/projects/{current['id']}"
            answer = api.change(due[0], path, {"project": due[1]} if due[1] else None)
    except (ApiError, OSError) as error:
        module.fail_json(msg=f"project {name}: {error}")
    after = {} if module.params["state"] == "absent" else (current or {}) | (due[1] if due else {})
    after |= {"pg_version": upgrade["pg_version"]} if upgrade else {}
    project_id = (answer["project"] if answer else current or {}).get("id")
    module.exit_json(changed=bool(due or upgrade), id=project_id, diff={"before": current or {}, "after": after})


if __name__ == "__main__":
    main()
