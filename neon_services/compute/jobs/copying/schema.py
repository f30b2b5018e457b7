"""Reads the schema of a database, and restores it so that no code of a user runs with a superuser's rights.

Even parsing an expression can run code, through the check of a domain. So the temporary role runs every statement that can have
one, and owns the result: indexes and materialized views run code as their owner. That code can alter no object
(``neon.forbid_nested_ddl``). Then come the real owners and the privileges. The materialized views of ordinary roles are
computed after that, as their owners, because row security and ``current_user`` decide what they hold. Event triggers come last.
"""

import contextlib
import logging
from dataclasses import dataclass, field

import psycopg
from psycopg import sql

from neon_services.compute.jobs.copying.archive import PLAIN_OWNED, ROUTINES, Entry, read_entries
from neon_services.compute.jobs.copying.clients import Clients, CopyRefused, condition_name
from neon_services.compute.jobs.copying.hypertables import Hypertables, read_hypertables
from neon_services.compute.jobs.copying.routines import read_harmless_routines, read_superuser_routines
from neon_services.compute.jobs.copying.wrappers import Wrappers
from neon_services.compute.sessions import Session, column, execute, exists

log = logging.getLogger(__name__)

_LEFT_OUT = {"ENCODING", "STDSTRINGS", "SEARCHPATH", "USER MAPPING"}
_LAST = {"ACL", "DEFAULT ACL", "COMMENT", "DATABASE PROPERTIES", "EVENT TRIGGER"}
#: The superuser creates these kinds, whose statements have no expressions. Only the first set has owners.
_PLAIN = PLAIN_OWNED | {
    "ACCESS METHOD", "CAST", "PUBLICATION TABLES IN SCHEMA", "SHELL TYPE", "TEXT SEARCH PARSER", "TEXT SEARCH TEMPLATE",
    "TRANSFORM",
}  # fmt: skip
_LENT = {"PUBLICATION", "SERVER"}  # the temporary role adds tables to them
_INSTALLERS = "SELECT e.oid, rolname, rolsuper FROM pg_extension e JOIN pg_roles r ON r.oid = extowner"
_POPULATED = "SELECT oid, oid::regclass::text FROM pg_class WHERE relkind = 'm' AND relispopulated"
# The ANALYZE of a table with a foreign descendant would fail, and with it that of its other partitions.
_TO_ANALYZE = """
WITH RECURSIVE reaching (oid) AS (
    SELECT ftrelid FROM pg_foreign_table UNION SELECT inhparent FROM pg_inherits JOIN reaching ON oid = inhrelid)
SELECT oid::regclass::text FROM pg_class c WHERE relkind IN ('r', 'p') AND relowner = %s::regrole
    AND oid NOT IN (TABLE reaching)
    AND NOT (relispartition AND EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid AND inhparent NOT IN (TABLE reaching)))
"""
_EXTENSION_TABLES = """
WITH member AS (SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e')
SELECT used::regclass::text, bool_or(is_parent)
FROM (SELECT conrelid, confrelid, false FROM pg_constraint UNION SELECT inhrelid, inhparent, true FROM pg_inherits)
    AS link (own, used, is_parent)
JOIN pg_class c ON c.oid = used AND relkind IN ('r', 'p') WHERE used IN (TABLE member) AND own NOT IN (TABLE member) GROUP BY 1
"""
#: A materialized view has read a foreign table, or another one that is not populated.
_NOT_YET = "55000"
#: The same, or what its role may not read.
_UNREADABLE = ("42501", "42704", _NOT_YET, "HV", "08", "2F003")
#: The server's messages with these SQLSTATEs are about objects, and quote values only in their detail.
_NAMES_ONLY = ("0A", "23", "42501", "427", "428", "42P", "53", "55", "58")
# Users' code may have changed how the next statement is parsed.
_RESET = "RESET ROLE; RESET ALL; SET search_path = ''"


