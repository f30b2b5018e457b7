"""Carries out long calculations in processes of their own, so that readers of this one never wait for them.

A process gets its calls on its standard input and answers on its standard output. Nothing outlives the pageserver: files
that it would still write could be in the way of the next one.
"""

import asyncio
import contextlib
import ctypes
import os
import pickle
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from neon_services.ground.errors import NeonError
from neon_services.ground.process import give_back_large_buffers

_PR_SET_PDEATHSIG = 1
_NICENESS = 10
_IDLE_S = 60.0
_KEEP_S = 20.0
_LOOK_EVERY_MS = 20
_REUSED_BYTES = 16 << 20

T = TypeVar("T")


class WorkerFailed(NeonError):
    """The worker process ended without an answer."""


class Worker:
    """Calls module-level functions, one at a time, in another process. Its methods block, so call them from threads."""

    def __init__(self, idle_s: float = _IDLE_S, *, reuse: bool = False) -> None:
        """Create a worker whose process counts as hung, and is killed, after ``idle_s`` without any CPU time.

        A process that shares its CPU with many others, or waits for a slow disk, still gets some. It may take as long as it
        needs, because layers would pile up without it just then. With ``reuse`` one process serves all calls, until ``close``.
        """
        self._idle_s, self._reuse = idle_s, reuse
        self._process: subprocess.Popen[bytes] | None = None
        self._given_up = False

    def call(self, call: Callable[..., T], *arguments: Any) -> T:
        """Call the function in the worker process, and return its result or raise its exception. Raises WorkerFailed."""
        process = self._process = self._process or _start()
        assert process.stdin is not None and process.stdout is not None
        if self._given_up:
            process.kill()
        try:
            pickle.dump((call, arguments), process.stdin)
            process.stdin.flush()
            self._wait(process, process.stdout.fileno(), call.__name__)
            result, error = pickle.load(process.stdout)
        except (EOFError, OSError, pickle.UnpicklingError):
            self.close()
            status = process.returncode
            raise WorkerFailed(
                f"compaction step {call.__name__}: its process ended with status {status}; is there enough memory?"
            ) from None
        if not self._reuse:
            self.close()
        if error is not None:
            raise error
        return result

    def _wait(self, process: subprocess.Popen[bytes], answers: int, what: str) -> None:
        used_ns, used_at = -1, time.monotonic()
        readable = select.poll()
        readable.register(answers, select.POLLIN)
        while not readable.poll(_LOOK_EVERY_MS):
            if (now_ns := _processor_time_ns(process.pid)) != used_ns:
                used_ns, used_at = now_ns, time.monotonic()
            elif time.monotonic() - used_at >= self._idle_s:
                self.close()
                raise WorkerFailed(f"compaction step {what}: its process hangs: it used no CPU time for {self._idle_s:g} s")

    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def give_up(self) -> None:
        """Kill the process because its answer is no longer needed. Any thread may call this."""
        self._given_up = True
        if (process := self._process) is not None:
            process.kill()

    def close(self) -> None:
        """Kill the process, and wait until it has exited."""
        if self._process is not None:
            process, self._process = self._process, None
            process.kill()
            process.communicate()


class SpareWorker:
    """Keeps worker processes for later merges, because their imports take as long as a small merge.

    Use it only on the event loop.
    """

    def __init__(self, keep_s: float = _KEEP_S) -> None:
        self._keep_s = keep_s
        self._spare: dict[Worker, asyncio.TimerHandle] = {}

    @contextlib.contextmanager
    def lent(self) -> Iterator[Worker]:
        """Lend a worker to the caller alone. If the caller fails, end the worker's process."""
        worker = Worker(reuse=True)
        if self._spare:
            worker, timer = self._spare.popitem()
            timer.cancel()
            if not worker.is_running():
                worker.close()  # its next call starts a new process
        try:
            yield worker
        except BaseException:
            worker.close()
            raise
        self._spare[worker] = asyncio.get_running_loop().call_later(self._keep_s, self._end, worker)

    def _end(self, worker: Worker) -> None:
        self._spare.pop(worker).cancel()
        worker.close()

    def close(self) -> None:
        """End the idle worker processes."""
        for worker in list(self._spare):
            self._end(worker)


def _start() -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", __name__, str(os.getpid())]
    environment = os.environ | {"OPENBLAS_NUM_THREADS": "1"}  # or importing numpy spins a thread on every CPU
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)


def _processor_time_ns(pid: int) -> int:
    """Return the CPU time that a process has used. The process must not have been reaped yet."""
    clock = ctypes.c_int()
    ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock))
    return time.clock_gettime_ns(clock.value)


def main() -> None:
    """Answer the calls on standard input."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != int(sys.argv[1]):
        return  # the pageserver has ended before that took effect
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is the pageserver's
    os.nice(_NICENESS)
    give_back_large_buffers(reused_bytes=_REUSED_BYTES)
    while True:
        try:
            call, arguments = pickle.load(sys.stdin.buffer)
        except EOFError:
            return
        result, failure = None, None
        try:
            result = call(*arguments)
        except Exception as error:
            failure = error
        sys.stdout.buffer.write(pickle.dumps((result, failure)))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
