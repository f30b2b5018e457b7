"""Copies the data that logical replication leaves out: large objects, materialized views, unlogged and extensions' tables.

Each is compared by a checksum, and copied if it differs. Between cutovers, the source's statistics say what may have changed.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal

import psycopg
from psycopg import sql

from neon_services.compute.jobs.follow.subscriber import comparison
from neon_services.compute.jobs.follow.subscriber.large_objects import copy_large_objects
from neon_services.compute.jobs.follow.subscriber.publication import HAS_LARGE_OBJECTS, UNREPLICATED
from neon_services.compute.jobs.follow.subscriber.subscription import Subscription
from neon_services.compute.sessions import execute
from neon_services.ground.errors import NeonError
from neon_services.source.sessions import Session, column, one_line, rows

#: changed: what the statistics name. cheap: also what takes no time, because the statistics lag. all: everything.
Depth = Literal["changed", "cheap", "all"]

_CHEAP_S = 0.1
_REST_FACTOR = 20  # comparing one item takes no more than this part of the source's time
_STAMP = """concat_ws(' ', pg_relation_filenode({0}), pg_stat_get_tuples_inserted({0}), pg_stat_get_tuples_updated({0}),
    pg_stat_get_tuples_deleted({0}))"""
_RELATIONS = f"""
SELECT name, relkind = 'm', relispopulated, relpersistence = 'u', extension, condition, {_STAMP.format("c.oid")}, ARRAY(
    SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
    AND attgenerated = '' ORDER BY attnum)
FROM ({UNREPLICATED}) c WHERE relkind <> 'S' ORDER BY c.oid
"""
_LARGE_OBJECTS = f"""
SELECT {_STAMP.format("'pg_largeobject'::regclass")} || {_STAMP.format("'pg_largeobject_metadata'::regclass")}
WHERE {HAS_LARGE_OBJECTS}
"""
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
        """A job must not run on both sides."""
        columns = ("false" if (self.name, name) == ("cron.job", "active") else name for name in self.columns)
        return f"SELECT {', '.join(columns)} FROM ONLY {self.name} {self.condition}"


class Unreplicated:
    """Remembers what it has last compared."""

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        self._last: dict[str, tuple[str, float, float]] = {}  # the stamp, the duration, and the end

    async def copy(self, source: Session, subscription: Subscription, depth: Depth) -> None:
        """The session at the source must have the scope. Raises NeonError."""
        async with self.turn:
            await comparison.prepare(source, subscription.session)
            versions = await column(subscription.session, "SELECT extname || ' ' || extversion FROM pg_extension")
            for name, is_view, is_populated, is_unlogged, extension, condition, stamp, columns in await rows(
                source, _RELATIONS
            ):
                # Of another version of an extension, only the rows that it marks as the user's are right here.
                is_same = extension is None or extension in versions
                if (is_same or condition is not None) and (depth == "all" or not is_unlogged):  # no branch has unlogged rows
                    relation = _Relation(name, is_view, is_populated, columns, "" if is_same else condition)
                    await self._update(name, stamp, depth, partial(_copy_relation, source, subscription, relation))
            for stamp in await column(source, _LARGE_OBJECTS):
                copy = partial(copy_large_objects, source, subscription)
                if not await self._update("the large objects", stamp, depth, partial(copy, with_contents=True)):
                    await self._update("new large objects", stamp, depth, partial(copy, with_contents=False))

    async def _update(self, name: str, stamp: str, depth: Depth, work: Callable[[], Awaitable[None]]) -> bool:
        """Whether it was due."""
        old_stamp, took_s, ended_at = self._last.get(name, ("", 0, 0))
        began, is_cheap = time.monotonic(), took_s < _CHEAP_S
        has_rested = is_cheap or began > ended_at + _REST_FACTOR * took_s
        if not (depth == "all" or (depth == "cheap" and is_cheap) or (stamp != old_stamp and has_rested)):
            return False
        try:
            await work()
        except psycopg.Error as error:
            reason = error.diag.message_primary or one_line(error)  # the detail would quote a row
            raise NeonError(f"cannot copy {name}: {reason}") from error
        self._last[name] = stamp, time.monotonic() - began, time.monotonic()
        return True


async def _copy_relation(source: Session, subscription: Subscription, relation: _Relation) -> None:
    here, name = subscription.session, sql.SQL(relation.name)
    (is_populated,) = await column(here, "SELECT relispopulated FROM pg_class WHERE oid = %s::regclass", relation.name)
    if not relation.is_populated:
        if is_populated:
            async with subscription.changing():
                await execute(here, "REFRESH MATERIALIZED VIEW {} WITH NO DATA", name)
        return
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
