"""Port 5432: from the first byte of a Postgres client to a session with the endpoint that it means.

TLS goes through to the compute where that is possible, untouched. It ends here for clients whose endpoint, or what they want of
it, is only said inside; for those that begin with TLS at once, which Postgres understands since 17 only; for clients of a
pooler; and to tell of errors. Where computes have the same certificate, the password exchange can be bound to it either way.

While an endpoint's Postgres starts or stops, it closes new connections unanswered (tcp_gate.c in postgres_ext). So a
proxy with a cached address asks the control plane again, and its client waits instead of getting an error.

Invariants: nobody waits for a client for longer than the handshake timeout before it has a session. Whatever ends a connection,
both its sockets are closed and its places in the limits are free again.
"""

import asyncio
import logging
import socket
import struct
from contextlib import ExitStack
from functools import partial
from typing import Literal

from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.net import keep_alive
from neon_services.ground.supervision import report_failure, supervise
from neon_services.ground.tls import HANDSHAKE_TIMEOUT_S, ClientTls, ServerTls
from neon_services.protocols import pgwire
from neon_services.proxy import refusals
from neon_services.proxy.accepting import Networks, accept_clients
from neon_services.proxy.computes import Computes, Link, connect_in_clear, open_link
from neon_services.proxy.control_plane import Compute
from neon_services.proxy.https.cleartext import begin_session, greeting, log_in_as_asked, read_password
from neon_services.proxy.https.sql_session import SqlSession
from neon_services.proxy.metrics import CONNECTIONS, FAILURES, OPEN_CONNECTIONS, PGBOUNCER_SESSIONS
from neon_services.proxy.naming import (
    BRANCH_PREFIX,
    Startup,
    Target,
    asks_for_pooler,
    endpoint_of_host,
    pooled_if_possible,
    read_startup,
    split_password,
    target_of,
)
from neon_services.proxy.refusals import Refusal
from neon_services.proxy.relay import LINGER_S, Opening, relay
from neon_services.proxy.tcp.cancel import Cancelling
from neon_services.proxy.tcp.client_hello import read_hello, server_name
from neon_services.proxy.tcp.dead_peers import LostHosts, Session
from neon_services.proxy.tcp.native_relay import Copying, take_from_loop
from neon_services.proxy.tcp.peeking import peek, watched
from neon_services.proxy.tcp.scram_login import authenticate, channel_binding

log = logging.getLogger(__name__)

GOODBYE_TIMEOUT_S = 5.0
_TLS_HANDSHAKE = 22  # the first byte of a client that begins with TLS at once
_MAX_CANCEL_BYTES = 1024
_COMPUTE_TLS = ClientTls()  # the certificate is for clients; between our hosts the network itself is protected


