"""pgbench sees no error through a new release, a minor update of Postgres, a switchover and a reboot of each compute host."""

import os
import shutil
import signal
import subprocess

from tests.manual import documented
from tests.stories.cluster import LAB, REPOSITORY, Cluster, Failed, say
from tests.stories.deployed import start_deployed
from tests.stories.postgres import expect, offer, two_builds
from tests.stories.upgrade import GROUPS
from tests.waiting import wait_until

NAME = "sessions"
_STARTED = "SELECT pg_postmaster_start_time()::text"


def run() -> None:
    _, other_build = two_builds()
    with Cluster(NAME, GROUPS) as cluster:
        cluster.variables["neon_projects"] = [
            {"name": "shop", "branches": [{"name": "main", "endpoint": {"keep_sessions": True}}]}
        ]
        start_deployed(cluster)
        if cluster.ask("SHOW neon.memory_limit") == [["0"]]:
            raise Failed("the compute does not know its memory limit")
        uri, output = cluster.connection.read_text().strip(), cluster.home / "pgbench.log"
        cluster.lab("run", "--", "pgbench", "-iq", uri)
        command = [*LAB, "run", "--", "sh", "-c", documented("pgbench -nN")]
        environment = os.environ | {"LAB_NAME": f"stories-{NAME}", "DATABASE_URL": uri}
        with output.open("w") as log, subprocess.Popen(command, env=environment, stderr=log, start_new_session=True) as clients:
            try:
                for what in _events(cluster, other_build):
                    before = cluster.ask(count := "SELECT count(*) FROM pgbench_history")
                    wait_until(lambda: output.read_text() or cluster.ask(count) > before, "commits")  # noqa: B023
                    if output.read_text():
                        raise Failed(f"{what}: {output.read_text()}")
                    say(f"{what}: no error in {before[0][0]} transactions")
            finally:
                os.killpg(clients.pid, signal.SIGKILL)


def _play(cluster, command, *more):
    """From the clone instead of the collection."""
    _, name, _, _, *options = command.split()
    cluster.play_once(f"playbooks/{name.rpartition('.')[2]}.yml", *options, *more)


def _events(cluster, build):
    yield "the start"
    unneeded = shutil.ignore_patterns(".git", ".venv", ".cache", "build", "__pycache__")
    cluster.clone = shutil.copytree(REPOSITORY, cluster.home / "clone", ignore=unneeded, symlinks=True)
    for service in ("proxy", "compute", "compute_agent"):
        with (cluster.clone / "neon_services" / service / "main.py").open("a") as program:
            program.write("NEXT_RELEASE = True\n")
    before = cluster.processes()["one proxy.service"], cluster.ask(_STARTED)
    cluster.play_once("site.yml")
    if cluster.processes()["one proxy.service"] == before[0] or cluster.ask(_STARTED) == before[1]:
        raise Failed("the proxy or the compute still runs the old release")
    yield "a new release"
    offer(cluster, build)
    _play(cluster, documented("ansible-playbook neon_services.cluster.update_postgres"), "-e", f"postgres_update_to={build}")
    expect(cluster, build)
    yield "another build of Postgres"
    command = documented("sudo neon-admin switchover").removeprefix("sudo ").split()[:2]
    say(cluster.lab("exec", "one", "--", *command, cluster.ask("SHOW neon.endpoint_id")[0][0]))
    yield "a switchover"
    _play(cluster, documented("ansible-playbook neon_services.cluster.reboot"))
    yield "a reboot of each compute host"
