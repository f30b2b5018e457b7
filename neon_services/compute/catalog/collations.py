"""Finds the indexes that another version of glibc or ICU may have sorted differently.

Invariant: a database that could not be checked is reported as such, never as sound.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

import psycopg

from neon_services.compute.activity import ActivityWatch
from neon_services.compute.sessions import Server, Session, column, execute
from neon_services.ground.errors import NeonError
from neon_services.protocols.collations import CHECK_TIMEOUT_S, IN_USE, INDEXES_MAX, CollationReport, Mismatch

log = logging.getLogger(__name__)

_FIRST_CHECK_S = 60.0  # it reads the catalogs of every database, which must not compete with a cold start
_NEXT_CHECK_S = 300.0
_NAMES_IN_ALERT = 10
_DATABASES = "SELECT datname FROM pg_database WHERE datname <> 'template0' AND datconnlimit <> -2 ORDER BY 1"
_MISMATCHES = f"""{IN_USE}
SELECT name, stored, actual, ARRAY(
    SELECT index::regclass::text COLLATE "C" FROM used JOIN pg_class c ON c.oid = index
    WHERE used.coll = versions.coll AND relkind = 'i' AND relpersistence <> 't' ORDER BY 1)
FROM versions WHERE stored IS DISTINCT FROM actual ORDER BY name COLLATE "C"
"""
_OUTDATED = """
SELECT nspname, collname FROM pg_collation c JOIN pg_namespace n ON n.oid = collnamespace
WHERE collversion <> pg_collation_actual_version(c.oid) AND collencoding IN (-1, pg_char_to_encoding(getdatabaseencoding()))
"""
_RESTORE = "UPDATE pg_collation SET collversion = %s WHERE oid = to_regcollation(%s)"

Versions = dict[str, list[tuple[str, str]]]  #: by database, the stored version and the name of each collation in use


class CollationsUnreadable(NeonError):
    """The collation versions cannot be read. The message has Postgres's reason."""


class Collations:
    """The collation checks of one compute."""

    def __init__(self, activity: ActivityWatch) -> None:
        self._activity = activity
        self._lock = asyncio.Lock()
        self._last = CollationReport()

    def summary(self) -> str:
        """Return the first indexes that the last check has found, for an alert."""
        names = list(dict.fromkeys(f"{index} in {each.database}" for each in self._last.mismatches for index in each.indexes))
        more = len(names) - _NAMES_IN_ALERT
        return ", ".join(names[:_NAMES_IN_ALERT]) + (f" and {more} more" if more > 0 else "")

    async def watch(self, server: Server) -> None:
        """Check until nothing is left to rebuild: the libraries of a running Postgres do not change."""
        await asyncio.sleep(_FIRST_CHECK_S)
        while True:
            try:
                if not (await self.check(server)).unchecked and not self.summary():
                    return
            except CollationsUnreadable as error:
                log.warning("cannot check the collation versions: %s", error)
            await asyncio.sleep(_NEXT_CHECK_S)

    async def check(self, server: Server) -> CollationReport:
        """Report the indexes with outdated collation versions in all databases. Raises CollationsUnreadable."""
        report, room, deadline = CollationReport(), INDEXES_MAX, _deadline()
        async with self._lock:
            async with self._session(server, "postgres", deadline) as session:
                databases = await column(session, _DATABASES)
            for database in databases:
                try:
                    async with self._session(server, database, deadline) as session:
                        rows = await (await session.execute(_MISMATCHES)).fetchall()
                except CollationsUnreadable as error:
                    report.unchecked[database] = str(error)
                    continue
                for name, stored, actual, indexes in rows:
                    report.mismatches.append(Mismatch(database, name, stored, actual, len(indexes), indexes[:room]))
                    room = max(0, room - len(indexes))
            self._last = report
        return report

    async def refresh(self, server: Server, database: str) -> None:
        """Record the host's versions, which for built-in collations takes a superuser. Raises CollationsUnreadable."""
        async with self._session(server, database, _deadline()) as session, session.transaction():
            await record_versions(session, database)

    @contextlib.asynccontextmanager
    async def _session(self, server: Server, database: str, deadline: float) -> AsyncIterator[Session]:
        try:
            async with asyncio.timeout_at(deadline), await self._activity.connect_unnoticed(server, database) as session:
                yield session
        except TimeoutError:
            raise CollationsUnreadable(f"no answer within {CHECK_TIMEOUT_S:.0f} s: try again") from None
        except psycopg.Error as error:
            raise CollationsUnreadable(str(error).rpartition("FATAL:")[2].strip()) from error


async def record_versions(session: Session, database: str) -> None:
    await execute(session, "ALTER DATABASE {} REFRESH COLLATION VERSION", database)
    for schema, name in await (await session.execute(_OUTDATED)).fetchall():
        await execute(session, "ALTER COLLATION {}.{} REFRESH VERSION", schema, name)


async def read_versions(server: Server, session: Session) -> Versions:
    """Read the collation versions in use before pg_upgrade.

    It takes those of built-in collations from initdb, although it rebuilds no index.
    """
    versions: Versions = {}
    for database in await column(session, "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2"):
        async with await server.connect(database) as inside:
            found = await inside.execute(f"{IN_USE} SELECT stored, name FROM versions WHERE coll <> 100")
            if rows := await found.fetchall():
                versions[database] = rows
    return versions


async def restore_versions(server: Server, versions: Versions) -> None:
    """Restore the collation versions after pg_upgrade, also those that matched: the new major may link another ICU."""
    for database, rows in versions.items():
        async with await server.connect(database) as inside:
            await inside.cursor().executemany(_RESTORE, rows)


def _deadline() -> float:
    return asyncio.get_running_loop().time() + CHECK_TIMEOUT_S
