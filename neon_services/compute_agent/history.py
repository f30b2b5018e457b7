"""Jobs that read the history of rows. Their reports stay here for a while, so that any control plane can fetch them."""

import asyncio
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, AsyncExitStack
from dataclasses import dataclass

import msgspec

from neon_services.compute_agent.compute import Compute
from neon_services.compute_agent.endpoint import Endpoint
from neon_services.compute_agent.tunnel import tunnel
from neon_services.compute_agent.upgrade import Upgrade
from neon_services.compute_agent.wanted import Wanted
from neon_services.ground.errors import NeonError
from neon_services.ground.http import ApiError
from neon_services.protocols.major_upgrade import Outcome
from neon_services.protocols.row_history import JOB_PREFIX, LIVE_PORT, LIVE_TIMEOUT_S, REPORT_BYTES_MAX, REPORT_FILE, TIMEOUT_S

_OF_PROJECT_MAX, _RUNNING_MAX = 2, 8
_KEPT_S, _KEPT_BYTES = 600.0, 4 * REPORT_BYTES_MAX
_WAIT_S = 2.0


class HistoryJob(Upgrade):
    report = b""

    async def read(self, wanted: Wanted) -> None:
        live = wanted.config["spec"]["history"].get("live")
        async with AsyncExitStack() as self._stack:
            await self._run("history job", wanted, LIVE_TIMEOUT_S if live else TIMEOUT_S)

    async def _prepare(self, wanted: Wanted, reserved_units: float) -> None:
        await super()._prepare(wanted, reserved_units)
        if live := wanted.config["spec"]["history"].get("live"):
            path = self._directory.path / f".s.PGSQL.{LIVE_PORT}"
            await self._stack.enter_async_context(tunnel(path, self._directory.owner, live["host"], live["port"]))

    def cancel(self) -> None:
        self._interrupt()

    @property
    def progress(self) -> str:
        if self.report or (self._job and self._job.has_ended):
            return "finishing"
        return (self._job and self._job.error) or "starting"

    def _outcome(self, what: str, job: Compute) -> Outcome:
        if not (outcome := super()._outcome(what, job)).problem:
            with self._directory.open(REPORT_FILE) as file:
                self.report = file.read(REPORT_BYTES_MAX)
        return outcome


@dataclass(slots=True)
class _Entry:
    owner: str
    project: str
    task: "asyncio.Task[None] | None" = None
    job: HistoryJob | None = None
    error: str = ""
    ended_at: float = 0


class HistoryJobs:
    def __init__(self, use: Callable[[str, type[Endpoint]], AbstractContextManager[Endpoint]]) -> None:
        self._use = use
        self._entries: dict[str, _Entry] = {}  # oldest first

    def start(self, job_id: str, owner: str, wanted: Wanted) -> None:
        """Start a history job, which only requests with the same ``owner`` can see. Raises ApiError."""
        if not job_id.startswith(JOB_PREFIX) or job_id in self._entries or not wanted.is_history:
            raise ApiError(400, f"a history job needs spec.history, and a new id that begins with {JOB_PREFIX}")
        entry = _Entry(owner, str(wanted.config["spec"].get("project_id")))
        running = [other.project for other in self._entries.values() if not other.ended_at]
        if running.count(entry.project) >= _OF_PROJECT_MAX or len(running) >= _RUNNING_MAX:
            raise ApiError(423, "too many requests for the history of rows are running: try again when one has finished")
        self._entries[job_id], entry.task = entry, asyncio.create_task(self._run(job_id, entry, wanted))

    async def _run(self, job_id: str, entry: _Entry, wanted: Wanted) -> None:
        try:
            with self._use(job_id, HistoryJob) as job:
                assert isinstance(job, HistoryJob)
                entry.job = job
                await job.read(wanted)
        except (NeonError, OSError) as error:
            entry.error = str(error)
        finally:
            entry.ended_at = time.monotonic()
            asyncio.get_running_loop().call_later(_KEPT_S, self._entries.pop, job_id, None)
            sizes = {i: len(other.job.report) for i, other in self._entries.items() if other.job and other.ended_at}
            while sum(sizes.values()) > _KEPT_BYTES:
                del self._entries[oldest := next(iter(sizes))], sizes[oldest]

    async def status(self, job_id: str, owner: str, *, cancels: bool = False) -> bytes:
        """Wait briefly for the job's end, and return its status as JSON.

        The control plane validates the report. Raises ApiError.
        """
        if (entry := self._entries.get(job_id)) is None or entry.owner != owner or entry.task is None:
            raise ApiError(404, "this history job is unknown, or its result has expired: ask again")
        if cancels and entry.job is not None and not entry.ended_at:
            entry.job.cancel()
        if not (await asyncio.wait([entry.task], timeout=_WAIT_S))[0]:
            return msgspec.json.encode({"id": job_id, "state": "running", "progress": entry.job.progress if entry.job else ""})
        entry.task.result()
        if entry.error or entry.job is None:
            return msgspec.json.encode({"id": job_id, "state": "failed", "error": entry.error})
        return msgspec.json.encode({"id": job_id, "state": "finished", "result": msgspec.Raw(entry.job.report)})
