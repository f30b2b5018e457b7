"""Lanes: connections whose messages of a commit are handled by C code while the event loop waits (neon_native/lane).

Invariant: Python and that C code never run at the same time. A lane may run only during the event loop's wait, and only while
it is granted: it works on a copy of the state that Python made for it. Before any other Python code runs, the selector has
called ``collect`` of every lane that did something, which brings the results back. Python code that changes the original state
revokes the grant first.

There are three: a proposer's connection at a safekeeper (safekeeper/streams/append_lane.py), and at the walproposer those of
Postgres and of each safekeeper (walproposer/lanes.py). Every message also has a path in Python, which defines its meaning and
handles unusual messages, connections with unsent bytes, TLS, and a missing library.

Costs: a message that a lane handles takes no step of Python, where a callback of the event loop takes 20 to 50 us in a process
that sleeps between commits.
"""

import asyncio
import ctypes
import errno
import logging
import mmap
import os
import selectors
from typing import Any

import uvloop

from neon_services.ground.errors import InvariantViolated
from neon_services.lanes.structures import CLane, library, why_unavailable
from neon_services.protocols.pgframe import FrameConnection

log = logging.getLogger(__name__)

_MOST_EVENTS = 256
_EPOLLIN, _EPOLLOUT = 1, 4
BUFFER_BYTES = 2 * 1024 * 1024


class _Event(ctypes.Structure):
    _fields_ = [("fd", ctypes.c_int32), ("events", ctypes.c_uint32)]


class Lane:
    """The Python side of one lane. ``c`` is its C structure, and ``base`` the CLane at the beginning of it."""

    def __init__(self, c: Any) -> None:
        self.c = c
        self.base: CLane = c.lane
        self.base.fd = -1
        self.address = ctypes.addressof(c)
        self.connection: FrameConnection | None = None
        self._selector: LaneSelector | None = None
        self._buffer: Any = None
        self._view: memoryview | None = None

    def attach(self, connection: FrameConnection) -> bool:
        """Serve this connection; False where that cannot be: in TLS, or on an event loop without lanes."""
        loop = asyncio.get_running_loop()
        transport = connection.transport
        if not isinstance(loop, LaneEventLoop) or transport is None or transport.get_extra_info("sslcontext") is not None:
            return False
        sock = transport.get_extra_info("socket")
        if sock is None or sock.fileno() < 0:
            return False
        if self._buffer is None:
            self._buffer = mmap.mmap(-1, BUFFER_BYTES)  # memory is taken when it is used
            self._view = memoryview(self._buffer)
            self.base.buffer = ctypes.addressof(ctypes.c_char.from_buffer(self._buffer))
            self.base.size = BUFFER_BYTES
        self.base.fd, self.base.filled = sock.fileno(), 0
        self.base.granted = self.base.leftover = self.base.needs_python = 0
        self.base.due_ns = 0
        self.connection = connection
        self._selector = loop.lanes
        loop.lanes.attach(self)
        return True

    def detach(self) -> None:
        """Stop serving the connection, because it has closed or no longer belongs to this lane."""
        self.base.granted = 0
        if self._selector is not None:
            self._selector.detach(self)
            self._selector = None
        self.count_traffic()
        self.connection = None
        self.base.filled, self.base.size, self.base.buffer = 0, 0, None
        self._buffer = self._view = None

    @property
    def attached(self) -> bool:
        """Whether the event loop runs this lane."""
        return self._selector is not None

    def revoke(self) -> None:
        """The C code may not run before the next grant: the state that it has a copy of is about to change."""
        self.base.granted = 0

    def collect(self) -> bool:
        """Bring back the results of the C code; whether follow_up() is to be called."""
        raise NotImplementedError

    def follow_up(self) -> None:
        """Do what the C code left to Python. Runs as a callback of the event loop, before anything more is read."""
        raise NotImplementedError

    def count_traffic(self) -> None:
        """Add the bytes that the C code received and sent to the connection's counters."""
        base, connection = self.base, self.connection
        if connection is not None:
            connection.received_bytes += base.received
            connection.sent_bytes += base.sent
        base.received = base.sent = 0

    def hand_over(self) -> None:
        """Give the connection the bytes that the C code has received and not handled."""
        base, connection = self.base, self.connection
        base.leftover = 0
        if base.filled and connection is not None:
            assert self._view is not None
            base.granted = 0
            filled, base.filled = base.filled, 0
            connection.feed(self._view[:filled])


