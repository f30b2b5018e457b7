"""Idle kept sessions without a backend learn here what has become of their endpoint.

Without that, a session that cannot resume would look alive to its pool, and cost the application a request.
Invariant: nothing here wakes an endpoint.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence, Set

from neon_services.proxy.control_plane import Compute, NotNow
from neon_services.proxy.refusals import Refusal
from neon_services.proxy.shared_answers import Unanswered

log = logging.getLogger(__name__)

_Origin = tuple[str, str]  # the endpoint and the timeline of a session's last backend
_PERIOD_S, _PAUSE_S = 1.0, 0.1
_BATCH = 1000  # origins in one request; each further request adds a period
_LOGINS_AT_ONCE = 4  # clients that wait for an answer come first


class DetachedSessions:
    def __init__(self, ask: Callable[[Sequence[_Origin], Set[str]], Awaitable[Sequence[Compute | Refusal | None]]]) -> None:
        self._ask = ask
        self._waiting: dict[_Origin, set[asyncio.Future[Compute]]] = {}
        self._of_endpoint = Counter[str]()
        self._reached: set[str] = set()  # endpoints, since the last question
        self._arrived = asyncio.Event()
        self.logins = asyncio.Semaphore(_LOGINS_AT_ONCE)

    def note_login(self, endpoint: str) -> None:
        """Note that a client has logged in, so the endpoint runs.

        Its idle sessions resume soon, because only a backend notices what that client changes.
        """
        if self._of_endpoint[endpoint]:
            self._reached.add(endpoint)
            self._arrived.set()

    async def until_running(self, endpoint: str, timeline: str, *, is_new: bool) -> Compute:
        """Wait until the endpoint runs, and return its address.

        Raises Refusal if the session can never resume. For a new session, the control plane is asked at once.
        """
        origin, found = (endpoint, timeline), asyncio.get_running_loop().create_future()
        self._waiting.setdefault(origin, set()).add(found)
        self._of_endpoint[endpoint] += 1
        if is_new:
            self._arrived.set()
        try:
            compute: Compute = await found
            return compute
        finally:
            self._waiting[origin].discard(found)
            if not self._waiting[origin]:
                del self._waiting[origin]
            self._of_endpoint[endpoint] -= 1
            if not self._of_endpoint[endpoint]:
                del self._of_endpoint[endpoint]

    def close_all(self, refusal: Refusal) -> None:
        for found in (found for waiting in self._waiting.values() for found in waiting if not found.done()):
            found.set_exception(refusal)

    async def run(self) -> None:
        """Ask the control plane about the endpoints of waiting sessions, in batches, until cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._arrived.wait(), _PERIOD_S)
            self._arrived.clear()
            origins, reached, self._reached = list(self._waiting), self._reached, set()
            for first in range(0, len(origins), _BATCH):
                await asyncio.sleep(_PERIOD_S if first else 0)
                await self._look_at(origins[first : first + _BATCH], reached)
            await asyncio.sleep(_PAUSE_S)

    async def _look_at(self, origins: list[_Origin], reached: set[str]) -> None:
        try:
            fates = await self._ask(origins, reached & {endpoint for endpoint, _ in origins})
        except (NotNow, Unanswered, Refusal) as error:
            log.debug("no news for idle sessions, whose next statement will resume them: %s", error)
            return
        for origin, fate in zip(origins, fates, strict=True):
            for found in self._waiting.get(origin, ()):
                if fate is not None and not found.done():
                    found.set_exception(fate) if isinstance(fate, Refusal) else found.set_result(fate)
