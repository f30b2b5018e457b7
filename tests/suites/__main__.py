"""Postgres's own suites on a stock server and on a compute, and where they differ.

``python -m tests.suites`` does it with the Postgres of this machine, ``--other-release`` with that of another Debian release.
With ``--evicting`` the compute's cache is small.
Afterwards the compute is killed and its disk is lost, and the regression database must come back as it was.
"""

import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from debian_images.shell import UserError, say
from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from neon_services.local.processes import make_directory
from tests.suites.other_release import run_in_other_release
from tests.suites.outcomes import Outcome, allowed, differences
from tests.suites.servers import DATABASES, Server, of_compute, stock_server
from tests.suites.sources import STORE, fetch_tests
from tests.support.cluster import Compute, installed_major, temporary_cluster

#: Computes refuse tablespaces, whose files the storage does not keep. The tests of much else make one and drop it.
#: Far more pages than by default are compared with the pageserver's, and none may differ.
SETTINGS = {"neon.regress_test_mode": "on", "neon.verify_interval": "1ms"}
#: Far less than the regression database. The stock server gets the same buffers, so that the plans are the same.
EVICTING = {"neon.cache_limit": "24MB", "shared_buffers": "2MB"}


def run_here(*, evicting: bool = False) -> list[str]:
    """Run everything for the Postgres that is installed; what differs and should not."""
    tests = fetch_tests(installed_major())
    with temporary_cluster("neon-suites-") as cluster:
        results = STORE / f"results-{cluster.major}"
        make_directory(results)
        compute = cluster.make_compute(**SETTINGS | (EVICTING if evicting else {}))
        compute.start()
        faults = []
        with stock_server(cluster.base / "stock", compute) as stock:
            for suite in DATABASES:
                faults += compare(suite, tests, results, stock, of_compute(compute))
        cache = read_cache_state(compute.pgdata / MAP_FILE)
        say(f"the compute has evicted {cache.evicted_pages:,} pages, and verified {cache.verified_pages:,}")
        faults += ["nothing was evicted"] if evicting and not cache.evicted_pages else []
        faults += [] if cache.verified_pages else ["no page was verified"]
        faults += re.findall(r".* differs on the pageserver .*\n.*", compute.process.log.read_text(errors="replace"))
        faults += re.findall(r".* failed verification.*", cluster.pageserver.log.read_text())
        return faults + lose_the_disk(compute, results)


def compare(suite: str, tests: Path, results: Path, stock: Server, compute: Server) -> list[str]:
    """Run one suite on both servers at the same time; what differs and should not."""

    def run(name: str, server: Server) -> dict[str, Outcome]:
        begun = time.monotonic()
        outcomes = server.run_suite(suite, tests, results / f"{suite}-{name}")
        passed, seconds = sum(outcome.passed for outcome in outcomes.values()), time.monotonic() - begun
        say(f"Postgres {stock.major}, {suite} on {name}: {passed} of {len(outcomes)} pass, {seconds:.0f} s")
        assert passed > len(outcomes) / 2, "two servers that fail everything alike prove nothing"
        return outcomes

    with ThreadPoolExecutor() as threads:
        found = differences(*threads.map(run, ("stock", "compute"), (stock, compute)))
    expected = allowed(suite, stock.major)
    diffs = results / f"{suite}-compute/regression.diffs"
    return [
        *(f"{suite}/{name} fails on the compute only: {diffs}" for name in found if name not in expected),
        *(f"{suite}/{name} passes on the compute: take it out of allowed.toml" for name in expected if name not in found),
    ]


def lose_the_disk(compute: Compute, results: Path) -> list[str]:
    """Kill the compute and start it on a fresh disk; what of the regression database is not as it was."""
    before = dump_of_a_crash(compute)
    compute.kill_everything()
    compute.wipe()
    compute.start()
    after = dump_of_a_crash(compute)
    if after == before:
        say(f"the regression database is the same on a fresh disk: {len(after)} characters of pg_dump")
        return []
    (results / "before.sql").write_text(before)
    (results / "after.sql").write_text(after)
    return [f"the regression database is not the same on a fresh disk: diff {results}/before.sql {results}/after.sql"]


def dump_of_a_crash(compute: Compute) -> str:
    """What a stock server keeps when it is killed: no data of unlogged tables, and sequences skip up to 32 values."""
    dump = of_compute(compute).dump(DATABASES["regress"], "--no-unlogged-table-data")
    return re.sub(r"(?m)^(SELECT pg_catalog\.setval\(.*), -?\d+, (true|false)\);$", r"\1)", dump)


def main(arguments: list[str]) -> int:
    """The exit status."""
    try:
        if arguments == ["--other-release"]:
            say(run_in_other_release("tests.suites"))
            return 0
        faults = run_here(evicting=arguments == ["--evicting"])
    except UserError as error:
        faults = [str(error)]
    for fault in faults:
        say(f"error: {fault}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
