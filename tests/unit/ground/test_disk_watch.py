"""What counts as a hung disk, and what an API answers then. test_hung_disks.py has real disks and services."""

import asyncio
import errno
import json
import os
import queue
import socket
import threading
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from neon_services.ground import disk_watch
from neon_services.ground.disk_gate import serve_from_disk
from neon_services.ground.disk_watch import DiskWatch
from neon_services.ground.http import make_application
from tests.harness.waiting import until, wait_until

PERIOD_S = 0.02


class Disk:
    """Each sync waits for its outcome, and each tick of the watchdog takes ``step_s`` on its clock."""

    def __init__(self) -> None:
        self.outcomes = queue.Queue[OSError | None]()
        self.syncs, self.ticks, self.now_s, self.step_s = 0, 0, 0.0, 0.0
        self.is_well = False
        # A watch does not wait for its threads, so those of an earlier test can still call this disk.
        self._strangers = set(threading.enumerate())

    def fdatasync(self, _: int) -> None:
        if threading.current_thread() in self._strangers:
            return
        self.syncs += 1
        if not self.is_well and (error := self.outcomes.get()):
            raise error

    def monotonic(self) -> float:
        if threading.current_thread() not in self._strangers:
            self.ticks, self.now_s = self.ticks + 1, self.now_s + self.step_s
        return self.now_s

    def let_pass(self, ticks: int) -> None:
        end = self.ticks + ticks
        wait_until(lambda: self.ticks > end, "ticks of the watchdog", interval=0.002)

    def thaw(self) -> None:
        self.is_well = True
        self.outcomes.put(None)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    disk = Disk()
    monkeypatch.setattr(disk_watch, "os", SimpleNamespace(pwrite=os.pwrite, fdatasync=disk.fdatasync))
    monkeypatch.setattr(disk_watch, "time", disk)
    yield disk
    disk.thaw()


@pytest.fixture
def watch(disk: Disk, tmp_path: Path) -> Iterator[DiskWatch]:
    """Hung after 10 ticks that count in full."""
    watch = DiskWatch(tmp_path, PERIOD_S, hung_after_s=5 * PERIOD_S)
    yield watch
    watch.stop()


def test_a_probe_that_does_not_return_is_a_hang_until_it_does(disk: Disk, watch: DiskWatch, tmp_path: Path) -> None:
    disk.step_s = PERIOD_S
    watch.start()
    assert wait_until(watch.problem, "the hang").startswith(f"the disk of {tmp_path} has completed no write for ")
    assert list(tmp_path.iterdir()) == []
    disk.thaw()
    wait_until(lambda: not watch.problem(), "the recovery")


def jump(disk: Disk, seconds: float) -> None:
    """Once the probe is under way, time passes between two ticks."""
    disk.let_pass(2)
    disk.now_s += seconds
    disk.let_pass(2)


def test_a_process_that_was_stopped_does_not_accuse_its_disk(disk: Disk, watch: DiskWatch) -> None:
    watch.start()
    wait_until(lambda: disk.syncs, "the first probe")
    jump(disk, 3600)
    assert watch.problem() is None


@pytest.mark.parametrize("outcome", [None, OSError(errno.ENOSPC, "full")], ids=["slow", "full"])
def test_probes_that_return_late_or_fail_do_not_add_up(disk: Disk, watch: DiskWatch, outcome: OSError | None) -> None:
    watch.start()
    for probe in range(4):
        wait_until(lambda probe=probe: disk.syncs > probe, "the next probe", interval=0.002)
        for _ in range(4):
            jump(disk, PERIOD_S)
        assert watch.problem() is None
        disk.outcomes.put(outcome)


@pytest.fixture
async def port(watch: DiskWatch) -> AsyncIterator[int]:
    runner = await serve_from_disk(make_application(), "127.0.0.1", 0, watch)
    port = runner.addresses[0][1]
    yield port
    await runner.cleanup()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))


def ask(port: int, body: bytes | None = None) -> tuple[int, str]:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}/metrics", body, 30):
            return 200, ""
    except urllib.error.HTTPError as error:
        with error:
            return error.status, json.load(error)["code"]


async def test_the_api_refuses_while_the_disk_is_hung(disk: Disk, watch: DiskWatch, port: int) -> None:
    assert await asyncio.to_thread(ask, port) == (200, "")
    disk.step_s = PERIOD_S
    await until(watch.problem, "the hang")
    assert await asyncio.to_thread(ask, port) == (503, "DISK_HUNG")
    disk.thaw()
    await until(lambda: not watch.problem() and ask(port) == (200, ""), "the recovery")


async def test_the_api_refuses_although_the_loop_is_blocked(disk: Disk, port: int) -> None:
    disk.step_s = PERIOD_S
    with socket.create_connection(("127.0.0.1", port)):  # a client that sends nothing delays no other
        assert [ask(port), ask(port, bytes(1 << 20))] == [(503, "DISK_HUNG")] * 2  # this thread is the loop's
