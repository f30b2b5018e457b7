"""A plugin for pytest that shuffles tests, and repeats those whose result can depend on timing.

Such a test is recognized by what it does while it runs, because most reach their threads and timers through the product.
"""

import argparse
import asyncio
import contextlib
import gc
import itertools
import random
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from _pytest.runner import runtestprotocol

from tests.harness import seeds

#: Threads, the collector, and deadlines. The simulated loops and clocks have other methods, and do not count.
_WATCHED: tuple[tuple[Any, str], ...] = (
    (threading.Thread, "start"),
    (ThreadPoolExecutor, "submit"),
    (gc, "collect"),
    (time, "sleep"),
    (asyncio.BaseEventLoop, "call_at"),
    (asyncio.Timeout, "reschedule"),
    (socket.socket, "settimeout"),
    (subprocess, "_time"),
)
#: A busy machine stops a process for this long only rarely, so each repetition does it on purpose, before a few callbacks.
_STALL_S, _STALLS = 0.1, 2


def _times(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError("it takes a number above 0")
    return int(text)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shuffle", type=int, metavar="SEED", help="run the files, and the unit tests of each, in another order")
    parser.addoption("--repeat-timed", type=_times, help="how often to run each test with threads, the collector or a deadline")
    parser.addoption("--repeat", type=_times, help="how often to run every test")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Show a failure at once, because the summary may be hours away. xdist discards what its workers print."""
    if report.failed:
        print(f"\nFAILED {report.nodeid}\n{report.longreprtext}", flush=True)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """The integration tests of one file keep their order, because they may build on each other."""
    if (seed := config.getoption("shuffle")) is None:
        return
    chance = random.Random(seed)
    files = [list(tests) for _, tests in itertools.groupby(items, lambda item: item.path)]
    chance.shuffle(files)
    for tests in files:
        if "integration" not in tests[0].nodeid.split("/"):
            chance.shuffle(tests)
    items[:] = [test for tests in files for test in tests]


@contextlib.contextmanager
def _watching() -> Iterator[set[str]]:
    used: set[str] = set()

    def noting(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **keywords: Any) -> Any:
            used.add(name)
            return original(*arguments, **keywords)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in _WATCHED:
            patch.setattr(owner, name, noting(name, getattr(owner, name)))
        yield used


@contextlib.contextmanager
def _stalling(before: Collection[int]) -> Iterator[Iterator[int]]:
    """Number the callbacks of all event loops, and block before those with these numbers. Yields the numbers that are left."""
    numbers, run = itertools.count(), asyncio.Handle._run

    def stalled(handle: asyncio.Handle) -> None:
        if next(numbers) in before:
            time.sleep(_STALL_S)
        run(handle)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.Handle, "_run", stalled)
        yield numbers


def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """One failure ends the repetition. Only the last run is reported, because pytest keeps all reports with their output."""
    always, if_timed = (item.config.getoption(name) for name in ("repeat", "repeat_timed"))
    if not always and not if_timed:
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    with _watching() as used, _stalling(()) as numbers:
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
    callbacks, chance = next(numbers), random.Random(f"{seeds.current()} {item.nodeid}")
    times = always or (if_timed if used else 1)
    for left in reversed(range(times - 1)):
        if any(report.failed for report in reports):
            break
        item._report_sections.clear()
        # With the file as the next item, pytest tears down only the test's own fixtures.
        with _stalling(chance.sample(range(callbacks), min(callbacks, _STALLS))):
            reports = runtestprotocol(item, log=False, nextitem=item.parent if left else nextitem)  # type: ignore[arg-type]
    item.session._setupstate.teardown_exact(nextitem)  # a failure has skipped the last run, which does that
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True
