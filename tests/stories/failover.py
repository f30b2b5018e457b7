"""An endpoint with a standby and a pooler on Debian 13, while clients commit through the pooled name.

Its compute agent stops, which is no failure. Then its server loses power, and the next one is cut off from the network. Each of
those also has a pageserver, a safekeeper and a control plane.
"""

import copy
import json
import re

from tests.stories.cluster import Cluster, Failed, say
from tests.stories.upgrade import GROUPS
from tests.waiting import wait_until

NAME = "failover"
_COMPUTES = ("two", "three")
_MODES = """
import json, pathlib
for pid_file in pathlib.Path('/var/lib/neon-endpoints').glob('ep-*/pgdata/postmaster.pid'):
    print(json.loads(pid_file.parents[1].with_suffix('.json').read_text())['spec']['mode'], pid_file.read_text().split()[7:])
"""
_ROUNDS = """
import sys, urllib.request
text = urllib.request.urlopen(f'http://{sys.argv[1]}/metrics').read().decode()
print(next(line.split()[1] for line in text.splitlines() if line.startswith('control_plane_probe_rounds_total')))
"""


def run() -> None:
    groups = copy.deepcopy(GROUPS) | {"control_plane": {"two": {}, "three": {}, "one": {}}}
    groups["computes"] = {host: {"compute_agent_availability_zone": host} for host in _COMPUTES}
    with Cluster(NAME, groups) as cluster:
        main = {"name": "main", "endpoint": {"standby": True, "suspend_after_s": -1}}
        cluster.variables["neon_projects"] = [{"name": "shop", "branches": [main]}]
        cluster.make_hosts("one", *_COMPUTES, suite="trixie")
        cluster.play("site.yml")
        pooled = re.sub(r"(@[^.]+)", r"\1-pooler", cluster.connection.read_text().strip())
        cluster.connection.write_text(f"{pooled}&channel_binding=require")
        with cluster.clients() as log:
            log.goes_on()
            if cluster.ask("SELECT inet_client_addr() IS NULL") != [[True]]:
                raise Failed("the pooled name connects directly")
            first = primary(cluster)
            let_probes_run(cluster, 4)
            cluster.lab("exec", first, "--", "systemctl", "stop", "compute_agent")
            let_probes_run(cluster, 25)  # longer than a host may be silent, and than a proxy keeps an address
            if modes(cluster)[first] != "Primary" or log.errors():
                raise Failed(f"a stopped agent has disturbed its endpoint: {log.errors()}")
            cluster.lab("exec", first, "--", "systemctl", "start", "compute_agent")
            for lose, bring_back in (("off", "on"), ("cut", "heal")):
                lost = primary(cluster)
                let_probes_run(cluster, 4)
                since = len(log.read())
                cluster.lab(lose, lost)
                log.goes_on()
                say(f"after `lab {lose} {lost}`, clients paused for at most {log.longest_pause_s(since - 50):.1f} s")
                cluster.lab(bring_back, lost)
                wait_until(lambda lost=lost: modes(cluster)[lost] == "Replica", f"a standby on {lost}", 180)
        log.judge(cluster)


def modes(cluster: Cluster) -> dict[str, str]:
    """Of the Postgres that each compute host runs."""
    said = {host: cluster.lab("exec", host, "--", "python3", "-c", _MODES) for host in _COMPUTES}
    return {host: text.split()[0] if "ready" in text else "" for host, text in said.items()}


def primary(cluster: Cluster) -> str:
    """Its host, once the other has a standby."""
    wait_until(lambda: sorted(modes(cluster).values()) == ["Primary", "Replica"], "a primary and its standby", 180)
    return next(host for host, mode in modes(cluster).items() if mode == "Primary")


def let_probes_run(cluster: Cluster, rounds: int) -> None:
    command = cluster.lab("exec", "one", "--", "systemctl", "show", "--property=ExecStart", "control_plane")
    address = re.search(r"--listen (\S+)", command)[1]

    def count() -> float:
        return json.loads(cluster.lab("exec", "one", "--", "python3", "-c", _ROUNDS, address))

    end = count() + rounds
    wait_until(lambda: count() >= end, "rounds of probes", 60)
