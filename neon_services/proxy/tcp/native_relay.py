"""Sessions whose bytes a thread copies without Python (neon_native/proxy/relay.c).

Invariant: the two channels of a session are used or closed only after the thread has said that it is done with them.
"""

import asyncio
import ctypes
import functools
import itertools
import os
import socket
import threading
from collections.abc import Callable
from ctypes import c_int, c_uint64, c_void_p

from neon_services.ground.libraries import bind_native
from neon_services.proxy.relay import Opening
from neon_services.proxy.tcp.channel import Channel

_library = bind_native(
    copier_new=(c_void_p, c_int),
    copier_ended_fd=(c_int, c_void_p),
    copier_run=(c_int, c_void_p),
    copier_add=(c_int, c_void_p, c_uint64, c_void_p, c_void_p, c_void_p),
    copier_next_ended=(c_int, c_void_p, c_void_p),
    copier_close_idle=(None, c_void_p, c_int),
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
        self._sessions: dict[int, tuple[tuple[Channel, Channel], Callable[[], None]]] = {}
        self._thread = threading.Thread(target=self._library.copier_run, args=[self._copier], name="copying", daemon=True)
        asyncio.get_running_loop().add_reader(self._library.copier_ended_fd(self._copier), self._take_ended)
        self._thread.start()

    def begin(self, client: socket.socket, compute: socket.socket, done: Callable[[], None]) -> Callable[[], None]:
        """Copy bytes both ways from now on, on sockets that are ours now; ``done`` is called when both are closed.

        The answer is the function that ends the session soon, whatever is under way.
        """
        ends = Channel(client), Channel(compute)

        def close() -> None:
            for end in ends:
                end.close()
            done()

        return self._add(*ends, None, close)

    async def run(self, client: Channel, compute: Channel, kept: int | None = None) -> None:
        """Lend the channels to the thread until a side ends, or the backend of a ``kept`` session has left."""
        returned = asyncio.Event()
        end = self._add(client, compute, kept, returned.set)
        cancelled = None
        while not returned.is_set():
            try:
                await returned.wait()
            except asyncio.CancelledError as error:  # the caller would free what the thread still uses
                cancelled = error
                end()
        if cancelled is not None:
            raise cancelled

    def _add(self, client: Channel, compute: Channel, kept: int | None, done: Callable[[], None]) -> Callable[[], None]:
        number = next(self._numbers)
        self._sessions[number] = (client, compute), done
        if self._library.copier_add(self._copier, number, client.pointer, compute.pointer, kept):
            self._end(number)
            raise MemoryError("no memory for a session")
        return functools.partial(self._shut_down, number)

    def close_idle(self, quiet_s: float) -> None:
        """From now on, the thread ends each session that has been idle between two transactions for so long."""
        self._library.copier_close_idle(self._copier, int(quiet_s * 1000))

    def _shut_down(self, number: int) -> None:
        ends, _ = self._sessions.get(number, ((), None))
        for end in ends:
            end.shut_down()

    def _take_ended(self) -> None:
        number = ctypes.c_uint64()
        while self._library.copier_next_ended(self._copier, ctypes.byref(number)):
            self._end(number.value)

    def _end(self, number: int) -> None:
        _, done = self._sessions.pop(number)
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
