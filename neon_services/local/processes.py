"""Service processes on this machine: start them as the right user, see how they end, and leave none behind.

Invariant: what is ended here descends from us, or carries the name of our data directory in its environment. A pid from a file
proves nothing: the kernel may have given it to somebody else since.
"""

import contextlib
import hashlib
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from neon_services.ground import cores, linux
from neon_services.ground.durable import sync_directory
from neon_services.ground.errors import ConfigError, NeonError

REPOSITORY = Path(__file__).resolve().parents[2]
SCRIPTS = Path(sys.executable).parent
#: Otherwise this is an installed package, and REPOSITORY is its site-packages.
IN_CLONE = (REPOSITORY / "lab.mk").exists()


def _own_directory(variable: str, in_home: str, of_root: str) -> Path:
    """Return neon-local's directory by the XDG rules.

    Root gets another default, because its services run as another user, who cannot enter root's home.
    """
    return Path(os.environ.get(variable) or (of_root if os.geteuid() == 0 else in_home)).expanduser() / "neon-local"


_OWN_DATA = REPOSITORY / ".cache" / "local" if IN_CLONE else _own_directory("XDG_DATA_HOME", "~/.local/share", "/var/lib")
DEFAULT_DATA = Path(os.environ["PGDATA"], "neon") if os.environ.get("NEON_IN_CONTAINER") else _OWN_DATA
_CACHE = _own_directory("XDG_CACHE_HOME", "~/.cache", "/var/cache") / hashlib.sha256(bytes(REPOSITORY)).hexdigest()[:12]
LIBRARIES = Path(os.environ.get("NEON_LIB_DIR") or (REPOSITORY / "build" / "lib" if IN_CLONE else _CACHE)).resolve()
POSTGRES = Path(os.environ.get("NEON_PG_DISTRIB_DIR") or "/usr/lib/postgresql").absolute()
#: Postgres refuses to run as root: when root starts the services, they run as this user.
USER = "postgres"
AS_USER: dict[str, Any] = {"user": USER, "group": USER, "extra_groups": []} if os.geteuid() == 0 else {}
#: This variable in each process's environment names the directory that the process belongs to.
_MARK = "NEON_LOCAL_DIRECTORY"


def installed_majors() -> list[int]:
    """Return the Postgres majors here for which the libraries are built. Raises ConfigError that says how to get one."""
    majors = [int(path.parent.parent.name) for path in POSTGRES.glob("[0-9]*/bin/postgres")]
    if not majors:
        raise ConfigError(f"there is no Postgres server in {POSTGRES}. Install it: sudo tools/install-packages server")
    built = [major for major in majors if (LIBRARIES / f"pg{major}" / "neon.so").exists()]
    if not built:
        raise ConfigError(
            f"the libraries for Postgres {max(majors)} are not in {LIBRARIES}. Compile them: make ext "
            "(what that needs: sudo tools/install-packages build)"
        )
    return built


class Child(Protocol):
    """What is used of ``subprocess.Popen``."""

    pid: int

    def poll(self) -> int | None: ...
    def wait(self, timeout: float | None = None) -> int: ...
    def send_signal(self, sig: int) -> None: ...


