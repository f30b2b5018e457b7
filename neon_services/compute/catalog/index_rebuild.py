"""Rebuilds the indexes that another version of glibc or ICU has sorted.

Invariant: no client reads such an index. Its table is locked before the first client connects, and until the index is rebuilt.
An index that cannot be locked or rebuilt is marked invalid, and keeps its database's mismatch and with it the alert.
"""

import asyncio
import logging
import os

import psycopg
from msgspec.structs import replace

from neon_services.compute.catalog.collations import record_versions
from neon_services.compute.catalog.ledger import read_ledger, write_ledger
from neon_services.compute.progress import report_progress
from neon_services.compute.sessions import Server, Session, column, exists
from neon_services.ground.errors import NeonError
from neon_services.protocols.catalogs import NOT_UTF8
from neon_services.protocols.collations import IN_USE

log = logging.getLogger(__name__)

#: LOCK refuses a materialized view. A change to the same owner takes the same lock, and does nothing else.
_OUTDATED = f"""{IN_USE}
SELECT DISTINCT index::regclass::text, format('ALTER TABLE ONLY %s OWNER TO %s', t.oid::regclass, t.relowner::regrole)
FROM versions JOIN used USING (coll) JOIN pg_class c ON c.oid = index
JOIN pg_index ON indexrelid = index JOIN pg_class t ON t.oid = indrelid
WHERE stored IS DISTINCT FROM actual AND c.relkind = 'i' AND c.relpersistence <> 't'
"""
_HAS_MISMATCH = f"{IN_USE} SELECT 1 FROM versions WHERE stored IS DISTINCT FROM actual"
_DATABASES = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2"
_HAS_USER_OBJECTS = "FROM pg_control_checkpoint() WHERE next_oid >= 16384"  # as of the start, if no checkpoint has followed
# Swedish has rules of its own, so its version includes that of ICU's locale data.
_ICU_VERSION = "SELECT pg_collation_actual_version(oid) FROM pg_collation WHERE collname = 'sv-x-icu' AND oid < 16384"
_INVALIDATE = "UPDATE pg_index SET indisvalid = false WHERE indexrelid = ANY(%s::regclass[]) RETURNING 1"


class IndexRebuild:
    """Rebuilds indexes in one transaction per database, so an interrupted rebuild begins again at the next start."""

    def __init__(self) -> None:
        self._due: list[tuple[Session, list[str]]] = []

    async def lock(self, server: Server) -> bool:
        """Lock the tables of outdated indexes, and return whether the next start must look again. Raises NeonError.

        A start visits the databases only if the version of glibc or ICU is another than the one in the ledger. The first
        start of a new project has no version there either, but it needs no visit.
        """
        try:
            async with await server.connect() as admin:
                ledger, icu = await read_ledger(admin), await column(admin, _ICU_VERSION)
                if ledger.sorted_by == (libraries := " ".join([str(os.confstr("CS_GNU_LIBC_VERSION")), *icu])):
                    return False
                may_differ = bool(ledger.sorted_by) or await exists(admin, _HAS_USER_OBJECTS)
                names = await column(admin, _DATABASES) if may_differ else []
                is_unsettled = any([await self._visit(server, name) for name in names if NOT_UTF8 not in name])
                await write_ledger(admin, replace(ledger, sorted_by="unknown" if is_unsettled else libraries))
                return is_unsettled
        except psycopg.Error as error:
            raise NeonError(f"cannot find the indexes that need a rebuild: {str(error).strip()}") from error

    async def _visit(self, server: Server, database: str) -> bool:
        report_progress()
        try:
            session = await server.connect(database)
        except psycopg.OperationalError as error:  # no client can connect either, and the other databases are to serve
            log.error("cannot check the collations of %s: %s", database, error)
            return True
        return await self._lock_in(session)

    async def _lock_in(self, session: Session) -> bool:
        if has_mismatch := bool(await column(session, _HAS_MISMATCH)):
            found = {index: lock for index, lock, *_ in await (await session.execute(_OUTDATED)).fetchall()}
            # Under this name the session counts as a client's, and keeps the endpoint from being suspended.
            await session.execute("SET application_name = 'index rebuild'; SET lock_timeout = '1s'; BEGIN")
            try:
                await session.execute(";".join(sorted(set(found.values()))).encode())
                self._due.append((session, sorted(found)))
                return True
            except (psycopg.errors.LockNotAvailable, psycopg.errors.OutOfMemory) as error:
                log.error("the indexes of %s are invalid until you rebuild them: %s", session.info.dbname, error)
                await session.rollback()
                await column(session, _INVALIDATE, list(found))
        await session.close()
        return has_mismatch

    async def run(self) -> None:
        due, self._due = self._due, []
        await asyncio.gather(*(_rebuild(session, indexes) for session, indexes in due))


async def _rebuild(session: Session, indexes: list[str]) -> None:
    async with session:  # which commits
        failed = []
        for index in indexes:
            try:
                async with session.transaction():
                    # An index's functions run as the table's owner, and may name others without a schema.
                    await session.execute(
                        f"SET search_path = pg_catalog, public; REINDEX INDEX {index}; RESET search_path".encode()
                    )
            except psycopg.Error as error:
                log.error("index %s is invalid until you rebuild it: %s", index, error.diag.message_primary)
                failed.append(index)
        if failed:
            await column(session, _INVALIDATE, failed)
        else:
            await record_versions(session, session.info.dbname)
            log.info("rebuilt %d indexes of %s for this host's collations", len(indexes), session.info.dbname)
