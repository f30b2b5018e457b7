"""One run of an endpoint's compute_ctl, as the agent sees it.

compute_ctl says by ``NOTIFY_SOCKET`` when it serves and why it ends, and answers at a Unix socket in the endpoint's directory.

Invariant: a Postgres superuser can speak in its place, or keep it silent. That harms no other endpoint: answers are limited in
size and time and are checked, and a process that a file names gets no signal unless it is the endpoint's.
"""

import asyncio
import json
import logging
import os
import signal
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, BinaryIO, Self
from urllib.parse import quote

import aiohttp
import msgspec
from aiohttp.http import HttpProcessingError

from neon_services.compute_agent.directory import Directory
from neon_services.compute_agent.launcher import Launcher
from neon_services.compute_agent.processes import NotifySocket, is_locked
from neon_services.compute_agent.resources import Resources
from neon_services.compute_host.hangs import KILL_AFTER, REPORT_AFTER, Stillness
from neon_services.ground.errors import NeonError
from neon_services.ground.http import ApiError, read_at_most
from neon_services.ground.process import WatchedProcess, notify_systemd
from neon_services.protocols import follow
from neon_services.protocols.catalogs import Outcome
from neon_services.protocols.collations import CHECK_TIMEOUT_S, REPORT_BYTES_MAX, CollationReport
from neon_services.protocols.follow import Report
from neon_services.protocols.health import MESSAGE_CHARACTERS, Cause, Problem
from neon_services.protocols.keep_awake import known_reasons
from neon_services.protocols.query_history import RECORDS_BYTES_MAX
from neon_services.protocols.usage import AMOUNT_MAX

log = logging.getLogger(__name__)

START_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 90.0  # without a quorum, compute_ctl's own waits can add up to this
_EXTENSION_US = 120_000_000  # longer than that, so the agent gives up on a compute before systemd gives up on the agent
CRASH_GRACE_S = 5.0  # for a compute_ctl that has nothing to save
REQUEST_TIMEOUT_S = 60.0
_FIND_TIMEOUT_S = 10.0  # nothing wakes on this host until the agent has found all that runs
_PROMOTE_TIMEOUT_S = 10.0
_MEASURE_TIMEOUT_S = 1.0  # a stop waits for it
_ANSWER_BYTES, _ERROR_CHARACTERS = 1 << 16, 2048


class ComputeFailed(NeonError):
    """The compute does not start, or does not do what it is told. The text is compute_ctl's reason."""


@dataclass(frozen=True, slots=True)
class _Answer:
    status: str
    error: str | None
    last_active: float | None
    outcomes: dict[str, Outcome] | None  #: None: none are due, or it is of a release that does not know them
    figures: dict[str, float]
    stale_indexes: str = ""
    kept_awake_by: tuple[str, ...] = ()

    @classmethod
    def parse(cls, content: bytes) -> Self:
        """Parse compute_ctl's answer to /status. Raises ValueError."""
        try:
            answer = json.loads(content)
            status, error, used, changes = map(answer.get, ("status", "error", "last_active", "catalog_changes"))
            figures = msgspec.convert(answer.get("figures", {}), dict[str, float])
            outcomes = msgspec.convert(changes, dict[int, Outcome] | None, str_keys=True)
            used_at = None if used is None else _past(datetime.fromisoformat(used).timestamp())
            by_text = None if outcomes is None else {str(number): outcome for number, outcome in outcomes.items()}
            indexes = str(answer.get("stale_indexes", ""))[:_ERROR_CHARACTERS].encode(errors="replace").decode()
            text, reasons = str(error)[:_ERROR_CHARACTERS] if error else None, known_reasons(answer.get("kept_awake_by", ()))
            return cls(str(status), text, used_at, by_text, figures, indexes, tuple(reasons))
        except (AttributeError, TypeError, OverflowError, RecursionError, msgspec.ValidationError) as problem:
            raise ValueError(f"invalid status response: {problem}") from None


def _no_answer(error: Exception) -> ComputeFailed:
    return ComputeFailed(f"no answer from compute_ctl: {str(error)[:_ERROR_CHARACTERS] or 'timeout'}")