class Forked:
    """A child of this process that ``subprocess`` has not started."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._code: int | None = None

    def poll(self) -> int | None:
        if self._code is None and (ended := os.waitpid(self.pid, os.WNOHANG))[0]:
            self._code = os.waitstatus_to_exitcode(ended[1])
        return self._code

    def wait(self, timeout: float | None = None) -> int:
        if self._code is None:
            wait_for_end(linux.pidfd_open(self.pid), timeout)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
        return code

    def send_signal(self, sig: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, sig)


def wait_for_end(pidfd: int, timeout_s: float | None = None) -> None:
    """Wait until the process ends or the time is up, and close the descriptor."""
    try:
        select.select([pidfd], [], [], timeout_s)
    finally:
        os.close(pidfd)


#: Starts a program in a directory, with an environment and with the descriptors of its input, output and errors.
Spawn = Callable[[list[str], Path, dict[str, str], tuple[int, int, int]], Child]


def execute(
    argv: list[str],
    directory: Path,
    environment: dict[str, str],
    files: tuple[int, int, int],
    prepare: Callable[[], None] | None = None,
) -> Child:
    """Execute a program as the user of the services. ``prepare`` runs in the child before the program does."""
    stdin, stdout, stderr = files
    return subprocess.Popen(
        argv,
        cwd=directory,
        env=environment,
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
        start_new_session=True,  # a terminal's Ctrl-C is not for it
        preexec_fn=prepare,
        **AS_USER,
    )


def output_of(spawn: Spawn, argv: list[str], given: str) -> str:
    """Run a program whose input and output each fit into a pipe. Raises NeonError with its errors."""
    (stdin, for_stdin), (of_stdout, stdout), (of_stderr, stderr) = os.pipe(), os.pipe(), os.pipe()
    with open(for_stdin, "w") as writer:
        writer.write(given)
    with open(of_stdout) as output, open(of_stderr) as errors:
        try:
            child = spawn(argv, Path("/"), dict(os.environ), (stdin, stdout, stderr))
        finally:
            for descriptor in (stdin, stdout, stderr):
                os.close(descriptor)
        complaint = errors.read().strip()
        if child.wait():
            raise NeonError(complaint)
        return output.read().strip()


class Process:
    """One service process with its log file."""

    def __init__(self, name: str, argv: list[str], directory: Path, environment: dict[str, str] | None = None) -> None:
        self.name = name
        self.argv = argv
        self.directory = directory
        self.log = directory.parent / f"{name}.log"
        self.environment = {
            "PATH": f"{SCRIPTS}:/usr/bin:/bin",
            "NEON_LIB_DIR": str(LIBRARIES),
            "LANG": "C.UTF-8",
            cores.VARIABLE: os.environ.get(cores.VARIABLE, ""),
            _MARK: str(directory.parent),
            **(environment or {}),
        }
        self.popen: Child | None = None

    def start(self, spawn: Spawn = execute) -> None:
        """Start the process; its output is appended to the log."""
        assert self.popen is None or self.popen.poll() is not None, f"{self.name} is already running"
        make_directory(self.directory)
        with self.log.open("ab") as log, open(os.devnull) as nothing:
            self.popen = spawn(self.argv, self.directory, self.environment, (nothing.fileno(), log.fileno(), log.fileno()))

    @property
    def running(self) -> bool:
        """Return whether the process lives."""
        return self.popen is not None and self.popen.poll() is None

    def signal(self, number: int) -> None:
        """Send a signal to this process only."""
        assert self.popen is not None
        self.popen.send_signal(number)

    def kill(self) -> None:
        """Kill the process with SIGKILL, and reap it."""
        if self.running:
            assert self.popen is not None
            self.popen.send_signal(signal.SIGKILL)
            self.popen.wait(10)

    def stop(self, timeout: float = 30.0) -> int:
        """Send SIGTERM, wait, and return the exit code."""
        assert self.popen is not None
        if self.running:
            self.popen.send_signal(signal.SIGTERM)
        return self.popen.wait(timeout)

    def tail(self, lines: int = 60) -> str:
        """Return the end of the log, for failure messages."""
        if not self.log.exists():
            return "(no log)"
        with self.log.open(errors="replace") as log:
            return "".join(deque(log, lines)).rstrip("\n")


class ServiceFailed(NeonError):
    """A service ended, or does not do what it was started for. The text has the end of its log."""

    def __init__(self, process: Process) -> None:
        code = None if process.popen is None else process.popen.poll()
        if code is None:
            how = "did not become ready"
        else:
            how = f"was killed by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
        super().__init__(f"{process.name} {how}. Its log {process.log} ends with:\n{process.tail(12)}")


def make_directory(path: Path) -> None:
    """Create a directory, and those above it, for the services."""
    for part in [*reversed(path.parents), path]:
        if not part.exists():
            part.mkdir(mode=0o755)
            give_to_services(part)
            sync_directory(part.parent)


def give_to_services(path: Path) -> None:
    """Let a file or directory that we have made belong to the user of the services."""
    if AS_USER:
        shutil.chown(path, USER, USER)


def write_private(path: Path, text: str) -> None:
    """Write a file that only the user of the services can read. After a power cut it is whole, or as it was."""
    staged = path.with_name(f".{path.name}.new")
    staged.unlink(missing_ok=True)
    with open(os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        give_to_services(staged)
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    staged.rename(path)
    sync_directory(path.parent)


def descendants(pid: int) -> list[int]:
    """Return the pids of all live descendants of a process."""
    found: list[int] = []
    for task in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            for child in task.read_text().split():
                found += [int(child), *descendants(int(child))]
    return found


def kill(pids: list[int]) -> None:
    """Send SIGKILL to those of the processes that are still alive."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def kill_descendants() -> None:
    """End everything below this process, and return when it is gone. Needs ``adopt_orphans``, so that nothing escapes."""
    while True:
        kill(descendants(os.getpid()))
        try:
            os.waitpid(-1, 0)
        except ChildProcessError:
            return


def find_marked(base: Path) -> list[int]:
    """Return the living processes that belong to this directory, with everything below them."""
    mark = f"{_MARK}={base}".encode()
    found: list[int] = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended, or is somebody else's
            if mark in (entry / "environ").read_bytes().split(b"\0"):
                found += [int(entry.name), *descendants(int(entry.name))]
    return list(dict.fromkeys(found))


def end_leftovers(base: Path, timeout_s: float = 10.0) -> bool:
    """End the processes that an earlier run with this directory has left, and return whether there were any.

    Raises NeonError if they do not end.
    """
    deadline = time.monotonic() + timeout_s
    found = first = find_marked(base)
    while found:
        if time.monotonic() > deadline:
            raise NeonError(f"processes of an earlier run in {base} do not exit: {', '.join(map(str, found))}")
        kill(found)
        time.sleep(0.02)
        found = find_marked(base)
    return bool(first)
