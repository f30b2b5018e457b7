"""A running proxy: its listening sockets and what they share.

Invariant: nothing here is kept that another proxy behind the same name would need, so any of them may be stopped at any time.
"""

import asyncio
import errno
import logging
import resource
import socket
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

import aiohttp
from aiohttp import web

from neon_services.ground.auth import TokenSource
from neon_services.ground.errors import ConfigError
from neon_services.ground.http import json_response, make_application, serve_socket
from neon_services.ground.reload import watch
from neon_services.ground.supervision import supervise
from neon_services.ground.tls import ServerTls
from neon_services.proxy.accepting import HEADER_TIMEOUT_S, Networks, ignore_new_clients, stop_accepting
from neon_services.proxy.cancel import Cancelling
from neon_services.proxy.computes import Computes, LimitSettings
from neon_services.proxy.control_plane import ControlPlane
from neon_services.proxy.drain import Drain
from neon_services.proxy.floating import ConnectionLists
from neon_services.proxy.floating_address import FloatingAddress
from neon_services.proxy.https.api_forward import ApiPassing
from neon_services.proxy.https.listener import accept, make_runner
from neon_services.proxy.https.sql_http import SqlOverHttp
from neon_services.proxy.https.sql_pool import SqlPool
from neon_services.proxy.https.websocket import PostgresOverWebSocket
from neon_services.proxy.peers import Peers
from neon_services.proxy.succession import Succession
from neon_services.proxy.tcp.listener import PostgresFront

log = logging.getLogger(__name__)

T = TypeVar("T")

BACKLOG = 4096
CERTIFICATE_RELOAD_S = 60.0
MOST_DESCRIPTORS = 1 << 20


@dataclass(frozen=True)
class ProxyConfig:
    """The proxy's configuration from its command line."""

    zone: str
    postgres: tuple[str, int]
    https: tuple[str, int] | None
    http: tuple[str, int]
    auth_endpoints: tuple[str, ...]
    control_planes: tuple[str, ...]
    token: TokenSource
    tls_key: Path
    tls_cert: Path
    limits: LimitSettings
    handshake_timeout_s: float
    wake_timeout_s: float
    allow_cleartext: bool = False
    local_web: tuple[str, int] | None = None
    balancers: Networks = ()
    floating_peers: tuple[str, ...] = ()
    run_directory: Path | None = None
    network_is_encrypted: bool = False
    floating_address: str = ""
    floating_name: str = ""
    drain_timeout_s: float = 0
    default_project: str = ""


