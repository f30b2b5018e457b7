"""A first deploy, and then the growth by one host, are killed 20 times each, and end as on hosts where nobody was killed.

A kill tells something only where work is half done. So the moments are chosen among the tasks that changed something in the
runs that nobody killed, and come in their order: each run must get over what the one before has left, and is killed in work
that is new. Clients commit while the cluster grows.
"""

import os
import re
from collections import Counter
from unittest.mock import patch

from tests.stories.cluster import Cluster, Failed, Groups
from tests.stories.interruptions import GROUPS, judge, look

NAME = "deploy"
_SMALL: Groups = {group: {host: own for host, own in hosts.items() if host != "four"} for group, hosts in GROUPS.items()}


# Where skipped tasks are hidden, a task's banner comes with its first result: too late to kill it.
@patch.dict(os.environ, ANSIBLE_DISPLAY_SKIPPED_HOSTS="true")
def run() -> None:
    with Cluster(NAME, _SMALL) as cluster:
        cluster.make_hosts("one", "two", "three")
        deployment, deployed = cluster.play_once("site.yml"), look(cluster)
        grow(cluster)
        growth, grown = cluster.play_once("site.yml"), look(cluster)
    with Cluster(NAME, _SMALL, kills=20) as cluster:
        cluster.make_hosts("one", "two", "three")
        repeat_with_kills(cluster, deployment)
        faults = judge(cluster, deployed, [])
        with cluster.clients() as log:
            log.goes_on()
            grow(cluster)
            repeat_with_kills(cluster, growth)
            log.goes_on()
        faults += judge(cluster, grown, [])
        log.judge(cluster)
        if faults:
            raise Failed(f"{len(faults)} things are not as after runs that nobody killed")


def grow(cluster: Cluster) -> None:
    cluster.make_hosts("four")
    cluster.groups = GROUPS


def repeat_with_kills(cluster: Cluster, output: str) -> None:
    """Do what the run with this output did."""
    tasks = changing_tasks(output)
    for index in sorted(cluster.chance.sample(range(len(tasks)), min(cluster.kills, len(tasks)))):
        banner, occurrence = tasks[index]
        cluster.play_once("site.yml", kill_at=banner, line=occurrence, late_s=cluster.chance.uniform(0.2, 2))
    cluster.play_once("site.yml")


def changing_tasks(output: str) -> list[tuple[str, int]]:
    """The banner of each task that changed something, and which occurrence of that banner it is."""
    seen: Counter[str] = Counter()
    found = []
    for banner, results in re.findall(r"^(TASK \[[^\n]*\])(.*?)(?=^TASK \[|\Z)", output, re.MULTILINE | re.DOTALL):
        seen[banner] += 1
        if "\nchanged: [" in results:
            found.append((banner, seen[banner]))
    return found
