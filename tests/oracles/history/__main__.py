"""The whole proof: at 50 LSNs of a mixed load, and at 50 of Postgres's regression suite.

``python -m tests.oracles.history`` does it with the Postgres of this machine.
``--other-release`` takes that of another Debian release.
"""

import argparse
import asyncio
import os
import sys
import time

from debian_images.shell import say
from tests.harness import seeds
from tests.oracles.history.scenarios import prove_mixed_load, prove_regression_suite
from tests.oracles.suites.other_release import run_in_other_release
from tests.support.cluster import installed_major

_SCENARIOS = {"mixed": prove_mixed_load, "suite": prove_regression_suite}


def main() -> int:
    """The exit status; a difference is an AssertionError."""
    parser = argparse.ArgumentParser(description="Compare a timeline's history with what a stock Postgres recovers.")
    parser.add_argument("--other-release", action="store_true", help="with the Postgres of another Debian release; needs root")
    parser.add_argument("--lsns", type=int, default=50, help="at how many LSNs")
    parser.add_argument("--seed", type=int, default=seeds.current(), help="which LSNs")
    parser.add_argument("--only", choices=_SCENARIOS, help="one of the loads")
    arguments = parser.parse_args()
    os.environ["NEON_SEED"] = str(arguments.seed)
    os.environ.update(seeds.postgres_environment())
    names = [arguments.only] if arguments.only else list(_SCENARIOS)
    if arguments.other_release:
        for name in names:
            say(run_in_other_release(f"tests.oracles.history --lsns {arguments.lsns} --seed {arguments.seed} --only {name}"))
        return 0
    for name in names:
        begun = time.monotonic()
        say(f"Postgres {installed_major()}, {name}, {arguments.lsns} LSNs, seed {arguments.seed}")
        counts = asyncio.run(_SCENARIOS[name](arguments.lsns, arguments.seed)).counts
        seconds = time.monotonic() - begun
        say(f"{counts['pages']} pages and {counts['other files']} other files are those of stock Postgres, {seconds:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
