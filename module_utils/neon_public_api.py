"""What the modules for ``/api/v2`` share: how they connect, and how they find objects by the names that people give them.

Invariant: a name means one object. When several have it, nothing is changed and the error says how to name one of them.
"""

import time
from pathlib import Path
from typing import Any

from .neon_http import Api, ApiError

#: Arguments of every module.
ACCESS = {
    "api_url": {"type": "str", "required": True},
    "api_key_file": {"type": "path", "required": True},
    "state": {"type": "str", "choices": ["present", "absent"], "default": "present"},
}
_PAGE = 400
_PATIENCE_S = 120
_OPERATION_S = 7200


class NotFound(Exception):
    """A requested object does not exist. The message names the object."""


class PublicApi:
    """A control plane's ``/api/v2``, also through a proxy. In check mode one that does not run yet has no projects."""

    def __init__(self, params: dict[str, Any], *, check_mode: bool) -> None:
        key_file = Path(params["api_key_file"])
        key = "" if check_mode and not key_file.exists() else key_file.read_text().strip()
        self._api = Api(params["api_url"], timeout_s=_PATIENCE_S, token=key)
        self._check_mode = check_mode

    def project(self, name: str) -> dict[str, Any] | None:
        """Return the project with this name or id. Raises ApiError."""
        found: list[dict[str, Any]] = []
        path = f"/projects?limit={_PAGE}"
        while answer := self._api.listed(path, check_mode=self._check_mode):
            found += answer["projects"]
            if len(answer["projects"]) < _PAGE:
                break
            path = f"/projects?limit={_PAGE}&cursor={answer['pagination']['cursor']}"
        return one(found, name, "project")

    def branches(self, project: dict[str, Any]) -> list[dict[str, Any]]:
        return list(self.get(f"/projects/{project['id']}/branches")["branches"])

    def get(self, path: str) -> Any:
        """GET an object that must exist."""
        return self._api.call_patiently("GET", path, patience_s=_PATIENCE_S)

    def change(self, method: str, path: str, body: Any = None) -> Any:
        """Carry out a change unless this is check mode, and return the answer."""
        return None if self._check_mode else self._api.call_patiently(method, path, body, patience_s=_PATIENCE_S)

    def upgrade(self, branch: dict[str, Any], body: dict[str, Any]) -> None:
        """Carry out a major upgrade and wait for its end, unless this is check mode. Raises ApiError."""
        project = f"/projects/{branch['project_id']}"
        self.wait("upgrade", project, self.change("POST", f"{project}/branches/{branch['id']}/upgrade", body))

    def wait(self, what: str, project: str, answer: dict[str, Any] | None) -> None:
        """Wait for the operations of a change below the path ``project``. Raises ApiError."""
        deadline = time.monotonic() + _OPERATION_S
        for operation in answer["operations"] if answer else ():
            path = f"{project}/operations/{operation['id']}"
            while (found := self.get(path)["operation"])["status"] == "running":
                if time.monotonic() > deadline:
                    raise ApiError(f"the {what} is still running after {_OPERATION_S} s: GET {path} shows its outcome")
                time.sleep(1)
            if found["status"] != "finished":
                raise ApiError(f"the {what} has failed: {found.get('error')}")


def in_place_upgrade(current: dict[str, Any], params: dict[str, Any]) -> dict[str, Any] | None:
    """Return the body of the upgrade that a project or branch needs, or None. Raises ApiError unless it was asked for."""
    wanted = params["pg_version"]
    if wanted is None or wanted == (major := current["pg_version"]):
        return None
    if wanted < major:
        raise ApiError(f"it has Postgres {major}, not {wanted}, and cannot be downgraded: set pg_version: {major}")
    if not params["upgrade"]:
        raise ApiError(f"it has Postgres {major}, not {wanted}: to upgrade it in place, add upgrade: true")
    return {"pg_version": wanted, "finalize": True}


def one(objects: list[dict[str, Any]], name: str, kind: str) -> dict[str, Any] | None:
    """Return the object with this id, or else with this name."""
    found = [item for item in objects if item["id"] == name] or [item for item in objects if item.get("name") == name]
    if len(found) > 1:
        ids = ", ".join(item["id"] for item in found)
        raise ApiError(f"there are {len(found)} objects called {kind} {name}: name one by its id, {ids}")
    return found[0] if found else None


def differences(current: dict[str, Any], wish: dict[str, Any]) -> dict[str, Any]:
    """Return the desired values that differ from the current ones. A value of None is not requested."""
    return {name: value for name, value in wish.items() if value is not None and current.get(name) != value}
