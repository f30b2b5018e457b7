"""Changes of remote storage that are under way, so that whoever changes the same objects next can wait for their end.

Invariant: a change that has begun is waited for to its own end, whatever happens to the task that asked for it. It runs in a
thread that nobody can interrupt: the object may appear minutes after its timeline was detached, and must not replace what the
next attachment has written under the same key.
"""

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

log = logging.getLogger(__name__)

_REMIND_S = 10.0


class RemoteWrites:
    """The changes of this process that have not ended."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Task[None], str] = {}

    async def carry_out(self, place: str, change: Coroutine[Any, Any, None]) -> None:
        """Carry out one change of objects near the key ``place``. A cancelled caller leaves, the change goes on."""
        task = asyncio.get_running_loop().create_task(change, name=f"change of {place}")
        self._running[task] = place
        task.add_done_callback(self._ended)
        await asyncio.shield(task)

    def _ended(self, task: asyncio.Task[None]) -> None:
        place = self._running.pop(task)
        if not task.cancelled() and task.exception() is not None:  # whoever still waits gets it, too, and decides
            log.debug("change of %s: %s", place, task.exception())

    async def ended(self, prefix: str) -> None:
        """Return when no change under this prefix is under way."""
        while running := [task for task, place in self._running.items() if place.startswith(prefix)]:
            _, late = await asyncio.wait(running, timeout=_REMIND_S)
            if late:
                log.warning("%s: waiting for %d unfinished writes of the last attachment", prefix, len(late))
