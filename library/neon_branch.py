#!/usr/bin/python
"""Create, update or delete a branch of a project."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import ApiError
from ..module_utils.neon_public_api import ACCESS, NotFound, PublicApi, differences, in_place_upgrade, one

DOCUMENTATION = r"""
module: neon_branch
short_description: Create, update or delete a branch of a project
description:
  - A new branch has its parent's data, current or as of a point in time, without copying them.
  - An existing branch keeps its data, regardless of C(parent) and C(as_of).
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
    description: Whether the branch should exist. Deleting a branch also deletes its endpoint.
    type: str
    choices: [present, absent]
    default: present
  project:
    description: Name or id of the project.
    type: str
    required: true
  name:
    description: Name of the branch.
    type: str
    required: true
  parent:
    description: Name or id of the parent branch. By default the project's default branch.
    type: str
  as_of:
    description:
      - The point in time in the parent's history to branch from; by default now.
      - How long ago (C(90s), C(15m), C(1h), C(2d)), a time (C(2026-12-17T15:00:00Z)) or an LSN (C(0/1A2B3C8)).
    type: str
  schema_only:
    description: Create the branch with its parent's schema and no rows. An existing branch of another kind is an error.
    type: bool
    default: false
  masking_rules:
    description:
      - Create the branch with masked rows. An existing branch that was not made with these rules is an error.
      - Each has C(database_name), C(schema_name), C(table_name) and C(column_name), and one of C(masking_function),
        C(masking_value) and C(keep).
    type: list
    elements: dict
  protected:
    description: Whether the branch is protected against deletion.
    type: bool
  pg_version:
    description: Postgres major. A new branch with a newer major than its parent is an upgraded copy, and gets an endpoint.
    type: int
  upgrade:
    description: Upgrade an existing branch in place if its major is older than O(pg_version). Otherwise that is an error.
    type: bool
    default: false
"""

EXAMPLES = r"""
- name: Create a branch of main as it was an hour ago
  neon_services.cluster.neon_branch:
    api_url: https://api.db.example.org/api/v2
    api_key_file: /etc/neon/ansible-api.key
    project: shop
    name: dev
    parent: main
    as_of: 1h

- name: Delete it
  neon_services.cluster.neon_branch:
    api_url: https://api.db.example.org/api/v2
    api_key_file: /etc/neon/ansible-api.key
    project: shop
    name: dev
    state: absent
"""

RETURN = r"""
diff:
  description: The branch, as C(before) and C(after).
  type: dict
  returned: when the project exists
