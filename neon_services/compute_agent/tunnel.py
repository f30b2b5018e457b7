"""Lets a job reach one endpoint. The firewall keeps computes from each other's ports, so the agent makes the connection."""

import asyncio
import logging
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

log = logging.getLogger(__name__)

_CHUNK_BYTES = 1 << 18


@asynccontextmanager
async def tunnel(path: Path, owner: int, host: str, port: int) -> AsyncIterator[None]:
    """Provide a Unix socket for the user ``owner``, whose first connection is forwarded to the port. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        os.lchown(path, owner, -1)
        listener.listen()
        listener.setblocking(False)
        task = asyncio.create_task(_serve(listener, host, port))
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])


async def _serve(listener: socket.socket, host: str, port: int) -> None:
    ends = [await asyncio.open_connection(sock=(await asyncio.get_running_loop().sock_accept(listener))[0], limit=_CHUNK_BYTES)]
    try:
        ends.append(await asyncio.open_connection(host, port, limit=_CHUNK_BYTES))
        async with asyncio.TaskGroup() as tasks:
            for (reader, _), (_, writer) in (ends, reversed(ends)):
                tasks.create_task(_copy(reader, writer))
    except* OSError as errors:
        log.warning("a job has lost its connection to %s:%d: %s", host, port, errors.exceptions[0])
    finally:
        for _, writer in ends:
            writer.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while chunk := await reader.read(_CHUNK_BYTES):
        writer.write(chunk)
        await writer.drain()
    writer.close()
