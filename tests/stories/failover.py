"""An endpoint with a standby and a pooler on Debian 13, while clients commit through the pooled name.

Three servers run every service, and a fourth has the bucket. The endpoint's compute agent stops, which is no failure. The
server that runs none of its work loses its peers, and then one link drops packets in one direction. Then the endpoint's server
loses power, and the next one is cut off from the network.
"""

import json
import re

from tests.stories.client import COMMITS_OF_A_SESSION, SESSIONS
from tests.stories.cluster import Cluster, Failed, Log, say
from tests.stories.deployed import start_deployed
from tests.waiting import wait_until

NAME = "failover"
_SERVERS = ("one", "two", "three")
_TRIAL_ROUNDS = 100  # of probes: 50 s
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
    groups = {group: {host: {} for host in _SERVERS} for group in ("storage_broker", "control_plane", "proxies", "computes")}
    for group, variable in (("safekeepers", "safekeeper_node_id"), ("pageservers", "pageserver_node_id")):
        groups[group] = {host: {variable: number} for number, host in enumerate(_SERVERS, 1)}
    groups["object_store"] = {"store": {}}
    with Cluster(NAME, groups) as cluster:
        main = {"name": "main", "endpoint": {"standby": True, "suspend_after_s": -1}}
        cluster.variables["neon_projects"] = [{"name": "shop", "branches": [main]}]
        start_deployed(cluster, "trixie")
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
            isolate_idle_server(cluster, log)
            break_one_direction(cluster, log)
            for lose, bring_back in (("off", "on"), ("cut", "heal")):
                lost = primary(cluster)
                connect_through(cluster, log, next(host for host in _SERVERS if host != lost))
                let_probes_run(cluster, 4)
                since = len(log.read())
                cluster.lab(lose, lost)
                log.goes_on()
                say(f"after `lab {lose} {lost}`, clients paused for at most {log.longest_pause_s(since - 50):.1f} s")
                cluster.lab(bring_back, lost)
                wait_until(lambda lost=lost: not problems(cluster, lost), f"{lost} to rejoin", 300, interval=2)
        log.judge(cluster)


def connect_through(cluster: Cluster, log: Log, proxy: str) -> None:
    staged = cluster.connection.with_suffix(".new")
    staged.write_text(re.sub(r"hostaddr=[^&]+", f"hostaddr={cluster.address(proxy)}", cluster.connection.read_text()))
    staged.rename(cluster.connection)
    log.goes_on(3 * SESSIONS * COMMITS_OF_A_SESSION)


def problems(cluster: Cluster, host: str) -> str:
    """What the status says there, if it is not healthy."""
    return cluster.lab("exec", host, "--", "sh", "-c", 'said=$(neon-admin status 2>&1) || echo "$said"')


def trial(cluster: Cluster, log: Log, watcher: str, *drops: tuple[str, ...]) -> tuple[str, int, list[str]]:
    """The status at the fault's end, the sessions that broke until the cluster had healed, and the hosts that were primary."""
    since, errors, primaries = len(log.read()), len(log.errors()), [primary(cluster)]
    for drop in drops:
        cluster.lab("drop", *drop)
    for _ in range(_TRIAL_ROUNDS // 10):
        let_probes_run(cluster, 10, watcher)
        primaries += [host for host, mode in modes(cluster).items() if mode == "Primary" and host != primaries[-1]]
    said = problems(cluster, watcher)
    cluster.lab("heal")
    wait_until(lambda: not any(problems(cluster, host) for host in _SERVERS), "a healthy status", 300, interval=2)
    log.goes_on()
    broken, pause_s = len(log.errors()) - errors, log.longest_pause_s(since - 50)
    say(f"dropping {drops}: {broken} broken sessions, a pause of {pause_s:.1f} s, primaries on {primaries}; status:\n{said}")
    return said, broken, primaries


def isolate_idle_server(cluster: Cluster, log: Log) -> None:
    busy = primary(cluster)
    (idle,) = (host for host, mode in modes(cluster).items() if not mode)
    connect_through(cluster, log, busy)
    said, broken, primaries = trial(cluster, log, busy, *((idle, host) for host in _SERVERS if host != idle))
    if broken or primaries != [busy] or f"compute-host {idle} is down" not in said:
        raise Failed(f"the isolation of {idle} has disturbed the endpoint, or is not reported: {log.errors()[-3:]}")


def break_one_direction(cluster: Cluster, log: Log) -> None:
    """The clients use the proxy at the far end of the link, so the endpoint has to move to the third server."""
    busy = primary(cluster)
    far, third = (host for host in _SERVERS if host != busy)
    connect_through(cluster, log, far)
    said, broken, primaries = trial(cluster, log, third, (far, busy, "--one-way"))
    link = next((line for line in said.splitlines() if "the link between" in line), "")
    if broken > 2 * SESSIONS or primaries != [busy, third] or not all(f"{host} (" in link for host in (far, busy)):
        raise Failed(f"the endpoint has not moved once, to {third}, or the status does not name the link")


def modes(cluster: Cluster) -> dict[str, str]:
    """Of the Postgres that each compute host runs."""
    said = {host: cluster.lab("exec", host, "--", "python3", "-c", _MODES) for host in _SERVERS}
    return {host: text.split()[0] if "ready" in text else "" for host, text in said.items()}


def primary(cluster: Cluster) -> str:
    """Its host, once another has a standby."""
    wait_until(lambda: sorted(modes(cluster).values()) == ["", "Primary", "Replica"], "a primary and its standby", 180)
    return next(host for host, mode in modes(cluster).items() if mode == "Primary")


def let_probes_run(cluster: Cluster, rounds: int, host: str = "one") -> None:
    command = cluster.lab("exec", host, "--", "systemctl", "show", "--property=ExecStart", "control_plane")
    address = re.search(r"--listen (\S+)", command)[1]

    def count() -> float:
        return json.loads(cluster.lab("exec", host, "--", "python3", "-c", _ROUNDS, address))

    end = count() + rounds
    wait_until(lambda: count() >= end, "rounds of probes", 60, interval=1)
