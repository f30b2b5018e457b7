#!/usr/bin/python
"""Say how to connect to the default branch of a project, password included."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any
from urllib.parse import unquote, urlencode, urlsplit

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_http import ApiError
from ..module_utils.neon_public_api import ACCESS, NotFound, PublicApi

DOCUMENTATION = r"""
module: neon_connection
short_description: Get the connection details of a project's default branch, including the password
description:
  - Use it with C(no_log).
options:
  api_url:
    description: URL of the API, such as https://api.db.example.org/api/v2.
    type: str
    required: true
  api_key_file:
    description: File with an API key, on the host where this module runs.
    type: path
    required: true
  project:
    description: Name or id of the project.
    type: str
    required: true
"""

EXAMPLES = r"""
- name: Get the connection string of a project
  neon_services.cluster.neon_connection:
    api_url: https://api.db.example.org/api/v2
    api_key_file: /etc/neon/ansible-api.key
    project: shop
  register: shop
  no_log: true
"""

RETURN = r"""
uri:
  description: The connection string, with the password.
  type: str
  returned: success
host:
  description: The endpoint's DNS name.
  type: str
  returned: success
port:
  description: The proxy's port.
  type: int
  returned: success
user:
  description: The owner of the database or, if its password is not stored, the first role whose password is stored.
  type: str
  returned: success
password:
  description: That role's password.
  type: str
  returned: success
database:
  description: The first database of the default branch.
  type: str
  returned: success
"""

ARGUMENTS = {name: ACCESS[name] for name in ("api_url", "api_key_file")} | {"project": {"type": "str", "required": True}}


def parts(uri: str) -> dict[str, str | int]:
    """Return the parts of a connection string."""
    split = urlsplit(uri)
    return {
        "host": split.hostname or "",
        "port": split.port or 5432,
        "user": unquote(split.username or ""),
        "password": unquote(split.password or ""),
        "database": unquote(split.path[1:]),
    }


def connection_uri(api: PublicApi, project_path: str, branch: dict[str, Any]) -> str:
    """Return a connection string for the first database of a branch. Raises ApiError or NotFound."""
    branch_path = f"{project_path}/branches/{branch['id']}"
    databases = api.get(f"{branch_path}/databases")["databases"]
    if not databases:
        raise NotFound(f"its branch {branch['name']} has no database")
    logins = [role["name"] for role in api.get(f"{branch_path}/roles")["roles"] if role["authentication_method"] != "no_login"]
    refusals = []
    for role in dict.fromkeys([databases[0]["owner_name"], *logins]):
        query = urlencode({"branch_id": branch["id"], "database_name": databases[0]["name"], "role_name": role})
        try:
            uri: str = api.get(f"{project_path}/connection_uri?{query}")["uri"]
        except ApiError as error:
            # The cluster does not know the password of an imported role, or one that SQL has set.
            if error.status != HTTPStatus.PRECONDITION_FAILED:
                raise
            refusals.append(error)
        else:
            return uri
    raise refusals[0]


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    name = module.params["project"]
    try:
        api = PublicApi(module.params, check_mode=False)
        project = api.project(name)
        if project is None:
            raise NotFound("it does not exist")
        branch = next(branch for branch in api.branches(project) if branch["default"])
        uri = connection_uri(api, f"/projects/{project['id']}", branch)
    except (ApiError, NotFound, OSError) as error:
        module.fail_json(msg=f"project {name}: {error}")
    module.exit_json(changed=False, uri=uri, **parts(uri))


if __name__ == "__main__":
    main()
