"""Run the unit tests and the smoke tests beside busy processes, in other orders and with other numbers of cores.

Meanwhile repeat each unit test that uses threads, the collector or a deadline. While those repetitions last, they are the busy
processes. Nothing is rerun to make it pass: one failure fails.
"""

import argparse
import contextlib
import itertools
import os
import subprocess
import sys
from collections.abc import Iterator

from neon_services.ground import cores
from tests import profile, seeds
from tests.shards import REPOSITORY

_PYTEST = [sys.executable, "-m", "pytest", "-q", "-p", "tests.flaky.plugin", "-o", "tmp_path_retention_policy=failed"]
_UNIT = ["-m", "not long", "--no-loadscope-reorder", "--dist", "loadfile", "tests/unit"]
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


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.flaky", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="of all unit and smoke tests (%(default)s)")
    parser.add_argument("--repeats", type=int, default=50, help="of each unit test that depends on timing (%(default)s)")
    arguments = parser.parse_args()
    if min(arguments.rounds, arguments.repeats) < 0 or not (arguments.rounds or arguments.repeats):
        parser.error("--rounds and --repeats (ROUNDS= and REPEATS=) take numbers from 0, and one of them must be above 0")
    parts = []
    if arguments.repeats:
        repeating = [f"--repeat-timed={arguments.repeats}", "-n", str(_REPEATING_WORKERS), *_UNIT]
        parts.append(start(f"unit tests that depend on timing, {arguments.repeats} times", repeating, profile.CORES))
    for number, count in zip(range(arguments.rounds), itertools.cycle((profile.CORES, 1, 2))):
        order = f"--shuffle={seeds.current() + number}"
        for kind, tests in (("unit", ["-n", "3", *_UNIT]), ("smoke", _SMOKE)):
            with contextlib.nullcontext() if any(part.poll() is None for part in parts) else busy_processes():
                parts.append(start(f"{kind} tests, {order}, {cores.VARIABLE}={count}", [order, *tests], count))
                parts[-1].wait()
    return sum(part.wait() != 0 for part in parts)


if __name__ == "__main__":
    sys.exit(main())
