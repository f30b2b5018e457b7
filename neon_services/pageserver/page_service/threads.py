"""Threads that answer requests for pages, each those of one connection, as long as nothing else is asked for.

Invariant: a connection is read and written either by the event loop or by one thread. The thread gives it back, with the
requests that it has not answered, when one is not for it, when none comes for a while, and when the connection ends.
"""

import asyncio
import contextlib
import ctypes
import logging
import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

from neon_services.ground.errors import NeonError
from neon_services.protocols.pgframe import FrameConnection

log = logging.getLogger(__name__)

_MOST_THREADS = 256
_IDLE_MS = 2000
_COUNT_EVERY_S = 5.0


class Answerer(Protocol):
    """An object whose ``serve`` answers page requests in a thread. See ``ThreadStream.serve``."""

    def serve(self, connection: socket.socket, idle_ms: int, served: ctypes.c_uint64) -> bytes: ...


class PageThreads:
    """The threads of one process."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(_MOST_THREADS, thread_name_prefix="pages")
        self.busy = 0  #: threads that have a connection

    def may_serve(self, connection: FrameConnection) -> bool:
        """Whether a thread is free, and the connection has nothing under way."""
        transport = connection.transport
        return (
            self.busy < _MOST_THREADS
            and transport is not None
            and connection.idle
            and transport.get_write_buffer_size() == 0
            and transport.get_extra_info("sslcontext") is None
            and transport.get_extra_info("socket") is not None
        )

    async def serve(self, connection: FrameConnection, pages: Answerer, count: Callable[[int], None]) -> bool:
        """Let a thread answer requests until it gives the connection back.

        ``count`` is called with the number of pages answered.

        Return False, without waiting, if no thread can take the connection.
        """
        loop, transport = asyncio.get_running_loop(), connection.transport
        assert transport is not None
        served, counted = ctypes.c_uint64(), 0
        try:
            own = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
        except OSError as error:
            log.warning("cannot hand a connection over to a thread: %s", error)
            return False
        self.busy += 1
        transport.pause_reading()
        try:
            thread = loop.run_in_executor(self._threads, pages.serve, own, _IDLE_MS, served)
        except RuntimeError as error:  # the system has no thread for us; another one may find the closed socket
            log.warning("cannot hand a connection over to a thread: %s", error)
            self._ended(own)
            transport.resume_reading()
            return False
        thread.add_done_callback(lambda _: self._ended(own))
        try:
            while not thread.done():
                await asyncio.wait({thread}, timeout=_COUNT_EVERY_S)
                count(served.value - counted)
                counted = served.value
        finally:
            if not thread.done():
                with contextlib.suppress(OSError):  # it is not connected any more
                    own.shutdown(socket.SHUT_RDWR)
        try:
            left = thread.result()
        except NeonError:
            connection.abort()
            return True
        if not connection.closed:
            connection.received_bytes += len(left)
            connection.feed(memoryview(left))
        if not connection.closed:
            transport.resume_reading()
        return True

    def _ended(self, own: socket.socket) -> None:
        own.close()
        self.busy -= 1

    def stop(self) -> None:
        """Shut the thread pool down without waiting.

        All connections must be closed already, so that the threads end by themselves.
        """
        self._threads.shutdown(wait=False)