def _past(moment: float) -> float:
    return min(max(moment, 0.0), time.time())


class Compute:
    """A compute_ctl that was started, or found running. Its Postgres serves once ``wait_ready`` has returned."""

    def __init__(self, directory: Directory, launcher: Launcher) -> None:
        """Open the socket for compute_ctl's notifications. Raises OSError."""
        self._directory = directory
        self._launcher = launcher
        self._notifications = NotifySocket(directory.path / "notify", directory.owner, self._on_message)
        self._process: WatchedProcess | None = None
        self._postmaster: WatchedProcess | None = None
        #: Done when it is known whether it serves: with None, or with the reason why not.
        self._ready: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()
        self._is_stopping = False
        self._was_asked_to_stop = False  # a second signal would be an order to stop at once
        self.started_at = time.time()
        self.last_active: float | None = None
        #: What compute_ctl complains about, or why it has ended.
        self.error: str | None = None
        self.dropped = ""  #: what its clean stop could not keep
        self._error_code = ""  # of a start that has failed
        #: The outcomes of the catalog changes in its specification, as of its last answer.
        self.outcomes: dict[str, Outcome] | None = None
        self.figures: dict[str, float] = {}  #: the figures from compute_ctl's last answer
        self.stale_indexes = ""  #: the report on stale indexes from that answer
        self.kept_awake_by: tuple[str, ...] = ()  #: the reasons to stay awake from that answer
        self.advanced_at = 0.0  #: when its start or stop last reported progress
        self._trouble: Problem | None = None  # that compute_ctl has reported
        self.on_difference: Callable[[str], None] = lambda _: None  #: between one of its pages and the pageserver's
        self._stillness, self._hangs = Stillness(), False

    def environment(self) -> dict[str, str]:
        """Return compute_ctl's environment: the agent's own, plus the socket to which compute_ctl reports its state."""
        own = {"HOME": str(self._directory.path), "NOTIFY_SOCKET": str(self._directory.path / "notify")}
        return {**os.environ, **own, "NEON_BEHIND_PROXY": "1"}  # postgres_ext/neon/tcp_gate.c

    def _on_message(self, message: dict[str, str]) -> None:
        if "EXTEND_TIMEOUT_USEC" in message:
            self.advanced_at = time.time()
            # At a shutdown, systemd would otherwise kill the agent, and then the computes that it is waiting for.
            notify_systemd(f"EXTEND_TIMEOUT_USEC={_EXTENSION_US}", may_drop=True)
            return
        if "X_DROPPED" in message:
            self.dropped = message["X_DROPPED"]
            return
        if "X_DIFFERENCE" in message:
            self.on_difference(message["X_DIFFERENCE"][:MESSAGE_CHARACTERS])
            return
        if "X_TROUBLE" in message:
            cause, _, text = message["X_TROUBLE"].partition(" ")
            self._trouble = Problem(cause, text[:MESSAGE_CHARACTERS]) if cause in (Cause.HANG, Cause.STALL) else None
            return
        self.error = message.get("STATUS") or None
        self._error_code = self._error_code or message.get("X_ERROR_CODE", "")
        if "STOPPING" in message:
            self._is_stopping = True
            self._was_asked_to_stop |= self.error is None  # by somebody else, such as the kernel when its parent was killed
            self._decide(self.error or "the compute was asked to stop while it started")
        elif "READY" in message:
            self._decide(None)

    def _decide(self, problem: str | None) -> None:
        if not self._ready.done():
            self._ready.set_result(problem)

    def watch(self, pid: int) -> None:
        """Begin to watch compute_ctl's process. Raises ComputeFailed if it has ended."""
        try:
            self._process = WatchedProcess(pid)
        except ProcessLookupError:
            self._notifications.receive()
            raise ComputeFailed(self.error or "compute_ctl ended at once; its log says why", code=self._error_code) from None
        self._process.ended.add_done_callback(self._on_end)

    def _on_end(self, _: object) -> None:
        self._notifications.receive()  # its last words count
        if not self._is_stopping:
            self.error = "compute_ctl hung, and was killed" if self._hangs else "compute_ctl was killed"
        self._decide(self.error or "the compute ended while it started")

    def _named_by(self, pid_file: BinaryIO) -> int:
        """Return the pid in a pid file, if that process belongs to the endpoint. Raises OSError, ValueError."""
        pid = int(pid_file.readline(32))
        if not self._launcher.has(self._directory.path.name, pid):
            raise ProcessLookupError(f"process {pid} does not belong to the endpoint")
        return pid

    def _lock_holder(self) -> int | None:
        try:
            with self._directory.open("pgdata.lock") as file:
                return self._named_by(file) if is_locked(file) else None
        except (OSError, ValueError):  # also when the holder is just writing its pid: it has only begun
            return None

    async def find_running(self) -> bool:
        """Take over what an earlier agent has started, if it runs. If it does not serve, it is to be stopped."""
        pid = self._lock_holder()
        if pid is None:
            return False
        try:
            self.watch(pid)
            answer = await self._request("GET", "/status", timeout_s=_FIND_TIMEOUT_S)
            self._was_asked_to_stop = answer.status.startswith("termin")
            self.error = answer.error
            if answer.status == "running":
                self._find_postmaster()
        except ComputeFailed as error:
            log.warning("%s: compute_ctl (pid %d) does not answer: %s", self._directory.path.name, pid, error)
        return self._process is not None and self._lock_holder() == pid

    async def wait_ready(self, *, has_postgres: bool = True) -> None:
        """Wait until it accepts connections. Raises ComputeFailed."""
        if not await self._wait_while_advancing(self._ready, START_TIMEOUT_S):
            raise ComputeFailed(f"the compute did not start in {START_TIMEOUT_S:.0f} s; its log says what it waits for")
        problem = self._ready.result()
        if problem is not None or (has_postgres and not self._find_postmaster()):
            raise ComputeFailed(problem or self.error or "Postgres ended as soon as it had started", code=self._error_code)

    async def _wait_while_advancing(self, done: "asyncio.Future[Any]", timeout_s: float) -> bool:
        """Wait for ``done``, and return False if the compute makes no progress for ``timeout_s``.

        There is no overall limit, because unlogged tables can have any size.
        """
        left_s = timeout_s
        while left_s > 0 and not (await asyncio.wait([done], timeout=left_s))[0]:
            left_s = min(timeout_s, self.advanced_at + timeout_s - time.time())
        return done.done()

    def _find_postmaster(self) -> bool:
        try:
            with self._directory.open("pgdata.lock") as lock, self._directory.open("pgdata/postmaster.pid") as pid_file:
                self.started_at = _past(os.fstat(lock.fileno()).st_mtime)  # the same for every agent
                self._postmaster = WatchedProcess(self._named_by(pid_file))
        except (OSError, ValueError):  # ProcessLookupError is an OSError
            return False
        return self._postmaster.alive

    @property
    def has_served(self) -> bool:
        """Return whether the compute's Postgres was found. Only then is ``started_at`` the same for every agent."""
        return self._postmaster is not None

    @property
    def has_ended(self) -> bool:
        return self._process is not None and self._process.ended.done()

    @property
    def serves(self) -> bool:
        """Return whether the compute accepts connections, as far as can be known: Postgres and compute_ctl are alive now."""
        parts = (self._process, self._postmaster)
        return not self._is_stopping and not self._was_asked_to_stop and all(part is not None and part.alive for part in parts)

    @property
    def trouble(self) -> Problem | None:
        """Return why the compute does not serve its clients although its processes are alive, or None."""
        return Problem(Cause.HANG, "compute_ctl hangs") if self._hangs else self._trouble

    def kill_if_hung(self) -> None:
        """Kill the compute if compute_ctl hangs: it watches Postgres, but cannot watch itself.

        Call this once in each period of ``hangs.py``.
        """
        if self._process is None or self._postmaster is None or not self.serves:
            return
        periods = self._stillness.look(self._process.pid)
        self._hangs = periods >= REPORT_AFTER
        if periods >= KILL_AFTER:
            for part in (self._process, self._postmaster):  # a postmaster that hangs too would not notice the other's end
                part.signal(signal.SIGKILL)

    async def wait_end(self, timeout_s: float | None) -> bool:
        """Wait for compute_ctl to end, and return whether it has."""
        if self._process is None:
            return True
        await asyncio.wait([self._process.ended], timeout=timeout_s)
        return self._process.ended.done()

    async def ask_last_active(self, timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        """Bring ``last_active`` up to date. Raises ComputeFailed."""
        self.last_active = (await self._request("GET", "/status?look", timeout_s=timeout_s)).last_active or self.last_active

    async def seal(self, idle_s: float) -> bool:
        """Ask whether the compute may be suspended now (``compute/node/keep_awake.py``). Raises ComputeFailed."""
        status, content = await self._exchange("POST", f"/seal?idle_ms={int(idle_s * 1000)}", None, REQUEST_TIMEOUT_S)
        return status == 404 or (status, content) == (200, b"true")  # 404: it is of a release before 0.8.0, or runs a job

    async def measure(self) -> tuple[Resources, dict[str, int]]:
        """Return the compute's resource use and figures, as far as the kernel and compute_ctl answer.

        This does not count as activity in Postgres.
        """
        name, resources, figures = self._directory.path.name, Resources(), {}
        try:
            if self._process is not None:
                resources = await asyncio.to_thread(self._launcher.resources, name, self._process.pid)
            if self.serves:
                figures = _Answer.parse((await self._exchange("GET", "/status", None, _MEASURE_TIMEOUT_S))[1]).figures
        except (ComputeFailed, OSError, ValueError) as error:  # it may be ending just now
            log.info("%s: cannot measure it: %s", name, error)
        return resources, {figure: int(value) for figure, value in figures.items() if 0 <= value < AMOUNT_MAX}

    async def records(self, timeout_s: float, *, up_to_now: bool) -> bytes:
        """Fetch the new records of the query history (``protocols/query_history.py``). Raises ComputeFailed."""
        status, content = await self._exchange(
            "POST", "/records" + "?up_to_now" * up_to_now, None, timeout_s, RECORDS_BYTES_MAX
        )
        if status != 200:
            raise ComputeFailed(f"compute_ctl has answered with status {status}")
        return content

    async def ask_outcomes(self) -> None:
        """Bring ``outcomes`` up to date. Raises ComputeFailed."""
        await self._request("GET", "/status")

    async def configure(self, config: str) -> None:
        """Give the running compute another configuration. Raises ComputeFailed."""
        self.error = (await self._request("POST", "/configure", config)).error

    async def promote(self, config: str) -> None:
        """Let a standby prepare its cache for the primary with this configuration. Raises ComputeFailed."""
        await self._request("POST", "/promote", config, _PROMOTE_TIMEOUT_S)

    async def checkpoint(self) -> None:
        """Ask compute_ctl for a checkpoint. Raises ComputeFailed."""
        status, _ = await self._exchange("POST", "/checkpoint", None, REQUEST_TIMEOUT_S)
        if status != 200:
            raise ComputeFailed(f"compute_ctl has made no checkpoint: status {status}")

    async def start_pooler(self) -> bool:
        """Start the compute's PgBouncer, and return whether it runs. Raises ComputeFailed."""
        status, _ = await self._exchange("POST", "/pooler", None, _FIND_TIMEOUT_S)
        if status not in (200, 501):
            raise ComputeFailed(f"compute_ctl cannot start the pooler now: status {status}")
        return status == 200

    async def verifier(self, role: str) -> str:
        """Fetch a role's password verifier (``compute/node/pooler.py``). Raises ComputeFailed."""
        status, content = await self._exchange("GET", f"/verifier?role={quote(role, safe='')}", None, _FIND_TIMEOUT_S)
        try:
            return msgspec.json.decode(content, type=dict[str, str])["verifier"]
        except (ValueError, KeyError):
            raise ComputeFailed(f"compute_ctl cannot read the roles now: status {status}") from None

    async def collations(self, refreshed: str) -> CollationReport:
        """Fetch the collation mismatches (``compute/catalog/collations.py``). Raises ApiError, ComputeFailed."""
        path = f"/collations?refresh={quote(refreshed, safe='')}"
        status, content = await self._exchange("POST", path, None, 2 * CHECK_TIMEOUT_S + REQUEST_TIMEOUT_S, REPORT_BYTES_MAX)
        try:
            if status != 200:  # 412: it is stopping, and the next request wakes the endpoint again
                raise ApiError(503 if status == 412 else 422, str(_Answer.parse(content).error))
            report = msgspec.json.decode(content, type=CollationReport)
        except ValueError as error:
            raise _no_answer(error) from error
        await self._request("GET", "/status")  # for the alert
        return report

    async def follow(self, request: dict[str, Any]) -> Report:
        """Send an order to the follower, and return its report (``protocols/follow.py``). Raises ComputeFailed."""
        status, content = await self._exchange(
            "POST", "/follow", json.dumps(request), 2 * REQUEST_TIMEOUT_S, follow.REPORT_BYTES_MAX
        )
        try:
            if status != 200:
                raise ComputeFailed(str(_Answer.parse(content).error))
            return msgspec.json.decode(content, type=Report)
        except ValueError as error:
            raise _no_answer(error) from error

    def reload(self) -> None:
        """Let Postgres read its files again."""
        if self._postmaster is not None:
            self._postmaster.signal(signal.SIGHUP)

    async def _exchange(
        self, method: str, path: str, body: str | None, timeout_s: float, most_bytes: int = _ANSWER_BYTES
    ) -> tuple[int, bytes]:
        try:
            with self._directory.pinned("api", stat.S_IFSOCK) as api:
                async with (
                    asyncio.timeout(timeout_s),
                    aiohttp.ClientSession(connector=aiohttp.UnixConnector(api), auto_decompress=False) as session,
                    session.request(method, f"http://compute_ctl{path}", data=body, allow_redirects=False) as response,
                ):
                    return response.status, await read_at_most(response.content, most_bytes)
        except (aiohttp.ClientError, HttpProcessingError, OSError, ValueError) as error:  # TimeoutError is an OSError
            raise _no_answer(error) from error

    async def _request(self, method: str, path: str, body: str | None = None, timeout_s: float = REQUEST_TIMEOUT_S) -> _Answer:
        status, content = await self._exchange(method, path, body, timeout_s)
        try:
            answer = _Answer.parse(content)
        except ValueError as error:
            raise _no_answer(error) from error
        if status != 200:
            raise ComputeFailed(str(answer.error))
        self.outcomes, self.figures, self.stale_indexes = answer.outcomes, answer.figures, answer.stale_indexes
        self.kept_awake_by = answer.kept_awake_by
        return answer

    def abort(self) -> None:
        """End the compute at once, without saving anything."""
        if self._process is not None:
            self._process.signal(signal.SIGQUIT)

    def ask_to_stop(self) -> bool:
        """Begin to stop the compute, and return whether it may have something to save."""
        in_order = self.serves or self._was_asked_to_stop
        if self._process is not None and not self._was_asked_to_stop:
            self._process.signal(signal.SIGTERM)
            self._was_asked_to_stop = True
        return in_order

    async def stop(self, patience_s: float = STOP_TIMEOUT_S) -> None:
        """Stop the compute cleanly, or at once if that takes too long, and release it. ``error`` says what went wrong."""
        timeout_s = patience_s if self.ask_to_stop() else CRASH_GRACE_S
        is_planned = timeout_s >= STOP_TIMEOUT_S  # a compute that is being deleted has nothing worth saving
        if self._process is not None and not await (
            self._wait_while_advancing(self._process.ended, timeout_s) if is_planned else self.wait_end(timeout_s)
        ):
            self._process.signal(signal.SIGKILL)  # the kernel ends its children
            await self.wait_end(None)
            self.error = f"the compute did not stop in {timeout_s:.0f} s"
        self.detach()

    def detach(self) -> None:
        """Leave the compute running, for another agent to find."""
        for part in (self._process, self._postmaster, self._notifications):
            if part is not None:
                part.close()
        self._process = self._postmaster = None