def most_connections() -> int:
    """Raise the descriptor limit, and return how many Postgres clients fit into it.

    Each client takes two descriptors, and a quarter of all are kept for other uses.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return (MOST_DESCRIPTORS if hard == resource.RLIM_INFINITY else min(hard, MOST_DESCRIPTORS)) * 3 // 8


async def _status(_: web.Request) -> web.Response:
    return web.Response()


class ProxyServer:
    """Starts and stops all listeners and tasks of the proxy."""

    def __init__(self, config: ProxyConfig) -> None:
        """Set up the proxy. Raises ConfigError if the certificate is not usable."""
        self._config = config
        # clients that begin with TLS at once insist on the protocol's name
        self._postgres_tls = ServerTls(config.tls_key, config.tls_cert, alpn=("postgresql",))
        self._https_tls = ServerTls(config.tls_key, config.tls_cert, alpn=("http/1.1",))
        self._tasks: list[asyncio.Task[None]] = []
        self._postgres: list[socket.socket] = []
        self._listeners: dict[str, socket.socket] = {}  # by option and address
        self._inherited: dict[str, socket.socket] = {}
        self._succession: Succession | None = None
        self._retired = asyncio.Event()
        self._connections = ConnectionLists()
        self._floating: FloatingAddress | None = None
        self._electing: asyncio.Task[None] | None = None
        self._drain = Drain()
        self._client_ports: set[int] = set()

    async def start(self) -> None:
        """Listen. Raises ConfigError when an address cannot be bound."""
        config = self._config
        self._session = aiohttp.ClientSession(trust_env=False, connector=aiohttp.TCPConnector(limit=0))
        self._control_plane = ControlPlane(self._session, config.auth_endpoints, config.token)
        computes = self._computes = Computes(self._control_plane, config.limits, config.wake_timeout_s, config.default_project)
        cancelling = Cancelling(computes.check_address)
        peers = Peers(self._session, self._control_plane.peers, cancelling.deliver_here)
        cancelling.to_peers = peers.pass_cancel
        self._front = PostgresFront(
            config.zone,
            self._postgres_tls,
            computes,
            cancelling,
            allow_cleartext=config.allow_cleartext,
            network_is_encrypted=config.network_is_encrypted,
            handshake_timeout_s=config.handshake_timeout_s,
            most=most_connections(),
            drain=self._drain,
        )
        application = make_application()
        application.router.add_get("/status", _status)
        application.router.add_get("/ready", self._ready)
        self._connections.add_routes(application)
        peers.add_routes(application)
        if config.floating_address and config.run_directory is not None:
            members = config.floating_name, config.floating_peers
            self._floating = FloatingAddress(config.floating_address, *members, config.run_directory, self._control_plane)
            self._floating.add_routes(application)
        self._control_plane.own_port = config.http[1]
        self._runners: list[web.AppRunner] = []
        self._pool = SqlPool(computes)
        self._api = ApiPassing(config.control_planes) if config.control_planes else None
        for url in config.auth_endpoints:
            self._tasks.append(supervise("following failovers", partial(self._control_plane.follow, url, computes.moves.hear)))
        accepting = []
        try:
            await self._inherit()
            self._runners.append(await serve_socket(application, (await self._listen("--http", config.http)).dup()))
            self._postgres = await self._listen_for_clients("--proxy", config.postgres)
            for option, address, tls in (("--wss", config.https, self._https_tls), ("--local-web", config.local_web, None)):
                if address is None:
                    continue
                websocket = PostgresOverWebSocket(config.zone, computes, config.handshake_timeout_s, self._drain, cancelling)
                sql = SqlOverHttp(config.zone, self._pool)
                runner = make_runner(sql, websocket, self._api, self._control_plane.why_not_ready, self._drain)
                self._runners.append(runner)
                await runner.setup()
                listeners = await self._listen_for_clients(option, address)
                assert runner.server is not None
                serving = partial(accept, listeners, runner.server, tls, computes, most_connections() // 4, config.balancers)
                accepting.append(partial(serving, self._drain))
        except ConfigError:
            await self.stop()
            raise
        self._tasks += [supervise("accepting HTTPS clients", serving) for serving in accepting]
        if self._succession is not None:
            cancelling.to_predecessors = self._succession.pass_cancel
            answering = partial(self._succession.serve, self._listeners, self._retire, cancelling.deliver)
            self._tasks.append(supervise("answering newer processes", answering))
        for url in config.floating_peers:
            copying = partial(self._connections.copy_from, self._session, url)
            self._tasks.append(supervise("listing a peer's connections", copying))
        if self._floating is not None:
            self._electing = supervise("the floating address", partial(self._floating.run, self._session, self.postgres_port))
            self._tasks.append(self._electing)
        self._tasks.append(supervise("accepting clients", partial(self._front.accept, self._postgres, config.balancers)))
        self._tasks.append(
            supervise("reloading of certificates", partial(watch, [self._postgres_tls, self._https_tls], CERTIFICATE_RELOAD_S))
        )

    async def _inherit(self) -> None:
        if (directory := self._config.run_directory) is not None:
            try:
                self._succession = Succession(directory)
                self._inherited = await self._succession.inherit()
            except OSError as error:
                raise ConfigError(f"--run-directory: cannot use {directory}: {error.strerror or error}") from error
        if self._inherited:  # a check of readiness that failed would move the floating address, and end its sessions
            await self._control_plane.wait_for_news()

    async def _listen_for_clients(self, option: str, address: tuple[str, int]) -> list[socket.socket]:
        """The host ``*`` gets a socket for each family, so that a reload can change between it and ``0.0.0.0``."""
        if address[0] != "*":
            return [await self._listen(option, address)]
        ipv4 = await self._listen(option, ("0.0.0.0", address[1]))
        return [ipv4, await self._listen(option, ("::", ipv4.getsockname()[1]), only_ipv6=True)] if _has_ipv6() else [ipv4]

    async def _listen(self, option: str, address: tuple[str, int], *, only_ipv6: bool = False) -> socket.socket:
        name = f"{option}={address[0]}:{address[1]}"
        try:
            listener = self._inherited.pop(name, None) or await _listen(*address, only_ipv6=only_ipv6)
        except OSError as error:
            raise ConfigError(f"{option}: cannot listen on {address[0]}:{address[1]}: {error.strerror or error}") from error
        listener.setblocking(False)
        if self._config.floating_peers and option != "--http":
            listener = self._connections.recording(listener)
        self._listeners[name] = listener
        self._client_ports |= {listener.getsockname()[1]} if option != "--http" else set()
        return listener

    async def retire_predecessors(self) -> None:
        while self._inherited:
            self._inherited.popitem()[1].close()
        if self._succession is not None:
            await self._succession.retire_predecessors()

    async def _retire(self) -> None:
        log.info("a newer process accepts clients now; this one ends with its last %d connections", self._computes.connections)
        self._retired.set()
        if self._electing is not None:
            self._electing.cancel()
        self._floating = self._control_plane.floating_news = None
        while self._listeners:
            stop_accepting(self._listeners.popitem()[1])
        await self._runners.pop(0).cleanup()  # probes that keep their connections must ask the newer one

    async def wait_until_unused(self) -> None:
        """Wait until a newer process has replaced this one and the last connection has ended."""
        await self._retired.wait()
        await asyncio.sleep(HEADER_TIMEOUT_S)  # a connection counts only when its PROXY protocol header has arrived
        while self._computes.connections:  # noqa: ASYNC110 - nothing depends on how soon it ends
            await asyncio.sleep(1)

    async def _ready(self, _: web.Request) -> web.Response:
        """Report readiness to load balancers and the floating address. ``/status`` only says that the process runs."""
        reason = "it is stopping" if self._drain.has_begun else self._control_plane.why_not_ready()
        return json_response({"msg": f"this proxy cannot serve: {reason}"}, 503) if reason else web.Response()

    @property
    def postgres_port(self) -> int:
        """Return the port for Postgres clients (useful after listening on port 0)."""
        return self._postgres[0].getsockname()[1]

    async def drain(self) -> None:
        """Send new clients elsewhere, and close the sessions at idle moments."""
        floating = self._floating
        if floating is not None:
            floating.election.is_leaving = True
        if self._config.drain_timeout_s:
            for name, listener in self._listeners.items():
                if floating is not None and not name.startswith("--http=") and not _is_only_ipv6(listener):
                    ignore_new_clients(listener)
                elif name.startswith("--proxy="):  # the other ports tell load balancers of the drain
                    stop_accepting(listener)
            await self._drain.run(self._client_ports, self._config.drain_timeout_s)

    async def stop(self) -> None:
        """Stop listening and end all sessions: clients connect to another proxy, or to the next one here."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._front.stop()  # while the floating address is here, so that their clients hear of it
        if self._floating is not None and self._floating.election.is_leaving:  # not after a failed reload
            await self._floating.release()
        for listener in self._listeners.values():
            listener.close()
        if self._succession is not None:
            self._succession.close()
        for runner in self._runners:
            await runner.cleanup()
        await self._pool.stop()
        if self._api is not None:
            await self._api.close()
        await self._control_plane.stop()
        await self._session.close()


def _has_ipv6() -> bool:
    """Return whether the kernel has IPv6, which ``ipv6.disable=1`` removes."""
    try:
        socket.socket(socket.AF_INET6).close()
    except OSError as error:
        if error.errno != errno.EAFNOSUPPORT:
            raise
        return False
    return True


def _is_only_ipv6(listener: socket.socket) -> bool:
    """Return whether no client of the floating address, which is one of IPv4, comes to this socket."""
    return listener.family == socket.AF_INET6 and bool(listener.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY))


async def _listen(host: str, port: int, *, only_ipv6: bool) -> socket.socket:
    """Return a listening socket. One on ``[::]`` accepts IPv4 too, unless ``only_ipv6`` is set."""
    [(family, _, _, _, address), *_] = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    both = family == socket.AF_INET6 and not only_ipv6
    return socket.create_server(address[:2], family=family, backlog=BACKLOG, dualstack_ipv6=both)
