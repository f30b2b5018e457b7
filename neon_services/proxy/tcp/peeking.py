"""Looking at what a client has sent while it stays in the socket, so that somebody else can still receive all of it.

The kernel is told how many bytes are worth waking up for (SO_RCVLOWAT), so a slow client costs nothing while it waits.
"""

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from neon_services.proxy.sockets import until_ready


async def peek(client: socket.socket, at_least: int) -> bytes:
    """Wait for ``at_least`` bytes, and return them without consuming them.

    Raises ConnectionResetError if the client ends before that.
    """
    with _wake_at(client, at_least):
        try:
            seen = client.recv(at_least, socket.MSG_PEEK)
        except BlockingIOError:
            seen = b""
        if len(seen) < at_least:
            await until_ready(client)
            seen = client.recv(at_least, socket.MSG_PEEK)
    if len(seen) < at_least:
        raise ConnectionResetError("the connection ended too early")
    return seen


@contextmanager
def watched(client: socket.socket, seen: int, left: Callable[[], object]) -> Iterator[None]:
    """Call ``left`` when the client ends while we are busy for it; it has sent ``seen`` bytes, which stay in the socket."""
    loop = asyncio.get_running_loop()

    def look() -> None:
        loop.remove_reader(client)
        try:
            more = len(client.recv(seen + 1, socket.MSG_PEEK)) > seen  # then it is only ahead of us
        except OSError:
            more = False
        if not more:
            left()

    with _wake_at(client, seen + 1):
        loop.add_reader(client, look)
        try:
            yield
        finally:
            loop.remove_reader(client)


@contextmanager
def _wake_at(client: socket.socket, count: int) -> Iterator[None]:
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)
    try:
        yield
    finally:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
