"""Background work that reports its failures and does not stop the mirror's loop."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from neon_services.ground.supervision import report_failure


@dataclass(slots=True)
class Jobs:
    """Background work for a project or for the records: at most one task of each kind."""

    subject: str
    sweep_at: float = 0.0
    must_resume: bool = False
    tasks: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)

    @property
    def problem(self) -> str:
        return next(iter(self.errors.values()), "")

    def begin(self, kind: str, work: Callable[[], Awaitable[None]]) -> None:
        if kind not in self.tasks:
            self.tasks[kind] = asyncio.create_task(self._run(kind, work))

    async def _run(self, kind: str, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await self.attempt(kind, work)
        finally:
            del self.tasks[kind]

    async def attempt(self, kind: str, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
            self.errors.pop(kind, None)
        except Exception as error:
            if self.errors.get(kind) != str(error):
                report_failure(kind, error, subject=self.subject, then="; retrying")
            self.errors[kind] = str(error)

    def cancel(self) -> None:
        for task in self.tasks.values():
            task.cancel()
