"""Reads the schema of a database, and restores it so that no code of a user runs with a superuser's rights.

Even parsing an expression can run code, through the check of a domain. So the temporary role runs every statement that can have
one, and owns the result: indexes and materialized views run code as their owner. That code can alter no object
(``neon.forbid_nested_ddl``). The real owners, the privileges and the event triggers come when no more code will run.
"""

from dataclasses import dataclass

import psycopg
from psycopg import sql

from neon_services.compute.jobs.copying.archive import Entry, read_entries
from neon_services.compute.jobs.copying.clients import Clients, CopyRefused, condition_name
from neon_services.compute.sessions import Session, column, execute, exists

_LEFT_OUT = {"ENCODING", "STDSTRINGS", "SEARCHPATH", "USER MAPPING"}
_ROUTINES = ("FUNCTION", "PROCEDURE")
_LAST = {"ACL", "DEFAULT ACL", "COMMENT", "DATABASE PROPERTIES", "EVENT TRIGGER"}
#: The superuser creates these kinds, whose statements have no expressions. Only the first set has owners.
_PLAIN_OWNED = {
    "COLLATION", "CONVERSION", "FOREIGN DATA WRAPPER", "OPERATOR", "OPERATOR CLASS", "OPERATOR FAMILY", "PROCEDURAL LANGUAGE",
    "PUBLICATION", "SCHEMA", "SERVER", "TEXT SEARCH CONFIGURATION", "TEXT SEARCH DICTIONARY", "TYPE",
}  # fmt: skip
_PLAIN = _PLAIN_OWNED | {
    "ACCESS METHOD", "CAST", "PUBLICATION TABLES IN SCHEMA", "SHELL TYPE", "TEXT SEARCH PARSER", "TEXT SEARCH TEMPLATE",
    "TRANSFORM",
}  # fmt: skip
_OWNED = _PLAIN_OWNED | {
    *_ROUTINES, "AGGREGATE", "DATABASE", "DOMAIN", "EVENT TRIGGER", "FOREIGN TABLE", "MATERIALIZED VIEW", "SEQUENCE",
    "STATISTICS", "TABLE", "VIEW",
}  # fmt: skip
_LENT = {"PUBLICATION", "SERVER"}  # the temporary role adds tables to them
_SUPERUSER_ROUTINES = """
SELECT p.oid FROM pg_proc p JOIN pg_language l ON l.oid = prolang
WHERE p.oid >= 16384 AND (NOT lanpltrusted OR proleakproof OR prosupport <> 0 OR EXISTS (
        SELECT FROM unnest(proconfig) c
        WHERE split_part(c, '=', 1) NOT IN (SELECT name FROM pg_settings WHERE context = 'user')))
    AND (proargdefaults IS NULL AND prosqlbody IS NULL OR NOT EXISTS (
        SELECT FROM pg_depend WHERE (classid, objid) = (p.tableoid, p.oid) AND refclassid = 'pg_type'::regclass))
"""
_INSTALLERS = "SELECT e.oid, rolname, rolsuper FROM pg_extension e JOIN pg_roles r ON r.oid = extowner"
_POPULATED = "SELECT oid, oid::regclass::text FROM pg_class WHERE relkind = 'm' AND relispopulated"
# What ALTER DATABASE has set and any user may set, but for what pg_restore overrides or what would stop a statement.
_SETTINGS = """
SELECT setting FROM pg_db_role_setting, unnest(setconfig) setting, lower(split_part(setting, '=', 1)) AS key
WHERE setrole = 0 AND setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND coalesce((SELECT context = 'user' FROM pg_settings WHERE lower(name) = key), key ~ '[.]' AND key !~ '^neon[.]')
    AND key !~ '^(search_path|client_encoding|standard_conforming_strings|row_security|exit_on_error)$|_timeout$|transaction_'
"""
#: The server's messages with these SQLSTATEs are about objects, and quote values only in their detail.
_NAMES_ONLY = ("0A", "23", "42501", "427", "428", "42P", "53", "55", "58")
# Users' code may have changed how the next statement is parsed.
_RESET = "RESET ROLE; RESET ALL; SET search_path = ''"


