"""Copies the data that logical replication leaves out: large objects, materialized views, unlogged and extensions' tables.

Each is compared by a checksum, and copied if it differs. A *stamp* of the versions of its rows at the source says whether it
may have changed since the last snapshot.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass

import psycopg
from psycopg import sql

from neon_services.compute.catalog.following import held_jobs, hold_jobs
from neon_services.compute.jobs.follow.subscriber import comparison
from neon_services.compute.jobs.follow.subscriber.large_objects import copy_large_objects
from neon_services.compute.jobs.follow.subscriber.publication import ACTIVE_JOBS, HAS_LARGE_OBJECTS, UNREPLICATED
from neon_services.compute.jobs.follow.subscriber.subscription import Subscription
from neon_services.compute.sessions import execute
from neon_services.ground.errors import NeonError
from neon_services.source.sessions import Session, column, one_line, rows

_RELATIONS = f"""
SELECT name, relkind = 'm', relispopulated, relpersistence = 'u', extension, condition, ARRAY(
    SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
    AND attgenerated = '' ORDER BY attnum)
FROM ({UNREPLICATED}) c WHERE relkind <> 'S' ORDER BY c.oid
"""
#: The size of the catalog also shows a large object that is gone again.
_EXIST = f"""
SELECT EXISTS (SELECT FROM ({UNREPLICATED}) c WHERE relkind <> 'S' AND relpersistence <> 'u')
    OR ({HAS_LARGE_OBJECTS} AND pg_relation_size('pg_largeobject_metadata') > 0)
"""
_STAMP = "SELECT pg_relation_filenode({}::regclass), count(*), sum(hashtextextended(xmin::text || ctid, 0)) FROM ONLY {}"
#: The row is as of the snapshot, and the function is as of now.
_IS_REWRITTEN = "SELECT relfilenode <> pg_relation_filenode(oid) FROM pg_class WHERE oid = %s::regclass"
_LARGE_OBJECTS = "the large objects"
_OF_LARGE_OBJECTS = "pg_largeobject", "pg_largeobject_metadata", "pg_description"
_SET_KIND = "UPDATE pg_class SET relkind = %s, relhasrules = %s, relispopulated = true WHERE oid = %s::regclass RETURNING 1"


@dataclass(frozen=True, slots=True)
class _Relation:
    name: str
    is_view: bool
    is_populated: bool
    columns: list[str]
    condition: str  #: a WHERE clause

    @property
    def query(self) -> str:
        """Return the query of the rows to copy. pg_cron's jobs are inactive until the cutover, so that none runs twice."""
        columns = ("false" if (self.name, name) == ("cron.job", "active") else name for name in self.columns)
        return f"SELECT {', '.join(columns)} FROM ONLY {self.name} {self.condition}"


class Rewritten(NeonError):
    """TRUNCATE or REFRESH has replaced the rows that a snapshot should see."""


async def has_unreplicated_data(source: Session) -> bool:
    """Return whether a branch needs any data that are not replicated. The scope must be applied to the session."""
    return all(await column(source, _EXIST))


@contextlib.contextmanager
def _copying(name: str) -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        reason = error.diag.message_primary or one_line(error)  # the detail would quote a row
        raise NeonError(f"cannot copy {name}: {reason}") from error


