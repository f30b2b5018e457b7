"""A first deploy, and then the growth by one host, are killed five times each, and end as without the kills.

A kill tells something only where work is half done. So the moments are chosen among the tasks that changed something in the
runs that nobody killed, and come in their order: each run must get over what the one before has left, and is killed in work
that is new. Clients commit while the cluster grows. NEON_SEED chooses other moments, and KILLS more of them.
"""

import os
import re
from collections import Counter
from unittest.mock import patch

from tests.stories.cluster import Cluster, Groups
from tests.stories.interruptions import GROUPS, expect_none, judge, look

_SMALL: Groups = {group: {host: own for host, own in hosts.items() if host != "four"} for group, hosts in GROUPS.items()}
NAME = "interrupted-deploy"
# Where skipped tasks are hidden, a task's banner comes with its first result: too late to kill it.
_showing_all_tasks = patch.dict(os.environ, ANSIBLE_DISPLAY_SKIPPED_HOSTS="true")


@_showing_all_tasks
def run() -> None:
    with Cluster("deploy", _SMALL) as reference:
        reference.make_hosts("one", "two", "three")
        deployment, deployed = reference.play_once("site.yml"), look(reference)
        grow(reference)
        growth, grown = reference.play_once("site.yml"), look(reference)
    with Cluster("deploy", _SMALL, kills=5) as cluster:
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
        expect_none(faults)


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
