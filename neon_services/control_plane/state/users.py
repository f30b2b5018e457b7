"""Adds users and sessions to a draft of the state, and removes them. Pure."""

import uuid
from dataclasses import dataclass

from neon_services.control_plane.state.model import Refused, State
from neon_services.control_plane.state.people import ApiKey, User
from neon_services.control_plane.state.rights import grantee

USERS_MAX = 5000
SESSIONS_MAX = 50  #: for each key or user


@dataclass(frozen=True, slots=True)
class Identity:
    """A person's identity, as the OIDC provider has reported it."""

    issuer: str
    subject: str
    name: str
    email: str
    groups: list[str]

    @property
    def user_id(self) -> str:
        """Derive the user's ID from the issuer and subject. An email address can pass to another person, so it is left out."""
        return str(uuid.uuid5(uuid.uuid5(uuid.NAMESPACE_URL, self.issuer), self.subject))


def note_sign_in(state: State, identity: Identity, now: float, until: float, *, in_admin_group: bool) -> None:
    """Create or update a user. Raises Refused."""
    if identity.user_id not in state.users and len(state.users) >= USERS_MAX:
        raise Refused(403, f"the limit of {USERS_MAX} users is reached: ask an administrator to remove former ones")
    user = state.users.setdefault(identity.user_id, User(identity.issuer, identity.subject, now))
    user.name, user.email, user.groups = identity.name, identity.email, identity.groups
    user.signed_in_at, user.groups_until, user.in_admin_group = now, until, in_admin_group


def add_session(holder: ApiKey | User, digest: str, now: float, until: float) -> None:
    """Add a session. Expired sessions are dropped, and beyond the limit those that would expire first."""
    live = sorted((item for item in holder.sessions.items() if item[1] > now), key=lambda item: -item[1])
    holder.sessions = dict(live[: SESSIONS_MAX - 1]) | {digest: until}


def remove_user(state: State, user_id: str) -> None:
    """Remove a user, and everything that would give the person rights again after another sign-in."""
    del state.users[user_id]
    name = grantee(user_id=user_id)
    for project_id in [i for i, project in state.peek() if name in project.grants]:
        del state.projects[project_id].grants[name]
    for key_id in [i for i, key in dict.items(state.narrow_keys) if key.user == user_id]:
        del state.narrow_keys[key_id]
