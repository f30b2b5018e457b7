"""Where the computes of the first project's main endpoint run."""

import re

from tests.harness.waiting import wait_until
from tests.stories.cluster import Cluster
from tests.stories.layouts import SERVERS

_MODE = """
import json, pathlib, sys
for pid_file in pathlib.Path('/var/lib/neon-endpoints').glob(f'{sys.argv[1]}*/pgdata/postmaster.pid'):
    if 'ready' in pid_file.read_text():
        print(json.loads(pid_file.parents[1].with_suffix('.json').read_text())['spec']['mode'], end='')
"""


def modes(cluster: Cluster) -> dict[str, str]:
    """Return "Primary" or "Replica" for each server on which the endpoint accepts connections, and "" for the others."""
    endpoint = re.search(r"@([^.]+?)(-pooler)?\.", cluster.connection.read_text())[1]
    return {host: cluster.lab("exec", host, "--", "python3", "-c", _MODE, endpoint) for host in SERVERS}


def primary_with_standby(cluster: Cluster) -> str | None:
    """Return the host of the primary, if the endpoint has exactly one primary and one standby."""
    hosts = {mode: host for host, mode in modes(cluster).items()}
    return hosts["Primary"] if hosts.keys() == {"", "Primary", "Replica"} else None


def primary(cluster: Cluster) -> str:
    """Wait until the endpoint has its standby, and return the host of its primary."""
    return wait_until(lambda: primary_with_standby(cluster), "a primary and its standby", 300, interval=1)


def pooled(uri: str) -> str:
    """Return the connection string with the endpoint's pooled name for each host."""
    return re.sub(r"(?<=[@,])(ep-[^.]+)", r"\1-pooler", uri)
