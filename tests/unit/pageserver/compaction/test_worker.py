"""Calls in processes of their own."""

import os
import signal
import threading
import time
from pathlib import Path

import pytest

from neon_services.ground.errors import CorruptionError
from neon_services.pageserver.compaction.worker import SpareWorker, Worker, WorkerFailed
from tests.harness.waiting import until


def fail(message: str) -> None:
    raise CorruptionError(message)


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def hang(pipe: str) -> None:
    """Say that we run, and never answer."""
    Path(pipe).write_text("here")
    while True:
        signal.pause()


def work(pipe: str, least_s: float) -> None:
    """Say who we are after a while, and never answer."""
    begin_s = time.monotonic()
    while time.monotonic() < begin_s + least_s:
        pass
    Path(pipe).write_text(str(os.getpid()))
    while True:
        pass


def test_results_and_errors_come_back_and_a_lost_process_is_told():
    worker = Worker()
    assert worker.call(os.getppid) == os.getpid()
    with pytest.raises(CorruptionError, match="this layer"):
        worker.call(fail, "this layer")
    with pytest.raises(WorkerFailed, match="die: its process ended with status -9"):
        worker.call(die)


def test_a_process_is_ended_when_it_hangs_and_not_while_it_works(tmp_path: Path):
    pipe, idle_s = tmp_path / "pipe", 1.5
    os.mkfifo(pipe)

    def stop() -> None:
        os.kill(int(pipe.read_text()), signal.SIGSTOP)

    threading.Thread(target=stop, daemon=True).start()
    with pytest.raises(WorkerFailed, match="work: its process hangs"):
        Worker(idle_s).call(work, str(pipe), 2 * idle_s)  # which returns only when the process is gone


def test_a_process_whose_answer_nobody_wants_is_ended(tmp_path):
    pipe, worker = tmp_path / "pipe", Worker()
    os.mkfifo(pipe)

    def give_up() -> None:
        assert pipe.read_text() == "here"
        worker.give_up()

    threading.Thread(target=give_up, daemon=True).start()
    with pytest.raises(WorkerFailed, match="status -9"):
        worker.call(hang, str(pipe))
    with pytest.raises(WorkerFailed, match="status -9"):
        worker.call(os.getppid)


async def test_a_spare_process_serves_the_next_merge_unless_it_has_died_or_failed():
    spare = SpareWorker(keep_s=0.01)

    def next_pid():
        with spare.lent() as worker:
            return worker.call(os.getpid)

    first = next_pid()
    assert next_pid() == first
    os.kill(first, signal.SIGKILL)
    os.waitid(os.P_PID, first, os.WEXITED | os.WNOWAIT)  # noqa: ASYNC222 - the timer must not run meanwhile
    second = next_pid()
    with pytest.raises(CorruptionError), spare.lent() as worker:
        worker.call(fail, "damaged")
    assert not os.access(f"/proc/{second}", os.F_OK)
    last = next_pid()
    await until(lambda: not os.access(f"/proc/{last}", os.F_OK), "the idle process to end")