@dataclass(frozen=True, slots=True)
class Schema:
    """The schema of one database. The numbers are OIDs in the source."""

    database: str
    create: bytes  #: CREATE DATABASE
    entries: list[Entry]
    superuser_routines: set[int]
    installers: dict[int, tuple[str, bool]]  #: the owner of each extension, and whether it is a superuser
    populated: dict[int, str]  #: materialized views
    has_public: bool
    harmless_routines: dict[int, list[str]] = field(default_factory=dict)
    #: The extensions' tables that other tables refer to, each with whether a table inherits from it.
    extension_tables: dict[str, bool] = field(default_factory=dict)
    hypertables: Hypertables = field(default_factory=Hypertables)


async def read_schema(source: Clients, database: str) -> Schema:
    """Dump and parse the schema of one database of the source. Raises CopyRefused."""
    options = ("--format=custom", "--schema-only", "--create", "--no-subscriptions", "--no-security-labels", "--no-tablespaces")
    entries = [entry for entry in read_entries(await source.dump("pg_dump", database, *options)) if entry.kind not in _LEFT_OUT]
    create = next(entry.create for entry in entries if entry.kind == "DATABASE")
    async with await source.server.connect(database) as admin:
        hypertables = await read_hypertables(admin)
        return Schema(
            database,
            (await column(admin, "SELECT convert_to(%s, getdatabaseencoding())", create))[0],  # with the name's stored bytes
            list(hypertables.adapt(entries)),
            await read_superuser_routines(admin),
            {oid: (name, is_superuser) for oid, name, is_superuser in await (await admin.execute(_INSTALLERS)).fetchall()},
            dict(await (await admin.execute(_POPULATED)).fetchall()),
            await exists(admin, "FROM pg_namespace WHERE nspname = 'public'"),
            await read_harmless_routines(admin),
            dict(await (await admin.execute(_EXTENSION_TABLES)).fetchall()),
            hypertables,
        )


