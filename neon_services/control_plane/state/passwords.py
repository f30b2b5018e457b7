"""Which passwords the roles have when a branch gets data of another branch or time.

Invariants: passwords are not restored. A role has the password that it has today on the branch itself, else on the source,
else a new one. No branch has the password of another branch that is protected.
"""

import time
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from neon_services.control_plane.state.catalogs import SYSTEM_ROLES
from neon_services.control_plane.state.model import Branch, Role, Takeover
from neon_services.control_plane.state.secrets import PasswordSeal, fits_verifier, new_password, scram_verifier
from neon_services.protocols.personal_logins import is_personal

Roles = Mapping[str, Role]


def with_new_password(name: str, role: Role, seal: PasswordSeal, password: str = "") -> tuple[Role, str]:
    """The role with the given password or else a random one, and that password."""
    password = password or new_password()
    sealed = seal.seal(password, name)
    return replace(role, verifier=scram_verifier(password), password=sealed, updated_at=time.time(), expired=False), password


def known_password(name: str, role: Role, seal: PasswordSeal) -> str | None:
    """The stored password, if it logs in: SQL may have changed it since."""
    if not role.password or role.no_login or role.expired:
        return None
    password = seal.open(role.password, name)
    return password if fits_verifier(password, name, role.verifier) else None


def choose_passwords(
    copied: Roles, own: Roles, source: Roles, seal: PasswordSeal, *, protected: bool, deleted: Collection[str] = ()
) -> dict[str, Role]:
    """The ``copied`` roles with their passwords from now on. A new password takes milliseconds: call this in a thread.

    ``own`` and ``source`` are the roles of today on the two branches; ``deleted`` are those that this one may once have had.
    """
    chosen = {}
    for name, role in copied.items():
        mine, theirs = own.get(name), source.get(name)
        if mine is None and not protected and name not in deleted:
            mine = theirs
        elif protected and mine is not None and theirs is not None and _same_password(name, mine, theirs, seal):
            mine = None
        if mine is not None and (mine.expired > role.expired or mine.no_login > role.no_login):
            mine = None  # the copy would let a password in that is locked out today
        if mine is not None:
            chosen[name] = replace(role, verifier=mine.verifier, password=mine.password)
        elif role.verifier and name not in SYSTEM_ROLES and not is_personal(name):
            chosen[name] = with_new_password(name, role, seal)[0]
        else:
            chosen[name] = replace(role, verifier="", password="")
    return chosen


def _same_password(name: str, one: Role, other: Role, seal: PasswordSeal) -> bool:
    if one.verifier == other.verifier:
        return bool(one.verifier)
    password = known_password(name, other, seal)
    return password is not None and fits_verifier(password, name, one.verifier)


def take_over(branch: Branch, passwords: Roles | None) -> None:
    """Let the next compute of a branch in a draft detach it, and give its roles these passwords."""
    if passwords is None:
        verifiers = branch.takeover.verifiers if branch.takeover else None
    else:
        verifiers = {name: role.verifier for name, role in passwords.items() if role.verifier}
        due = {change.name for change in branch.catalog_changes.values()}
        branch.roles = {name: role for name, role in passwords.items() if role.password or name in due}
    branch.takeover = Takeover(branch.next_number(), verifiers)


def recorded_verifiers(branch: Branch) -> dict[str, str]:
    """Changes when the API sets a password of the branch."""
    due = {change.name: change.role for change in branch.catalog_changes.values() if change.role is not None}
    return {name: role.verifier for name, role in (branch.roles | due).items()}
