"""What ``control_plane`` used to offer."""

from typing import Any

from aiohttp import web

from neon_services.compat.adapters.arguments import by_keywords
from neon_services.control_plane.api.catalog import _check_password_access, _stored_password
from neon_services.control_plane.api.restore import RestoreHandlers
from neon_services.control_plane.state.model import ApiKey, Branch, CatalogChange, Role
from neon_services.control_plane.state.rights import Caller
from neon_services.control_plane.state.secrets import PasswordSeal

probed = by_keywords("", "down_s silent_s agent_down_s ports standbys expected clock_ahead_s")


def keep_passwords(branch: Branch) -> None:
    """Let the roles of a draft have today's passwords, and call off the deletions that are due."""
    due = branch.catalog_changes.items()
    branch.catalog_changes = {number: change for number, change in due if change.kind not in ("delete_role", "delete_db")}
    for name in branch.roles:
        branch.note(CatalogChange(kind="role", name=name))


def check_may_log_in(key: ApiKey, name: str, role: Role) -> None:
    _check_password_access(Caller("", key, None, 0), name, role, read_only=key.read_only)


def password_of(key: ApiKey, name: str, role: Role, seal: PasswordSeal) -> str:
    check_may_log_in(key, name, role)
    return _stored_password(name, role, seal)


class BranchHandlers:
    async def restore(self: Any, request: web.Request) -> web.StreamResponse:
        return await RestoreHandlers(self._services, self).restore(request)
