"""Port 5432: from the first byte of a Postgres client to a session with the endpoint that it means.

TLS ends here, and Postgres binds the password exchange to our certificate. A compute can have a certificate too, if its agent
was given one or if a release before 0.8.0 has started it. TLS then goes through to it, unless the proxy must read or answer the
client.

While an endpoint's Postgres starts or stops, it closes new connections unanswered (tcp_gate.c in postgres_ext). So a
proxy with a cached address asks the control plane again, and its client waits instead of getting an error.

Invariants: nobody waits for a client for longer than the handshake timeout before it has a session. Whatever ends a connection,
both its sockets are closed and its places in the limits are free again.
"""

import asyncio
import logging
import socket
import struct
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.net import keep_alive
from neon_services.ground.supervision import report_failure, supervise
from neon_services.ground.tls import ServerTls
from neon_services.protocols import pgwire
from neon_services.protocols.pgclient import Credential
from neon_services.proxy import refusals
from neon_services.proxy.accepting import Networks, accept_clients
from neon_services.proxy.cancel import MAX_CANCEL_BYTES, Cancelling
from neon_services.proxy.computes import Computes, Link, open_link
from neon_services.proxy.control_plane import Compute
from neon_services.proxy.drain import REASON, Drain
from neon_services.proxy.https.cleartext import read_password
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
)
from neon_services.proxy.refusals import Refusal
from neon_services.proxy.relay import LINGER_S
from neon_services.proxy.tcp.backends import Backend, is_private, log_in
from neon_services.proxy.tcp.channel import Channel
from neon_services.proxy.tcp.client_hello import read_hello, server_name
from neon_services.proxy.tcp.dead_peers import LostHosts, Session
from neon_services.proxy.tcp.detached import DetachedSessions
from neon_services.proxy.tcp.kept_session import KeptSession, ResumeOrder, first_packet, may_keep, resume_packet
from neon_services.proxy.tcp.native_relay import Copying, take_from_loop
from neon_services.proxy.tcp.peeking import peek, watched
from neon_services.proxy.tcp.scram_login import authenticate, channel_binding, with_certificate

log = logging.getLogger(__name__)

_TLS_HANDSHAKE = 22  # the first byte of a client that begins with TLS at once
# SCRAM hides the password, so the proxy cannot see whether it has the prefix that clusters without a default project read.
_DEFAULT_BRANCH_HINT = (
    "If the password begins with endpoint=, use the option branch=NAME instead, or the role ROLE.branch=NAME."
)


