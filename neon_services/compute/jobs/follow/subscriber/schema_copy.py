"""The source's database and schema here: their first copy, and whether they still agree.

Invariant: the schema and the subscription are one transaction, so a follower that finds the subscription finds the schema.
"""

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

from psycopg import sql
from psycopg.conninfo import make_conninfo
from psycopg.types.json import Jsonb

from neon_services.compute.jobs.follow.subscriber.dumps import Dump, Name, digest, dump, restore
from neon_services.compute.jobs.follow.subscriber.memory import Memory
from neon_services.compute.jobs.follow.subscriber.scope import Scope
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, execute, exists
from neon_services.compute_host.admin_session import session_options
from neon_services.ground.errors import NeonError
from neon_services.protocols.follow import SCRATCH_DATABASE, SUBSCRIPTION
from neon_services.source.sessions import Session, column

Locale = dict[str, Any]
_LOCALE = ("encoding", "datlocprovider", "datcollate", "datctype", "daticulocale", "datlocale", "daticurules")
#: A restore can add or remove these entries. For example, pg_dump omits privileges that are the default.
_IMPLIED = ("ACL", "COMMENT", "SCHEMA")
_HEALTH_CHECK = re.compile("(TABLE |SEQUENCE )?health_check(_id_seq| id| health_check_pkey)?")
_QUOTED_MAX = 80
_SQL_ASCII = 0  # in pg_database


async def read_locale(session: Session) -> Locale:
    (found,) = await column(session, "SELECT to_jsonb(d) FROM pg_database d WHERE datname = current_database()")
    return {name: found[name] for name in _LOCALE if name in found}


async def create_database(admin: Session, name: str, locale: Locale) -> None:
    """The database postgres cannot be made again. While one is empty its locale can be changed, as pg_upgrade does."""
    if not await exists(admin, "FROM pg_database WHERE datname = %s", name):
        await execute(admin, "CREATE DATABASE {} TEMPLATE template0", name)
    columns = ", ".join(locale)
    values = f"SELECT {columns} FROM jsonb_populate_record(NULL::pg_database, %s)"
    async with admin.transaction():  # the second statement fails for a locale that this host lacks
        await admin.execute(
            f"UPDATE pg_database SET ({columns}) = ({values}) WHERE datname = %s".encode(), (Jsonb(locale), name)
        )
        await admin.execute(
            "UPDATE pg_database SET datcollversion = pg_database_collation_actual_version(oid) WHERE datname = %s", (name,)
        )


class SchemaCopy:
    """Its methods raise NeonError."""

    def __init__(self, server: Server, programs: Path, database: str) -> None:
        self._server, self._programs, self._database = server, programs, database
        self._tried: set[str] = set()

    def conninfo(self, database: str) -> str:
        place: dict[str, Any] = {"host": self._server.socket_directory, "port": self._server.port, "user": SUPERUSER}
        return make_conninfo(**place, dbname=database, options=session_options(self._server.major))

    async def create(self, theirs: Dump, conninfo: str, slot: str) -> None:
        """With a subscription that is not enabled. ``slot`` also names the publication."""
        subscribe = sql.SQL(
            "CREATE SUBSCRIPTION {} CONNECTION {} PUBLICATION {} WITH (connect = false, streaming = off, slot_name = {});"
        )
        last = subscribe.format(sql.Identifier(SUBSCRIPTION), conninfo, sql.Identifier(slot), slot).as_string()
        # The health check's table is in the database postgres, where the source may have one of that name.
        script = f"DROP TABLE IF EXISTS public.health_check;\n{await theirs.script(self._programs)}\n{last}"
        await restore(self._programs, self.conninfo(self._database), script)

    async def drift(self, theirs: Dump, ours: Dump, locale: Locale, memory: Memory) -> list[str]:
        """What differs.

        A restore respells some expressions. Two texts are the same definition if they become equal by a restore, which a
        scratch database shows. The memory keeps such pairs.
        """
        there, here = theirs.objects, ours.objects
        pairs = {
            name: digest(name, there.get(name), here.get(name))
            for name in there | here
            if there.get(name) != here.get(name) and not self._is_expected(name, there, here, memory)
        }
        equivalent = set(memory.equivalent)
        different = [name for name, pair in pairs.items() if pair not in equivalent]
        if different and {*pairs.values()} != self._tried and all(_may_be_respelled(name, there, here) for name in different):
            try:
                restored = await self._restored(theirs, locale)
                if different := [name for name in different if restored.get(name) != here.get(name)]:
                    again = await self._restored(ours, locale)
                    different = [name for name in different if restored.get(name) != again.get(name)]
                self._tried = {*pairs.values()} if different else set()
            except NeonError as error:
                raise NeonError(f"cannot tell whether {different[0]} has changed: {error}") from error
        memory.equivalent = sorted({pairs[name] for name in pairs.keys() - different} | (equivalent if different else set()))
        different.sort(key=lambda name: (name.kind != "TABLE", name.kind in _IMPLIED, name))
        return [f"{name} {_change(there.get(name), here.get(name))}".encode(errors="replace").decode() for name in different]

    def _is_expected(self, name: Name, there: Collection[Name], here: Collection[Name], memory: Memory) -> bool:
        if name not in there:  # a compute may have this table
            is_ours = Name("TABLE", "public", "health_check") not in there
            return (
                is_ours
                and self._database == "postgres"
                and name.schema == "public"
                and bool(_HEALTH_CHECK.fullmatch(name.name))
            )
        is_constraint = name.kind in ("CONSTRAINT", "CHECK CONSTRAINT") or name.name.startswith("CONSTRAINT ")
        return name not in here and is_constraint and bool(memory.constraints)

    async def _restored(self, schema: Dump, locale: Locale) -> dict[Name, str]:
        drop, conninfo = f"DROP DATABASE IF EXISTS {SCRATCH_DATABASE} WITH (FORCE)".encode(), self.conninfo(SCRATCH_DATABASE)
        async with await self._server.connect() as admin:
            await admin.execute(drop)
            try:
                await execute(admin, "CREATE DATABASE {} TEMPLATE template0 CONNECTION LIMIT 0", SCRATCH_DATABASE)
                await create_database(admin, SCRATCH_DATABASE, locale)
                await restore(self._programs, conninfo, await schema.script(self._programs))
                is_sql_ascii = locale["encoding"] == _SQL_ASCII
                return (await dump(self._programs, conninfo, Scope([]), "the restored", is_sql_ascii=is_sql_ascii)).objects
            finally:
                await admin.execute(drop)


def _may_be_respelled(name: Name, there: dict[Name, str], here: dict[Name, str]) -> bool:
    """False for the usual migrations, which then need no scratch database."""
    if name not in there or name not in here:
        return name.kind in _IMPLIED
    return name.kind != "TABLE" or "INHERITS" in there[name] or there[name].count(",\n") == here[name].count(",\n")


def _change(theirs: str | None, ours: str | None) -> str:
    if theirs is None or ours is None:
        return "is gone" if theirs is None else "is new"
    new, old = ([line.strip(" ,") for line in text.splitlines()] for text in (theirs, ours))
    for verb, lines, others in (("has", new, set(old)), ("lacks", old, set(new))):
        if line := next((line for line in lines if line and line not in others), ""):
            return f"now {verb} `{line if len(line) <= _QUOTED_MAX else '...' + line[-_QUOTED_MAX:]}`"
    return "has another order"
