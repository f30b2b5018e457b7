"""Lets a cold start go ahead of other tenants' ingest, large flushes and compaction, which delay no commit.

A basebackup needs dozens of turns of the event loop, and would wait for a chunk of WAL before each of them. On a host without
an idle CPU, so would the rest of the start and the first query.

Invariant: ingest gives way for at most half of the time, however many starts there are.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator

from neon_services.pageserver.layers.host_load import cpus_are_busy

WINDOW_S = 0.8  #: from the beginning of a basebackup, but no longer than ingest has run since the last window
_LOOK_EVERY_S = 0.01


class Precedence:
    """One for the process. Only the event loop takes it; any thread may ask."""

    def __init__(self, clock: Callable[[], float] = time.monotonic, busy: Callable[[], bool] = cpus_are_busy) -> None:
        self._clock, self._busy = clock, busy
        self._basebackups = 0
        self._window_end = -WINDOW_S
        self._is_contended = False

    @contextlib.contextmanager
    def taken(self) -> Iterator[None]:
        """While a compute waits for its basebackup."""
        if (now := self._clock()) >= self._window_end + WINDOW_S / 2:
            has_run_s = now - self._window_end - _LOOK_EVERY_S  # waiters notice the end late
            self._window_end, self._is_contended = now + min(WINDOW_S, has_run_s), False
        self._basebackups += 1
        try:
            yield
        finally:
            self._basebackups -= 1

    def is_taken(self) -> bool:
        """Whether ingest should wait now."""
        if self._clock() >= self._window_end:
            return False
        self._is_contended = self._is_contended or self._busy()
        return self._is_contended or self._basebackups > 0

    def wait(self) -> None:
        """Block while a start has precedence."""
        while self.is_taken():
            time.sleep(_LOOK_EVERY_S)

    async def give_way(self, is_awaited: Callable[[], bool]) -> None:
        """Wait while a start has precedence, unless a read needs the caller's WAL."""
        while self.is_taken() and not is_awaited():  # noqa: ASYNC110 - the window and the load send no event
            await asyncio.sleep(_LOOK_EVERY_S)
