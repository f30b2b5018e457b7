"""A queue with limited concurrency, for background work that a client may come to wait for."""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import AsyncIterator, Hashable


class Admission:
    def __init__(self, at_once: int) -> None:
        self._free = at_once  # negative while hurried work runs beyond the limit
        self._waiting: OrderedDict[Hashable, asyncio.Future[None]] = OrderedDict()

    @contextlib.asynccontextmanager
    async def take(self, key: Hashable) -> AsyncIterator[None]:
        """Wait for a turn, in the order of arrival. A key may wait only once at a time."""
        assert key not in self._waiting
        turn = self._waiting[key] = asyncio.get_running_loop().create_future()
        try:
            self._admit()
            await turn
            yield
        finally:
            if self._waiting.get(key) is turn:
                del self._waiting[key]
            elif not turn.cancelled():
                self._free += 1
                self._admit()

    def hurry(self, key: Hashable) -> None:
        """Let this work begin now, if it waits."""
        turn = self._waiting.pop(key, None)
        if turn is not None and not turn.cancelled():
            self._free -= 1
            turn.set_result(None)

    def _admit(self) -> None:
        while self._free > 0 and self._waiting:
            self.hurry(next(iter(self._waiting)))