class Restore:
    """The steps in the target, in their order. Each raises CopyRefused."""

    loader: Session  #: the temporary role's, from ``before_rows`` on

    def __init__(self, schema: Schema, target: Clients, admin: Session, sessions: contextlib.AsyncExitStack) -> None:
        """Prepare the restore.

        ``admin`` is the superuser's session in the database, and ``sessions`` closes those that the restore opens.
        """
        self._schema, self._target, self._admin, self._sessions = schema, target, admin, sessions
        self._extension_owners: dict[str, str] = {}  # of the tables that are lent to the temporary role
        self._borrowed: dict[int, Entry] = {}
        self._last: list[Entry] = []
        self._waiting = list(reversed(schema.entries))
        self._wrappers = Wrappers(admin)
        self._superusers: set[str] = set()
        self._stale: list[Entry] = []  # materialized views that are still to be computed

    async def before_rows(self) -> None:
        """Create the extensions, types, functions and tables."""
        await self._admin.execute("SET check_function_bodies = off; SET search_path = ''")
        if not self._schema.has_public:
            await self._admin.execute("DROP SCHEMA public")
        await self._open_schemas()
        self.loader = await self._sessions.enter_async_context(await self._target.connect(self._schema.database))
        while any(entry.kind == "EXTENSION" for entry in reversed(self._waiting)):
            await self._create(self._waiting.pop())
        await self._open_extension_tables()
        while self._waiting and not self._waiting[-1].follows_data:
            await self._create(self._waiting.pop())
        for name, statements in self._schema.hypertables.dimensions:
            await self._as_loader(f"hypertable {name}", statements)

    async def after_rows(self) -> None:
        """Create the indexes, constraints and triggers."""
        await self.loader.close()  # a setting may name an object that did not exist at its login
        self.loader = await self._sessions.enter_async_context(await self._target.connect(self._schema.database))
        while self._waiting:
            await self._create(self._waiting.pop())

    async def refresh(self) -> None:
        """Compute statistics, and the materialized views of superusers while the temporary role owns all that they read."""
        await self._wrappers.switch_off()
        for table in await column(self._admin, _TO_ANALYZE, self._target.role):
            # pg_restore computes none, so an expression that fails for some row is no reason to refuse
            await self._try(f"statistics of {table}", f"ANALYZE {table}", ("22", "P0", *_UNREADABLE))
        self._superusers = set(await column(self._admin, "SELECT rolname FROM pg_roles WHERE rolsuper"))
        views = [one for one in self._schema.entries if one.kind == "MATERIALIZED VIEW" and one.oid in self._schema.populated]
        waiting = await self._compute([view for view in views if view.owner in self._superusers])
        self._stale = [view for view in views if view.owner not in self._superusers or view in waiting]

    async def _compute(self, views: list[Entry]) -> list[Entry]:
        """Populate materialized views, and return those that still wait for another view.

        No order is known, because a function can hide what a view reads.
        """
        while True:
            waiting = [view for view in views if await self._compute_one(view) == _NOT_YET]
            if len(waiting) == len(views):
                return waiting
            views = waiting

    async def _compute_one(self, view: Entry) -> str | None:
        """Refresh one materialized view.

        REFRESH runs as the view's owner, which is never a superuser, and allows no SET ROLE.
        """
        role, is_lent = self._target.role, view.owner in self._superusers and view.id not in self._borrowed
        joins = view.owner not in (*self._superusers, self._target.privileged_role)
        if is_lent:
            await self._give(view, role)
        if joins:
            await execute(self._admin, "GRANT {} TO {}", view.owner, role)
        failure = await self._try(_title(view), f"REFRESH MATERIALIZED VIEW {self._schema.populated[view.oid]}", _UNREADABLE)
        if joins:
            await execute(self._admin, "REVOKE {} FROM {}", view.owner, role)
        if is_lent:
            await self._give(view, view.owner)
        return failure

    async def _try(self, title: str, statement: str, tolerated: tuple[str, ...]) -> str | None:
        """Run a statement, and return its SQLSTATE if it fails with a tolerated one."""
        await self.loader.execute(f"{_RESET}; SET search_path = public")
        try:
            await self.loader.execute(statement.encode())
        except psycopg.Error as error:
            if not (error.sqlstate or "").startswith(tolerated):
                raise self._refusal(title, error) from None
            log.warning("cannot compute %s: %s", title, condition_name(error.sqlstate))
            return error.sqlstate
        return None

    async def hand_over(self) -> None:
        """Restore the owners, privileges, settings, remaining materialized views, and event triggers."""
        for table, owner in self._extension_owners.items():
            await execute(self._admin, "ALTER TABLE {} OWNER TO {}", sql.SQL(table), owner)
        for entry in sorted(self._borrowed.values(), key=lambda entry: entry.kind == "SEQUENCE"):  # those follow their tables
            await self._give(entry, entry.owner)
        self._borrowed.clear()
        await execute(
            self._admin, "REASSIGN OWNED BY {0} TO {1}; DROP OWNED BY {0}", self._target.role, self._target.privileged_role
        )
        triggers = {entry.id for entry in self._last if entry.kind == "EVENT TRIGGER"}
        with_triggers = {entry.id for entry in self._last if entry.id in triggers or entry.needs & triggers}
        await self._finish([entry for entry in self._last if entry.id not in with_triggers])
        await self._compute(self._stale)
        await self.loader.close()
        await self._wrappers.switch_on()
        await self._finish([entry for entry in self._last if entry.id in with_triggers])

    async def _finish(self, entries: list[Entry]) -> None:
        for entry in entries:
            await self._run(self._admin, _title(entry), entry.create)
            await self._give(entry, entry.owner)

    async def _create(self, entry: Entry) -> None:
        # A routine that is not the temporary role's can be powerful, so it is closed before users' code could call it.
        closes_routine = entry.kind == "ACL" and entry.name.startswith(ROUTINES) and not entry.needs & self._borrowed.keys()
        if entry.kind == "DATABASE":
            await self._give(entry, entry.owner)
        elif entry.kind == "EXTENSION":
            await self._install(entry)
        elif entry.kind in _LENT:
            await self._run(self._admin, _title(entry), entry.create)
            await self._give(entry, self._target.role)
            self._borrowed[entry.id] = entry
        elif (
            entry.kind in _PLAIN or closes_routine or (entry.kind in ROUTINES and entry.oid in self._schema.superuser_routines)
        ):
            await self._run(self._admin, _title(entry), entry.create)
            await self._give(entry, entry.owner)
            if entry.kind in ROUTINES:
                await self._open_routines(entry)
            elif entry.kind == "SCHEMA":
                await execute(self._admin, "GRANT ALL ON SCHEMA {} TO {}", entry.name, self._target.role)
        elif entry.kind in _LAST:
            self._last.append(entry)
        else:
            if entry.kind == "FOREIGN TABLE":
                await self._wrappers.switch_off()
            method = sql.Identifier(entry.access_method or "heap").as_string()
            await self._as_loader(_title(entry), f"SET default_table_access_method = {method}; {entry.create}")
            self._borrowed[entry.id] = entry

    async def _install(self, entry: Entry) -> None:
        """Install an extension.

        Only schemas precede extensions. An owner's extension gets the guards and the grants that it got in the source.
        """
        owner, is_superuser = self._schema.installers[entry.oid]
        if is_superuser:
            await self._run(self._admin, _title(entry), f"SET LOCAL ROLE {sql.Identifier(owner).as_string()}; {entry.create}")
        else:
            await self._as_loader(_title(entry), entry.create)
            await execute(self._admin, "REASSIGN OWNED BY {} TO {}", self._target.role, owner)
        await self._open_schemas()
        await self._open_routines(entry)

    async def _open_routines(self, entry: Entry) -> None:
        for signature in self._schema.harmless_routines.get(entry.oid, ()):
            with contextlib.suppress(psycopg.errors.UndefinedFunction):  # an extension has its default version here
                await execute(self._admin, "GRANT EXECUTE ON ROUTINE {} TO {}", sql.SQL(signature), self._target.role)

    async def _open_extension_tables(self) -> None:
        """Give the temporary role access to extensions' tables.

        A foreign key needs a privilege on the other table, and inheritance needs its ownership.
        """
        for table, is_parent in self._schema.extension_tables.items():
            query = "SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = to_regclass(%s)"
            for owner in await column(self._admin, query, table):
                if is_parent:
                    self._extension_owners[table] = owner
                statement = "ALTER TABLE {} OWNER TO {}" if is_parent else "GRANT REFERENCES ON {} TO {}"
                await execute(self._admin, statement, sql.SQL(table), self._target.role)

    async def _open_schemas(self) -> None:
        query = "SELECT nspname FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)'"
        for name in await column(self._admin, f"{query} AND NOT has_schema_privilege(%s, oid, 'CREATE')", self._target.role):
            await execute(self._admin, "GRANT ALL ON SCHEMA {} TO {}", name, self._target.role)

    async def _give(self, entry: Entry, owner: str) -> None:
        if entry.has_own_owner:
            what = entry.drop.removeprefix("DROP ").removesuffix(";\n").removesuffix(" CASCADE")
            if entry.kind in ("SCHEMA", "DATABASE"):
                what = f"{entry.kind} {sql.Identifier(entry.name).as_string()}"
            await self._run(self._admin, _title(entry), f"ALTER {what} OWNER TO {sql.Identifier(owner).as_string()}")

    async def _as_loader(self, title: str, statements: str) -> None:
        await self.loader.execute(_RESET)
        await self._run(self.loader, title, statements)

    async def _run(self, session: Session, title: str, statements: str) -> None:
        try:
            await session.execute(statements.encode())
        except psycopg.Error as error:
            raise self._refusal(title, error) from None

    def _refusal(self, title: str, error: psycopg.Error) -> CopyRefused:
        is_plain = (error.sqlstate or "").startswith(_NAMES_ONLY) and error.diag.source_function != "exec_stmt_raise"
        reason = error.diag.message_primary if is_plain else condition_name(error.sqlstate)
        return CopyRefused(
            f"cannot create {title} in database {self._schema.database}: {reason}: change it in the parent, or the "
            "masking rules of the columns that it uses"
        )


def _title(entry: Entry) -> str:
    return f"{entry.kind.lower()} {entry.name}"
