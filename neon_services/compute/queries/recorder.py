"""Records the history of queries, waits and locks until the compute agent fetches it.

Invariants: recording writes no WAL, creates no object, and does not postpone a suspension. A second without a sample is not
reported as sampled, so it becomes a gap.
"""

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import psycopg

from neon_services.compute.queries.readings import Readings
from neon_services.compute.queries.samples import Samples
from neon_services.compute.sessions import Session
from neon_services.compute.status import ComputeStatus, Status
from neon_services.protocols.query_history import READING_S, Records

log = logging.getLogger(__name__)

_FIRST_SAMPLE_S = 1.0  # a session that opened at once would compete with the client that has woken the endpoint
_START_S = 3  # a start that takes longer is a gap
_UNFETCHED_MAX = 50_000  # entries; without an agent, recording ends there
_FLUSH_S = 5.0


class Recorder:
    """The recorder of one run of Postgres."""

    def __init__(self, connect: Callable[[], Awaitable[Session]]) -> None:
        self._connect = connect
        self._readings: Readings | None = None
        self._session: Session | None = None
        self._samples, self._read = Samples(), Records()
        self._lock = asyncio.Lock()
        self._fetched_at = time.time()
        self._next_second, self._is_first = int(self._fetched_at), True

    def prepare(self, pgdata: Path, major: int, libraries: str) -> None:
        """Call this just before Postgres starts with these libraries."""
        if "pg_stat_statements" in libraries:
            self._readings = Readings(pgdata, major, self._next_second)

    async def run(self, status: ComputeStatus) -> None:
        """Record until cancelled."""
        await asyncio.sleep(_FIRST_SAMPLE_S)
        while True:
            if status.current is not Status.INIT:  # until then, the start may change the roles and the databases
                await self._record(reads=False)
            # At a random moment of the next second, or the samples would always hit or miss a load with a fixed period.
            await asyncio.sleep(min(2.0, max(self._next_second, int(time.time())) + 0.9 * random.random() - time.time()))
            if self._session is None:
                await asyncio.sleep(_FIRST_SAMPLE_S)

    async def _record(self, *, reads: bool) -> None:
        async with self._lock:
            try:
                self._session = self._session or await self._connect()
                await self._sample(self._session)
                if self._readings and (reads or time.time() // READING_S > self._readings.read_at // READING_S):
                    await self._read_statements(self._session, self._readings)
            except psycopg.Error as error:
                log.debug("the query history gets a gap: %s", error)  # Postgres is stopping, or out of connections
                if self._session is not None:
                    await self._session.close()
                self._session = None

    async def _sample(self, session: Session) -> None:
        second, is_first = int(time.time()), self._is_first
        if second + 1 == self._next_second and not is_first:
            return
        if is_first and 0 <= second - self._next_second <= _START_S:
            self._samples.cover(self._next_second, second)
        self._next_second, self._is_first = second + 1, False
        if len(self._samples) < _UNFETCHED_MAX:
            await self._samples.take(session, second)

    async def _read_statements(self, session: Session, readings: Readings) -> None:
        if len(self._read.counted) + sum(len(one.counters) for one in self._read.readings) < _UNFETCHED_MAX:
            new, statements = await readings.take(session)
            self._read.readings += new
            self._read.counted += statements

    async def fetch(self, *, up_to_now: bool) -> Records:
        """Return the records since the last call. Without ``up_to_now``, those of an idle compute come every few minutes."""
        if up_to_now:  # a Postgres that does not answer must not withhold the samples from before
            await asyncio.wait([asyncio.ensure_future(self._record(reads=True))], timeout=_FLUSH_S)
        elif not len(self._samples) and not self._read.readings and time.time() < self._fetched_at + READING_S:
            return Records()
        records, self._fetched_at = self._samples.drain(), time.time()
        records.readings, records.counted, self._read = self._read.readings, self._read.counted, Records()
        return records
