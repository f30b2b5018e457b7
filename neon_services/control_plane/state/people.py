"""The part of the state that says who may use the API: keys, users, and their personal database logins."""

from typing import Literal

import msgspec

ProjectRole = Literal["viewer", "developer", "owner"]
#: The levels, in ascending order. A member is any caller that has authenticated; an admin administers the cluster.
Level = Literal["member", "viewer", "developer", "owner", "admin"]


class ApiKey(msgspec.Struct, omit_defaults=True):
    """A key of ``/api/v2``, of which only the hash is kept."""

    name: str
    sha256: str
    created_at: float
    project: str = ""  # "": all projects
    read_only: bool = False
    sessions: dict[str, float] = {}  # of the console: the expiry, by hash
    role: ProjectRole | None = None  # None: owner of its project, or admin
    expires_at: float = 0
    branch: str = ""  # it opens only this branch and its descendants
    user: str = ""  # of a personal key, which never has more rights than that user
    created_by: str = ""
    last_used_at: float = 0

    @property
    def is_narrow(self) -> bool:
        """Return whether the key has a limit that releases before 0.4.0 would ignore."""
        return bool(self.role or self.expires_at or self.branch or self.user)


class User(msgspec.Struct, omit_defaults=True):
    """A person who has signed in. The provider owns all but ``is_admin`` and ``sessions``."""

    issuer: str
    subject: str
    created_at: float
    signed_in_at: float = 0
    name: str = ""
    email: str = ""
    groups: list[str] = []
    in_admin_group: bool = False
    groups_until: float = 0  # the provider does not tell us when a user leaves a group
    is_admin: bool = False
    sessions: dict[str, float] = {}  # of the console and the CLI: the expiry, by hash

    @property
    def label(self) -> str:
        return self.email or self.name or self.subject


class PersonalLogin(msgspec.Struct, omit_defaults=True):
    """A Postgres role that may log in to one branch for a short time."""

    project: str
    branch: str
    name: str
    holder: str  # the ID of the user or key that asked for it
    until: int


class LoginChange(msgspec.Struct, omit_defaults=True):
    """The change that a compute must apply to the role of a personal login."""

    verifier: str
    member_of: str
    until: int
