"""What neon-local does once everything runs: it waits for a signal or a failure, and stops the services in order.

The libraries that the start needs would hold most of its memory meanwhile, so it executes a new interpreter with only this
module. The process stays the same, with its children and its lock. Keep the imports here light.
"""

import contextlib
import errno
import os
import pickle
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

from neon_services.ground.errors import ConfigError, NeonError
from neon_services.local.processes import Process, ServiceFailed, kill_descendants

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_STOP_TIMEOUT_S = 60.0
_STATE = "NEON_LOCAL_SUPERVISOR"


class Supervisor:
    """The started services of one directory. Those of ``first`` stop first, and ``safekeepers`` has the URL of each."""

    def __init__(self, data: Path, first: list[Process], safekeepers: dict[Process, str]) -> None:
        self.data, self._first, self._safekeepers = data, first, safekeepers
        self.started: list[Process] = []

    def shrink(self, link: Path | None) -> NoReturn:
        """Continue in ``resume``, which deletes the temporary ``link`` and its directory at the end."""
        # The old arguments stay on the command line, so that ps still shows which neon-local this is.
        command = [sys.executable, "-Puc", f"import {__name__} as it; it.resume()", *sys.argv]
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)  # until the new program has its handlers
            os.execve(sys.executable, command, os.environ | {_STATE: pickle.dumps((self, link)).hex()})
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)

    def wait(self) -> Process:
        """Wait until a service ends, and return it."""
        while True:
            pid = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT).si_pid  # type: ignore[union-attr]
            for process in self.started:
                if process.popen is not None and process.popen.pid == pid:
                    return process
            os.waitpid(pid, 0)  # an orphan of one of them

    def wal_refusal(self) -> str | None:
        """Return why the safekeepers accept no WAL, or None. They share a disk, so the first answer counts."""
        from neon_services.local.services import http  # it is large, and not needed while waiting

        for process, url in self._safekeepers.items():
            if process.running:
                with contextlib.suppress(OSError):  # it is still starting, or hangs
                    refusal: str | None = http("GET", f"{url}/v1/status", timeout=1)["wal_refused"]
                    return refusal
        return None

    def _why_no_checkpoint(self) -> str | None:
        """Return why the last checkpoint of Postgres would wait in vain, or None."""
        ended = [process.name for process in self._safekeepers if process in self.started and not process.running]
        return f"{' and '.join(ended)} ended" if 2 * len(ended) >= len(self._safekeepers) else self.wal_refusal()

    def stop(self) -> None:
        """Stop everything, Postgres first: its last WAL goes to the safekeepers."""
        if reason := self._why_no_checkpoint():
            print(f"Postgres stops without a checkpoint, because {reason}. No commit is lost")
            for process in self.started:
                process.kill()
            return
        killed: list[str] = []
        for process in [*self._first, *(other for other in reversed(self.started) if other not in self._first)]:
            if process.running:
                try:
                    process.stop(_STOP_TIMEOUT_S)
                except subprocess.TimeoutExpired:
                    process.kill()
                    killed.append(f"{process.name} did not stop in {_STOP_TIMEOUT_S:g} s and was killed: see {process.log}")
        if killed:
            raise NeonError("; ".join(killed))

    @contextlib.contextmanager
    def stopping(self) -> Iterator[None]:
        """Stop the services when the block ends. Raises NeonError."""
        try:
            yield
        finally:
            cause = sys.exception()
            with contextlib.suppress(OSError):  # the terminal may be gone
                print("\nstopping")
            try:
                self.stop()
            except NeonError as error:
                if isinstance(cause, Exception):
                    raise NeonError(f"{cause}\n{error}") from error
                raise


@contextlib.contextmanager
def owning_descendants() -> Iterator[None]:
    """Turn stop signals into KeyboardInterrupt, and kill all processes that are left when the block ends."""
    try:
        for number in _STOP_SIGNALS:
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup means to go on
                signal.signal(number, signal.default_int_handler)
        yield
    finally:
        for number in _STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        kill_descendants()


def report(error: Exception, data: Path) -> int:
    """Print the error, and return the exit code for it."""
    is_full = isinstance(error, OSError) and error.errno == errno.ENOSPC
    advice = f": make room on the volume of {data}" if is_full else ""
    print(f"error: {error}{advice}", file=sys.stderr)
    return 2 if isinstance(error, ConfigError) else 1


def resume() -> NoReturn:
    """Supervise the services of the program that this one has replaced, and exit."""
    supervisor, link = pickle.loads(bytes.fromhex(os.environ.pop(_STATE)))
    try:
        with owning_descendants(), supervisor.stopping():
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
            Path("/proc/self/comm").write_text("neon-local")
            raise ServiceFailed(supervisor.wait())
    except KeyboardInterrupt:
        sys.exit(0)
    except (NeonError, OSError, subprocess.TimeoutExpired) as error:
        sys.exit(report(error, supervisor.data))
    finally:
        if link is not None:
            shutil.rmtree(link.parent, ignore_errors=True)  # a cleaner of /tmp may have been first
