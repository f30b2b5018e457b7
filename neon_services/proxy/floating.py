"""Proxies that share a floating address tell each other the TCP addresses of their client connections.

When the holder loses power, a client that waits for an answer sends nothing, so it would wait forever. With this list, the new
holder prompts it to send (roles/proxy/files/floating_address.py). An entry for a connection that has ended does no harm.
"""

import asyncio
import logging
import socket
import struct
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web

log = logging.getLogger(__name__)

STREAM_S = 5.0  #: after this long, the peer asks for a new list, which omits the connections that have ended
REMEMBERED_S = 60.0  #: the list of a peer that has fallen silent
_RETRY_S = 0.5
_END_OF_LIST = b"\n"
_ESTABLISHED = "01"


def _line(*ends: tuple[str, int]) -> bytes:
    return " ".join(f"{end[0].removeprefix('::ffff:')} {end[1]}" for end in ends).encode() + b"\n"


def established(ports: set[int]) -> bytes:
    """List the established connections on these ports from the kernel, because sessions pass their sockets on.

    Only IPv4 matters, whose address an IPv6 socket has in its last word.
    """

    def end(text: str) -> tuple[str, int]:
        return socket.inet_ntoa(struct.pack("=I", int(text[-13:-5], 16))), int(text[-4:], 16)

    rows = (line.split()[1:4] for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines())
    return b"".join(_line(end(own), end(peer)) for own, peer, state in rows if state == _ESTABLISHED and end(own)[1] in ports)


class ConnectionLists:
    """A list has a line for each connection: the proxy's address and port, then the client's."""

    def __init__(self) -> None:
        self._ports: set[int] = set()
        self._streams: set[asyncio.Queue[bytes]] = set()
        self._of_peers: dict[str, tuple[float, list[bytes]]] = {}

    def add_routes(self, application: web.Application) -> None:
        application.router.add_get("/connections", self._stream_own)
        application.router.add_get("/peer_connections", self._list_peers)
        application.on_shutdown.append(self._end_streams)

    def recording(self, listener: socket.socket) -> socket.socket:
        """Return a replacement for the listening socket that records its connections."""
        record = self._record
        self._ports.add(listener.getsockname()[1])

        class Listener(socket.socket):
            def accept(self) -> tuple[socket.socket, Any]:
                client, address = super().accept()
                record(client, address)
                return client, address

        replacement = Listener(fileno=listener.detach())
        replacement.setblocking(False)
        return replacement

    def _record(self, client: socket.socket, address: tuple[str, int]) -> None:
        line = _line(client.getsockname(), address)
        for stream in self._streams:
            stream.put_nowait(line)

    async def _stream_own(self, request: web.Request) -> web.StreamResponse:
        """Stream the open connections, an empty line, and then each new connection at once. Polling would miss the youngest."""
        stream, response = asyncio.Queue[bytes](), web.StreamResponse()
        self._streams.add(stream)
        try:
            with suppress(TimeoutError, ConnectionError):  # either ends the stream, and the peer asks again
                async with asyncio.timeout(STREAM_S):
                    await response.prepare(request)
                    await response.write(await asyncio.to_thread(established, self._ports) + _END_OF_LIST)
                    while lines := await stream.get():
                        await response.write(lines)
        finally:
            self._streams.remove(stream)
        return response

    async def _end_streams(self, _: web.Application) -> None:
        for stream in self._streams:
            stream.put_nowait(b"")

    async def _list_peers(self, _: web.Request) -> web.Response:
        since = time.monotonic() - REMEMBERED_S
        return web.Response(body=b"".join(b"".join(lines) for at, lines in self._of_peers.values() if at > since))

    async def copy_from(self, session: aiohttp.ClientSession, peer: str) -> None:
        """Keep a copy of the list of the proxy at this URL, until cancelled."""
        timeout = aiohttp.ClientTimeout(total=2 * STREAM_S, connect=2)
        while True:
            lines: list[bytes] = []
            try:
                async with session.get(f"{peer}/connections", timeout=timeout, raise_for_status=True) as answer:
                    async for line in answer.content:
                        if line == _END_OF_LIST:
                            self._of_peers[peer] = time.monotonic(), lines
                        else:
                            lines.append(line)
            except (aiohttp.ClientError, OSError) as error:
                log.debug("cannot list the connections of proxy %s: %s", peer, error)
                await asyncio.sleep(_RETRY_S)
