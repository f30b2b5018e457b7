"""The Postgres protocol in the binary frames of a WebSocket, for clients that cannot open other connections.

They send start-up packet, password and first query at once, before any answer. So the password is asked for in the clear,
whatever the compute wants, and the early bytes are kept until there is a session.
"""

import asyncio
import logging
import time

from aiohttp import WSMsgType, web

from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.net import keep_alive
from neon_services.protocols import pgwire
from neon_services.proxy import refusals
from neon_services.proxy.cancel import Cancelling
from neon_services.proxy.computes import Computes
from neon_services.proxy.drain import GOODBYE, Drain
from neon_services.proxy.https.cleartext import begin_session, greeting, read_password
from neon_services.proxy.https.preauth_limit import LARGE_AT_ONCE, EarlyBytes
from neon_services.proxy.https.sql_session import SqlSession
from neon_services.proxy.metrics import CONNECTIONS, FAILURES, OPEN_CONNECTIONS
from neon_services.proxy.naming import asks_for_pooler, endpoint_of_host, pooled_if_possible, read_startup
from neon_services.proxy.refusals import Refusal

log = logging.getLogger(__name__)

MAX_FRAME_BYTES = 16 * 1024 * 1024
_CHUNK_BYTES = 64 * 1024
_READY_AND_IDLE = pgwire.message(b"Z", b"I")


class _Frames:
    """The bytes that a client sends, without the boundaries of its frames."""

    def __init__(self, socket: web.WebSocketResponse) -> None:
        self._socket = socket
        self._received = b""

    async def next(self) -> bytes:
        """Return the next received bytes, or b"" at the end. Raises ProtocolViolation."""
        if self._received:
            received, self._received = self._received, b""
            return received
        frame = await self._socket.receive()
        if frame.type is WSMsgType.BINARY:
            return frame.data or await self.next()
        if frame.type in (WSMsgType.CLOSE, WSMsgType.CLOSING, WSMsgType.CLOSED, WSMsgType.ERROR):
            return b""
        raise ProtocolViolation("only binary frames are understood")

    async def read(self, count: int) -> bytes:
        """Read exactly ``count`` bytes. Raises ConnectionResetError."""
        parts = bytearray()
        while len(parts) < count:
            more = await self.next()
            if not more:
                raise ConnectionResetError("the connection ended too early")
            parts += more
        self._received = bytes(parts[count:])
        return bytes(parts[:count])


class PostgresOverWebSocket:
    """The handler of WebSocket requests."""

    def __init__(
        self,
        zone: str,
        computes: Computes,
        handshake_timeout_s: float,
        drain: Drain | None = None,
        cancelling: Cancelling | None = None,
    ) -> None:
        self._cancelling = cancelling or Cancelling()
        self._drain = drain or Drain()
        self._zone = zone
        self._computes = computes
        self._timeout_s = handshake_timeout_s
        self._large = asyncio.Semaphore(LARGE_AT_ONCE)

    async def serve(self, request: web.Request) -> web.WebSocketResponse:
        """Serve one client, from its HTTP request to the end of its session."""
        socket = web.WebSocketResponse(max_msg_size=MAX_FRAME_BYTES, compress=False)
        await socket.prepare(request)
        if request.transport is not None:  # pings would go unanswered while the compute is slow to take what has come
            keep_alive(request.transport.get_extra_info("socket"))
        CONNECTIONS.labels("ws").inc()
        early = EarlyBytes(request, self._large)
        with OPEN_CONNECTIONS.labels("ws").track_inprogress():
            try:
                await self._serve(socket, early, self._host(request), request.remote or "")
            except Refusal as error:
                FAILURES.labels(error.kind).inc()
                await socket.send_bytes(pgwire.error_response(str(error), error.sqlstate))
            except (NeonError, OSError) as error:
                FAILURES.labels("client").inc()
                log.info("WebSocket client %s: %s", request.remote, str(error) or type(error).__name__)
            finally:
                early.end()
            await socket.close()
        return socket

    def _host(self, request: web.Request) -> str | None:
        """Return the host name that selects the endpoint.

        With a fixed ``wsProxy``, the serverless driver puts the database's host and port into ``address``.
        """
        if endpoint_of_host(request.url.host, self._zone) is not None:
            return request.url.host
        return request.query.get("address", "").partition(":")[0] or request.url.host

    async def _serve(self, socket: web.WebSocketResponse, early: EarlyBytes, host: str | None, address: str) -> None:
        endpoint, leave = endpoint_of_host(host, self._zone), self._computes.admit_client(address)
        try:
            frames = _Frames(socket)
            async with asyncio.timeout(self._timeout_s):
                head = await frames.read(8)
                length, code = int.from_bytes(head[:4], "big"), int.from_bytes(head[4:], "big")
                if not 8 <= length <= pgwire.MAX_STARTUP_BYTES:
                    raise ProtocolViolation(f"the startup packet has the invalid length {length}")
                packet = head + await frames.read(length - 8)
                if code == pgwire.CANCEL_REQUEST:
                    if endpoint is None:
                        await self._cancelling.forward(address, packet)
                    else:
                        await self._computes.cancel(endpoint, address, packet, pooled=asks_for_pooler(host))
                    return
                if code >> 16 != 3:
                    raise ProtocolViolation(f"expected a start-up packet, not {code}")
                startup = read_startup(packet)
                target = await self._computes.find(endpoint, startup.options)
                if target is None:
                    raise refusals.no_endpoint()
                await socket.send_bytes(pgwire.AUTHENTICATION_CLEARTEXT)
                password = await read_password(frames.read)
            target = pooled_if_possible(target, host, startup)
            session, left = await begin_session(self._computes, target, address, startup, password)
            early.end()
            ended = self._cancelling.session(address, session.compute)
            try:
                await socket.send_bytes(greeting(session))
                await _copy(socket, frames, session, self._drain)
            finally:
                session.abort()
                ended()
                left()
        finally:
            leave()


async def _copy(socket: web.WebSocketResponse, frames: _Frames, session: SqlSession, drain: Drain) -> None:
    """Copy bytes in both directions, with backpressure, until one side ends."""
    assert session.transport is not None
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(_CHUNK_BYTES)
    protocol = asyncio.StreamReaderProtocol(reader)
    protocol.connection_made(session.transport)
    session.transport.set_protocol(protocol)
    writer = asyncio.StreamWriter(session.transport, protocol, reader, loop)

    idle_since: float | None = time.monotonic()
    is_drained = asyncio.Event()

    def close_if_idle(quiet_s: float) -> None:
        if idle_since is not None and time.monotonic() >= idle_since + quiet_s:
            is_drained.set()

    async def down() -> None:
        nonlocal idle_since
        while data := await reader.read(_CHUNK_BYTES):
            idle_since = time.monotonic() if data.endswith(_READY_AND_IDLE) else None
            await socket.send_bytes(data)

    async def up() -> None:
        nonlocal idle_since
        while (data := await frames.next()) and not is_drained.is_set():
            idle_since = None
            writer.write(data)
            await writer.drain()

    directions = {loop.create_task(down()), loop.create_task(up()), loop.create_task(is_drained.wait())}
    try:
        with drain.closing_by(close_if_idle):
            done, _ = await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
        if is_drained.is_set():
            await socket.send_bytes(GOODBYE)
    finally:
        for task in directions:
            task.cancel()
        await asyncio.gather(*directions, return_exceptions=True)
