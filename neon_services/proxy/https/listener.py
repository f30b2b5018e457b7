"""Port 443: ``/sql``, the Postgres protocol over WebSocket, ``/api/v2`` and the console, all under the names of the zone.

Invariant: a connection has a place among those of its client from its first byte on, however slowly the next ones come. So no
client takes the descriptors that others need.
"""

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack

from aiohttp import web

from neon_services.ground.http import KEEPALIVE_TIMEOUT_S, json_response
from neon_services.ground.tls import HANDSHAKE_TIMEOUT_S, ServerTls
from neon_services.protocols.api_errors import Cause, error_body
from neon_services.proxy.accepting import Networks, accept_clients
from neon_services.proxy.computes import Computes
from neon_services.proxy.drain import Drain
from neon_services.proxy.https.api_forward import CONSOLE_FILE, ApiPassing
from neon_services.proxy.https.sql_http import MAX_REQUEST_BYTES, SqlOverHttp
from neon_services.proxy.https.websocket import PostgresOverWebSocket
from neon_services.proxy.metrics import CONNECTIONS, FAILURES

SHUTDOWN_TIMEOUT_S = 0.5  # for short queries to finish; aiohttp takes it twice
_QUIET_S = 0.75


def make_runner(
    sql: SqlOverHttp,
    websocket: PostgresOverWebSocket,
    api: ApiPassing | None,
    why_not_ready: Callable[[], str] = lambda: "",
    drain: Drain | None = None,
) -> web.AppRunner:
    """Build the HTTPS application, ready to listen. Its handlers are cancelled when their client leaves."""

    async def ready(_: web.Request) -> web.Response:
        """Report readiness to load balancers, which reach no other port.

        The reason is withheld, because this port is public.
        """
        if drain is not None and drain.has_begun:  # after a 404, HAProxy sends no new client but keeps the sessions
            return web.Response(status=404)
        return web.Response(status=503 if why_not_ready() else 200)

    async def end_keep_alive(_: web.Request, response: web.StreamResponse) -> None:
        if drain is not None and drain.has_begun and not isinstance(response, web.WebSocketResponse):
            response.force_close()
            response.headers["Connection"] = "close"

    async def other(request: web.Request) -> web.StreamResponse:
        if request.headers.get("Upgrade", "").lower() == "websocket":
            return await websocket.serve(request)
        is_console = request.host.lower().startswith("console.") or not request.secure
        if api is not None and is_console and CONSOLE_FILE.fullmatch(request.rel_url.raw_path):
            return await api.pass_on(request, "/console")
        message = f"{request.path}: not found; {'the API is below /api/v2' if api else 'this proxy does not forward the API'}"
        return json_response(error_body(404, message, Cause.ROUTE_NOT_FOUND), 404)

    application = web.Application(client_max_size=MAX_REQUEST_BYTES, middlewares=[_count, _name_client])
    application.on_response_prepare.append(end_keep_alive)
    application.router.add_get("/ready", ready)
    application.router.add_post("/sql", sql.sql)
    application.router.add_options("/sql", sql.preflight)
    if api is not None:
        application.router.add_route("*", "/api/v2{rest:(/.*)?}", api.pass_on)
    application.router.add_route("*", "/{rest:.*}", other)
    return web.AppRunner(
        application,
        access_log=None,
        keepalive_timeout=KEEPALIVE_TIMEOUT_S,
        shutdown_timeout=SHUTDOWN_TIMEOUT_S,
        handler_cancellation=True,
    )


@web.middleware
async def _count(request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]) -> web.StreamResponse:
    CONNECTIONS.labels("http").inc()
    return await handler(request)


@web.middleware
async def _name_client(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Give the request its client's real address, because behind a load balancer the socket's peer is not the client."""
    connection = request.transport and request.transport.get_protocol()
    if not isinstance(connection, _Counted):
        raise web.HTTPBadRequest(text="the connection is closed")
    connection.is_busy = True
    try:
        return await handler(request if request.remote == connection.address else request.clone(remote=connection.address))
    finally:
        connection.is_busy, connection.active_at = False, time.monotonic()


class _Counted(asyncio.Protocol):
    """An HTTP connection that gives its place back at its end, and says how much comes in."""

    heard: Callable[[int], None] | None = None

    def __init__(self, http: asyncio.Protocol, address: str, leave: Callable[[], None]) -> None:
        self.address = address
        self._http = http
        self._leave = leave
        self._transport: asyncio.BaseTransport | None = None
        self.is_busy, self.active_at = False, time.monotonic()
        self.eof_received = http.eof_received  # type: ignore[method-assign]
        self.pause_writing = http.pause_writing  # type: ignore[method-assign]
        self.resume_writing = http.resume_writing  # type: ignore[method-assign]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._http.connection_made(transport)

    def close_if_idle(self, _: float) -> None:
        """Close the connection once it has been quiet for a while.

        A busy client is told by an answer's header, so there is no hurry.
        """
        if self._transport is not None and not self.is_busy and time.monotonic() > self.active_at + _QUIET_S:
            self._transport.close()

    def data_received(self, data: bytes) -> None:
        self.active_at = time.monotonic()
        if self.heard is not None:
            self.heard(len(data))
        self._http.data_received(data)

    def connection_lost(self, error: Exception | None) -> None:
        self._leave()
        self._http.connection_lost(error)


async def accept(
    listeners: Sequence[socket.socket],
    server: web.Server,
    tls: ServerTls | None,
    computes: Computes,
    most: int,
    balancers: Networks = (),
    drain: Drain | None = None,
) -> None:
    """Serve the clients of listening sockets until cancelled, so many at once."""
    loop = asyncio.get_running_loop()
    connections: set[ExitStack] = set()
    beginning: set[asyncio.Task[None]] = set()

    async def begin(client: socket.socket, address: str, held: ExitStack) -> None:
        try:
            connection = _Counted(server(), address, held.close)
            if drain is not None:
                held.enter_context(drain.closing_by(connection.close_if_idle))
            await loop.connect_accepted_socket(
                lambda: connection,
                client,
                ssl=tls.current if tls else None,
                ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S if tls else None,
            )
        except OSError:  # it has left, or speaks something else
            held.close()
        except BaseException:
            held.close()
            raise

    def admit(client: socket.socket, address: str) -> None:
        leave = computes.take_place(address) if len(connections) < most else None
        if leave is None:
            FAILURES.labels("limit").inc()
            client.close()
            return
        held = ExitStack()
        connections.add(held)
        held.callback(connections.discard, held)
        held.callback(leave)
        task = loop.create_task(begin(client, address, held))
        beginning.add(task)
        task.add_done_callback(beginning.discard)

    try:
        await accept_clients(listeners, balancers, admit)
    finally:
        for task in beginning:
            task.cancel()
        await asyncio.gather(*beginning, return_exceptions=True)
