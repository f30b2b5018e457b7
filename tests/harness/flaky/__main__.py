"""Run the unit tests and the smoke tests beside busy processes, in other orders and with other numbers of cores.

Each round also takes a fifth of the unit tests, and repeats those that use threads, the collector or a deadline. While those
repetitions last, they are the busy processes. Nothing is rerun to make it pass: one failure fails.
"""

import argparse
import contextlib
import os
import subprocess
import sys
import zlib
from collections.abc import Iterator

from neon_services.ground import cores
from tests.harness import profile, seeds
from tests.harness.flaky import ROUNDS
from tests.harness.shards import REPOSITORY

_PYTEST = [sys.executable, "-m", "pytest", "-q", "-p", "tests.harness.flaky.plugin", "-o", "tmp_path_retention_policy=failed"]
_UNIT = ["-m", "not long", "--no-loadscope-reorder", "--dist", "loadfile"]
_SMOKE = ["-m", "smoke", "tests/integration"]
#: It ends with this process, however that ends.
_BUSY = ["setpriv", "--pdeathsig", "KILL", "sh", "-c", "while :; do :; done"]
#: Most of these tests wait, so this many workers are each other's load on two cores.
_REPEATING_WORKERS = 8


@contextlib.contextmanager
def busy_processes() -> Iterator[None]:
    """Keep every core busy."""
    with contextlib.ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            stack.callback(stack.enter_context(subprocess.Popen(_BUSY)).kill)
        yield


def start(name: str, arguments: list[str], reported_cores: int) -> subprocess.Popen[bytes]:
    variable = f"{cores.VARIABLE}={reported_cores}"
    return subprocess.Popen(["tools/part", name, "env", variable, *_PYTEST, *arguments], cwd=REPOSITORY)


def repeated_files(number: int) -> list[str]:
    """Return the files that this round repeats. A file keeps its round, because rounds may run on different commits."""
    files = sorted(str(path.relative_to(REPOSITORY)) for path in REPOSITORY.glob("tests/unit/**/test_*.py"))
    return [file for file in files if ROUNDS[zlib.crc32(file.encode()) % len(ROUNDS)] == number]


def run_round(number: int, repeats: int) -> int:
    """Return how many of its parts have failed."""
    parts = []
    if repeats:
        repeating = [f"--repeat-timed={repeats}", "-n", str(_REPEATING_WORKERS), *_UNIT, *repeated_files(number)]
        parts.append(start(f"round {number}: unit tests that depend on timing, {repeats} times", repeating, profile.CORES))
    order, count = f"--shuffle={seeds.current() + number - 1}", (profile.CORES, 1, 2)[(number - 1) % 3]
    for kind, tests in (("unit", ["-n", "3", *_UNIT, "tests/unit"]), ("smoke", _SMOKE)):
        with contextlib.nullcontext() if any(part.poll() is None for part in parts) else busy_processes():
            parts.append(start(f"{kind} tests, {order}, {cores.VARIABLE}={count}", [order, *tests], count))
            parts[-1].wait()
    return sum(part.wait() != 0 for part in parts)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.harness.flaky", description=__doc__)
    parser.add_argument("--round", type=int, choices=ROUNDS, help="run only this round")
    parser.add_argument("--repeats", type=int, default=50, help="of each unit test that depends on timing (%(default)s)")
    arguments = parser.parse_args()
    if arguments.repeats < 0:
        parser.error("--repeats (REPEATS=) takes a number from 0")
    return sum(run_round(number, arguments.repeats) for number in ROUNDS if arguments.round in (None, number))


if __name__ == "__main__":
    sys.exit(main())
