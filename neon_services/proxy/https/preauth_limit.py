"""How much HTTPS clients may send over a WebSocket before they have logged in.

They send the first query together with the password, and it may be large. So a little of each client is received at once, and
more only of a few at a time; what the others send waits in the network. Invariant: all clients without a session together take
little memory, however many there are, and whatever they send.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol, cast

from aiohttp import web

EARLY_BYTES = 64 * 1024
LARGE_AT_ONCE = 4


class Metered(Protocol):
    """A connection that says how much comes in."""

    #: Called with the length of whatever comes, before it is looked at.
    heard: Callable[[int], None] | None


class EarlyBytes:
    """Counts and throttles the bytes of one client until its login."""

    def __init__(self, request: web.Request, large: asyncio.Semaphore) -> None:
        self._http = request.protocol
        self._large = large
        self._received = 0
        self._place: asyncio.Task[None] | None = None
        self._connection = None if request.transport is None else cast(Metered, request.transport.get_protocol())
        if self._connection is not None:
            self._connection.heard = self._hear

    def _hear(self, count: int) -> None:
        self._received += count
        if self._received > EARLY_BYTES:
            if self._place is None:
                self._place = asyncio.get_running_loop().create_task(self._take_place())
            if not self._place.done():
                self._http.pause_reading()

    async def _take_place(self) -> None:
        await self._large.acquire()
        self._http.resume_reading()

    def end(self) -> None:
        """Stop throttling, because the client has logged in or is leaving."""
        if self._connection is not None:
            self._connection.heard = None
            self._connection = None
            if self._place is not None:
                if not self._place.done():
                    self._place.cancel()
                elif not self._place.cancelled():
                    self._large.release()
                self._http.resume_reading()
