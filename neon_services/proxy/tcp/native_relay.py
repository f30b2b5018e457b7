"""Sessions whose bytes threads copy without Python (neon_native/proxy/relay.c).

Invariant: a session has one thread at a time. Its two channels are used or closed only after that thread is done with them.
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

from neon_services.ground.cores import usable_cores
from neon_services.ground.libraries import bind_native
from neon_services.proxy.relay import Opening
from neon_services.proxy.tcp.channel import Channel

_CORES_FOR_A_THREAD = 4  # the relay has a fifth to a quarter of a simple query's CPU time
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


class _Copier:
    """One relay thread. ``on_end`` is called with the number of each session that the thread has finished."""

    def __init__(self, linger_s: float, on_end: Callable[[int], None]) -> None:
        self._library, self._on_end = _library(), on_end
        self.pointer = self._library.copier_new(int(linger_s * 1000))
        if not self.pointer:
            raise MemoryError("no memory or descriptors for copying sessions")
        self.sessions = 0
        self._thread = threading.Thread(target=self._library.copier_run, args=[self.pointer], name="copying", daemon=True)
        asyncio.get_running_loop().add_reader(self._library.copier_ended_fd(self.pointer), self._take_ended)
        self._thread.start()

    def _take_ended(self) -> None:
        number = ctypes.c_uint64()
        while self._library.copier_next_ended(self.pointer, ctypes.byref(number)):
            self.sessions -= 1
            self._on_end(number.value)

    async def stop(self) -> None:
        self._library.copier_stop(self.pointer)
        await asyncio.to_thread(self._thread.join)
        self._take_ended()
        asyncio.get_running_loop().remove_reader(self._library.copier_ended_fd(self.pointer))
        self._library.copier_free(self.pointer)


class Copying:
    """A thread for every four cores, and their sessions. Raises ConfigError when the compiled library is missing."""

    def __init__(self, linger_s: float) -> None:
        """Start the threads. ``linger_s`` is how long the rest of an ended session may take to reach the other side."""
        self._library = _library()
        self._numbers = itertools.count()
        self._sessions: dict[int, tuple[tuple[Channel, Channel], Callable[[], None]]] = {}
        self._copiers = [_Copier(linger_s, self._end) for _ in range(max(1, usable_cores() // _CORES_FOR_A_THREAD))]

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
        """Lend the channels to a thread until a side ends, or the backend of a ``kept`` session has left."""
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
        emptiest = min(self._copiers, key=lambda copier: copier.sessions)
        if self._library.copier_add(emptiest.pointer, number, client.pointer, compute.pointer, kept):
            self._end(number)
            raise MemoryError("no memory for a session")
        emptiest.sessions += 1
        return functools.partial(self._shut_down, number)

    def close_idle(self, quiet_s: float) -> None:
        """End from now on each session that has been idle between two transactions for ``quiet_s``."""
        for copier in self._copiers:
            self._library.copier_close_idle(copier.pointer, int(quiet_s * 1000))

    def _shut_down(self, number: int) -> None:
        ends, _ = self._sessions.get(number, ((), None))
        for end in ends:
            end.shut_down()

    def _end(self, number: int) -> None:
        _, done = self._sessions.pop(number)
        done()

    async def stop(self) -> None:
        """End all sessions."""
        for number in list(self._sessions):
            self._shut_down(number)
        await asyncio.gather(*(copier.stop() for copier in self._copiers))


def take_from_loop(opening: Opening) -> socket.socket:
    """Detach the connection from the event loop, and return its socket. Raises ConnectionResetError if it has ended."""
    if opening.ended or opening.transport.is_closing() or opening.take_rest():  # nothing may have come that nobody asked for
        raise ConnectionResetError("the connection ended too early")
    taken = socket.socket(fileno=os.dup(opening.transport.get_extra_info("socket").fileno()))
    opening.abort()  # closes the loop's descriptor, not the connection
    return taken
