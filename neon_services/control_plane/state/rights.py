"""What a caller of the API may do. Pure.

Invariant: rights are computed from the state for each request, so a credential never has more than its owner has now.
"""

from dataclasses import dataclass
from typing import get_args

from neon_services.control_plane.state.model import Branch, Project, Refused, State
from neon_services.control_plane.state.people import ApiKey, Level, User

_RANKS: dict[str, int] = {level: rank for rank, level in enumerate(get_args(Level))}


def covers(level: str, needed: str) -> bool:
    return _RANKS[level] >= _RANKS[needed]


def grantee(*, user_id: str = "", group: str = "") -> str:
    """Return the key of a user or a group in ``Project.grants``."""
    return f"user:{user_id}" if user_id else f"group:{group}"


@dataclass(frozen=True, slots=True)
class Caller:
    """A key, a signed-in user, or both for a personal key."""

    id: str  #: the key's ID if there is a key, and otherwise the user's
    key: ApiKey | None
    user: User | None
    now: float

    @property
    def user_id(self) -> str:
        return self.id if self.key is None else self.key.user

    @property
    def name(self) -> str:
        """Return the name of the caller's user, or else that of its key."""
        return self.user.label if self.user else self.key.name if self.key else ""

    @property
    def branch(self) -> str:
        """Return the branch that the caller is limited to, or ""."""
        return self.key.branch if self.key else ""

    @property
    def is_admin(self) -> bool:
        return self.level_in("", None) == "admin"

    @property
    def may_delegate(self) -> bool:
        """Return whether the caller may create keys and grant roles, which could escape the limits of a key."""
        return self.key is None or not (self.key.is_narrow or self.key.project or self.key.read_only)

    def __str__(self) -> str:
        return f"the API key {self.key.name!r}" if self.key else f"user {self.name}"

    def level_in(self, project_id: str, project: Project | None) -> Level:
        """Return the caller's role in a project, or in the cluster if there is no project."""
        levels = [self._level_of_key(self.key, project_id)] if self.key else []
        levels += [self._level_of_user(self.user, project)] if self.user else []
        return min(levels, key=_RANKS.__getitem__)

    @staticmethod
    def _level_of_key(key: ApiKey, project_id: str) -> Level:
        if key.project not in ("", project_id) or (key.role and not project_id):
            return "member"
        return key.role or ("owner" if key.project else "admin")

    def _level_of_user(self, user: User, project: Project | None) -> Level:
        has_groups = user.groups_until > self.now
        if user.is_admin or (user.in_admin_group and has_groups):
            return "admin"
        names = [grantee(user_id=self.user_id), *(grantee(group=group) for group in user.groups if has_groups)]
        granted: list[Level] = [project.grants[name] for name in names if project and name in project.grants]
        return max(granted, key=_RANKS.__getitem__, default="member")

    def require(self, needed: str, project_id: str, project: Project | None, action: str = "this request") -> None:
        """Raise Refused unless the caller has at least the needed role."""
        level = self.level_in(project_id, project)
        if covers(level, needed):
            return
        if needed == "admin":
            message = f"{action} needs a cluster administrator, and {self} is not one"
        else:
            has = "no role" if level == "member" else f"the role {level}"
            message = f"{action} needs the role {needed}, and {self} has {has} in project {project_id}"
        if self.key and self.user and self.user.groups and self.user.groups_until <= self.now:
            message += f": the groups of {self.name} have expired, so sign in again"
        raise Refused(403, message)

    def sees(self, project: Project, branch_id: str) -> bool:
        """Return whether a branch or snapshot is within the branch that the caller is limited to."""
        seen = set()
        while self.branch and branch_id != self.branch:
            branch = find_branch(project, branch_id)
            if branch is None or branch_id in seen:
                return False
            seen.add(branch_id)
            branch_id = _source_of(project, branch)
        return True

    def require_sight(self, project: Project, branch_id: str) -> None:
        """Raise Refused if the caller's key is limited to other branches."""
        if not self.sees(project, branch_id):
            raise Refused(403, f"{self} is for branch {self.branch} and its descendants only")

    def require_use(self, project_id: str, project: Project, branch_id: str, *, may_be_masked: bool = False) -> None:
        """Raise Refused unless the caller may read and change a branch or snapshot. The handler reports a missing one.

        ``may_be_masked``: the request gets no more than a copy under the approved masking rules would have.
        """
        self.require("developer", project_id, project)
        self.require_sight(project, branch_id)
        branch = find_branch(project, branch_id)
        if branch is None or not is_restricted(project, branch_id) or covers(self.level_in(project_id, project), "owner"):
            return
        if may_be_masked and branch.approved_rules is not None:
            return
        state = "is protected" if branch.protected else "has the data of a protected branch"
        raise Refused(
            403, f"{branch.name} {state}, so only an owner may use it: ask an owner to approve masking rules, or for a branch"
        )


def caller_of(state: State, caller_id: str, now: float) -> Caller | None:
    """Return the caller with this ID, or None if the key is revoked or has expired, or the user is removed."""
    key = state.api_keys.get(caller_id) or state.narrow_keys.get(caller_id)
    user = state.users.get(caller_id if key is None else key.user)
    if user is None and (key is None or key.user):
        return None
    return None if key and 0 < key.expires_at <= now else Caller(caller_id, key, user, now)


def all_keys(state: State) -> dict[str, ApiKey]:
    """Return the API keys of both tables, for reading only."""
    return dict([*dict.items(state.api_keys), *dict.items(state.narrow_keys)])


def table_of(state: State, key_id: str) -> dict[str, ApiKey]:
    """Return the table that has this key, if any has."""
    return state.narrow_keys if key_id in state.narrow_keys else state.api_keys


def find_branch(project: Project, branch_id: str) -> Branch | None:
    """Find a branch, a snapshot, or a deleted branch that can be recovered."""
    deleted = project.deleted_branches.get(branch_id)
    return deleted.branch if deleted else project.branches.get(branch_id) or project.snapshots.get(branch_id)


def is_restricted(project: Project, branch_id: str) -> bool:
    """Return whether only owners may use a branch or snapshot."""
    branch = find_branch(project, branch_id)
    if branch is None:
        return False
    return branch.protected or branch.owners_only or (branch_id in project.snapshots and is_restricted(project, branch.parent))


def derive(project: Project, copy: Branch, source_id: str) -> None:
    """Record in a draft that a new branch or snapshot has the data of this one, so that copying widens no access."""
    copy.source, copy.owners_only, copy.approved_rules = source_id, is_restricted(project, source_id), None
    copy.approved_columns, copy.refresh_interval_s, copy.refresh_at, copy.refresh_error = "", 0, 0, ""
    if source_id in project.snapshots:  # which may be deleted before the copy
        copy.source = project.snapshots[source_id].parent


def _source_of(project: Project, branch: Branch) -> str:
    """Return the branch that this one was copied from.

    Earlier releases recorded only the parent, and their restores made the kept branch the parent of the older one.
    """
    parent = project.branches.get(branch.parent)
    return branch.source or (branch.parent if parent and parent.created_at <= branch.created_at else "")
