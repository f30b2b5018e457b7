"""Roles and databases between the services: what a pageserver reads from the catalogs, and what a compute changes there."""

from typing import Literal

import msgspec

#: Members of these roles can use the compute host's files or programs, as a superuser can.
HOST_ROLES = ("pg_execute_server_program", "pg_read_server_files", "pg_write_server_files")
#: A name has the encoding of the database from which it was created. This stands for bytes that are not UTF-8.
NOT_UTF8 = "\ufffd"
#: The verifier of a role that gets its own password on a copy when a client first asks the API for it. No password fits it.
UNASSIGNED = f"SCRAM-SHA-256$4096:unassignedOnThisBranchAA${'A' * 43}=:{'A' * 43}="
#: A specification has the verifiers that a restore keeps, so it can be large.
SPEC_MAX_BYTES, VERIFIERS_MAX = 64 << 20, 200_000
#: How data came to a branch. An ``import`` pauses scheduled jobs. A ``copy`` also disconnects foreign servers and publishers.
#: A ``move`` continues the data's own work, and resumes the jobs that a copy has paused.
Arrival = Literal["import", "copy", "move"]


class StoredRole(msgspec.Struct, frozen=True, gc=False):
    """A row of pg_authid."""

    name: str
    verifier: str  #: "": no password
    can_login: bool
    superuser: bool
    reaches_host: bool  #: the role is a superuser or one of ``HOST_ROLES``, or a member of one
    valid_until: float | None  #: when the password expires, in seconds since 1970


class StoredDatabase(msgspec.Struct, frozen=True):
    """A row of pg_database."""

    oid: int
    name: str
    owner: str


class StoredCatalog(msgspec.Struct, frozen=True):
    """The roles and databases that are committed at one LSN, ordered by oid."""

    roles: list[StoredRole]
    databases: list[StoredDatabase]

    def with_passwords_of(self, names: set[str]) -> "StoredCatalog":
        """Return the catalog in which no other role has a password."""
        roles = [role if role.name in names else msgspec.structs.replace(role, verifier="") for role in self.roles]
        return StoredCatalog(roles, self.databases)


Action = Literal[
    "create_role",
    "set_password",
    "delete_role",
    "create_database",
    "alter_database",
    "delete_database",
    "take_over",
    "start_acting",
    "stop_acting",
    "personal_login",
]


class Change(msgspec.Struct, frozen=True, omit_defaults=True):
    """An item of ``spec.catalog_changes``. A compute applies each id once, however often it is sent.

    ``take_over`` disables subscriptions, and does what ``arrival`` says. With ``verifiers`` it also gives those roles these
    passwords, and replaces all other passwords by ``verifier``. No client connects before it is done.

    ``stop_acting`` pauses the scheduled jobs and disconnects the foreign servers, and ``start_acting`` undoes that, also for a
    copy. Neither changes anything else, so the compute serves meanwhile.
    """

    id: int  #: later changes have higher ones
    action: Action
    name: str = ""
    new_name: str = ""
    owner: str = ""
    verifier: str = ""
    no_login: bool = False
    superuser: bool = False
    may_reach_host: bool = False  #: the caller is allowed to have a role that reaches the compute host
    lenient: bool = False  #: creating what exists alters it
    verifiers: dict[str, str] | None = None
    arrival: Arrival = "import"
    own_timelines: list[str] = []  #: data that were taken over on one of these are no copy, because the branch had them before
    other_timelines: list[str] = []  #: a branch that begins to act leaves the jobs and servers of these to their branches
    until: int = 0  #: the expiry of a personal login, which acts as the role ``owner``


class Outcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of a catalog change. A refused change has changed nothing."""

    status: int = 200  #: an HTTP status
    message: str = ""
    lsn: str = ""  #: a new database is complete at this LSN
