"""Delivers cancel requests. Such a request is a connection of its own, and has a key that only the compute can check.

Without TLS it names no endpoint either. It therefore goes to every compute at which the client's address has a session, in
every process of every proxy, and the key decides. No limit of this module applies to that, as none does in Postgres.

A request from an address without a session may still be valid, because a NAT gateway can have several addresses. It goes to
all computes that have a session here and admit that address. Only such requests have a rate limit here.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from neon_services.proxy.computes import send_cancel
from neon_services.proxy.control_plane import Compute
from neon_services.proxy.limits import Rate, RateLimit, address_group
from neon_services.proxy.metrics import CANCELLATIONS
from neon_services.proxy.refusals import Refusal
from neon_services.proxy.shared_answers import Unanswered

log = logging.getLogger(__name__)

#: Deliveries for addresses without a session, from one network and from all together. Each costs a compute a process.
_RATE, _TOTAL_RATE = Rate(500, 10.0), Rate(2000, 10.0)
_IPV4_GROUP_BITS = 24
MAX_CANCEL_BYTES = 1024

PassOn = Callable[[str, bytes], Awaitable[None]]


class _Server(NamedTuple):
    endpoint: str
    host: str
    port: int


class Cancelling:
    """Tracks which client addresses have sessions at which computes, and routes cancel requests there."""

    def __init__(self, check_address: Callable[[str, str], Awaitable[None]] | None = None) -> None:
        """Set up the routing.

        ``check_address`` raises Refusal unless an endpoint admits an address. Without it, only a session admits an address.
        """
        self._check_address = check_address
        self._sessions: dict[str, Counter[_Server]] = {}
        self._rate, self._total_rate = RateLimit((_RATE,), time.monotonic), RateLimit((_TOTAL_RATE,), time.monotonic)
        self._resuming: dict[bytes, asyncio.Event] = {}
        self.to_predecessors: PassOn | None = None  #: the earlier processes of this proxy
        self.to_peers: PassOn | None = None  #: the other proxies

    @contextmanager
    def postponed(self, key: bytes) -> Iterator[None]:
        """Hold back cancel requests with this key during the block, because their statement has no backend yet."""
        resumed = self._resuming[key] = asyncio.Event()
        try:
            yield
        finally:
            self._resuming.pop(key, None)
            resumed.set()

    async def wait_for_backend(self, packet: bytes) -> None:
        if resumed := self._resuming.get(packet[8:]):
            await resumed.wait()

    def session(self, address: str, compute: Compute) -> Callable[[], None]:
        """Register a client's session, and return the function to call when it ends."""
        server = _Server(compute.endpoint, compute.host, compute.port)
        self._sessions.setdefault(address, Counter())[server] += 1

        def ended() -> None:
            counts = self._sessions[address]
            counts[server] -= 1
            if not counts[server]:
                del counts[server]
            if not counts:
                del self._sessions[address]

        return ended

    def has_session(self, address: str) -> bool:
        return address in self._sessions

    async def forward(self, address: str, packet: bytes) -> None:
        """Deliver a request that names no endpoint; returns when every compute has dealt with it."""
        peers = [self.to_peers(address, packet)] if self.to_peers else []
        await asyncio.gather(self.deliver_here(address, packet), *peers)

    async def deliver_here(self, address: str, packet: bytes) -> None:
        """Deliver a cancel request to the computes of this proxy's sessions, including those of its earlier processes."""
        earlier = [self.to_predecessors(address, packet)] if self.to_predecessors else []
        await asyncio.gather(self.deliver(address, packet), *earlier)

    async def deliver(self, address: str, packet: bytes) -> None:
        """Deliver a cancel request to the computes of this process's sessions."""
        await self.wait_for_backend(packet)
        if self.has_session(address):
            CANCELLATIONS.labels("found").inc()
            await asyncio.gather(*(_send(server, address, packet) for server in self._sessions[address]))
            return
        servers = self._within_rate(address, {server for servers in self._sessions.values() for server in servers})
        await asyncio.gather(*(self._send_if_admitted(server, address, packet) for server in servers))

    def _within_rate(self, address: str, servers: Iterable[_Server]) -> list[_Server]:
        network, allowed = address_group(address, _IPV4_GROUP_BITS), list[_Server]()
        for server in servers:
            if not (self._rate.allows(network) and self._total_rate.allows("")):
                CANCELLATIONS.labels("limited").inc()
                log.info("a cancel request from %s, which has no session here, exceeds the rate limit", address)
                return allowed
            allowed.append(server)
        CANCELLATIONS.labels("not_found").inc()
        return allowed

    async def _send_if_admitted(self, server: _Server, address: str, packet: bytes) -> None:
        if self._check_address is None:
            return
        try:
            await self._check_address(server.endpoint, address)
        except (Refusal, Unanswered) as error:
            log.debug("a cancel request from %s does not go to %s: %s", address, server.endpoint, error)
            return
        await _send(server, address, packet)


async def _send(server: _Server, address: str, packet: bytes) -> None:
    try:
        await send_cancel(server.host, server.port, packet)
    except OSError as error:
        log.info("a cancel request from %s: %s", address, error)
