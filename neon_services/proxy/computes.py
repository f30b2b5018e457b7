"""Connects to the compute of a named endpoint. It applies the limits and the allowed addresses, and wakes the endpoint.

Invariant: a client's own limits are looked at first, then whether it may connect, then the endpoint's limits, and only then is
anything woken. So whoever may not connect takes nothing from those who may.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar

from neon_services.ground import backoff
from neon_services.ground.net import keep_alive
from neon_services.protocols import pgwire
from neon_services.protocols.scram import Verifier
from neon_services.proxy import refusals
from neon_services.proxy.control_plane import Compute, ControlPlane, NotNow
from neon_services.proxy.limits import Places, Rate, RateLimit, address_group
from neon_services.proxy.metrics import COMPUTE_SECONDS
from neon_services.proxy.moves import Moves
from neon_services.proxy.naming import Options, Target, target_of
from neon_services.proxy.relay import Opening
from neon_services.proxy.shared_answers import Unanswered

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 3.0
FIRST_RETRY_S, LONGEST_RETRY_S = 0.1, 2.0
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class LimitSettings:
    """The rate and connection limits of one endpoint and of one client address."""

    endpoint_rates: tuple[Rate, ...]
    client_rates: tuple[Rate, ...]
    sessions_per_endpoint: int
    connections_per_client: int
    pooled_sessions_per_endpoint: int = 10_000


@dataclass(frozen=True, slots=True)
class Link:
    """A new connection to a compute."""

    compute: Compute
    connection: Opening
    tls: bool  #: the compute has agreed to TLS, and waits for the ClientHello


class Computes:
    """Finds, wakes and connects to the computes of endpoints, within the limits of clients and endpoints."""

    def __init__(
        self, control_plane: ControlPlane, limits: LimitSettings, wake_timeout_s: float, default_project: str = ""
    ) -> None:
        self._default_project = default_project
        self._control_plane = control_plane
        self._wake_timeout_s = wake_timeout_s
        self._endpoint_rate = RateLimit(limits.endpoint_rates, time.monotonic)
        self._client_rate = RateLimit(limits.client_rates, time.monotonic)
        self._sessions = Places(limits.sessions_per_endpoint)
        self._pooled_sessions = Places(limits.pooled_sessions_per_endpoint)
        self.moves = Moves()
        self.fates = control_plane.fates
        self._clients = Places(limits.connections_per_client)
        self._spare_places = Places(limits.connections_per_client)
        self._spare_rate = RateLimit(limits.client_rates, time.monotonic)

    @property
    def connections(self) -> int:
        """Return the number of client connections on all ports."""
        return self._clients.taken

    def admit_client(self, address: str) -> Callable[[], None]:
        """Count a new connection, and return the function that frees its slot. Raises Refusal."""
        group = address_group(address)
        leave = self._clients.take(group) if self._client_rate.allows(group) else None
        if leave is None:
            raise refusals.too_many_from_address()
        return leave

    def take_spare_place(self, address: str) -> Callable[[], None] | None:
        """Take a slot for a connection beyond the client's limits, until it is known whether that is a cancel request."""
        return self._spare_places.take(address_group(address))

    def allows_spare_handshake(self, address: str) -> bool:
        """Return whether a connection beyond the limits gets the TLS handshake that a cancel request may begin with."""
        return self._spare_rate.allows(address_group(address))

    def take_place(self, address: str) -> Callable[[], None] | None:
        """Take a slot for a connection that may bring many requests, or return None if its client has too many."""
        return self._clients.take(address_group(address))

    async def find(self, host_endpoint: str | None, options: Options) -> Target | None:
        """Return the client's target: the endpoint that it names, or else a branch of the default project. Raises Refusal."""
        if (target := target_of(host_endpoint, options)) is not None:
            return target
        if not self._default_project:
            if options.branch is not None:
                raise refusals.no_default_project()
            return None
        try:
            endpoint = await self._control_plane.find_endpoint(self._default_project, options.branch)
        except refusals.Refusal as error:
            error.sqlstate = refusals.CANNOT_CONNECT_NOW
            raise
        except (NotNow, Unanswered) as error:
            log.warning("cannot find the endpoint of a branch: %s", error)
            raise refusals.from_control_plane(503, "") from error
        return Target(endpoint, options.for_control_plane)

    async def check_address(self, endpoint: str, address: str) -> None:
        """Raise Refusal unless this client address may use the endpoint. Also raises Unanswered."""
        await self._control_plane.check_address(endpoint, address)

    async def reach(
        self, target: Target, address: str, connect: Callable[[Compute], Awaitable[T]]
    ) -> tuple[T, Callable[[], None]]:
        """Wake the endpoint for a client and connect with ``connect``, which raises OSError if the compute is unreachable.

        Return its result and the function that frees the session's slot: call that when the session ends. Raises Refusal.
        """
        with contextlib.suppress(Unanswered):  # _reach() asks again, for longer
            await self._control_plane.check_address(target.endpoint, address)
        if not self._endpoint_rate.allows(target.endpoint):
            raise refusals.too_many_for_endpoint()
        with contextlib.ExitStack() as places:
            places.callback(self.take_session(target.endpoint, pooled=target.pooled))
            began = time.monotonic()

            async def connect_within_limits(compute: Compute) -> T:
                with contextlib.ExitStack() as place:
                    if target.pooled and compute.direct_port is None:
                        place.callback(self.take_session(target.endpoint, pooled=False))
                    connection = await connect(compute)
                    places.push(place.pop_all())
                    COMPUTE_SECONDS.labels(compute.cold_start_info).observe(time.monotonic() - began)
                    return connection

            return await self._reach(target, address, connect_within_limits), places.pop_all().close

    def take_session(self, endpoint: str, *, pooled: bool) -> Callable[[], None]:
        """Count a session, and return the function that frees its slot. Raises Refusal."""
        leave = (self._pooled_sessions if pooled else self._sessions).take(endpoint)
        if leave is None:
            raise refusals.too_many_for_endpoint()
        return leave

    async def reach_again(self, target: Target, address: str, connect: Callable[[Compute], Awaitable[T]]) -> T:
        """Wake the endpoint and connect, for a client that already counts against the session limit. Raises Refusal."""
        return await self._reach(target, address, connect)

    async def verifier(self, compute: Compute, role: str) -> Verifier | None:
        """Return the SCRAM verifier for a pooled client, or None for a role with an MD5 password. Raises Refusal, OSError.

        The question also makes the pooler notice changed roles before this client logs in.
        """
        try:
            return Verifier.parse(await self._control_plane.verifier(compute.endpoint, role))
        except Unanswered as error:
            raise ConnectionError(f"no verifier: {error}") from error
        except ValueError:
            return None

    async def cancel(self, endpoint: str, address: str, packet: bytes, *, pooled: bool = False) -> None:
        """Give a CancelRequest to the compute of an endpoint that the client has named. Raises Refusal.

        It is no session, and so it passes an endpoint's limits: an overloaded endpoint is where clients cancel most.
        """

        async def send(compute: Compute) -> None:
            for port in {compute.port, compute.direct.port}:  # a pooled name may have led to either, and the key decides
                await send_cancel(compute.host, port, packet)

        await self._reach(Target(endpoint, pooled=pooled), address, send)

    async def _reach(self, target: Target, address: str, connect: Callable[[Compute], Awaitable[T]]) -> T:
        began = time.monotonic()
        delay, delays = 0.0, backoff.delays_s(FIRST_RETRY_S, LONGEST_RETRY_S)
        while True:
            try:
                await self._control_plane.check_address(target.endpoint, address)
                compute = await self._control_plane.wake(target)
                try:
                    async with self.moves.unless_stale(compute):
                        connection = await connect(compute)
                except OSError as error:
                    self._control_plane.unreachable(target, compute)
                    reason, refusal = (
                        f"{compute.host}:{compute.port}: {str(error) or type(error).__name__}",
                        refusals.no_compute(),
                    )
                else:
                    return connection
            except (NotNow, Unanswered) as error:
                reason, refusal = str(error), refusals.from_control_plane(503, "")
                delay = delay or next(delays)
            # without a delay at first: what was known of the compute may only have been old
            if time.monotonic() + delay - began > self._wake_timeout_s:
                log.warning("no session for endpoint %s after %.0f s: %s", target.endpoint, time.monotonic() - began, reason)
                raise refusal
            await asyncio.sleep(delay)
            # a planned move or a failover ends within seconds, and each further wait adds to its pause
            delay = min(next(delays), max(2 * FIRST_RETRY_S, (time.monotonic() - began) / 10))


async def connect_in_clear(compute: Compute) -> Opening:
    """Connect, and say nothing yet. Raises OSError."""
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        transport, connection = await asyncio.get_running_loop().create_connection(Opening, compute.host, compute.port)
    keep_alive(transport.get_extra_info("socket"))
    return connection


async def open_link(compute: Compute) -> Link:
    """Connect and ask for TLS; of a pooler, only see that it is there. Raises OSError."""
    connection = await connect_in_clear(compute)
    if compute.direct_port is not None:
        connection.abort()
        return Link(compute, connection, tls=False)
    try:
        connection.transport.write(pgwire.SSL_REQUEST_PACKET)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            answer = await connection.read(1)
        if answer not in (b"S", b"N"):
            raise ConnectionError(f"answers the request for TLS with {answer!r}")
    except BaseException:
        connection.abort()
        raise
    return Link(compute, connection, answer == b"S")


async def send_cancel(host: str, port: int, packet: bytes) -> None:
    """Give a CancelRequest to a compute, which closes the connection when it is done. Raises OSError."""
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        transport, connection = await asyncio.get_running_loop().create_connection(Opening, host, port)
        try:
            transport.write(packet)
            await connection.end()
        finally:
            transport.abort()
