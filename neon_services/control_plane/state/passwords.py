"""Which passwords the roles have when a branch gets data of another branch or time.

Invariants: passwords are not restored. A role has the password that it has today on the branch itself, else on the source,
if the project shares passwords, else a new one. No branch has the password of another branch that is protected.

A new password costs a hash and a record. So only a few roles get theirs at once, and the others when a client asks for it.
"""

import time
from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from neon_services.control_plane.state.catalogs import SYSTEM_ROLES
from neon_services.control_plane.state.model import Branch, Project, Refused, Role, Takeover
from neon_services.control_plane.state.secrets import PasswordSeal, fits_verifier, new_password, scram_verifier
from neon_services.protocols.catalogs import UNASSIGNED, VERIFIERS_MAX, Arrival
from neon_services.protocols.personal_logins import is_personal

Roles = Mapping[str, Role]
ASSIGNED_AT_ONCE = 20


def with_new_password(name: str, role: Role, seal: PasswordSeal, password: str = "") -> tuple[Role, str]:
    """Return the role with the given password or else a random one, and that password."""
    password = password or new_password()
    sealed = seal.seal(password, name)
    return replace(role, verifier=scram_verifier(password), password=sealed, updated_at=time.time(), expired=False), password


def known_password(name: str, role: Role, seal: PasswordSeal) -> str | None:
    """Return the stored password, if it logs in: SQL may have changed it since."""
    if not role.password or role.no_login or role.expired:
        return None
    password = seal.open(role.password, name)
    return password if fits_verifier(password, name, role.verifier) else None


def choose_passwords(
    copied: Roles,
    own: Roles,
    source: Roles,
    seal: PasswordSeal,
    *,
    protected: bool,
    shares: bool = False,
    deleted: Collection[str] = (),
) -> dict[str, Role]:
    """Return the ``copied`` roles with their passwords from now on. Hashes take milliseconds, so call this in a thread.

    ``own`` and ``source`` are the roles of today on the two branches; ``deleted`` are those that this one may once have had.
    With ``shares``, a role that is new to this branch takes the password that it has on the source.
    """
    chosen, new = {}, []
    for name, role in copied.items():
        mine, theirs = own.get(name), source.get(name)
        if mine is None and shares and not protected and name not in deleted:
            mine = theirs
        elif protected and mine is not None and theirs is not None and _same_password(name, mine, theirs, seal):
            mine = None
        if mine is not None and (mine.expired > role.expired or mine.no_login > role.no_login):
            mine = None  # the copy would let a password in that is locked out today
        if mine is not None:
            chosen[name] = replace(role, verifier=mine.verifier, password=mine.password)
        elif role.verifier and name not in SYSTEM_ROLES and not is_personal(name):
            chosen[name] = replace(role, verifier=UNASSIGNED, password="")
            new.append(name)
        else:
            chosen[name] = replace(role, verifier="", password="")
    for name in sorted(new, key=lambda name: not copied[name].password)[:ASSIGNED_AT_ONCE]:  # those of the API come first
        chosen[name] = with_new_password(name, copied[name], seal)[0]
    return chosen


def _same_password(name: str, one: Role, other: Role, seal: PasswordSeal) -> bool:
    if one.verifier == other.verifier:
        return one.verifier not in ("", UNASSIGNED)
    password = known_password(name, other, seal)
    return password is not None and fits_verifier(password, name, one.verifier)


def take_over(
    branch: Branch, passwords: Roles | None, arrival: Arrival = "import", own_timelines: Sequence[str] = ()
) -> Takeover:
    """Let the next compute of a branch in a draft detach it, and give its roles these passwords. Raises Refused."""
    takeover = Takeover(branch.next_number(), arrival=arrival, own_timelines=list(own_timelines))
    if passwords is not None:
        takeover.verifiers = {name: role.verifier for name, role in passwords.items() if role.verifier not in ("", UNASSIGNED)}
        takeover.other_verifiers = UNASSIGNED if any(role.verifier == UNASSIGNED for role in passwords.values()) else ""
        if len(takeover.verifiers) > VERIFIERS_MAX:
            raise Refused(422, f"at most {VERIFIERS_MAX} roles can keep their passwords: create a new branch instead")
        due = {change.name for change in branch.catalog_changes.values()}
        branch.roles = {name: role for name, role in passwords.items() if role.password or name in due}
    elif branch.takeover is not None:
        takeover.verifiers, takeover.other_verifiers = branch.takeover.verifiers, branch.takeover.other_verifiers
    branch.takeover, branch.handover = takeover, None  # the arrival decides again whether the branch acts
    return takeover


def set_aside(project: Project, branch: Branch) -> None:
    """Turn the state that a restore or upgrade has replaced into a copy, in a draft. The other branch goes on in its place."""
    if project.shares_passwords and not branch.protected:
        take_over(branch, None, "copy")
    else:
        roles = {name: replace(role, verifier=role.verifier and UNASSIGNED, password="") for name, role in branch.roles.items()}
        take_over(branch, roles, "copy").other_verifiers = UNASSIGNED


def recorded_roles(branch: Branch) -> dict[str, Role]:
    """Return the roles whose passwords the API has set on the branch, or is about to set."""
    return branch.roles | {change.name: change.role for change in branch.catalog_changes.values() if change.role is not None}


def recorded_verifiers(branch: Branch) -> dict[str, str]:
    """Return the recorded roles' verifiers, which change when the API sets a password of the branch."""
    return {name: role.verifier for name, role in recorded_roles(branch).items()}
