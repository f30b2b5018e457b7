"""Three safekeepers become five, and three again: the first two, on which everything was, go. Then one loses its disk."""

from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.stories.cluster import Cluster, Failed, Groups
from tests.stories.deployed import start_deployed

NAME = "safekeepers"
_LOSE_DISK = (
    "systemctl stop safekeeper@3 && find /var/lib/neon/safekeeper-3 -mindepth 1 -delete && systemctl start safekeeper@3"
)


def groups(*numbers: int) -> Groups:
    return {
        "storage_broker": {"one": {}},
        "control_plane": {"one": {}},
        "proxies": {"one": {}, "sk3": {}},
        "object_store": {"one": {}},
        "pageservers": {"one": {"pageserver_node_id": 1}},
        "computes": {"one": {}, "sk3": {}},
        "safekeepers": {f"sk{number}": {"safekeeper_node_id": number} for number in numbers},
    }


def has_timelines(cluster: Cluster, host: str) -> bool:
    """Whether the safekeeper on a host has those of both branches. A copy that is still in ``tmp`` does not count."""
    found = cluster.lab("exec", host, "--", "sh", "-c", "ls -d /var/lib/neon/safekeeper-*/[0-9a-f]*/*/ 2>/dev/null || true")
    return len(found.split()) == 2


def run() -> None:
    with Cluster(NAME, groups(1, 2, 3)) as cluster:
        start_deployed(cluster)
        with cluster.clients() as log:
            log.goes_on()
            cluster.make_hosts("sk4", "sk5")
            cluster.groups = groups(1, 2, 3, 4, 5)
            cluster.play("site.yml")
            log.goes_on()
            cluster.groups = groups(3, 4, 5)
            cluster.play("site.yml", fails_with="depends on 1 of safekeepers")
            cluster.groups = groups(1, 2, 3, 4, 5)
            for host in ("sk1", "sk2"):
                cluster.operate(
                    documented(
                        "ansible-playbook neon_services.cluster.remove_host -i inventory -e remove_host=ps2", {"ps2": host}
                    )
                )
            cluster.groups = groups(3, 4, 5)
            cluster.play("site.yml")
            cluster.lab("destroy", "sk1", "sk2")
            log.goes_on()
            cluster.lab("exec", "sk3", "--", "sh", "-c", _LOSE_DISK)
            wait_until(lambda: has_timelines(cluster, "sk3"), "the control plane to give it its timelines again")
            cluster.lab("exec", "sk4", "--", "systemctl", "stop", "safekeeper@4")
            log.goes_on()  # with sk3
            cluster.lab("exec", "sk4", "--", "systemctl", "start", "safekeeper@4")
        log.judge(cluster)
        left = [unit for unit in cluster.processes() if "safekeeper@" in unit]
        if len(left) != 3:
            raise Failed(f"safekeepers that run are {left}")
