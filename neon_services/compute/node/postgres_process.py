"""The one Postgres of a compute: start it, wait until it serves, stop it. It is never restarted here."""

import asyncio
import contextlib
import logging
import os
import re
import resource
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

from neon_services.compute.node.children import end_backends, end_readers_of_wal, wake_children, written_bytes
from neon_services.compute.node.postgres_log import PostgresLog
from neon_services.compute.progress import report_progress
from neon_services.compute_host.postgres_messages import CANNOT_START
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.libraries import server_version_text
from neon_services.ground.process import WatchedProcess

log = logging.getLogger(__name__)

POLL_S = 0.002
FAST_STOP_S = 30.0  # without a quorum, Postgres waits for ever for its last WAL to be taken
_WAKE_S = 1.0
_PROGRESS_BYTES = 1 << 20  # more than its log
READERS_STOP_S = 10.0  # for replication clients and archive_command to take the last WAL
DESCRIPTORS = 4096  # above the two that the guard needs
_STATUS_LINE = 7


def server_version(binary: str) -> int:
    """Return the version of a server binary, like 150020. Raises ConfigError when it is none."""
    text = server_version_text(binary)
    match = re.search(r"(\d+)(?:\.(\d+)|rc|beta)", text)
    if not match:
        raise ConfigError(f"--pgbin: {binary} --version printed {text!r}, which cannot be parsed")
    return int(match[1]) * 10000 + int(match[2] or 0)


class PostgresProcess:
    """One run of the Postgres server."""

    def __init__(self, binary: str, pgdata: Path, on_stale_plan: Callable[[], object] = lambda: None) -> None:
        self._on_stale_plan = on_stale_plan
        self._binary = binary
        self._pgdata = pgdata
        self._process: subprocess.Popen[bytes] | None = None
        #: Done with the exit code when it has ended.
        self.ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._watcher: asyncio.Task[None] | None = None
        self._log: PostgresLog | None = None

    async def start(self, environment: dict[str, str], settings: dict[str, str]) -> None:
        """Start Postgres on the data directory, with settings that nothing overrides. Its log goes to compute_ctl's."""
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if 0 <= soft < DESCRIPTORS:
            wanted = DESCRIPTORS if hard == resource.RLIM_INFINITY else min(DESCRIPTORS, hard)
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        self._log = PostgresLog(self._on_stale_plan)
        options = (part for name, value in settings.items() for part in ("-c", f"{name}={value}"))
        try:
            # Popen without a preexec_fn uses vfork. A fork of this process, as the event loop's, would delay the start.
            self._process = subprocess.Popen(  # noqa: ASYNC220
                [self._binary, "-D", str(self._pgdata), *options],
                stdin=subprocess.DEVNULL,
                stderr=self._log.writer,
                env=environment | {"NEON_PARENT_PID": str(os.getpid())},  # it ends with this process: postgres_ext/neon/neon.c
                start_new_session=True,
            )
        finally:
            os.close(self._log.writer)
        self._watcher = asyncio.get_running_loop().create_task(self._watch(WatchedProcess(self._process.pid)))

    async def _watch(self, watched: WatchedProcess) -> None:
        assert self._process is not None and self._log is not None
        with contextlib.closing(watched):
            await watched.ended
        code = self._process.wait()
        if code < 0:
            await asyncio.to_thread(end_backends, self._pgdata)
        await asyncio.to_thread(self._log.drain)
        self.ended.set_result(code)

    def start_failure(self) -> NeonError:
        """Return the error for a server that exited during its start."""
        assert self._log is not None
        if reason := self._log.reason():
            return NeonError(f"{CANNOT_START}: {reason}", code=ErrorCode.POSTGRES_CANNOT_START)
        return NeonError(f"Postgres ended with exit code {self.ended.result()} while starting; its log says why")

    @property
    def running(self) -> bool:
        """Return whether Postgres has been started and has not exited."""
        return self._process is not None and not self.ended.done()

    async def wait_ready(self) -> None:
        """Wait until it accepts connections. Raises NeonError when it ends instead."""
        pid_file = self._pgdata / "postmaster.pid"
        while not self.ended.done():
            with contextlib.suppress(OSError):
                lines = pid_file.read_text().split("\n")
                if len(lines) > _STATUS_LINE and lines[_STATUS_LINE].strip() == "ready":
                    return
            await asyncio.wait([self.ended], timeout=POLL_S)
        raise self.start_failure()

    @property
    def pid(self) -> int:
        """Return the postmaster's pid."""
        assert self._process is not None
        return self._process.pid

    def kill(self) -> None:
        """Send SIGKILL, for a server that reacts to no other signal."""
        self._signal(signal.SIGKILL)

    def reload(self) -> None:
        """Tell Postgres to reload its configuration."""
        self._signal(signal.SIGHUP)

    async def stop(self, mode: str) -> int:
        """Stop Postgres, and return its exit code.

        ``fast`` ends sessions, writes the shutdown checkpoint and sends all WAL, and ``immediate`` ends at once.
        """
        if self._process is None:
            return 0
        if mode == "fast":
            self._signal(signal.SIGINT)
            if not (await asyncio.wait([self.ended], timeout=_WAKE_S))[0]:
                wake_children(self._process.pid)
            if not (await asyncio.wait([self.ended], timeout=READERS_STOP_S - _WAKE_S))[0]:
                end_readers_of_wal(self._process.pid)
            while True:  # the last checkpoint may take long, and without it the unlogged tables are lost
                written = written_bytes(self._process.pid)
                if (await asyncio.wait([self.ended], timeout=FAST_STOP_S - READERS_STOP_S))[0]:
                    return self.ended.result()
                if written_bytes(self._process.pid) < written + _PROGRESS_BYTES:
                    break
                report_progress()
            log.error("Postgres did not stop in %.0f s; stopping it at once", FAST_STOP_S)
        self._signal(signal.SIGQUIT)
        try:
            async with asyncio.timeout(10):
                return await asyncio.shield(self.ended)
        except TimeoutError:
            self._signal(signal.SIGKILL)
            return await asyncio.shield(self.ended)

    def _signal(self, number: signal.Signals) -> None:
        if self.running:
            assert self._process is not None
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(number)
