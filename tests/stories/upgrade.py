"""Another release comes under load. The first try does not start: one safekeeper tries it, and goes back by itself."""

import shutil

from tests.stories.cluster import REPOSITORY, Cluster, Failed, Groups, say
from tests.stories.deployed import start_deployed

NAME = "upgrade"
GROUPS: Groups = {
    "storage_broker": {"one": {}},
    "control_plane": {"one": {}},
    "proxies": {"one": {}},
    "object_store": {"one": {}},
    "safekeepers": {host: {"safekeeper_node_id": number} for number, host in enumerate(("one", "two", "three"), 1)},
    "pageservers": {"two": {"pageserver_node_id": 1}, "three": {"pageserver_node_id": 2}},
    "computes": {"two": {}, "three": {}},
}
_START = "    await server.start()\n"


def run() -> None:
    with Cluster(NAME, GROUPS) as cluster:
        start_deployed(cluster)
        clone = cluster.home / "clone"
        unneeded = shutil.ignore_patterns(".git", ".venv", ".cache", "build", "__pycache__")
        shutil.copytree(REPOSITORY, clone, ignore=unneeded, symlinks=True)
        program = clone / "neon_services/safekeeper/main.py"
        works = program.read_text().replace(_START, f"{_START}    log.info('this is the next release')\n")
        with cluster.clients() as log:
            log.goes_on()
            before = cluster.processes()
            program.write_text(works.replace(_START, "    raise RuntimeError('this release does not start')\n"))
            cluster.clone = clone
            cluster.play("site.yml", fails_with="the previous version is running again")
            expect(before, cluster.processes(), ["one safekeeper@1.service"])
            log.goes_on()

            program.write_text(works)
            before = cluster.processes()
            cluster.play("site.yml")
            safekeepers = [unit for unit in before if "safekeeper@" in unit]
            expect(before, cluster.processes(), safekeepers)
            log.goes_on()

            cluster.clone = REPOSITORY
            before = cluster.processes()
            cluster.play("site.yml")
            expect(before, cluster.processes(), safekeepers)
            log.goes_on()
        log.judge(cluster)


def expect(before: dict[str, str], after: dict[str, str], restarted: list[str]) -> None:
    """Only these services may have another process, and none may be missing."""
    found = [unit for unit in before if after.get(unit) != before[unit]]
    say(f"restarted: {', '.join(found)}")
    if found != restarted or before.keys() != after.keys():
        raise Failed(f"that should have been {restarted}, and what runs is {after}")