class LaneSelector(selectors.EpollSelector):
    """The selector of an event loop whose wait runs lanes."""

    def __init__(self) -> None:
        self._library = library()
        super().__init__()
        self._c_loop = self._library.lane_loop_new(self.fileno())
        if not self._c_loop:
            raise MemoryError("no memory for an event loop")
        self._wait, self._touched = self._library.lane_loop_wait, self._library.lane_loop_touched
        self._found = (_Event * _MOST_EVENTS)()
        self._list = (ctypes.c_void_p * 16)()  # room for all lanes
        self._lanes: dict[int, Lane] = {}
        #: Called before each wait, by those who grant their lanes anew each time.
        self.before_wait: list[Any] = []
        self.loop: asyncio.AbstractEventLoop | None = None

    def _watch(self, key: selectors.SelectorKey, events: int) -> None:
        mask = (_EPOLLIN if events & selectors.EVENT_READ else 0) | (_EPOLLOUT if events & selectors.EVENT_WRITE else 0)
        if self._library.lane_loop_watch(self._c_loop, key.fd, mask):
            raise MemoryError("no memory for an event loop")

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        self._watch(key, events)
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        key = super().unregister(fileobj)
        self._watch(key, 0)
        return key

    def modify(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().modify(fileobj, events, data)
        self._watch(key, events)
        return key

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Wait for what Python has to see to, running lanes meanwhile."""
        for prepare in self.before_wait:
            prepare()
        wait_ns = -1 if timeout is None else max(0, int(timeout * 1e9))
        count = self._wait(self._c_loop, wait_ns, ctypes.byref(self._found), _MOST_EVENTS)
        if count < 0:
            raise OSError(errno.EIO, "epoll_wait failed")
        self._collect()
        ready: list[tuple[selectors.SelectorKey, int]] = []
        keys = self.get_map()
        for event in self._found[:count]:
            key = keys.get(event.fd)
            if key is not None:
                events = event.events
                mask = (events & ~_EPOLLIN and selectors.EVENT_WRITE) | (events & ~_EPOLLOUT and selectors.EVENT_READ)
                ready.append((key, mask & key.events))
        return ready

    def _collect(self) -> None:
        count = self._touched(self._c_loop, ctypes.byref(self._list), len(self._list))
        for address in self._list[:count]:
            lane, loop = self._lanes[address or 0], self.loop
            assert loop is not None
            try:
                if lane.collect():
                    loop.call_soon(lane.follow_up)
            except InvariantViolated:
                raise  # ends the event loop and the process: Python's state cannot be trusted any more
            except Exception as error:
                self._fail(lane, error)

    def _fail(self, lane: Lane, error: Exception) -> None:
        """The results of the C code could not be taken over: the connection cannot go on."""
        assert self.loop is not None
        lane.revoke()
        if lane.connection is not None:
            lane.connection.abort()
        self.loop.call_exception_handler({"message": "could not collect the results of a lane", "exception": error})

    def attach(self, lane: Lane) -> None:
        """See Lane.attach()."""
        if self._library.lane_loop_attach(self._c_loop, lane.address):
            raise OSError(errno.EEXIST, f"descriptor {lane.base.fd} has a lane: {os.strerror(errno.EEXIST)}")
        self._lanes[lane.address] = lane
        if len(self._lanes) > len(self._list):
            self._list = (ctypes.c_void_p * (len(self._list) * 2))()

    def detach(self, lane: Lane) -> None:
        """See Lane.detach()."""
        if self._lanes.pop(lane.address, None) is not None:
            self._library.lane_loop_detach(self._c_loop, lane.address)

    def close(self) -> None:
        for lane in list(self._lanes.values()):
            self.detach(lane)
        super().close()
        handle, self._c_loop = self._c_loop, None
        if handle:
            self._library.lane_loop_free(handle)


class LaneEventLoop(asyncio.SelectorEventLoop):
    """asyncio's event loop with lanes. Raises ConfigError when the compiled library is missing."""

    def __init__(self) -> None:
        self.lanes = LaneSelector()
        super().__init__(self.lanes)
        self.lanes.loop = self


def make_event_loop() -> asyncio.AbstractEventLoop:
    """An event loop with lanes; without the compiled library uvloop, on which Python handles every message."""
    if error := why_unavailable():
        log.warning("the commit fast path (lanes) is unavailable, so commit latency is higher: %s", error)
        return uvloop.new_event_loop()
    return LaneEventLoop()
