"""compute_ctl's jobs, a major upgrade and a branch copy, each with the user, sandbox and limits of an endpoint of its own."""

import asyncio

from neon_services.compute_agent.compute import Compute
from neon_services.compute_agent.endpoint import Endpoint
from neon_services.compute_agent.template import Start
from neon_services.compute_agent.wanted import Wanted
from neon_services.ground.http import ApiError
from neon_services.protocols import branch_copy
from neon_services.protocols.major_upgrade import OUTCOME_FILE, TIMEOUT_S, Outcome

_OUTCOME_BYTES = 1 << 20


class Upgrade(Endpoint):
    """An endpoint that runs one job, serves no client, and leaves nothing behind."""

    _job: Compute | None = None

    async def run(self, wanted: Wanted, pg_version: int) -> None:
        """Return when the new timeline is stored. Raises ApiError, ComputeFailed, OSError."""
        await self._run("upgrade", wanted, TIMEOUT_S, "--upgrade-pgbin", str(self._postgres(pg_version)))

    async def copy(self, wanted: Wanted) -> str | None:
        """Fill the timeline of a schema-only or masked branch, and return ``Outcome.columns``."""
        return (await self._run("copy", wanted, branch_copy.TIMEOUT_S)).columns

    async def _run(self, what: str, wanted: Wanted, timeout_s: float, *options: str) -> Outcome:
        async with self._lock:
            try:
                job = await self._launch(wanted, *options)
                if not await job.wait_end(timeout_s):
                    raise ApiError(422, f"the {what} took more than {timeout_s:g} s: use a larger endpoint")
                outcome = self._outcome(what, job)
            finally:
                await asyncio.shield(self._end())
        if outcome.problem:
            raise ApiError(422 if outcome.is_objection else 503, outcome.problem)
        return outcome

    async def _launch(self, wanted: Wanted, *options: str) -> Compute:
        postgres, launcher = self._postgres(wanted.pg_version), self._place.launcher
        await self._prepare(wanted, 0)
        self._job = job = Compute(self._directory, launcher)
        arguments = [*self._arguments(postgres), *options]
        start = Start(str(self._directory.path), str(postgres), arguments, job.environment(), names_user=True)
        job.watch(await launcher.launch(start))
        launcher.limit(self.id, wanted.compute_units)
        return job

    def _outcome(self, what: str, job: Compute) -> Outcome:
        try:
            with self._directory.open(OUTCOME_FILE) as file:
                return Outcome.decode(file.read(_OUTCOME_BYTES))
        except (OSError, ValueError):
            return Outcome(f"the {what} was interrupted: {job.error or 'it was asked to stop'}")

    async def _end(self) -> None:
        if self._job is not None:
            await self._job.stop()
        await self._ended(crashed=True)

    def _interrupt(self) -> None:
        if self._job is not None:
            self._job.ask_to_stop()

    async def delete(self) -> None:
        """Interrupt the job and delete it, without waiting for it to finish."""
        self._interrupt()
        await super().delete()

    async def close(self, *, stop: bool) -> None:
        """Interrupt the job when the agent ends, because the next agent could report its outcome to no control plane."""
        self._interrupt()
        await super().close(stop=stop)
