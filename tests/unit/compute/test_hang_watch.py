"""A process that sleeps without waking up stands still; one that computes does not. An idle postmaster is not connected to."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from neon_services.compute.node import hang_watch
from neon_services.compute_host.hangs import Stillness, read_proc
from tests.harness.waiting import wait_until


def test_only_a_process_that_neither_runs_nor_is_ready_to_stands_still():
    with subprocess.Popen(["sh", "-c", "echo; while :; do :; done"], stdout=subprocess.PIPE) as busy:
        try:
            busy.stdout.readline()
            stillness = Stillness()
            assert [stillness.look(busy.pid) for _ in range(3)] == [0, 0, 0]
            os.kill(busy.pid, signal.SIGSTOP)
            wait_until(lambda: stillness.look(busy.pid) > 3, "the standstill")
            assert stillness.look(busy.pid, is_excused=True) == 0
        finally:
            busy.kill()


def test_a_process_that_waits_for_connections_is_asked_only_when_it_stops_that(tmp_path, monkeypatch):
    asked = []

    async def is_answered(socket):
        asked.append(socket)
        return False

    monkeypatch.setattr(hang_watch, "PERIOD_S", 0)
    monkeypatch.setattr(hang_watch, "_is_answered", is_answered)
    with subprocess.Popen([sys.executable, "-c", "import select; select.epoll().poll()"]) as idle:
        try:
            if not Path("/proc/self/wchan").exists():
                pytest.skip("this kernel does not say where a process waits")
            wait_until(lambda: "poll" in read_proc(idle.pid, "wchan"), "the wait")
            assert asyncio.run(hang_watch._accepts(idle.pid, tmp_path)) and not asked
            os.kill(idle.pid, signal.SIGSTOP)
            wait_until(lambda: "State:\tT" in read_proc(idle.pid, "status"), "the stop")
            assert not asyncio.run(hang_watch._accepts(idle.pid, tmp_path)) and asked
        finally:
            idle.kill()
