"""The parts that all service processes share: logging, signals, readiness, the pid file, and the exit with an error.

A service's ``main`` is ``run_service(name, coroutine_function)``; wrong input raises ConfigError, which becomes one line
on stderr and exit code 2.
"""

import asyncio
import contextlib
import ctypes
import fcntl
import json
import logging
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NoReturn

from neon_services.ground import linux
from neon_services.ground.errors import ClusterTakenOver, ConfigError, NeonError

log = logging.getLogger(__name__)

EXIT_TAKEN_OVER = 3  # the units name it, and systemd does not start the service again

_LOOK_EVERY_S = 1.0  # whether the pid file is there

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES = -3, 1 << 20  # a setting of glibc's mallopt, and its value
_M_TRIM_THRESHOLD = -1
_libc = ctypes.CDLL(None, use_errno=True)


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        entry = {
            "timestamp": time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{record.msecs:03.0f}Z",
            "level": record.levelname,
            "target": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            entry["exception"] = self.formatException(record.exc_info)
        return json.dumps(entry)


def configure_logging(log_format: str = "plain") -> None:
    """Log to stdout in Neon's plain format (UTC time, level, target, message) or as JSON lines."""
    handler = logging.StreamHandler(sys.stdout)
    if log_format == "json":
        handler.setFormatter(_JsonFormatter())
    else:
        formatter = logging.Formatter("%(asctime)s.%(msecs)03dZ %(levelname)5s %(name)s: %(message)s", "%Y-%m-%dT%H:%M:%S")
        formatter.converter = time.gmtime
        handler.setFormatter(formatter)
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(os.environ.get("NEON_LOG", "INFO").upper())
    logging.getLogger("botocore").setLevel(logging.WARNING)
    logging.getLogger("aiohttp.access").setLevel(logging.WARNING)


def notify_systemd(state: str, *, may_drop: bool = False, address: str | None = None) -> None:
    """Send a state such as ``READY=1`` to systemd, or to whoever else has started this process and wants to know.

    With ``may_drop`` this does not wait for a receiver whose queue is full.
    """
    address = address or os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.setblocking(not may_drop)
        try:
            sock.sendto(state.encode(), "\0" + address[1:] if address.startswith("@") else address)
        except OSError as error:  # whoever listens there may be restarting, which is no reason to end
            log.warning("could not send %r to systemd: %s", state, error)


class PidFile:
    """An exclusive lock on ``<name>.pid``, held as long as the object lives. Raises ConfigError when somebody holds it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.read(self._descriptor, 32).decode(errors="replace").strip()
            os.close(self._descriptor)
            raise ConfigError(f"{path} is locked by another process (pid {holder or 'unknown'}): stop it first") from None
        os.ftruncate(self._descriptor, 0)
        os.pwrite(self._descriptor, f"{os.getpid()}\n".encode(), 0)

    def keep_through_exec(self) -> None:
        """Keep the lock when this process executes another program."""
        os.set_inheritable(self._descriptor, True)

    def _is_there(self) -> bool:
        try:
            return os.path.samestat(self._path.stat(), os.fstat(self._descriptor))
        except FileNotFoundError:
            return False

    async def wait_until_lost(self) -> NoReturn:
        """Raise NeonError when the file is not there any more: its directory was emptied, or another disk lies over it."""
        while self._is_there():  # noqa: ASYNC110 - nobody tells
            await asyncio.sleep(_LOOK_EVERY_S)
        raise NeonError(
            f"{self._path.parent} was emptied, or is on another disk now: exiting, because the data of this process is gone"
        )


class WatchedProcess:
    """A living process, ours or not. Raises ProcessLookupError when there is none with this pid.

    A pid may be given to another process at any time; a pidfd stays with the one for which it was opened.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._descriptor = linux.pidfd_open(pid)
        self._loop = asyncio.get_running_loop()
        #: Done when it has ended.
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self._loop.add_reader(self._descriptor, self._on_end)

    def _on_end(self) -> None:
        self._loop.remove_reader(self._descriptor)
        self.ended.set_result(None)

    @property
    def alive(self) -> bool:
        """Return whether the process is alive right now, even if the event loop has not yet noticed its exit."""
        poll = select.poll()
        poll.register(self._descriptor, select.POLLIN)
        return not poll.poll(0)

    def signal(self, number: int) -> None:
        """Send a signal, if it still lives."""
        with contextlib.suppress(ProcessLookupError):
            linux.pidfd_send_signal(self._descriptor, number)

    def close(self) -> None:
        """Watch it no longer."""
        self._loop.remove_reader(self._descriptor)
        os.close(self._descriptor)


def die_with_parent(parent_pid: int, signal_name: str) -> Callable[[], None]:
    """A function for the child between fork and exec: the kernel sends it the signal when its parent dies."""
    number = getattr(signal, f"SIG{signal_name}")

    def prepare() -> None:
        _libc.prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
        if os.getppid() != parent_pid:  # it died before the kernel knew
            os.kill(os.getpid(), signal.SIGKILL)

    return prepare


def adopt_orphans() -> None:
    """Become the parent of all descendants whose own parent dies, so that they can be found and waited for."""
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def give_back_large_buffers(reused_bytes: int = 0) -> None:
    """Make the C library return freed buffers to the system. By default it keeps all the memory that was ever in use.

    Buffers up to ``reused_bytes`` are kept for reuse, which saves a page fault for every 4 KiB that passes through them.
    """
    _libc.mallopt(_M_MMAP_THRESHOLD, max(_MMAP_THRESHOLD_BYTES, reused_bytes))
    if reused_bytes:
        _libc.mallopt(_M_TRIM_THRESHOLD, 16 * reused_bytes)


def give_back_free_memory() -> None:
    """Return the free memory between live buffers to the system."""
    _libc.malloc_trim(0)


async def wait_for_stop_signal() -> signal.Signals:
    """Return when SIGINT, SIGTERM or SIGQUIT arrives."""
    loop = asyncio.get_running_loop()
    stop: asyncio.Future[signal.Signals] = loop.create_future()

    def on_signal(number: signal.Signals) -> None:
        if not stop.done():
            stop.set_result(number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT):
        loop.add_signal_handler(number, on_signal, number)
    return await stop


def run_service(
    main: Callable[[], Awaitable[int | None]], make_loop: Callable[[], asyncio.AbstractEventLoop] | None = None
) -> int:
    """Run a service's coroutine on uvloop, or on another event loop; turn errors of the operator and of the world into one line
    and an exit code.

    Exit codes: what the coroutine returns (None is 0), 2 for ConfigError, EXIT_TAKEN_OVER for ClusterTakenOver, 1 for
    any other error of ours or the system's.
    """
    import uvloop

    try:
        with asyncio.Runner(loop_factory=make_loop or uvloop.new_event_loop) as runner:
            return runner.run(main()) or 0  # type: ignore[arg-type]
    except (NeonError, OSError) as error:
        is_config = isinstance(error, ConfigError)
        if not is_config:
            log.error("%s", error)
        print(f"error: {error}", file=sys.stderr)
        notify_systemd(f"STOPPING=1\nSTATUS={' '.join(str(error).split())}")
        return 2 if is_config else EXIT_TAKEN_OVER if isinstance(error, ClusterTakenOver) else 1
    except KeyboardInterrupt:
        return 0


def name_thread(name: str) -> None:
    """Give this thread the name that ``top -H`` shows. That of the main thread is the name of the process."""
    _libc.prctl(_PR_SET_NAME, name.encode(), 0, 0, 0)
