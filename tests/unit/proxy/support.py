"""Connections for the tests of both relays."""

import asyncio
import socket
from collections.abc import Callable, Coroutine
from typing import Any

import uvloop


def on_uvloop(test: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    def run() -> None:
        uvloop.run(test())

    run.__name__, run.__doc__ = test.__name__, test.__doc__
    return run


async def accepted() -> tuple[socket.socket, socket.socket]:
    """Both ends of a TCP connection."""
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        outer = socket.socket()
        outer.setblocking(False)
        await loop.sock_connect(outer, listener.getsockname())
        inner, _ = await loop.sock_accept(listener)
    inner.setblocking(False)
    return outer, inner
