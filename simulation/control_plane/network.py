"""Requests between processes: each takes its time, may land when its sender has given up or died, and may stay unanswered.

That a request lands late is no fancy: the host that gets it may have stood still meanwhile, with the request in its socket.
"""

import asyncio
import json
import random
from collections.abc import Callable, Coroutine
from typing import Any

from neon_services.control_plane.nodes.client import NodeClient, NodeError, Tokens
from neon_services.ground.auth import Scope
from simulation.loop import Clock, SimulatedLoop

#: A status (0: the connection was refused) and a body.
Answer = tuple[int, Any]
Reply = Callable[[Answer], None]

LATE_MAX_S = 40.0
_SILENCE_MAX_S = 180.0  # then sockets notice that nobody is there, however long a request may take


class Network:
    """The simulated network between all processes."""

    def __init__(self, clock: Clock, rng: random.Random, *, late: float, lost: float) -> None:
        self._clock = clock
        self._random = rng
        self.late = late  #: share of requests and answers that take long
        self.lost = lost  #: share of answers that never come
        self.late_requests = self.lost_answers = 0

    def _delay_s(self) -> float:
        if self._random.random() < self.late:
            self.late_requests += 1
            return self._random.uniform(1, LATE_MAX_S)
        return self._random.uniform(0.001, 0.03)

    async def ask(self, loop: SimulatedLoop, arrive: Callable[[Reply], None], timeout_s: float) -> Answer:
        """Let a request arrive and wait for its answer. Raises TimeoutError."""
        answer = loop.create_future()

        def come_back(content: Answer) -> None:
            if not answer.done():
                answer.set_result(content)

        def reply(content: Answer) -> None:
            if self._random.random() < self.lost:
                self.lost_answers += 1
            else:
                self._clock.after(self._delay_s(), come_back, content)

        self._clock.after(self._delay_s(), arrive, reply)
        async with asyncio.timeout(timeout_s):
            found: Answer = await answer
            return found


class SimulatedNodeClient(NodeClient):
    """The client with which a control plane calls nodes.

    ``deliver`` takes the method, URL, body and the receiver of the response.
    """

    def __init__(
        self,
        network: Network,
        loop: SimulatedLoop,
        deliver: Callable[[str, str, Any, Reply], None],
        step: Callable[[], Coroutine[Any, Any, None]],
        sent: Callable[[str, str, Any], None],
    ) -> None:
        super().__init__(Tokens())
        self._network = network
        self._loop = loop
        self._deliver = deliver
        self._sent = sent  # hears of every request
        self._step = step  # called between any two requests: the caller may end there

    async def call(
        self,
        scope: Scope | None,
        method: str,
        url: str,
        body: Any = None,
        *,
        timeout_s: float = 30.0,
        compute_host: str | None = None,
    ) -> Any:
        sent = json.dumps(body)
        await self._step()
        self._sent(method, url, body)
        try:
            status, found = await self._network.ask(
                self._loop, lambda reply: self._deliver(method, url, json.loads(sent), reply), min(timeout_s, _SILENCE_MAX_S)
            )
        except TimeoutError:
            raise NodeError(f"{method} {url}: no answer in time") from None
        await self._step()
        if not status:
            raise NodeError(f"{method} {url}: connection refused")
        if status >= 400:
            raise NodeError(f"{method} {url}: {status} {found}", status)
        return found
