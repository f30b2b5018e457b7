"""Before a proxy stops, it closes each client connection at an idle moment, so that a pool opens another elsewhere.

HikariCP tests a connection only after half a second without use, and a request that meets a closing connection fails. So the
drain begins with the connections that have been quiet for long, and lowers that bar for those that never are.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from neon_services.protocols import pgwire
from neon_services.proxy.floating import established

log = logging.getLogger(__name__)

REASON = "the proxy is stopping; connect again"
GOODBYE = pgwire.error_response(f"terminating connection because {REASON}", "57P01", "FATAL")
_POLL_S = 0.05
# At each poll, how long a connection must have been quiet. Counting polls lets the stages stretch on a busy host,
# for a part of the drain's time.
_QUIET_S = (0.75,) * 30 + (0.02,) * 10
_STAGED_SHARE = 0.7


class Drain:
    def __init__(self) -> None:
        self.has_begun = False
        self._closers: set[Callable[[float], None]] = set()

    @contextmanager
    def closing_by(self, close_if_idle: Callable[[float], None]) -> Iterator[None]:
        """Register a function that a drain calls repeatedly, with the seconds for which a connection must have been idle."""
        self._closers.add(close_if_idle)
        try:
            yield
        finally:
            self._closers.discard(close_if_idle)

    async def run(self, ports: set[int], timeout_s: float) -> None:
        """Return when the ports have no connection left. The kernel also counts those of earlier processes of this proxy."""
        self.has_begun = True
        began, stages = time.monotonic(), iter(_QUIET_S)
        while left := (await asyncio.to_thread(established, ports)).count(b"\n"):
            if (elapsed_s := time.monotonic() - began) > timeout_s:
                log.warning("%d connections were not idle within %g s, and are cut off", left, timeout_s)
                return
            quiet_s = next(stages, 0) if elapsed_s < timeout_s * _STAGED_SHARE else 0
            for close_if_idle in list(self._closers):
                close_if_idle(quiet_s)
            await asyncio.sleep(_POLL_S)
