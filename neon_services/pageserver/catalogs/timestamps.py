"""Which LSN belongs to a moment in time, and the other way round.

Invariant: the LSN of a time is the end of the last commit, abort or prepare record before the first such record of a later
time. It is not the start of that later record: what precedes it may be non-transactional, as most of DROP DATABASE is.

The times come from the timeline's clock (ingest/clock.py). History of earlier releases has none; there the pages of the commit
status serve, each of which has the time of its newest commit behind it.
"""

import struct
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Literal

from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.clock import read_clock
from neon_services.pageserver.keys import PAGE_SIZE
from neon_services.pageserver.timeline import slru
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.protocols.slru_pages import SLRU_PAGES_PER_SEGMENT

_UNIX_EPOCH_TO_2000_US = 946_684_800_000_000
_LAST_SEGMENT = (1 << 32) // (4 * PAGE_SIZE * SLRU_PAGES_PER_SEGMENT) - 1  # of the commit status: four transactions in a byte
_PAGES = 2  # enough to tell roughly what time it is on the compute
_SEGMENTS = 8  # searched for an exact answer: a transaction may stay open while 7 million others begin


@dataclass(frozen=True, slots=True)
class Found:
    """Neon's answer: ``present`` (the last commit up to then ends at this LSN), ``future`` (so does the last of all),
    ``past`` or ``nodata``."""

    kind: Literal["present", "future", "past", "nodata"]
    lsn: Lsn


def _oldest_first(segments: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Segments, sorted by number, in the order of transactions, whose ids begin again after the last segment."""
    begun_again = 0
    if segments and segments[-1][0] == _LAST_SEGMENT:
        while begun_again < len(segments) and segments[begun_again][0] == begun_again:
            begun_again += 1
    return segments[begun_again:] + segments[:begun_again]


async def commit_times_us(timeline: Timeline, lsn: Lsn, last_pages: int = _PAGES) -> list[int]:
    """Return the time of the newest commit on each of the last clog pages, in microseconds since 1970, the newest page last.

    After a clock was ahead, an earlier page may have a later time than the last one.
    """
    try:
        segments = await slru.list_segments(timeline, keys.CLOG, lsn)
    except MissingKey:
        return []
    newest = _oldest_first(segments)[-_SEGMENTS:]
    pages = [segment * SLRU_PAGES_PER_SEGMENT + block for segment, count in newest for block in range(count)]
    for searched in (pages[-last_pages:], pages[:-last_pages]):
        halves = [keys.slru_page(keys.CLOG, page) for page in searched]
        values = await timeline.get_many([hi for hi, _ in halves], [lo for _, lo in halves], lsn)
        stored = [value[PAGE_SIZE:] for value in values if isinstance(value, bytes) and len(value) > PAGE_SIZE]
        if stored:
            return [struct.unpack(">q", time)[0] + _UNIX_EPOCH_TO_2000_US for time in stored]
    return []


async def newest_commit_us(timeline: Timeline, lsn: Lsn) -> int | None:
    """Return the time of the newest commit as of an LSN, in microseconds since 1970, or None if no page records it."""
    if reading := await read_clock(timeline, lsn):
        return reading[0] + _UNIX_EPOCH_TO_2000_US
    return max(await commit_times_us(timeline, lsn, _SEGMENTS * SLRU_PAGES_PER_SEGMENT), default=None)


async def find_lsn(timeline: Timeline, time_us: int) -> Found:
    """The LSN that has exactly the commits up to ``time_us`` (since 1970)."""
    lowest = max(timeline.retention.cutoff_lsn, timeline.ancestor_lsn, timeline.initdb_lsn)
    highest = timeline.last_record_lsn
    if await newest_commit_us(timeline, highest) is None:
        return Found("nodata", highest)

    async def reaches(lsn: Lsn, wanted_us: int) -> bool:
        newest = await newest_commit_us(timeline, lsn)
        return newest is not None and newest >= wanted_us

    too_late = await _first_lsn(lowest, highest, lambda lsn: reaches(lsn, time_us + 1))
    last = highest if too_late is None else Lsn(too_late - 8)
    last_us = await newest_commit_us(timeline, last) if last >= lowest else None
    if last_us is None:
        return Found("past", lowest)
    reading = await read_clock(timeline, last)
    end_lsn = reading[1] if reading else await _first_lsn(lowest, last, lambda lsn: reaches(lsn, last_us))
    return Found("future" if too_late is None else "present", max(end_lsn or last, lowest))


async def _first_lsn(lowest: Lsn, highest: Lsn, holds: Callable[[Lsn], Awaitable[bool]]) -> Lsn | None:
    """The first possible end of a record from which on a condition holds; None when it does not at the highest LSN."""
    if not await holds(highest):
        return None
    low, high = (lowest - 1) // 8, highest // 8
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if await holds(Lsn(8 * middle)) else (middle, high)
    return Lsn(8 * high)


async def lsn_at(timeline: Timeline, time_us: int) -> Lsn:
    """The LSN at which the timeline was what it was at a moment. Raises NeonError when it is not known any more."""
    found = await find_lsn(timeline, time_us)
    if found.kind in ("past", "nodata"):
        raise NeonError(
            f"timeline {timeline}: the timestamp is older than the retained history, which begins at a later commit"
        )
    return found.lsn
