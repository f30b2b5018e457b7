"""Maintenance under clients: a new release, a minor update of Postgres, a switchover and a reboot of each compute host."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.harness.manual import documented
from tests.stories import pgbench, postgres, upgrade
from tests.stories.cluster import Cluster, Failed, say
from tests.stories.deployed import start_deployed
from tests.stories.layouts import ONE_PROXY
from tests.stories.steps import Steps


@contextmanager
def deployed() -> Iterator[Cluster]:
    with Cluster("sessions", ONE_PROXY) as cluster:
        start_deployed(cluster)
        if cluster.ask("SHOW neon.memory_limit") == [["0"]]:
            raise Failed("the compute does not know its memory limit")
        pgbench.create_tables(cluster)
        with cluster.clients(pause_s=2) as log:  # pgbench is the load
            log.goes_on(20)
            yield cluster
            log.goes_on(20)
        log.judge(cluster)


def switch_over(cluster: Cluster) -> None:
    command = documented("sudo neon-admin switchover").removeprefix("sudo ").split()[:2]
    with pgbench.no_errors(cluster, "a switchover"):
        say(cluster.lab("exec", "one", "--", *command, cluster.ask("SHOW neon.endpoint_id")[0][0]))


def reboot_compute_hosts(cluster: Cluster) -> None:
    with pgbench.no_errors(cluster, "a reboot of each compute host"):
        cluster.operate(documented("ansible-playbook neon_services.cluster.reboot -i inventory --limit computes"))


_STEPS = {
    "upgrade": upgrade.change_release,
    "postgres": postgres.change_build,
    "switchover": switch_over,
    "compute-reboots": reboot_compute_hosts,
}
PARTS = {"sessions": Steps(deployed, _STEPS)}
