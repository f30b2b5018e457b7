"""Carries out long calculations in processes of their own, so that readers of this one never wait for them.

A process gets its call on its standard input and answers on its standard output. Nothing outlives the pageserver: files that
it would still write could be in the way of the next one.
"""

import ctypes
import os
import pickle
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any, TypeVar

from neon_services.ground.errors import NeonError

_PR_SET_PDEATHSIG = 1
_NICENESS = 10
_IDLE_S = 60.0

T = TypeVar("T")


class WorkerFailed(NeonError):
    """The process ended without an answer."""


class Worker:
    """Makes calls of functions of modules, one after the other, each in a new process. Blocks, so it is for threads."""

    def __init__(self, idle_s: float = _IDLE_S) -> None:
        """``idle_s``: a process without any processor time for so long hangs, and is ended.

        One that shares its processor with many others, or waits for a slow disk, gets some. It may take as long as it needs:
        layers would pile up without it just then.
        """
        self._idle_s = idle_s
        self._process: subprocess.Popen[bytes] | None = None
        self._given_up = False

    def call(self, call: Callable[..., T], *arguments: Any) -> T:
        """What the function answers; its exceptions are raised here. Raises WorkerFailed."""
        command = [sys.executable, "-m", __name__, str(os.getpid())]
        environment = os.environ | {"OPENBLAS_NUM_THREADS": "1"}  # or importing numpy spins a thread on every CPU
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as self._process:
            if self._given_up:
                self._process.kill()
            answer = self._communicate(self._process, call.__name__, pickle.dumps((call, arguments)))
        if self._process.returncode:
            status = self._process.returncode
            raise WorkerFailed(f"{call.__name__}: its process ended with status {status}; is there enough memory?")
        result, error = pickle.loads(answer)
        if error is not None:
            raise error
        return result

    def _communicate(self, process: subprocess.Popen[bytes], what: str, request: bytes | None) -> bytes:
        used_ns = -1
        while True:
            try:
                return process.communicate(request, self._idle_s)[0]
            except subprocess.TimeoutExpired:
                request, before_ns, used_ns = None, used_ns, _processor_time_ns(process.pid)
            if used_ns == before_ns:
                process.kill()
                raise WorkerFailed(f"{what}: its process hangs: it used no CPU time for {self._idle_s:g} s")

    def give_up(self) -> None:
        """End the process, from any thread: nobody wants its answer any more."""
        self._given_up = True
        if self._process is not None:
            self._process.kill()


def _processor_time_ns(pid: int) -> int:
    """What a process that has not been waited for has used."""
    clock = ctypes.c_int()
    ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock))
    return time.clock_gettime_ns(clock.value)


def main() -> None:
    """Answer the one call on standard input."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != int(sys.argv[1]):
        return  # the pageserver has ended before that took effect
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is the pageserver's
    os.nice(_NICENESS)
    call, arguments = pickle.load(sys.stdin.buffer)
    result, failure = None, None
    try:
        result = call(*arguments)
    except Exception as error:
        failure = error
    sys.stdout.buffer.write(pickle.dumps((result, failure)))


if __name__ == "__main__":
    main()