class PostgresFront:
    """Accepts Postgres clients and brings each to its session."""

    def __init__(
        self,
        zone: str,
        tls: ServerTls,
        computes: Computes,
        cancelling: Cancelling,
        *,
        handshake_timeout_s: float,
        most: int,
        allow_cleartext: bool = False,
    ) -> None:
        """``most``: so many connections may be open at once."""
        self._allow_cleartext = allow_cleartext
        self._zone = zone
        self._tls = tls
        self._computes = computes
        self._cancelling = cancelling
        self._copying = Copying(LINGER_S)
        self._lost_hosts = LostHosts()
        self._looking = supervise("looking for lost hosts", self._lost_hosts.run)
        self._timeout_s = handshake_timeout_s
        self._most = most
        self._serving: set[asyncio.Task[None]] = set()
        self._open: set[ExitStack] = set()  # what each connection holds

    async def accept(self, listener: socket.socket, balancers: Networks = ()) -> None:
        """Serve the clients of a listening socket until cancelled."""
        await accept_clients(listener, balancers, self._begin)

    def _begin(self, client: socket.socket, address: str) -> None:
        if len(self._open) >= self._most:
            FAILURES.labels("limit").inc()
            client.close()
            return
        task = asyncio.create_task(self._serve(client, address))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def stop(self) -> None:
        """End all connections."""
        tasks = [self._looking, *self._serving]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for held in list(self._open):
            held.close()
        await self._copying.stop()

    async def _serve(self, client: socket.socket, address: str) -> None:
        CONNECTIONS.labels("tcp").inc()
        OPEN_CONNECTIONS.labels("tcp").inc()
        held = ExitStack()
        self._open.add(held)
        held.callback(OPEN_CONNECTIONS.labels("tcp").dec)
        held.callback(self._open.discard, held)
        held.callback(client.close)
        try:
            if not await self._bring(client, address, held):
                held.close()
            return
        except Refusal as error:
            FAILURES.labels(error.kind).inc()
            log.info("client %s: %s", address, error)
        except TimeoutError:
            FAILURES.labels("timeout").inc()
        except (OSError, ProtocolViolation) as error:
            FAILURES.labels("client").inc()
            log.debug("client %s: %s", address, error)
        except asyncio.CancelledError:
            FAILURES.labels("left").inc()
        except Exception as error:
            FAILURES.labels("internal").inc()
            report_failure("bringing a client to its session", error, subject=address)
        held.close()

    async def _bring(self, client: socket.socket, address: str, held: ExitStack) -> bool:
        """Whether there is a session now, which closes ``held`` at its end."""
        client.setblocking(False)
        keep_alive(client)
        try:
            held.callback(self._computes.admit_client(address))
        except Refusal as error:
            _say_in_clear(client, error)  # a handshake for each would be what a flood wants
            raise
        async with asyncio.timeout(self._timeout_s):
            way = await self._negotiate(client, address)
            if way is None:
                return False
            seen, host = (0, None) if way == "cleartext" else await _peek_host(client)
        endpoint = endpoint_of_host(host, self._zone)
        link, refusal = None, None
        if endpoint is not None and way == "requested" and not endpoint.startswith(BRANCH_PREFIX):
            task = asyncio.current_task()
            assert task is not None
            try:
                with watched(client, seen, task.cancel):
                    link = await self._link(Target(endpoint, pooled=asks_for_pooler(host)), address, held)
            except Refusal as error:
                refusal = error
        if link is not None and link.tls:
            compute = take_from_loop(link.connection)
            end = self._copying.begin(socket.socket(fileno=client.detach()), compute, held.close)
            held.callback(end)
            self._watch(Session(compute, lambda: compute.fileno() < 0, end), link.compute, held)
        else:
            await self._end_tls(client, address, host if endpoint else None, link, refusal, held, secure=way != "cleartext")
        return True

    async def _negotiate(self, client: socket.socket, address: str) -> Literal["direct", "requested", "cleartext"] | None:
        """How the client comes to TLS, if at all; None when it wanted something else, which is done."""
        loop = asyncio.get_running_loop()
        while (first := await peek(client, 8))[0] != _TLS_HANDSHAKE:
            length, code = struct.unpack("!ii", first)
            if code == pgwire.CANCEL_REQUEST and 8 < length <= _MAX_CANCEL_BYTES:
                await self._cancelling.forward(address, await _receive(client, length))
                return None
            if length != 8 or code not in (pgwire.SSL_REQUEST, pgwire.GSSENC_REQUEST):
                if code >> 16 == 3 and 8 < length <= pgwire.MAX_STARTUP_BYTES:
                    if self._allow_cleartext:
                        return "cleartext"
                    await _receive(client, length)
                    _say_in_clear(client, refusals.insecure())
                    raise refusals.insecure()
                raise ProtocolViolation("the peer is not a Postgres client")
            await _receive(client, length)
            await loop.sock_sendall(client, b"S" if code == pgwire.SSL_REQUEST else b"N")
            if code == pgwire.SSL_REQUEST:
                return "requested"
        return "direct"

    async def _link(self, target: Target, address: str, held: ExitStack) -> Link:
        link, leave = await self._computes.reach(target, address, open_link)
        held.callback(leave)
        held.callback(link.connection.abort)
        held.callback(self._cancelling.session(address, link.compute))
        return link

    async def _end_tls(
        self,
        client: socket.socket,
        address: str,
        host: str | None,
        link: Link | None,
        refusal: Refusal | None,
        held: ExitStack,
        *,
        secure: bool,
    ) -> None:
        """Be the client's TLS server, and have TLS of our own with the compute. Unless ``secure``, neither side has TLS."""
        opening, endpoint, certificate = Opening(), endpoint_of_host(host, self._zone), self._tls.certificate
        held.callback(opening.abort)
        async with asyncio.timeout(self._timeout_s):
            tls, timeout_s = (self._tls.current, self._timeout_s) if secure else (None, None)
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: opening, client, ssl=tls, ssl_handshake_timeout=timeout_s
            )
            packet = await _read_packet(opening)
        if int.from_bytes(packet[4:8], "big") == pgwire.CANCEL_REQUEST:
            if endpoint is not None and not endpoint.startswith(BRANCH_PREFIX):
                await self._computes.cancel(endpoint, address, packet, pooled=asks_for_pooler(host))
            else:
                await self._cancelling.forward(address, packet)
            await _say(opening)  # the client takes a proper end for its answer
            held.close()
            return
        try:
            if refusal is not None:
                raise refusal
            startup = read_startup(packet)
            target = target_of(endpoint, startup.options)
            session: SqlSession | None
            if target is None:
                session = await self._log_in(opening, address, startup, held)
            else:
                target = pooled_if_possible(target, host, startup)
                link = link or await self._link(target, address, held)
                binding = channel_binding(certificate) if secure else None
                is_pooled = target.pooled and link.compute.direct_port is not None
                session = await self._log_in_pooled(opening, target, address, startup, binding, held) if is_pooled else None
            if session is not None:
                assert session.transport is not None
                opening.transport.write(greeting(session))
                compute, there = Opening.of(session.transport), session.compute
            else:
                assert link is not None and target is not None
                link = await self._past_pooler(link, address, held)
                compute, there = await self._behind_or_again(link, target, address, held, secure=secure)
                compute.transport.write(startup.packet)
        except Refusal as error:
            await _say(opening, _error(error))
            raise
        end = relay(opening, compute, held.close)
        transport = compute.transport
        self._watch(Session(transport.get_extra_info("socket"), transport.is_closing, end), there, held)

    def _watch(self, session: Session, compute: Compute, held: ExitStack) -> None:
        self._lost_hosts.sessions.add(session)
        held.callback(self._lost_hosts.sessions.discard, session)
        held.callback(self._computes.moves.watch(compute, session.end))

    async def _log_in_pooled(
        self, opening: Opening, target: Target, address: str, startup: Startup, binding: bytes | None, held: ExitStack
    ) -> SqlSession | None:
        """A session at the pooler; None for a role with an MD5 password. Each step waits for a failover to end."""
        computes = self._computes
        verifier = await computes.reach_again(target, address, partial(computes.verifier, role=startup.role))
        if verifier is None:
            return None
        async with asyncio.timeout(self._timeout_s):
            keys = await authenticate(opening, startup.role, verifier, binding)
        session = await computes.reach_again(target, address, partial(log_in_as_asked, startup=startup, password=keys))
        held.callback(session.abort)
        held.callback(self._cancelling.session(address, session.compute))
        held.enter_context(PGBOUNCER_SESSIONS.track_inprogress())
        return session

    async def _past_pooler(self, link: Link, address: str, held: ExitStack) -> Link:
        """A link to Postgres itself."""
        return link if link.compute.direct_port is None else await self._link(Target(link.compute.endpoint), address, held)

    async def _behind_or_again(
        self, link: Link, target: Target, address: str, held: ExitStack, *, secure: bool
    ) -> tuple[Opening, Compute]:
        """The link has waited for the client's handshake, and its compute may have stopped meanwhile."""

        async def use(link: Link) -> tuple[Opening, Compute]:
            return await self._behind(link, held, secure=secure) if link.tls else link.connection, link.compute

        async def connect(compute: Compute) -> tuple[Opening, Compute]:
            new = await open_link(compute.direct)
            held.callback(new.connection.abort)
            connected = await use(new)
            held.callback(self._cancelling.session(address, new.compute))
            return connected

        try:
            return await use(link)
        except ConnectionError:
            return await self._computes.reach_again(target, address, connect)

    async def _behind(self, link: Link, held: ExitStack, *, secure: bool) -> Opening:
        """TLS of our own with a compute; none if its certificate is another than the client has seen.

        The client binds its password to ours. A compute would then refuse it, but does not ask for that in the clear.
        """
        secured = await _secured(link)
        if secure and secured.transport.get_extra_info("ssl_object").getpeercert(binary_form=True) == self._tls.certificate:
            return secured
        secured.abort()
        try:
            clear = await connect_in_clear(link.compute)
        except ConnectionError:
            raise
        except OSError as error:
            raise refusals.no_compute() from error
        held.callback(clear.abort)
        return clear

    async def _log_in(self, opening: Opening, address: str, startup: Startup, held: ExitStack) -> SqlSession:
        """The last way of naming an endpoint is in front of the password, so it must be shown to us."""
        opening.transport.write(pgwire.AUTHENTICATION_CLEARTEXT)
        async with asyncio.timeout(self._timeout_s):
            endpoint, password = split_password(await read_password(opening.read))
        target = Target(endpoint, startup.options.for_control_plane)
        session, leave = await begin_session(self._computes, target, address, startup, password)
        held.callback(leave)
        held.callback(session.abort)
        held.callback(self._cancelling.session(address, session.compute))
        return session


