"""The interface of release 0.2.0 to page threads, for programs that use it."""

import asyncio
import ctypes
import socket

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.keys import RelTag
from neon_services.pageserver.read.thread_reads import Source, ThreadReads
from neon_services.pageserver.read.thread_stream import ThreadStream
from neon_services.protocols.pagestream import V3

__all__ = ["RUN_BLOCKS", "PagesAtLsn", "Source", "StoredPages"]

RUN_BLOCKS = 16384


class PagesAtLsn:
    """Answers requests for a timeline's pages in a thread, if the timeline has ``thread_reads``."""

    def __init__(self, timeline: Source, lsn: Lsn) -> None:
        self.lsn = lsn
        self._reads: ThreadReads | None = timeline.thread_reads

    def forget(self) -> None:
        """Does nothing: this object holds no files."""

    def close(self) -> None:
        """From now on it answers nothing."""
        self._reads = None

    def asked_for(self, tag: RelTag, block: int) -> bool:
        """Whether a thread could go on with this page's neighbours, after ``look_up``."""
        return self._reads is not None

    def look_up(self) -> asyncio.Task[bool]:
        """Open the local layers; whether a thread can go on."""
        return asyncio.get_running_loop().create_task(self._look_up(), name="look up pages")

    async def _look_up(self) -> bool:
        if self._reads is not None:
            await self._reads.open_layers()
        return self._reads is not None

    def serve(self, connection: socket.socket, idle_ms: int, served: ctypes.c_uint64) -> bytes:
        """As ``ThreadStream.serve``, for protocol 3."""
        return b"" if self._reads is None else ThreadStream(self._reads, V3).serve(connection, idle_ms, served)


class StoredPages:
    """Makes ``PagesAtLsn``."""

    def __init__(self, timeline: Source) -> None:
        self._timeline = timeline
        self._open = True

    def at(self, lsn: Lsn) -> PagesAtLsn:
        """For an LSN that has been ingested."""
        pages = PagesAtLsn(self._timeline, lsn)
        if not self._open or getattr(self._timeline, "state", None) == "Stopping":
            pages.close()
        return pages

    def forget(self) -> None:
        """Does nothing: this object holds no files."""

    def close(self) -> None:
        """What ``at`` gives from now on is closed."""
        self._open = False
