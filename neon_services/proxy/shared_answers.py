"""Answers that many ask for at once: one question at a time per key, and the answer is kept for a while.

Invariants: however many wait for an answer, it is asked for once; one who leaves takes it from nobody. A forgotten answer is
never given again, nor is one whose refresh was refused. No answer is given later than ``usable_s`` after it was asked for.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Generic, TypeVar

from neon_services.ground.errors import NeonError

log = logging.getLogger(__name__)

K = TypeVar("K", bound=Hashable)
T = TypeVar("T")

MAX_KEPT = 50_000
#: A question that is open for longer than this is slow.
PATIENCE_S = 0.25


class Unanswered(NeonError):
    """No upstream could be asked, so an old answer is better than none."""


@dataclass(slots=True)
class _Kept(Generic[T]):
    answer: T
    since: float
    ask_again_at: float


class SharedAnswers(Generic[K, T]):
    """A cache of the answers of ``ask``.

    An answer is good for ``fresh_s``, and for ``usable_s`` while ``ask`` raises Unanswered.
    """

    def __init__(
        self, ask: Callable[[K], Awaitable[T]], fresh_s: float, usable_s: float, clock: Callable[[], float] | None = None
    ) -> None:
        self._ask = ask
        self._fresh_s = fresh_s
        self._usable_s = usable_s
        self._clock = clock or asyncio.get_running_loop().time
        self._known: dict[K, _Kept[T]] = {}  # oldest first
        self._asking: dict[K, asyncio.Task[T]] = {}
        self._slow_at: dict[K, float] = {}  # of the questions that are under way

    async def get(self, key: K, may_be_stale: Callable[[T], Awaitable[bool]] | None = None) -> T:
        """Return the answer for a key, from the cache if it is fresh. Raises what ``ask`` raises.

        While its refresh is slow, the previous answer is given if ``may_be_stale`` agrees to it.
        """
        known = self._usable(key)
        if known is not None and self._clock() < known.ask_again_at:
            return known.answer
        asking = self._question(key)
        if known is not None and may_be_stale is not None and await self.is_slow(key):
            agreed = await may_be_stale(known.answer)
            if agreed and not asking.done() and self._usable(key) is known:
                return known.answer
        return await asyncio.shield(asking)

    async def is_slow(self, key: K) -> bool:
        """Ask now unless a request is under way, and return whether it stays open for longer than ``PATIENCE_S``."""
        asking = self._question(key)
        if (left_s := self._slow_at[key] - self._clock()) > 0:
            await asyncio.wait({asking}, timeout=left_s)
        return not asking.done()

    async def refresh_all(self) -> None:
        """Ask again for each kept answer, one at a time."""
        for key in list(self._known):
            if under_way := self._asking.get(key):  # it may have been answered before the change
                await asyncio.wait({under_way})
            await asyncio.wait({self._question(key)})

    def _question(self, key: K) -> "asyncio.Task[T]":
        asking = self._asking.get(key)
        if asking is None:
            asking = self._asking[key] = asyncio.get_running_loop().create_task(self._find(key))
            self._slow_at[key] = self._clock() + PATIENCE_S
            asking.add_done_callback(lambda task: self._done(key, task))
        return asking

    def _usable(self, key: K) -> _Kept[T] | None:
        known = self._known.get(key)
        return known if known is not None and self._clock() - known.since < self._usable_s else None

    def forget(self, key: K, answer: T) -> None:
        """Evict an answer that has turned out to be wrong. An answer that came later stays."""
        known = self._known.get(key)
        if known is not None and known.answer is answer:
            del self._known[key]

    async def _find(self, key: K) -> T:
        asked_at = self._clock()
        try:
            answer = await self._ask(key)
        except Unanswered as error:
            known, now = self._usable(key), self._clock()
            if known is None:
                raise
            log.warning("%s: %s; using the cached answer from %.0f s ago", key, error, now - known.since)
            known.ask_again_at = now + self._fresh_s  # else each client would wait for those who do not answer
            return known.answer
        except Exception:
            self._known.pop(key, None)  # or a deleted endpoint would be back as soon as no control plane answers
            raise
        now = self._clock()
        self._known.pop(key, None)
        self._known[key] = _Kept(answer, asked_at, now + self._fresh_s)
        if len(self._known) > MAX_KEPT:
            del self._known[next(iter(self._known))]
        return answer

    def _done(self, key: K, task: "asyncio.Task[T]") -> None:
        del self._asking[key], self._slow_at[key]
        if not task.cancelled():
            task.exception()  # whoever still waits gets it; nobody may be left to

    async def stop(self) -> None:
        """End all questions that are under way."""
        tasks = list(self._asking.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
