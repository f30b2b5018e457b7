"""Sessions whose bytes a thread copies without Python (neon_native/proxy/relay.c): those whose TLS ends at the compute.

Invariant: the two sockets of a session are closed only after the thread has said that it is done with them.
"""

import asyncio
import ctypes
import functools
import itertools
import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from ctypes import c_int, c_uint64, c_void_p

from neon_services.ground.libraries import bind_native
from neon_services.proxy.relay import Opening

_library = bind_native(
    copier_new=(c_void_p, c_int),
    copier_ended_fd=(c_int, c_void_p),
    copier_run=(c_int, c_void_p),
    copier_add=(c_int, c_void_p, c_uint64, c_int, c_int),
    copier_next_ended=(c_int, c_void_p, c_void_p),
    copier_stop=(None, c_void_p),
    copier_free=(None, c_void_p),
)


class Copying:
    """The thread and its sessions. Raises ConfigError when the compiled library is missing."""

    def __init__(self, linger_s: float) -> None:
        """``linger_s``: how long the rest of an ended session may take to reach the other side."""
        self._library = _library()
        self._copier = self._library.copier_new(int(linger_s * 1000))
        if not self._copier:
            raise MemoryError("no memory or descriptors for copying sessions")
        self._numbers = itertools.count()
        self._sessions: dict[int, tuple[tuple[socket.socket, socket.socket], Callable[[], None]]] = {}
        self._thread = threading.Thread(target=self._library.copier_run, args=[self._copier], name="copying", daemon=True)
        asyncio.get_running_loop().add_reader(self._library.copier_ended_fd(self._copier), self._take_ended)
        self._thread.start()

    def begin(self, client: socket.socket, compute: socket.socket, done: Callable[[], None]) -> Callable[[], None]:
        """Copy bytes both ways from now on, on sockets that are ours now; ``done`` is called when both are closed.

        The answer is the function that ends the session soon, whatever is under way.
        """
        number, ends = next(self._numbers), (client, compute)
        for end in ends:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._sessions[number] = ends, done
        if self._library.copier_add(self._copier, number, client.fileno(), compute.fileno()):
            self._end(number)
            raise MemoryError("no memory for a session")
        return functools.partial(self._shut_down, number)

    def _shut_down(self, number: int) -> None:
        ends, _ = self._sessions.get(number, ((), None))
        for end in ends:
            with suppress(OSError):  # it has ended already
                end.shutdown(socket.SHUT_RDWR)

    def _take_ended(self) -> None:
        number = ctypes.c_uint64()
        while self._library.copier_next_ended(self._copier, ctypes.byref(number)):
            self._end(number.value)

    def _end(self, number: int) -> None:
        ends, done = self._sessions.pop(number)
        for end in ends:
            end.close()
        done()

    async def stop(self) -> None:
        """End all sessions."""
        for number in list(self._sessions):
            self._shut_down(number)
        self._library.copier_stop(self._copier)
        await asyncio.to_thread(self._thread.join)
        self._take_ended()
        asyncio.get_running_loop().remove_reader(self._library.copier_ended_fd(self._copier))
        self._library.copier_free(self._copier)


def take_from_loop(opening: Opening) -> socket.socket:
    """The connection as a socket that the event loop has nothing to do with. Raises ConnectionResetError when it has ended."""
    if opening.ended or opening.transport.is_closing() or opening.take_rest():  # nothing may have come that nobody asked for
        raise ConnectionResetError("the connection ended too early")
    taken = socket.socket(fileno=os.dup(opening.transport.get_extra_info("socket").fileno()))
    opening.abort()  # closes the loop's descriptor, not the connection
    return taken
