"""The process on the control node that keeps a run's lock on one host: action_plugins/neon_lock.py starts it.

It reads the arguments of ``keep`` as JSON, and answers with the status and the output of its first attempt.
"""

import json
import os
import select
import subprocess
import sys
import time
from typing import IO

_POLL_S = 0.1


def _lives(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def _take(argv: list[str]) -> tuple[subprocess.Popen[bytes], int, str]:
    """Try to take the lock. Return the session, its exit status or 0 if it has the lock, and its output."""
    session = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, bufsize=0)
    assert session.stdout is not None
    said = b""
    # An ssh master that this session has started keeps the pipe open, so its end may never come.
    while session.poll() is None or select.select([session.stdout], [], [], 0)[0]:
        if select.select([session.stdout], [], [], _POLL_S)[0]:
            said += (more := session.stdout.read(4096))
            if b"neon-locked" in said:
                return session, 0, ""
            if not more:
                break
    return session, session.wait(), said.decode(errors="replace").strip()


def keep(argv: list[str], run: int, beat_s: float, report: IO[str]) -> None:
    """Hold the lock, and take it again after a reboot of the host or a lost connection."""
    session, status, said = _take(argv)
    with report:
        json.dump([status, said], report)
    if session.poll() is not None:
        return
    due = time.monotonic() + beat_s
    while _lives(run):
        time.sleep(_POLL_S)
        if time.monotonic() > due:
            try:
                assert session.stdin is not None
                session.stdin.write(b"\n")
            except BrokenPipeError:
                session.wait()
                session, _, _ = _take(argv)
            due = time.monotonic() + beat_s
    session.terminate()


if __name__ == "__main__":
    with open(os.dup(1), "w") as answer, open(os.devnull, "w") as nothing:
        os.dup2(nothing.fileno(), 1)
        keep(**json.load(sys.stdin), report=answer)