class Unreplicated:
    """The session at the source must have the scope. Its methods raise NeonError."""

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        self._stamps: dict[str, object] = {}  # of what is here
        self._often_rewritten: set[str] = set()

    async def copy_all(self, source: Session, subscription: Subscription) -> None:
        """Compare everything as it is now, also the unlogged tables."""
        async with self.turn:
            self._stamps.clear()
            await comparison.prepare(source, subscription.session)
            for relation in await _read_relations(source, subscription.session, with_unlogged=True):
                with _copying(relation.name):
                    await _copy_relation(source, subscription, relation)
            if all(await column(source, f"SELECT {HAS_LARGE_OBJECTS}")):
                with _copying(_LARGE_OBJECTS):
                    await copy_large_objects(source, subscription)

    async def copy_snapshot(self, source: Session, subscription: Subscription) -> None:
        """Copy what a branch needs, as the source's open transaction sees it. The caller has the turn. Raises Rewritten.

        A relation is locked only while it is read, so that the source's refreshes need not wait for the others. Those that
        were rewritten during an earlier attempt are locked at once.
        """
        relations = await _read_relations(source, subscription.session, with_unlogged=False)
        urgent = [relation for relation in relations if relation.name in self._often_rewritten]
        for group in (urgent, *([relation] for relation in relations if relation not in urgent)):
            async with source.transaction(force_rollback=True):
                for relation in group:
                    await self._lock(source, relation)
                for relation in group:
                    with _copying(relation.name):
                        stamp = await _read_stamp(source, relation.name) if relation.is_populated else []
                        if self._stamps.pop(relation.name, None) != stamp:
                            await _copy_relation(source, subscription, relation)
                        self._stamps[relation.name] = stamp
        if all(await column(source, f"SELECT {HAS_LARGE_OBJECTS}")):
            with _copying(_LARGE_OBJECTS):
                may_stamp = all(await column(source, "SELECT has_table_privilege('pg_largeobject', 'SELECT')"))
                stamps = [await _read_stamp(source, name) for name in _OF_LARGE_OBJECTS if may_stamp]
                if self._stamps.pop(_LARGE_OBJECTS, None) != stamps or not may_stamp:
                    await copy_large_objects(source, subscription)
                self._stamps[_LARGE_OBJECTS] = stamps

    async def _lock(self, source: Session, relation: _Relation) -> None:
        if not relation.is_populated:
            return
        with _copying(relation.name):
            await execute(source, "SELECT FROM ONLY {} LIMIT 0", sql.SQL(relation.name))  # LOCK refuses a materialized view
            if any(await column(source, _IS_REWRITTEN, relation.name)):
                self._often_rewritten.add(relation.name)
                raise Rewritten(f"{relation.name} was refreshed or truncated during each attempt to read it")


async def _read_stamp(source: Session, name: str) -> object:
    return await rows(source, _STAMP.format(sql.Literal(name).as_string(), name))


async def _read_relations(source: Session, here: Session, *, with_unlogged: bool) -> list[_Relation]:
    versions, found = await column(here, "SELECT extname || ' ' || extversion FROM pg_extension"), []
    for name, is_view, is_populated, is_unlogged, extension, condition, columns in await rows(source, _RELATIONS):
        # Of another version of an extension, only the rows that it marks as the user's are right here.
        is_same = extension is None or extension in versions
        if (is_same or condition is not None) and (with_unlogged or not is_unlogged):
            found.append(_Relation(name, is_view, is_populated, columns, "" if is_same else condition))
    return found


async def _copy_relation(source: Session, subscription: Subscription, relation: _Relation) -> None:
    here, name = subscription.session, sql.SQL(relation.name)
    (is_populated,) = await column(here, "SELECT relispopulated FROM pg_class WHERE oid = %s::regclass", relation.name)
    if not relation.is_populated:
        if is_populated:
            async with subscription.changing():
                await execute(here, "REFRESH MATERIALIZED VIEW {} WITH NO DATA", name)
        return
    if relation.name == "cron.job":
        jobs = await column(source, f"SELECT jobid {ACTIVE_JOBS} ORDER BY 1")
        if jobs != await held_jobs(here):
            async with subscription.changing():
                await hold_jobs(here, jobs)
    checksum = f'SELECT count(*), sum(hashtextextended(ROW(found.*)::text COLLATE "C", 0)) FROM ({relation.query}) found'
    if is_populated and await rows(source, checksum) == await rows(here, checksum):
        return
    columns = f"({', '.join(relation.columns)})" if relation.columns else ""
    encoding = sql.Literal(source.info.parameter_status("server_encoding")).as_string()
    async with subscription.changing():
        if relation.is_view:  # a refresh would give today's rows, and not the source's. No other session sees the change.
            await column(here, _SET_KIND, "r", False, relation.name)
        await execute(here, "DELETE FROM ONLY {} {}", name, sql.SQL(relation.condition))
        async with (
            source.cursor().copy(f"COPY ({relation.query}) TO STDOUT ENCODING {encoding}".encode()) as outlet,
            here.cursor().copy(f"COPY {relation.name} {columns} FROM STDIN ENCODING {encoding}".encode()) as inlet,
        ):
            async for piece in outlet:
                await inlet.write(piece)
        if relation.is_view:
            await column(here, _SET_KIND, "m", True, relation.name)
