"""A step of the story three-servers: clients commit through the pooled name and the floating address.

The endpoint's compute agent stops, which is no failure. Then the endpoint's server is cut off from the network.
Faults of single links are in tests/partitions.
"""

import json
import re

from tests.harness.waiting import wait_until
from tests.stories.cluster import Cluster, Failed
from tests.stories.endpoint import modes, pooled, primary

_ROUNDS = """
import sys, urllib.request
text = urllib.request.urlopen(f'http://{sys.argv[1]}/metrics').read().decode()
print(next(line.split()[1] for line in text.splitlines() if line.startswith('control_plane_probe_rounds_total')))
"""


def fail_over(cluster: Cluster) -> None:
    cluster.connection.write_text(f"{pooled(cluster.connection.read_text())}&channel_binding=require")
    if cluster.ask("SELECT inet_client_addr() IS NULL") != [[True]]:
        raise Failed("the pooled name connects directly")
    with cluster.clients(pause_s=0.3) as log:
        log.goes_on(20)
        host, errors = primary(cluster), len(log.errors())
        let_probes_run(cluster, 4)
        cluster.lab("exec", host, "--", "systemctl", "stop", "compute_agent")
        let_probes_run(cluster, 25)  # longer than a host may be silent, and than a proxy keeps an address
        if modes(cluster)[host] != "Primary" or log.errors()[errors:]:
            raise Failed(f"a stopped agent has disturbed its endpoint: {log.errors()[errors:]}")
        cluster.lab("exec", host, "--", "systemctl", "start", "compute_agent")
        wait_until(lambda: not problems(cluster, host), "a healthy status", 300, interval=2)

        host = primary(cluster)
        let_probes_run(cluster, 4)
        cluster.lab("cut", host)
        log.goes_on()
        cluster.lab("heal", host)
        wait_until(lambda: not problems(cluster, host), f"{host} to rejoin", 300, interval=2)
        log.goes_on(20)
    log.judge(cluster)


def problems(cluster: Cluster, host: str) -> str:
    """What the status says there, if it is not healthy."""
    return cluster.lab("exec", host, "--", "sh", "-c", 'said=$(neon-admin status 2>&1) || echo "$said"')


def let_probes_run(cluster: Cluster, rounds: int) -> None:
    command = cluster.lab("exec", "one", "--", "systemctl", "show", "--property=ExecStart", "control_plane")
    address = re.search(r"--listen (\S+)", command)[1]

    def count() -> float:
        return json.loads(cluster.lab("exec", "one", "--", "python3", "-c", _ROUNDS, address))

    end = count() + rounds
    wait_until(lambda: count() >= end, "rounds of probes", 60, interval=1)
