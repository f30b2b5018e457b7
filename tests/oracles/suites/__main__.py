"""Postgres's own suites on a stock server and on a compute, and where they differ.

``python -m tests.oracles.suites`` runs them through the proxy, on an endpoint of the production profile.
With ``--evicting`` the compute's cache is small. Afterwards the endpoint's host is lost, and the regression database must be as
it was: on the promoted standby, and again on a compute that starts with an empty disk.
"""

import argparse
import re
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from debian_images.shell import UserError, say
from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from neon_services.local.processes import make_directory
from tests.harness import profile
from tests.harness.waiting import wait_until
from tests.oracles.suites.outcomes import Outcome, allowed, differences
from tests.oracles.suites.servers import DATABASES, Server, stock_server, through_proxy
from tests.oracles.suites.sources import STORE, fetch_tests
from tests.support.cluster import installed_major
from tests.support.failover_support import running_redundant
from tests.support.kept_sessions import Keeping

#: Computes refuse tablespaces, whose files the storage does not keep. The tests of much else make one and drop it.
#: Far more pages than by default are compared with the pageserver's, and none may differ.
#: An endpoint preloads pg_stat_statements, and "regress" is Postgres's way to keep its query IDs out of the expected plans.
SETTINGS = {"neon.regress_test_mode": "on", "neon.verify_interval": "1ms", "compute_query_id": "regress"}
#: Far less than the regression database. The stock server gets the same buffers, so that the plans are the same.
_EVICTING_CACHE_MB, _EVICTING_BUFFERS = 24, "2MB"
#: The machine is saturated, and a failover in the middle of a suite would say nothing about the suite.
OFFLINE_S = 30
#: Modes that make a rare event constant. Only the compute has them, so the stock server still shows the usual answers.
FORCED = {
    "jit": profile.EVERYTHING_COMPILED,
    "misses": {"neon.debug_always_miss": "on"},
    "resume": {"neon.debug_always_resume": "on"},
}
_FORCED_MIN = 100
_EXCERPT_LINES = 40


def run(*, evicting: bool = False, forced: str = "") -> list[str]:
    """Run everything for the Postgres that is installed; what differs and should not."""
    major = installed_major()
    tests, results = fetch_tests(major), STORE / f"results-{major}{'-evicting' if evicting else ''}{forced and '-'}{forced}"
    make_directory(results)
    options = ["--no-warm-wake", *(["--cache-limit-mb", str(_EVICTING_CACHE_MB)] if evicting else [])]
    with running_redundant("suites", agent_options=options, offline_s=OFFLINE_S) as whole:
        settings = {"pg_settings": {"shared_buffers": _EVICTING_BUFFERS} if evicting else {}}
        project = Keeping(whole, "suites", **profile.API_ENDPOINT, settings=settings)
        configure(project, SETTINGS)
        endpoint, faults = through_proxy(major, project.root), []
        with stock_server(whole.base / "stock", major, project.root, whole.base / "tls") as stock:
            if forced:
                configure(project, FORCED[forced])
            # The isolation tester finds waiting sessions by the process IDs that it has read at its start.
            for suite in ["regress"] if forced == "resume" else DATABASES:
                faults += compare(suite, tests, results, stock, endpoint, forced)
        if forced:
            say(f"forcing {forced} has acted {(times := times_forced(project, forced)):,} times")
            faults += [f"forcing {forced} has hardly acted"] if times < _FORCED_MIN else []
        cache = read_cache_state(Path(project.sql("show data_directory")) / MAP_FILE)
        say(f"the compute has evicted {cache.evicted_pages:,} pages, and verified {cache.verified_pages:,}")
        faults += ["nothing was evicted"] if evicting and not cache.evicted_pages else []
        faults += [] if cache.verified_pages else ["no page was verified"]
        faults += lose_the_disk(project, endpoint, results)
        for log in whole.base.glob("**/compute_agent/ep-*.log"):
            shutil.copy(log, results / f"{log.parents[1].name}.log")
            faults += re.findall(r".*(?: differs on the pageserver |PANIC: |TRAP: ).*\n.*", log.read_text(errors="replace"))
        return faults + re.findall(r".* failed verification.*", whole.pageserver.log.read_text())


def configure(project: Keeping, settings: dict[str, str]) -> None:
    for name, value in settings.items():
        project.sql(f"alter system set {name} = '{value}'")
    project.restart()
    project.wait_until_watched()


