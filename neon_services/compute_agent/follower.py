"""The job that follows an outside Postgres. The first order starts it, and it runs until it is deleted or has nothing to do.

The orders reach it by its socket, so the source's password is in no file of the agent.
"""

import asyncio
import contextlib
from typing import Any

from neon_services.compute_agent.compute import Compute, ComputeFailed
from neon_services.compute_agent.upgrade import Upgrade
from neon_services.compute_agent.wanted import Wanted
from neon_services.ground.supervision import supervise
from neon_services.protocols.follow import Report

_UNANSWERED_MAX = 3
_PLAIN_ORDER_S = 5.0


class FollowerJob(Upgrade):
    """A follower's job. It runs in an endpoint's sandbox, because libpq talks to a host that a client has named."""

    _unanswered = 0

    @property
    def is_inspection(self) -> bool:
        return self.file is not None and not self.file.wanted.config["spec"].get("project_id")

    async def follow(self, wanted: Wanted, request: dict[str, Any]) -> Report:
        """Pass an order to the job, starting it if needed, and return its report. Raises ApiError, ComputeFailed, OSError."""
        job, is_plain = await asyncio.shield(self._running(wanted)), not request.get("question")
        try:
            async with asyncio.timeout(_PLAIN_ORDER_S if is_plain else None):
                report = await job.follow(request | {"spec": wanted.config["spec"]})
        except TimeoutError:
            self._unanswered += 1
            if self._unanswered >= _UNANSWERED_MAX:  # it hangs, and the next order starts another one
                await self._clear_away(job)
            raise ComputeFailed("the follower does not answer") from None
        self._unanswered = 0
        return report

    async def _running(self, wanted: Wanted) -> Compute:
        async with self._lock:
            if self._job is not None and not await self._job.wait_end(0):
                return self._job
            async with contextlib.AsyncExitStack() as on_failure:
                on_failure.push_async_callback(self._end)
                await self._end()
                job = await self._launch(wanted)
                await job.wait_ready(has_postgres=False)
                on_failure.pop_all()
        self._unanswered = 0
        supervise("follower", lambda: self._watch_end(job), subject=self.id)
        return job

    async def _watch_end(self, job: Compute) -> None:
        while not await job.wait_end(_PLAIN_ORDER_S):  # a job that is stopped forgets its process, which then never ends
            pass
        await self._clear_away(job)

    async def _clear_away(self, job: Compute) -> None:
        async with self._lock:
            if self._job is job:
                await self._end()

    async def _end(self) -> None:
        await super()._end()
        self._job = None

    async def delete(self) -> None:
        """End the job and delete it, so that nothing streams once this returns."""
        async with self._lock:
            await self._end()
        await super().delete()

    async def close(self, *, stop: bool) -> None:
        async with self._lock:
            await self._end()