@dataclass(frozen=True, slots=True)
class Schema:
    """Of one database. The numbers are OIDs in the source."""

    database: str
    create: bytes  #: CREATE DATABASE
    entries: list[Entry]
    superuser_routines: set[int]  #: only a superuser can create them, and their definitions have no constant of a user's type
    installers: dict[int, tuple[str, bool]]  #: the owner of each extension, and whether it is a superuser
    populated: dict[int, str]  #: materialized views
    has_public: bool
    settings: tuple[str, ...] = ()  #: of the database, as name=value: a materialized view's rows can depend on them


async def read_schema(source: Clients, database: str) -> Schema:
    """Raises CopyRefused."""
    options = ("--format=custom", "--schema-only", "--create", "--no-subscriptions", "--no-security-labels", "--no-tablespaces")
    entries = [entry for entry in read_entries(await source.dump("pg_dump", database, *options)) if entry.kind not in _LEFT_OUT]
    create = next(entry.create for entry in entries if entry.kind == "DATABASE")
    async with await source.server.connect(database) as admin:
        return Schema(
            database,
            (await column(admin, "SELECT convert_to(%s, getdatabaseencoding())", create))[0],  # with the name's stored bytes
            entries,
            set(await column(admin, _SUPERUSER_ROUTINES)),
            {oid: (name, is_superuser) for oid, name, is_superuser in await (await admin.execute(_INSTALLERS)).fetchall()},
            dict(await (await admin.execute(_POPULATED)).fetchall()),
            await exists(admin, "FROM pg_namespace WHERE nspname = 'public'"),
            tuple(await column(admin, _SETTINGS)),
        )


