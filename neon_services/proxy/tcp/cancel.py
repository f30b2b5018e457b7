"""Cancel requests that come in the clear: they carry a key that only the compute knows, and no name.

So such a request goes, as it is, to every compute at which the client's address has a session through this proxy. Usually that
is one; with more, the key decides. Invariant: an address reaches no compute in this way that it does not use already.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from neon_services.proxy.computes import send_cancel
from neon_services.proxy.control_plane import Compute
from neon_services.proxy.limits import Rate, RateLimit, address_group
from neon_services.proxy.metrics import CANCELLATIONS

log = logging.getLogger(__name__)

#: A key has 32 bits at least: guessing one takes 30 years at this rate, from each network.
_RATE = Rate(40, 10.0)
_IPV4_GROUP_BITS = 24


class Cancelling:
    """Who has a session where, and the way there for cancel requests."""

    def __init__(self) -> None:
        self._sessions: dict[str, Counter[tuple[str, int]]] = {}
        self._rate = RateLimit((_RATE,), time.monotonic)
        self._resuming: dict[bytes, asyncio.Event] = {}
        self.pass_on: Callable[[str, bytes], Awaitable[None]] | None = None  #: to earlier processes of this proxy

    @contextmanager
    def postponed(self, key: bytes) -> Iterator[None]:
        """Requests with this key wait, because the statement that they cancel has no backend yet."""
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
        """A client's session has begun; call the function when it ends."""
        where = (compute.host, compute.port)
        self._sessions.setdefault(address, Counter())[where] += 1

        def ended() -> None:
            counts = self._sessions[address]
            counts[where] -= 1
            if not counts[where]:
                del counts[where]
            if not counts:
                del self._sessions[address]

        return ended

    async def forward(self, address: str, packet: bytes) -> None:
        """Pass on a whole CancelRequest; returns when every compute has dealt with it."""
        if not self._rate.allows(address_group(address, _IPV4_GROUP_BITS)):
            CANCELLATIONS.labels("limited").inc()
            log.warning("too many cancel requests from the network of %s: one was dropped", address)
            return
        await self.deliver(address, packet)
        if self.pass_on is not None:
            await self.pass_on(address, packet)

    async def deliver(self, address: str, packet: bytes) -> None:
        """To the computes of this process's sessions."""
        await self.wait_for_backend(packet)
        computes = list(self._sessions.get(address, ()))
        CANCELLATIONS.labels("found" if computes else "not_found").inc()
        if not computes:
            log.info("a cancel request from %s, which has no session here", address)
        for result in await asyncio.gather(*(send_cancel(*where, packet) for where in computes), return_exceptions=True):
            if isinstance(result, OSError):
                log.info("a cancel request from %s: %s", address, result)
            elif isinstance(result, BaseException):
                raise result
