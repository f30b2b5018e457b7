"""Waits for a socket without reading from it, so that a cancelled wait loses nothing."""

import asyncio
import socket


async def until_ready(connection: socket.socket, *, to_write: bool = False) -> None:
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[None] = loop.create_future()
    (loop.add_writer if to_write else loop.add_reader)(connection, _resolve, ready)
    try:
        await ready
    finally:
        if connection.fileno() >= 0:
            (loop.remove_writer if to_write else loop.remove_reader)(connection)


def _resolve(ready: "asyncio.Future[None]") -> None:
    if not ready.done():
        ready.set_result(None)