def times_forced(project: Keeping, forced: str) -> int:
    """Count the statements that were compiled, the sessions that resumed, or the plan nodes whose rows were read early."""
    if forced == "resume":
        return int(project.metric("resumed_sessions", "handover"))
    if forced == "jit":
        project.sql("create extension if not exists pg_stat_statements")
        return int(project.sql("select coalesce(sum(jit_emission_count), 0) from pg_stat_statements"))
    logs = project.whole.base.glob("**/compute_agent/ep-*.log*")
    return sum(log.read_bytes().count(b"rows were read early") for log in logs)


def compare(suite: str, tests: Path, results: Path, stock: Server, compute: Server, forced: str) -> list[str]:
    """Run one suite on both servers at the same time; what differs and should not."""

    def run(name: str, server: Server) -> dict[str, Outcome]:
        begun = time.monotonic()
        # Each resume is a login. This test drops the table of its login trigger first, and then nobody can log in.
        without = "event_trigger_login" if forced == "resume" else ""
        outcomes = server.run_suite(suite, tests, results / f"{suite}-{name}", without=without)
        passed, seconds = sum(outcome.passed for outcome in outcomes.values()), time.monotonic() - begun
        say(f"Postgres {stock.major}, {suite} on {name}: {passed} of {len(outcomes)} pass, {seconds:.0f} s")
        assert passed > len(outcomes) / 2, "two servers that fail everything alike prove nothing"
        return outcomes

    with ThreadPoolExecutor() as threads:
        theirs, ours = threads.map(run, ("stock", "compute"), (stock, compute))
    found = differences(theirs, ours)
    # The suite of another major or minor release may lack a test.
    expected = (allowed(suite, stock.major) | allowed(f"{suite}-{forced}", stock.major)) & ours.keys()
    diffs = results / f"{suite}-compute/regression.diffs"
    return [
        *(f"{suite}/{name} fails on the compute only: {excerpt(diffs, name)}" for name in found if name not in expected),
        *(f"{suite}/{name} passes on the compute: take it out of allowed.toml" for name in expected if name not in found),
    ]


def excerpt(diffs: Path, name: str) -> str:
    """Return the path and the beginning of one test's differences, because CI keeps only what is printed."""
    tests = re.split(r"(?m)^(?=diff )", diffs.read_text(errors="replace"))
    own = "".join(test for test in tests if test.partition("\n")[0].endswith(f"/{name}.out"))
    return "\n".join([str(diffs), *own.splitlines()[3:_EXCERPT_LINES]])


def lose_the_disk(project: Keeping, endpoint: Server, results: Path) -> list[str]:
    """Lose the endpoint's host, and then start it on a fresh disk; what of the regression database is not as it was."""

    def fail_over() -> None:
        project.wait_until_watched()
        (lost := project.host).kill()
        wait_until(lambda: project.host is not lost, "the failover", 4 * OFFLINE_S)

    before, faults = dump_of_a_crash(endpoint), []
    (results / "before.sql").write_text(before)
    for place, event in (("the promoted standby", fail_over), ("a fresh disk", project.suspend)):
        event()
        if (after := dump_of_a_crash(endpoint)) == before:
            say(f"the regression database is the same on {place}: {len(after)} characters of pg_dump")
        else:
            (changed := results / f"{place.split()[-1]}.sql").write_text(after)
            faults.append(f"the regression database is not the same on {place}: diff {results}/before.sql {changed}")
    return faults


def dump_of_a_crash(endpoint: Server) -> str:
    """What a stock server keeps when it is killed: no data of unlogged tables, and sequences skip up to 32 values."""
    dump = endpoint.dump(DATABASES["regress"], "--no-unlogged-table-data")
    return re.sub(r"(?m)^(SELECT pg_catalog\.setval\(.*), -?\d+, (true|false)\);$", r"\1)", dump)


def main(arguments: list[str]) -> int:
    """The exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.oracles.suites", description=__doc__)
    parser.add_argument("--evicting", action="store_true", help="with a cache that is far smaller than the database")
    parser.add_argument("--force", choices=FORCED, default="", help="make a rare event constant")
    options = parser.parse_args(arguments)
    profile.enter("tests.oracles.suites", arguments)
    try:
        faults = run(evicting=options.evicting, forced=options.force)
    except UserError as error:
        faults = [str(error)]
    for fault in faults:
        say(f"error: {fault}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
