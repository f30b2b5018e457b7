"""A deterministic event loop: production coroutines run on it unchanged, in simulated time.

Invariants:
* what ``call_soon`` was given runs in that order, as asyncio promises; by chance goes only what is chance in life: how long
  threads and requests take, and which process is faster;
* a call in a thread is carried out in one piece, some time later, even when nobody waits for it any more. One that was
  cancelled while it still stood in the queue of the thread pool never runs;
* nothing of a dead process runs.
"""

import asyncio
import heapq
import random
import time
import warnings
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager
from contextvars import Context
from typing import Any
from unittest import mock

from neon_services.ground import supervision

#: The wall clock at the beginning of a schedule.
EPOCH_S = 1_700_000_000.0
_QUEUED = 0.1  # share of the calls that wait for a free thread
_SLOW = 0.1  # share of the calls that take long


class Clock:
    """The time of one schedule, in seconds, and what is to happen when."""

    def __init__(self) -> None:
        self.now = 0.0
        self._sequence = 0
        self._events: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self.events = 0
        self.loop: asyncio.AbstractEventLoop | None = None  #: that ran last, as asyncio knows it

    def after(self, delay_s: float, action: Callable[..., object], *arguments: Any) -> None:
        """Do something later."""
        self._sequence += 1
        heapq.heappush(self._events, (self.now + delay_s, self._sequence, action, arguments))

    def run(self, until: float, done: Callable[[], bool] = lambda: False) -> bool:
        """Let time pass, no further than to ``until``; whether it ended because of ``done``."""
        events, next_event = self._events, heapq.heappop
        while not done():
            if not events or events[0][0] > until:
                self.now = max(self.now, until)
                return False
            self.now, _, action, arguments = next_event(events)
            self.events += 1
            action(*arguments)
        return True

    @contextmanager
    def as_system_time(self) -> Iterator[None]:
        """``time.time`` and ``time.monotonic`` tell this clock's time; supervised tasks belong to this schedule only."""
        with (
            mock.patch.object(time, "monotonic", lambda: self.now),
            mock.patch.object(time, "time", lambda: EPOCH_S + self.now),
            mock.patch.object(time, "time_ns", lambda: int((EPOCH_S + self.now) * 1e9)),
            mock.patch.object(supervision, "_tasks", set()),
        ):
            try:
                yield
            finally:
                asyncio._set_running_loop(None)


class SimulatedLoop(asyncio.AbstractEventLoop):
    """The event loop of one process. ``alive`` is asked before each step."""

    def __init__(self, clock: Clock, rng: random.Random, alive: Callable[[], bool]) -> None:
        self._clock = clock
        self._random = rng
        self._alive = alive
        self._ready: deque[asyncio.Handle] = deque()
        self._awake = False
        self.thread_delay_s = (0.0001, 0.01)
        #: What callbacks raised: asyncio logs and forgets it, a schedule fails.
        self.errors: list[BaseException] = []

    # -- what asyncio needs

    def time(self) -> float:
        return self._clock.now

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        handle = asyncio.Handle(callback, args, self, context)
        self._append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def _append(self, handle: asyncio.Handle) -> None:
        self._ready.append(handle)
        if not self._awake:
            self._awake = True
            self._clock.after(0.0, self._run_ready)

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(self._clock.now + delay, callback, args, self, context)
        self._clock.after(max(delay, 0.0), self._due, handle)
        return handle

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_later(when - self._clock.now, callback, *args, context=context)

    def _due(self, handle: asyncio.TimerHandle) -> None:
        if not handle.cancelled() and self._alive():
            self._append(handle)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing, because a cancelled timer is dropped when it is due."""

    def create_future(self) -> "asyncio.Future[Any]":
        return asyncio.Future(loop=self)

    def create_task(  # type: ignore[override]
        self, coro: Coroutine[Any, Any, Any], *, name: str | None = None, context: Context | None = None
    ) -> "asyncio.Task[Any]":
        return asyncio.Task(coro, loop=self, name=name, context=context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if error is not None and "handle" in context:  # of tasks nobody knows when Python notices that nobody asks for it
            self.errors.append(error)

    # -- running

    def _run_ready(self) -> None:
        """Run the callbacks that are ready now, but not those that they make ready."""
        if self._clock.loop is not self:
            self._clock.loop = self
            asyncio._set_running_loop(self)
        for _ in range(len(self._ready)):
            if not self._alive():
                return
            handle = self._ready.popleft()
            if not handle.cancelled():
                handle._run()
        self._awake = bool(self._ready)
        if self._awake:
            self._clock.after(0.0, self._run_ready)

    # -- threads

    def run_in_executor(  # type: ignore[override]
        self, executor: Executor | None, func: Callable[..., Any], *args: Any
    ) -> "asyncio.Future[Any]":
        answer = self.create_future()
        delay = self.thread_delay()
        if self._random.random() < _QUEUED:
            self._clock.after(delay, self._take_from_queue, answer, func, args)
        else:
            self._clock.after(delay, self._carry_out, answer, func, args)
        return answer

    def thread_delay(self) -> float:
        """Draw how many seconds a call in a thread takes."""
        low, high = self.thread_delay_s
        return self._random.uniform(low, high) * (20 if self._random.random() < _SLOW else 1)

    def _take_from_queue(self, answer: "asyncio.Future[Any]", func: Callable[..., Any], args: tuple[Any, ...]) -> None:
        if not answer.cancelled():
            self._clock.after(self.thread_delay(), self._carry_out, answer, func, args)

    def _carry_out(self, answer: "asyncio.Future[Any]", func: Callable[..., Any], args: tuple[Any, ...]) -> None:
        if not self._alive():
            return
        error: BaseException | None = None
        result = None
        try:
            result = func(*args)
        except BaseException as raised:
            error = raised
        if not self._alive():
            return
        self._clock.after(self._random.uniform(0, self.thread_delay_s[0]), self._deliver, answer, result, error)

    def _deliver(self, answer: "asyncio.Future[Any]", result: Any, error: BaseException | None) -> None:
        if self._alive() and not answer.done():
            if error is None:
                answer.set_result(result)
            else:
                answer.set_exception(error)

    def abandon(self) -> None:
        """The process is dead: end its coroutines, whose ``finally`` clauses reach nothing any more."""
        self._ready.clear()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # some have not begun
            for task in asyncio.all_tasks(self):
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                try:
                    task.get_coro().close()  # type: ignore[union-attr]
                except BaseException:
                    pass
