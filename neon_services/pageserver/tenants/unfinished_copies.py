"""Keeps a first copy when its connection breaks, so that a follower can continue it. A restart of the pageserver drops it.

Invariant: one connection feeds a copy at a time, and what the next one is told as stored is what the importer has taken.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable

from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.ids import TenantTimelineId
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.follow import ORIGIN_FILE, RELATION_FILE, encode_stored

log = logging.getLogger(__name__)

_KEPT_S = 6 * 3600.0  # after the last message

Importer = Callable[[AsyncIterator[bytes]], Awaitable[Timeline]]


class _Copy:
    def __init__(self, importer: Importer) -> None:
        self.origin = b""  #: the first message
        self.stored: dict[str, int] = {}  #: bytes, by the path of a relation's file
        self.feeder: object = None
        self._queue = asyncio.Queue[bytes | None]()
        self._is_idle = asyncio.Event()
        self.task = asyncio.ensure_future(importer(self._messages()))
        self.task.add_done_callback(lambda _: self._is_idle.set())

    async def _messages(self) -> AsyncIterator[bytes]:
        while True:
            self._is_idle.set()
            async with asyncio.timeout(_KEPT_S):
                message = await self._queue.get()
            if message is None:
                return
            yield message

    async def settle(self) -> None:
        """Wait until the importer wants the next message, or has ended."""
        await self._is_idle.wait()

    async def feed(self, feeder: object, message: bytes | None) -> None:
        if feeder is not self.feeder:
            raise NeonError("another follower continues this first copy")
        if not self.task.done():
            self._note(message or b"")
            self._is_idle.clear()
            self._queue.put_nowait(message)
            await self.settle()

    def _note(self, message: bytes) -> None:
        path = message[: message.find(b"\0")].decode(errors="replace")
        if path == ORIGIN_FILE:
            self.origin = self.origin or message
        elif RELATION_FILE.fullmatch(path):
            self.stored[path] = self.stored.get(path, 0) + len(message) - len(path) - 1


class UnfinishedCopies:
    def __init__(self) -> None:
        self._copies: dict[TenantTimelineId, _Copy] = {}

    async def receive(
        self, ttid: TenantTimelineId, importer: Importer, begin: Callable[[list[bytes]], AsyncIterator[bytes]]
    ) -> Timeline:
        """Start or resume a first copy, and return its timeline.

        ``begin`` sends what is stored, and gives the follower's messages. Raises what the importer raises.
        """
        feeder = object()
        copy = await self._take(ttid, importer, feeder)
        messages = begin(encode_stored(copy.origin, copy.stored))
        message = await anext(messages, None)
        if message is not None and copy.origin not in (b"", message):  # the follower begins again
            await copy.feed(feeder, None)
            copy = await self._take(ttid, importer, feeder)
        while message is not None:
            await copy.feed(feeder, message)
            if copy.task.done():
                return copy.task.result()
            message = await anext(messages, None)
        raise ProtocolViolation("the base backup is incomplete")

    async def _take(self, ttid: TenantTimelineId, importer: Importer, feeder: object) -> _Copy:
        copy = self._copies.get(ttid)
        if copy is None or copy.task.done():
            copy = self._copies[ttid] = _Copy(importer)
            copy.task.add_done_callback(lambda task: self._forget(ttid, task))
        copy.feeder = feeder
        await copy.settle()
        if copy.task.done():
            raise copy.task.exception() or NeonError("the first copy is complete")
        return copy

    def _forget(self, ttid: TenantTimelineId, task: asyncio.Future[Timeline]) -> None:
        if (copy := self._copies.get(ttid)) and copy.task is task:
            del self._copies[ttid]
        if not task.cancelled() and (error := task.exception()):
            log.warning("timeline %s: dropped its unfinished first copy: %r", ttid, error)
