"""A step of the story sessions: another release is installed and removed. Its first try does not start, and is rolled back."""

import shutil
from pathlib import Path

from tests.stories.cluster import REPOSITORY, Cluster, Failed, say
from tests.stories.pgbench import no_errors

_START = "    await server.start()\n"
_STARTED = "SELECT pg_postmaster_start_time()::text"
_CHANGED = ("safekeeper", "proxy", "compute", "compute_agent")


def change_release(cluster: Cluster) -> None:
    unneeded = shutil.ignore_patterns(".git", ".venv", ".cache", ".*_cache", "build", "__pycache__")
    cluster.clone = clone = shutil.copytree(REPOSITORY, cluster.home / "clone", ignore=unneeded, symlinks=True)
    program = clone / "neon_services/safekeeper/main.py"
    works = program.read_text()
    program.write_text(works.replace(_START, "    raise RuntimeError('this release does not start')\n"))
    with no_errors(cluster, "a release that does not start"):
        before = cluster.processes()
        cluster.play("site.yml", fails_with="the previous version is running again")
        expect(before, cluster.processes(), ["one safekeeper@1.service"])

    program.write_text(works)
    for service in _CHANGED:
        with (clone / "neon_services" / service / "main.py").open("a") as changed:
            changed.write("NEXT_RELEASE = True\n")
    install(cluster, clone, "a new release")
    install(cluster, REPOSITORY, "the previous release")


def install(cluster: Cluster, clone: Path, what: str) -> None:
    cluster.clone = clone
    with no_errors(cluster, what):
        before, started = cluster.processes(), cluster.ask(_STARTED)
        cluster.play("site.yml")
        expect(before, cluster.processes(), [unit for unit in before if unit.split()[1].startswith(_CHANGED)])
        if cluster.ask(_STARTED) == started:
            raise Failed("the compute still runs the other release")


def expect(before: dict[str, str], after: dict[str, str], restarted: list[str]) -> None:
    """Only these services may have another process, and none may be missing."""
    found = [unit for unit in before if after.get(unit) != before[unit]]
    say(f"restarted: {', '.join(found)}")
    if found != restarted or before.keys() != after.keys():
        raise Failed(f"that should have been {restarted}, and what runs is {after}")