"""

ARGUMENTS = ACCESS | {
    "project": {"type": "str", "required": True},
    "name": {"type": "str", "required": True},
    "parent": {"type": "str"},
    "as_of": {"type": "str"},
    "schema_only": {"type": "bool", "default": False},
    "masking_rules": {"type": "list", "elements": "dict"},
    "protected": {"type": "bool"},
    "pg_version": {"type": "int"},
    "upgrade": {"type": "bool", "default": False},
}
_UNITS = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days"}


def point(as_of: str | None, now: datetime) -> dict[str, str]:
    """Return the fields of the request that say where a new branch begins."""
    if as_of is None:
        return {}
    if re.fullmatch(r"[0-9A-Fa-f]{1,8}/[0-9A-Fa-f]{1,8}", as_of):
        return {"parent_lsn": as_of}
    if ago := re.fullmatch(r"(\d+)([smhd])", as_of):
        as_of = (now - timedelta(**{_UNITS[ago[2]]: int(ago[1])})).strftime("%Y-%m-%dT%H:%M:%SZ")
    return {"parent_timestamp": as_of}


def plan(
    branches: list[dict[str, Any]], params: dict[str, Any], now: datetime
) -> tuple[str, dict[str, Any] | None, dict[str, Any]] | None:
    """Return the method, the existing branch and the body of the request that is due, or None. Raises NotFound."""
    current = one(branches, params["name"], "branch")
    if params["state"] == "absent":
        return None if current is None else ("DELETE", current, {})
    wish = {"protected": params["protected"]}
    if current is not None:
        change = differences(current, wish)
        return ("PATCH", current, change) if change else None
    new = {"name": params["name"]} | point(params["as_of"], now) | differences({}, wish)
    if params["parent"] is not None:
        parent = one(branches, params["parent"], "branch")
        if parent is None:
            raise NotFound(f"its parent {params['parent']} does not exist")
        new["parent_id"] = parent["id"]
    return "POST", None, new


def plan_upgrade(branches: list[dict[str, Any]], params: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]] | None:
    """Return the source branch and the body of the major upgrade that is due, or None. Raises ApiError."""
    major = params["pg_version"]
    if major is None or params["state"] == "absent":
        return None
    if current := one(branches, params["name"], "branch"):
        body = in_place_upgrade(current, params)
        return (current, body) if body else None
    parent = one(branches, params["parent"] or next(branch["id"] for branch in branches if branch["default"]), "branch")
    if parent is None or parent["pg_version"] == major:  # ``plan`` reports a missing parent
        return None
    if params["as_of"] is not None:
        raise ApiError("as_of needs the parent's pg_version: create a branch with as_of alone, and upgrade that")
    if major < parent["pg_version"]:
        raise ApiError(f"its parent has Postgres {parent['pg_version']}: set pg_version to that or a newer major")
    return parent, {"pg_version": major, "name": params["name"]}


def is_copy(params: dict[str, Any]) -> bool:
    """Return whether the branch is to be schema-only or masked."""
    return params["state"] == "present" and (params["schema_only"] or params["masking_rules"] is not None)


def check_copy(api: PublicApi, branches: list[dict[str, Any]], params: dict[str, Any]) -> None:
    """Raise ApiError if the branch has, or would get, data that it was meant not to have."""
    current, rules = one(branches, params["name"], "branch"), params["masking_rules"]
    if params["schema_only"] and rules is not None:
        raise ApiError("a schema-only branch has no rows to mask: remove schema_only or masking_rules")
    if current is None:
        if plan_upgrade(branches, params):
            raise ApiError("a schema-only or masked branch begins with its parent's pg_version: create it, then upgrade it")
        return
    path = f"/projects/{current['project_id']}/branches/{current['id']}/masking_rules"
    used = api.get(path)["masking_rules"] if current.get("masked") else None
    if current["init_source"] != "schema-only" or _comparable(used) != _comparable(rules):
        raise ApiError("it exists with other data than schema_only or masking_rules ask for: delete it, or use another name")


def _comparable(rules: list[dict[str, Any]] | None) -> list[list[tuple[str, str]]] | None:
    if rules is None:
        return None
    return sorted(sorted((name, str(value)) for name, value in rule.items() if value not in (None, False)) for rule in rules)


def create_copy(api: PublicApi, project: str, branch: dict[str, Any], rules: list[dict[str, Any]] | None) -> None:
    """Create a schema-only or masked branch below the path ``project``, and wait until it is complete. Raises ApiError."""
    if rules is None:
        answer = api.change("POST", f"{project}/branches", {"branch": branch | {"init_source": "schema-only"}})
    else:
        answer = api.change(
            "POST", f"{project}/branch_anonymized", {"branch_create": {"branch": branch}, "masking_rules": rules}
        )
    api.wait("copy", project, answer)


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    try:
        api = PublicApi(p, check_mode=module.check_mode)
        project = api.project(p["project"])
        if project is None and (module.check_mode or p["state"] == "absent"):
            module.exit_json(changed=p["state"] == "present")
        if project is None:
            raise NotFound(f"project {p['project']} does not exist")
        branches = api.branches(project)
        if is_copy(p):
            check_copy(api, branches, p)
        if upgrade := plan_upgrade(branches, p):
            api.upgrade(*upgrade)
            branches = api.branches(project)
        due = plan(branches, p, datetime.now(UTC))
        if due is not None and due[0] == "POST" and is_copy(p):
            create_copy(api, f"/projects/{project['id']}", due[2], p["masking_rules"])
        elif due is not None:
            method, current, body = due
            path = f"/projects/{project['id']}/branches" + (f"/{current['id']}" if current else "")
            api.change(method, path, {"branch": body} if body else None)
    except (ApiError, NotFound, OSError) as error:
        module.fail_json(msg=f"branch {p['name']} of project {p['project']}: {error}")
    before, after = ({}, {}) if due is None else (due[1] or {}, due[2])
    if upgrade:
        before, after = before | {"pg_version": upgrade[0]["pg_version"]}, after | {"pg_version": p["pg_version"]}
    module.exit_json(changed=bool(due or upgrade), diff={"before": before, "after": before | after if after else {}})


if __name__ == "__main__":
    main()
