"""The timeline's clock: at the end of each commit, abort and prepare record, the latest time that such a record has carried.

Backends read the time before they insert their record, so times in the WAL are not quite in order. Their running maximum is,
and timestamps.py bisects it.
"""

import struct

import numpy as np

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.ground.pgtime import to_postgres_us
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.wal.record_kinds import I64Array

#: The time in microseconds since 2000, and the end of the record.
_READING = struct.Struct("<qq")
#: A record that is this much older than its predecessors means that a wrong system clock was corrected. Keeping the maximum
#: would then hide every commit until the real time has caught up.
_CORRECTION_US = 60_000_000


async def read_clock(timeline: Timeline, lsn: Lsn) -> tuple[int, Lsn] | None:
    """The time at an LSN and the end of the last dated record; None before the first, and in history of earlier releases."""
    try:
        time_us, end_lsn = _READING.unpack(await timeline.get(*keys.CLOCK, lsn))
    except MissingKey:
        return None
    return time_us, Lsn(end_lsn)


def reading_at(unix_s: int, lsn: Lsn) -> bytes:
    """The value of a clock that is set to this time."""
    return _READING.pack(to_postgres_us(unix_s * 1_000_000), lsn)


class Clock:
    """The clock at the tip."""

    def __init__(self, reading: tuple[int, Lsn] | None = None) -> None:
        self._time_us, _ = reading or (0, INVALID_LSN)

    def advance(self, rows: RowBuilder, times_us: I64Array, end_lsns: I64Array) -> None:
        """Put one reading for each dated record."""
        if not len(times_us):
            return
        latest = np.maximum(np.maximum.accumulate(times_us), self._time_us)
        done = 0
        while len(corrected := np.flatnonzero(times_us[done:] < latest[done:] - _CORRECTION_US)):
            first = done + int(corrected[0])
            latest[first:], done = np.maximum.accumulate(times_us[first:]), first + 1
        self._time_us = int(latest[-1])
        rows.put_versions(keys.CLOCK, end_lsns.astype(np.uint64), np.column_stack((latest, end_lsns)).astype("<i8"))
