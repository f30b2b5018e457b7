"""Runs of the playbooks are killed at random moments, and the next run leaves every host as if nobody had been killed.

SIGKILL ends ``ansible-playbook`` three times before a run may come to its end; what works on the hosts then is not ended. The
killed runs have other settings, as when an operator sees a mistake. Afterwards files, firewall, units and processes must be as
after a run that nobody killed and that had nothing to change, or nothing may be left. Clients commit while there is a cluster.
"""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.stories.cluster import Cluster, Failed, Groups, Log, say
from tests.stories.deployed import start_deployed

GROUPS: Groups = {
    "storage_broker": {"one": {}},
    "control_plane": {"one": {}},
    "proxies": {"one": {}, "three": {}},
    "object_store": {"one": {}},
    "safekeepers": {host: {"safekeeper_node_id": number} for number, host in enumerate(("one", "two", "three", "four"), 1)},
    "pageservers": {"two": {"pageserver_node_id": 1}, "four": {"pageserver_node_id": 2}},
    "computes": {"two": {}, "three": {}, "four": {}},
}
_HOSTS = list(GROUPS["safekeepers"])
_OTHER_SETTINGS = {  # they rewrite files, replace the firewall, and restart safekeepers and pageservers
    "pageserver_settings": {"gc_horizon": 65 << 20},
    "firewall_extra_rules": ["tcp dport 9101 accept"],
    "safekeeper_availability_zone": "zone-1",
}
_LOOK = Path(__file__).with_name("host_state.py").read_text()
_OURS = re.compile(r"[^/]|/(etc|opt|usr/lib)/(wireguard/)?neon")  # what runs, and files
State = dict[str, dict[str, Any]]  # by host, then by what it is


@contextmanager
def deployed(name: str, *, killed: bool = False) -> Iterator[tuple[Cluster, State]]:
    """A cluster, and how its hosts are after a run that nobody killed."""
    with Cluster(name, GROUPS, kills=3, killed_with=_OTHER_SETTINGS) as cluster:
        if killed:
            cluster.make_hosts(*_HOSTS)
            cluster.play("site.yml")
            if re.search(r"changed=[1-9]", cluster.play_once("site.yml")):
                raise Failed("the run after the first that came to its end found something to change")
        else:
            start_deployed(cluster)
        yield cluster, look(cluster)


def operate(cluster: Cluster, expected: State, *playbooks: list[str]) -> tuple[Log, list[str]]:
    """Run these under load; the clients' log, and what was not as expected."""
    faults = []
    with cluster.clients() as log:
        for playbook in playbooks:
            log.goes_on()
            cluster.play(*playbook)
            faults += judge(cluster, expected, ["four"] if "remove_host=four" in playbook else [])
        log.goes_on()
    log.judge(cluster)
    return log, faults


def removal() -> None:
    with deployed("removal", killed=True) as (cluster, expected):
        _, faults = operate(cluster, expected, ["playbooks/remove_host.yml", "-e", "remove_host=four"], ["site.yml"])
        expect_none(faults)


def restarts() -> None:
    with deployed("restarts") as (cluster, expected):
        playbooks = ["playbooks/reboot.yml", "--limit", "two,three"], ["playbooks/update_postgres.yml"]
        log, faults = operate(cluster, expected, *playbooks)
        cluster.play("playbooks/uninstall.yml", "-e", f"uninstall={','.join(_HOSTS)}")
        faults += judge(cluster, expected, _HOSTS)
        cluster.play("site.yml")
        faults += judge(cluster, expected, [])
        log.judge(cluster)
        expect_none(faults)


PARTS = {
    "interrupted-removal": removal,
    "interrupted-restarts": restarts,
}


def expect_none(faults: list[str]) -> None:
    if faults:
        raise Failed(f"{len(faults)} things are not as after runs that nobody killed")


def judge(cluster: Cluster, expected: State, empty: list[str]) -> list[str]:
    """What is not as expected: nothing may be left on the hosts that are ``empty``."""
    after = look(cluster)
    found = [f"{host} still has {what}" for host in empty for what in after[host] if _OURS.match(what)]
    found += differences({host: seen for host, seen in expected.items() if host not in empty}, after)
    say("\n".join([f"{len(found)} differences", *found]))
    return found


def look(cluster: Cluster) -> State:
    return {host: json.loads(cluster.lab("exec", host, "--", "/usr/bin/python3", "-c", _LOOK)) for host in cluster.hosts}


def differences(before: State, after: State) -> list[str]:
    """What is not the same, a line for each."""
    return [
        f"{host} {what}: {before[host].get(what)} became {after[host].get(what)}"
        for host in before
        for what in sorted({*before[host], *after[host]})
        if before[host].get(what) != after[host].get(what)
    ]