@dataclass(frozen=True, slots=True)
class _Client:
    channel: Channel
    address: str
    certificate: bytes  #: the certificate that the client sees if its TLS ends here; empty without TLS
    held: ExitStack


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
        network_is_encrypted: bool = False,
        drain: Drain | None = None,
    ) -> None:
        """Set up the listener, which allows ``most`` open connections at once."""
        self._allow_cleartext = allow_cleartext
        self._is_private = partial(is_private, network_is_encrypted=network_is_encrypted)
        self._zone = zone
        self._tls = tls
        self._computes = computes
        self._cancelling = cancelling
        self._copying = Copying(LINGER_S)
        self._resume_order = ResumeOrder()
        self._detached = DetachedSessions(computes.fates)
        self._drain = drain or Drain()
        self._resuming = supervise("resuming idle sessions", self._detached.run)
        self._lost_hosts = LostHosts()
        self._looking = supervise("looking for lost hosts", self._lost_hosts.run)
        self._timeout_s = handshake_timeout_s
        self._most = most
        self._serving: set[asyncio.Task[None]] = set()

    async def accept(self, listeners: Sequence[socket.socket], balancers: Networks = ()) -> None:
        """Serve the clients of listening sockets until cancelled."""
        with self._drain.closing_by(self._close_idle):
            await accept_clients(listeners, balancers, self._begin)

    def _close_idle(self, quiet_s: float) -> None:
        self._copying.close_idle(quiet_s)
        self._detached.close_all(Refusal(REASON, "closed"))

    def _begin(self, client: socket.socket, address: str) -> None:
        if len(self._serving) >= self._most:
            FAILURES.labels("limit").inc()
            client.close()
            return
        task = asyncio.create_task(self._serve(client, address))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def stop(self) -> None:
        """End all connections."""
        tasks = [self._looking, self._resuming, *self._serving]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._copying.stop()

    async def _serve(self, client: socket.socket, address: str) -> None:
        CONNECTIONS.labels("tcp").inc()
        OPEN_CONNECTIONS.labels("tcp").inc()
        held = ExitStack()
        held.callback(OPEN_CONNECTIONS.labels("tcp").dec)
        held.callback(client.close)
        try:
            await self._bring(client, address, held)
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

    async def _bring(self, client: socket.socket, address: str, held: ExitStack) -> None:
        """Connect a client to its endpoint, and return when its session has ended."""
        client.setblocking(False)
        keep_alive(client)
        async with asyncio.timeout(self._timeout_s):
            link, refusal = None, await self._admit(client, address, held)
            way = await self._negotiate(client, address)
            if way is None:
                return None
            seen, host = (0, None) if way == "cleartext" else await _peek_host(client)
        endpoint = endpoint_of_host(host, self._zone)
        if refusal is None and endpoint is not None and way == "requested" and not endpoint.startswith(BRANCH_PREFIX):
            task = asyncio.current_task()
            assert task is not None
            try:
                with watched(client, seen, task.cancel):
                    link = await self._link(Target(endpoint, pooled=asks_for_pooler(host)), address, held)
            except Refusal as error:
                refusal = error
        held.callback((channel := Channel(client)).close)
        peer = _Client(channel, address, b"" if way == "cleartext" else self._tls.certificate, held)
        if link is not None and link.tls and not link.compute.keeps_sessions:
            held.callback((compute := Channel(take_from_loop(link.connection))).close)
            return await self._relay(peer, compute, link.compute)
        async with asyncio.timeout(self._timeout_s):
            if way != "cleartext":
                await channel.start_tls(self._tls)
            packet = await _read_packet(channel)
        if int.from_bytes(packet[4:8], "big") == pgwire.CANCEL_REQUEST:
            await self._cancel(address, host, packet)
            return await channel.say_last(b"")  # the client takes a proper end for its answer
        try:
            if refusal is not None:
                raise refusal
            await self._serve_startup(peer, host if endpoint else None, read_startup(packet), link)
        except Refusal as error:
            FAILURES.labels(error.kind).inc()
            log.info("client %s: %s", address, error)
            await channel.say_last(_error(error))

    async def _admit(self, client: socket.socket, address: str, held: ExitStack) -> Refusal | None:
        """Count a client against its limits.

        Beyond them, raise Refusal, or return it for a client that may still cancel its statements.
        """
        try:
            held.callback(self._computes.admit_client(address))
        except Refusal as error:
            if self._cancelling.has_session(address) and (leave := self._computes.take_spare_place(address)):
                held.callback(leave)
                is_cancel = int.from_bytes((await peek(client, 8))[4:8], "big") == pgwire.CANCEL_REQUEST
                if is_cancel or self._computes.allows_spare_handshake(address):
                    return error
            _say_in_clear(client, error)  # a handshake for each would be what a flood wants
            raise
        return None

    async def _negotiate(self, client: socket.socket, address: str) -> Literal["direct", "requested", "cleartext"] | None:
        """Return how the client starts TLS, if at all, or None if it had another request, which has been handled."""
        loop = asyncio.get_running_loop()
        while (first := await peek(client, 8))[0] != _TLS_HANDSHAKE:
            length, code = struct.unpack("!ii", first)
            if code == pgwire.CANCEL_REQUEST and 8 < length <= MAX_CANCEL_BYTES:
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
            if await _has_left(client):  # such as a probe of the floating address
                return None
        return "direct"

    async def _link(self, target: Target, address: str, held: ExitStack) -> Link:
        link, leave = await self._computes.reach(target, address, open_link)
        held.callback(leave)
        held.callback(link.connection.abort)
        return link

    async def _cancel(self, address: str, host: str | None, packet: bytes) -> None:
        endpoint = endpoint_of_host(host, self._zone)
        if endpoint is None or endpoint.startswith(BRANCH_PREFIX):
            await self._cancelling.forward(address, packet)
            return
        await self._cancelling.wait_for_backend(packet)
        await self._computes.cancel(endpoint, address, packet, pooled=asks_for_pooler(host))

    async def _serve_startup(self, client: _Client, host: str | None, startup: Startup, link: Link | None) -> None:
        """Serve the session of a client whose startup packet the proxy has read. Raises Refusal."""
        target = await self._computes.find(endpoint_of_host(host, self._zone), startup.options)
        if target is None:
            await self._serve_by_password(client, startup.plain)
            return
        target = pooled_if_possible(target, host, startup)
        link = link or await self._link(target, client.address, client.held)
        if link.compute.direct_port is not None:
            if target.pooled and await self._serve_pooled(client, target, startup):
                return
            link = await self._link(replace(target, pooled=False), client.address, client.held)
        target, opened = replace(target, pooled=False), {(link.compute.host, link.compute.port): link}

        async def connect(compute: Compute) -> Backend:
            """Use the early link only if it leads to this compute.

            It has waited for the client's handshake, and its compute may have stopped meanwhile.
            """
            ready = opened.pop((compute.host, compute.port), None)
            packet = first_packet(compute, with_certificate(startup, client.certificate), ends_tls=self._is_private(compute))
            return await Backend.connect(compute, packet, ready, client.certificate)

        backend = await self._computes.reach_again(target, client.address, connect)
        client.held.callback(backend.channel.close)
        link.connection.abort()
        credential = None
        hint = "" if host or startup.options.endpoint or startup.options.branch else _DEFAULT_BRANCH_HINT
        if hint or may_keep(backend.compute, startup):
            async with self._computes.moves.unless_stale(backend.compute):
                credential = await backend.pass_login(
                    client.channel, self._timeout_s, may_end_tls=self._is_private(backend.compute), hint=hint
                )
        else:
            client.channel.write(pgwire.message(*await backend.next_message()))
        await self._serve_session(client, backend, target, startup, credential)

    async def _serve_pooled(self, client: _Client, target: Target, startup: Startup) -> bool:
        """Serve a client through the pooler, or return False for a role with an MD5 password.

        Each step of the login waits for a failover to end.
        """
        reach = partial(self._computes.reach_again, target, client.address)
        if (verifier := await reach(partial(self._computes.verifier, role=startup.role))) is None:
            return False
        async with asyncio.timeout(self._timeout_s):
            keys = await authenticate(client.channel, startup.role, verifier, channel_binding(client.certificate))
        backend = await reach(partial(self._log_in, packet=startup.packet, credential=keys))
        del keys, verifier
        client.held.callback(backend.channel.close)
        client.channel.write(backend.greeting)
        with PGBOUNCER_SESSIONS.track_inprogress():
            await self._relay(client, backend.channel, backend.compute)
        return True

    async def _log_in(self, compute: Compute, packet: bytes, credential: Credential) -> Backend:
        """Log in at the compute, without TLS where that adds nothing.

        The handshakes would be a third of the work when many sessions resume.
        """
        return await log_in(compute, packet, credential, in_clear=self._is_private(compute))

    async def _serve_by_password(self, client: _Client, startup: Startup) -> None:
        """Serve a client that names its endpoint in front of its password, which it must therefore send in cleartext."""
        client.channel.write(pgwire.AUTHENTICATION_CLEARTEXT)
        async with asyncio.timeout(self._timeout_s):
            endpoint, password = split_password(await read_password(client.channel.read))
        target = Target(endpoint, startup.options.for_control_plane)
        backend, leave = await self._computes.reach(
            target, client.address, lambda compute: log_in(compute, first_packet(compute, startup), password)
        )
        client.held.callback(leave)
        client.held.callback(backend.channel.close)
        client.channel.write(backend.greeting)
        password = password if backend.secret else ""
        await self._serve_session(client, backend, target, startup, password or None)

    async def _serve_session(
        self, client: _Client, backend: Backend, target: Target, startup: Startup, credential: Credential | None
    ) -> None:
        if credential is None:
            await self._relay(client, backend.channel, backend.compute)
            return
        log_in_again = partial(self._log_in, packet=resume_packet(startup), credential=credential)
        session = KeptSession(
            client.channel,
            client.address,
            target,
            log_in_again,
            backend.key,
            self._computes,
            self._cancelling,
            self._resume_order,
            self._detached,
        )
        await session.run(backend, lambda backend, kept: self._relay(client, backend.channel, backend.compute, kept))

    async def _relay(self, client: _Client, channel: Channel, compute: Compute, kept: int | None = None) -> None:
        def end() -> None:
            channel.shut_down()
            if kept is None:
                client.channel.shut_down()

        with ExitStack() as watches:
            self._lost_hosts.sessions.add(session := Session(channel.socket, lambda: False, end))
            watches.callback(self._lost_hosts.sessions.discard, session)
            watches.callback(self._computes.moves.watch(compute, end))
            watches.callback(self._cancelling.session(client.address, compute))
            await self._copying.run(client.channel, channel, kept)


async def _peek_host(client: socket.socket) -> tuple[int, str | None]:
    """Return the length of the ClientHello that waits in the socket, and the host that it names."""
    seen = b""
    while isinstance(hello := read_hello(seen), int):
        seen = await peek(client, hello)
    return len(seen), server_name(hello)


async def _has_left(client: socket.socket) -> bool:
    try:
        await peek(client, 1)
    except ConnectionResetError:
        return True
    return False


async def _receive(client: socket.socket, count: int) -> bytes:
    await peek(client, count)
    return client.recv(count)


async def _read_packet(opening: Channel) -> bytes:
    """Read a packet that has no tag, and return it with its length field."""
    head = await opening.read(4)
    length = int.from_bytes(head, "big")
    if not 8 < length <= pgwire.MAX_STARTUP_BYTES:
        raise ProtocolViolation(f"the startup packet has the invalid length {length}")
    return head + await opening.read(length - 4)


def _error(refusal: Refusal) -> bytes:
    return pgwire.error_response(str(refusal), refusal.sqlstate)


def _say_in_clear(client: socket.socket, refusal: Refusal) -> None:
    try:
        client.send(_error(refusal))  # what does not fit into an empty buffer is not worth waiting for
    except OSError:
        pass