class Restore:
    """The steps in the target, in their order. Each raises CopyRefused."""

    def __init__(self, schema: Schema, target: Clients, admin: Session, loader: Session) -> None:
        """The two sessions are in the database: the superuser's, and the temporary role's."""
        self._schema, self._target, self._admin, self._loader = schema, target, admin, loader
        self._borrowed: dict[int, Entry] = {}
        self._last: list[Entry] = []
        self._waiting = list(reversed(schema.entries))

    async def before_rows(self) -> None:
        """Extensions, types, functions and tables."""
        await self._admin.execute("SET check_function_bodies = off; SET search_path = ''")
        if not self._schema.has_public:
            await self._admin.execute("DROP SCHEMA public")
        await self._open_schemas()
        while self._waiting and not self._waiting[-1].follows_data:
            await self._create(self._waiting.pop())

    async def after_rows(self) -> None:
        """Indexes, constraints and triggers."""
        while self._waiting:
            await self._create(self._waiting.pop())

    async def refresh(self) -> None:
        """Compute statistics and materialized views, except those that would fetch unmasked rows from a foreign table."""
        await self._as_loader("statistics", "SET search_path = public; ANALYZE")
        pairs = (map(sql.Literal, setting.split("=", 1)) for setting in self._schema.settings)
        settings = "".join(sql.SQL("SELECT set_config({}, {}, false); ").format(*pair).as_string() for pair in pairs)
        unreadable: set[int] = set()
        for entry in self._schema.entries:
            is_view, name = entry.kind == "MATERIALIZED VIEW", self._schema.populated.get(entry.oid)
            if entry.kind == "FOREIGN TABLE" or entry.needs & unreadable or (is_view and name is None):
                unreadable.add(entry.id)
            elif is_view:
                await self._as_loader(_title(entry), f"{settings}SET search_path = public; REFRESH MATERIALIZED VIEW {name}")

    async def hand_over(self) -> None:
        """Owners, privileges, settings and event triggers."""
        await self._loader.close()
        for entry in sorted(self._borrowed.values(), key=lambda entry: entry.kind == "SEQUENCE"):  # those follow their tables
            await self._give(entry, entry.owner)
        await execute(
            self._admin, "REASSIGN OWNED BY {0} TO {1}; DROP OWNED BY {0}", self._target.role, self._target.privileged_role
        )
        triggers = {entry.id for entry in self._last if entry.kind == "EVENT TRIGGER"}
        for entry in sorted(self._last, key=lambda entry: entry.id in triggers or bool(entry.needs & triggers)):
            await self._run(self._admin, _title(entry), entry.create)
            await self._give(entry, entry.owner)

    async def _create(self, entry: Entry) -> None:
        # A routine that is not the temporary role's can be powerful, so it is closed before users' code could call it.
        closes_routine = entry.kind == "ACL" and entry.name.startswith(_ROUTINES) and not entry.needs & self._borrowed.keys()
        if entry.kind == "DATABASE":
            await self._give(entry, entry.owner)
        elif entry.kind == "EXTENSION":
            await self._install(entry)
        elif entry.kind in _LENT:
            await self._run(self._admin, _title(entry), entry.create)
            await self._give(entry, self._target.role)
            self._borrowed[entry.id] = entry
        elif (
            entry.kind in _PLAIN or closes_routine or (entry.kind in _ROUTINES and entry.oid in self._schema.superuser_routines)
        ):
            await self._run(self._admin, _title(entry), entry.create)
            await self._give(entry, entry.owner)
            if entry.kind == "SCHEMA":
                await execute(self._admin, "GRANT ALL ON SCHEMA {} TO {}", entry.name, self._target.role)
        elif entry.kind in _LAST:
            self._last.append(entry)
        else:
            method = sql.Identifier(entry.access_method or "heap").as_string()
            await self._as_loader(_title(entry), f"SET default_table_access_method = {method}; {entry.create}")
            self._borrowed[entry.id] = entry

    async def _install(self, entry: Entry) -> None:
        """Only schemas precede extensions. An owner's extension gets the guards and the grants that it got in the source."""
        owner, is_superuser = self._schema.installers[entry.oid]
        if is_superuser:
            await self._run(self._admin, _title(entry), f"SET LOCAL ROLE {sql.Identifier(owner).as_string()}; {entry.create}")
        else:
            await self._as_loader(_title(entry), entry.create)
            await execute(self._admin, "REASSIGN OWNED BY {} TO {}", self._target.role, owner)
        await self._open_schemas()

    async def _open_schemas(self) -> None:
        query = "SELECT nspname FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)'"
        for name in await column(self._admin, f"{query} AND NOT has_schema_privilege(%s, oid, 'CREATE')", self._target.role):
            await execute(self._admin, "GRANT ALL ON SCHEMA {} TO {}", name, self._target.role)

    async def _give(self, entry: Entry, owner: str) -> None:
        if entry.kind in _OWNED and entry.drop:  # the sequence of an identity column has no statement, and follows its table
            what = entry.drop.removeprefix("DROP ").removesuffix(";\n").removesuffix(" CASCADE")
            if entry.kind in ("SCHEMA", "DATABASE"):
                what = f"{entry.kind} {sql.Identifier(entry.name).as_string()}"
            await self._run(self._admin, _title(entry), f"ALTER {what} OWNER TO {sql.Identifier(owner).as_string()}")

    async def _as_loader(self, title: str, statements: str) -> None:
        await self._loader.execute(_RESET)
        await self._run(self._loader, title, statements)

    async def _run(self, session: Session, title: str, statements: str) -> None:
        try:
            await session.execute(statements.encode())
        except psycopg.Error as error:
            is_plain = (error.sqlstate or "").startswith(_NAMES_ONLY) and error.diag.source_function != "exec_stmt_raise"
            reason = error.diag.message_primary if is_plain else condition_name(error.sqlstate)
            raise CopyRefused(
                f"cannot create {title} in database {self._schema.database}: {reason}: change it in the parent, or the "
                "masking rules of the columns that it uses"
            ) from None


def _title(entry: Entry) -> str:
    return f"{entry.kind.lower()} {entry.name}"
