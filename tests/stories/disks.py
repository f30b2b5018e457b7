"""Something else fills the disk of a host that is a safekeeper, a pageserver and a compute host, and takes all that is freed.

Clients go on elsewhere, and verify.yml is red until there is room. Then the same happens to the host to which all has moved.
"""

from tests.stories.cluster import Cluster, say
from tests.stories.deployed import move_to_small_disk, start_deployed
from tests.stories.layouts import TWO_PROXIES

NAME = "disks"
_DISK = "/var/lib/neon"
_FILL = f"while :; do cat /dev/zero >> {_DISK}/filler; sleep 0.2; done 2>/dev/null"


def run() -> None:
    with Cluster(NAME, TWO_PROXIES) as cluster:
        start_deployed(cluster)
        for host in TWO_PROXIES["computes"]:
            move_to_small_disk(cluster, host)
        with cluster.clients() as log:
            for host in TWO_PROXIES["computes"]:
                log.goes_on()
                say(f"the disk of {host} is full")
                cluster.lab("exec", host, "--", "sh", "-c", f"! cat /dev/zero > {_DISK}/filler 2>/dev/null")
                cluster.lab("exec", host, "--", "systemd-run", "-q", "--unit=fill", "-pRuntimeMaxSec=900", "sh", "-c", _FILL)
                cluster.lab("exec", host, "--", "systemctl", "restart", "pageserver@*")
                log.goes_on(1500, patience_s=400)  # more than fit into the WAL segments that a compute has made ahead
                cluster.ask("SELECT count(*) FROM pg_ts_config_map", patience_s=120)  # pages that no compute has read
                cluster.play("playbooks/verify.yml", fails_with=" full")
                cluster.lab("exec", host, "--", "sh", "-c", f"systemctl stop fill && rm {_DISK}/filler")
                log.goes_on(500)
                cluster.play_once("playbooks/verify.yml")
        log.judge(cluster)
