"""Background work of which at most one instance runs for each subject."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

from neon_services.ground.errors import NeonError

log = logging.getLogger(__name__)


class Jobs:
    """A job that has failed is logged, and cannot begin again for ``retry_s``."""

    def __init__(self, work: asyncio.TaskGroup, *, at_once: int, retry_s: float) -> None:
        self._work, self._turns, self._retry_s = work, asyncio.Semaphore(at_once), retry_s
        self._under_way: set[str] = set()
        self._failures: dict[str, tuple[float, str]] = {}

    def begin(self, what: str, job: Callable[[], Awaitable[object]]) -> bool:
        """Start the job unless it is running or waits for its retry. Return whether it was started."""
        if what in self._under_way or time.monotonic() < self._failures.get(what, (0, ""))[0]:
            return False
        self._under_way.add(what)
        self._work.create_task(self._run(what, job))
        return True

    def failure(self, what: str) -> str:
        """Return why the job's last attempt failed, or "" if it did not."""
        return self._failures.get(what, (0, ""))[1]

    async def _run(self, what: str, job: Callable[[], Awaitable[object]]) -> None:
        try:
            async with self._turns:
                await job()
            self._failures.pop(what, None)
        except NeonError as error:
            if self.failure(what) != str(error):  # the same line every few seconds would hide all others
                log.warning("%s: %s", what, error)
            self._failures[what] = time.monotonic() + self._retry_s, str(error)
        finally:
            self._under_way.discard(what)
