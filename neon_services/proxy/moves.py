"""Ends the sessions of a compute that has been replaced on another host. A host without power ends none by itself.

Each move of an endpoint has a number, and each compute that of the move which started it. So news may come late, twice, or
from several control planes: a session is stale exactly when a higher number is known.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Mapping

from neon_services.proxy.control_plane import Compute
from neon_services.proxy.metrics import FAILED_OVER_SESSIONS

log = logging.getLogger(__name__)


class Moves:
    """The endpoints' moves that the control planes have reported, and the connections that watch for them."""

    def __init__(self) -> None:
        self._news: dict[str, Mapping[str, int]] = {}  # by control plane
        self._watched: dict[str, dict[object, tuple[int, Callable[[], None]]]] = {}  # by endpoint

    def is_stale(self, compute: Compute) -> bool:
        """Return whether the endpoint has moved since this address of its compute was given out."""
        return compute.moves is not None and any(news.get(compute.endpoint, 0) > compute.moves for news in self._news.values())

    def hear(self, source: str, news: Mapping[str, int]) -> None:
        """Take a control plane's counts of moves by endpoint, and end stale connections.

        ``news`` is empty if the control plane does not answer.
        """
        before, self._news[source] = self._news.get(source, {}), news
        for endpoint in [endpoint for endpoint, moves in news.items() if before.get(endpoint) != moves]:
            watched = self._watched.get(endpoint, {})
            if stale := [key for key, (moves, _) in watched.items() if moves < news[endpoint]]:
                log.warning("endpoint %s has failed over: closing %d connections", endpoint, len(stale))
                FAILED_OVER_SESSIONS.inc(len(stale))
                for end in [watched.pop(key)[1] for key in stale]:
                    end()

    def watch(self, compute: Compute, end: Callable[[], None]) -> Callable[[], None]:
        """Call ``end`` when the compute becomes stale. Return the function that ends the watch."""
        if compute.moves is None:
            return lambda: None
        if self.is_stale(compute):
            return asyncio.get_running_loop().call_soon(end).cancel
        key = object()
        self._watched.setdefault(compute.endpoint, {})[key] = compute.moves, end

        def forget() -> None:
            watched = self._watched.get(compute.endpoint, {})
            watched.pop(key, None)
            if not watched:
                self._watched.pop(compute.endpoint, None)

        return forget

    @contextlib.asynccontextmanager
    async def unless_stale(self, compute: Compute) -> AsyncIterator[None]:
        """Raise TimeoutError if the compute is stale, or becomes stale during the block."""
        if self.is_stale(compute):
            raise TimeoutError("its endpoint has failed over")
        async with asyncio.timeout(None) as deadline:
            forget = self.watch(compute, lambda: deadline.reschedule(0))
            try:
                yield
            finally:
                forget()
