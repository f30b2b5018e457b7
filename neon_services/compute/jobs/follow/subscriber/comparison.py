"""Compares the rows of tables with the source's at one common moment, while the source takes writes.

The apply worker stops at the source's snapshot (``barrier.py``) until this side has a snapshot too. A table's checksum is its
count of rows and the sum of their 64-bit hashes. That needs no key or order, so each side reads ranges of its own pages.
"""

import asyncio
import time
from collections.abc import Callable, Iterable

from psycopg import sql

from neon_services.compute.jobs.follow.follower import Login
from neon_services.compute.jobs.follow.subscriber import barrier
from neon_services.compute.jobs.follow.subscriber.publication import SPELLING
from neon_services.compute.jobs.follow.subscriber.subscription import Subscription, on_branch
from neon_services.ground.errors import NeonError
from neon_services.source.sessions import Session, column, rows

_PAGE_BYTES, _RANGE_PAGES = 8192, 1024
_SNAPSHOT_S = 300
#: Both sides must print a value alike, and with row security a query must fail rather than hide rows.
_SETTINGS = """
SET intervalstyle = postgres; SET bytea_output = hex; SET extra_float_digits = 1; SET lc_monetary = 'C'; SET row_security = off;
SET enable_seqscan = off; SET jit = off; SET max_parallel_workers_per_gather = 0; SET lock_timeout = '1min'
"""
#: TRUNCATE and rewrites hide rows from older snapshots. The row is as of the snapshot, and the functions are as of now.
_PAGES = """
SELECT pg_relation_size(oid) / 8192 FROM pg_class WHERE oid = %s::regclass AND relfilenode = pg_relation_filenode(oid)
"""

Checksum = tuple[int, int]


async def prepare(source: Session, here: Session) -> None:
    await source.execute(_SETTINGS)
    with on_branch():
        await here.execute(f"{SPELLING}; {_SETTINGS}".encode())


async def take_snapshots(login: Login, subscription: Subscription, source: Session, here: Session) -> None:
    """Begin a transaction in both sessions. Replication pauses meanwhile, and the caller enables it after a NeonError."""
    await prepare(source, here)
    with on_branch():
        await subscription.stop_worker()  # the source would end the connection of one that waits at the gate for minutes
    async with barrier.snapshot(login, subscription, source, _SNAPSHOT_S) as lsn:
        with on_branch():
            await subscription.alter("ENABLE")
    if not await barrier.is_reached(subscription, lsn, barrier.CATCH_UP_S):
        raise NeonError(f"the subscription has not caught up in {barrier.CATCH_UP_S:.0f} s: try again when its lag is smaller")
    with on_branch():
        await here.execute(f"{barrier.BEGIN}; SELECT 1".encode())
    await barrier.release(subscription)


async def has_equal_rows(
    source: Session, here: Session, table: str, columns: Iterable[str], max_rate_mb: int, progress: Callable[[int], None]
) -> bool | None:
    """Return whether a table has the same rows on both sides, or None if it was truncated or rewritten after the snapshots."""
    row = sql.SQL(", ").join(map(sql.Identifier, sorted(columns))).as_string()  # a restore can reorder inherited columns

    async def of_branch() -> Checksum | None:
        with on_branch():
            return await _checksum(here, table, row, max_rate_mb, lambda _: None)

    sides = asyncio.create_task(_checksum(source, table, row, max_rate_mb, progress)), asyncio.create_task(of_branch())
    try:
        theirs, ours = await asyncio.gather(*sides)
    finally:
        for side in sides:
            side.cancel()
        await asyncio.wait(sides)
    return None if theirs is None or ours is None else theirs == ours


async def _checksum(
    session: Session, table: str, row: str, max_rate_mb: int, progress: Callable[[int], None]
) -> Checksum | None:
    # The rollback releases the table's lock, so a migration waits for one range at most.
    async with session.transaction(force_rollback=True):
        pages = sum(await column(session, _PAGES, table))
    count = total = 0
    for first in range(0, pages, _RANGE_PAGES):
        began, end = time.monotonic(), min(pages, first + _RANGE_PAGES)
        hashes = f'coalesce(sum(hashtextextended(ROW({row})::text COLLATE "C", 0)), 0)'
        async with session.transaction(force_rollback=True):
            query = f"SELECT count(*), {hashes} FROM ONLY {table} WHERE ctid > '({first},0)' AND ctid < '({end},0)'"
            ((more, added),) = await rows(session, query)
        count, total, size = count + more, total + int(added), (end - first) * _PAGE_BYTES
        progress(size)
        if max_rate_mb:
            await asyncio.sleep(began + size / (max_rate_mb << 20) - time.monotonic())
    async with session.transaction(force_rollback=True):
        return (count, total) if await column(session, _PAGES, table) else None