async def _peek_host(client: socket.socket) -> tuple[int, str | None]:
    """How long the ClientHello is that waits in the socket, and which host it names."""
    seen = b""
    while isinstance(hello := read_hello(seen), int):
        seen = await peek(client, hello)
    return len(seen), server_name(hello)


async def _receive(client: socket.socket, count: int) -> bytes:
    await peek(client, count)
    return client.recv(count)


async def _read_packet(opening: Opening) -> bytes:
    """A packet without a tag, with its length."""
    head = await opening.read(4)
    length = int.from_bytes(head, "big")
    if not 8 < length <= pgwire.MAX_STARTUP_BYTES:
        raise ProtocolViolation(f"the startup packet has the invalid length {length}")
    return head + await opening.read(length - 4)


async def _secured(link: Link) -> Opening:
    """TLS with a compute that has agreed to it. Raises Refusal, or ConnectionError when it is gone."""
    secure = Opening()
    try:
        transport = await asyncio.get_running_loop().start_tls(
            link.connection.transport,
            secure,
            _COMPUTE_TLS.context(),
            server_hostname=link.compute.host,
            ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
        )
    except ConnectionResetError:
        raise
    except OSError as error:
        log.warning("no TLS with %s:%d: %s", link.compute.host, link.compute.port, error or type(error).__name__)
        raise refusals.no_compute() from error
    assert transport is not None
    secure.connection_made(transport)
    return secure


def _error(refusal: Refusal) -> bytes:
    return pgwire.error_response(str(refusal), refusal.sqlstate)


def _say_in_clear(client: socket.socket, refusal: Refusal) -> None:
    try:
        client.send(_error(refusal))  # what does not fit into an empty buffer is not worth waiting for
    except OSError:
        pass


async def _say(opening: Opening, last_words: bytes = b"") -> None:
    """End the connection properly, so that the client reads what it is told."""
    opening.transport.write(last_words)
    opening.transport.close()
    async with asyncio.timeout(GOODBYE_TIMEOUT_S):
        await opening.end()
