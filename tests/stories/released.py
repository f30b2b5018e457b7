"""Clusters of released commits are upgraded to the working tree under load."""

import copy
import json
import re
from functools import partial
from pathlib import Path

from tests.releases import RELEASES, released_tree
from tests.stories.cluster import REPOSITORY, Cluster, Failed, Groups, Log, say
from tests.stories.deployed import start_deployed
from tests.stories.layouts import EVERY_SERVICE, ONE_PROXY

_TENANT, _MAIN, _BRANCH = "a1" * 16, "b2" * 16, "c3" * 16
_PASSWORD = "not-a-secret"
_FIRST_GROUPS: Groups = {
    **{group: ONE_PROXY[group] for group in ("storage_broker", "object_store", "safekeepers")},
    "pageservers": {"two": {"pageserver_node_id": 1}},
    "computes": {"three": {"compute_tenant_id": _TENANT, "compute_timeline_id": _MAIN}},
}
_FILL = (
    "WITH made AS (INSERT INTO kept SELECT g, md5(random()::text) FROM generate_series(1, 50000) g RETURNING 1)"
    " SELECT count(*) FROM made"
)
_DIGEST = "SELECT count(*), md5(string_agg(n || body, '' ORDER BY n, body)) FROM kept"


def from_0_1_0() -> None:
    """Without a control plane, a mesh or tokens: the inventory lists tenants and computes. It goes through 0.7.0."""
    with Cluster("from-0-1-0", copy.deepcopy(_FIRST_GROUPS)) as cluster:
        timelines = [{"id": _MAIN, "pg_version": 15}]
        cluster.variables = {
            name: value for name, value in cluster.variables.items() if re.search("storage|_cache|firewall", name)
        } | {
            "neon_tenants": [{"id": _TENANT, "pageserver": "two", "timelines": timelines}],
            "compute_roles": [{"name": "app", "password": _PASSWORD}],
            "compute_databases": [{"name": "app", "owner": "app"}],
            "compute_mode": "Primary",
            "firewall_ssh_port": 22,
        }
        _deploy(cluster, "0.1.0")
        cluster.connection.write_text(_compute_uri(cluster, "three"))
        _fill(cluster, cluster.connection)
        timelines.append({"id": _BRANCH, "ancestor_timeline_id": _MAIN})
        cluster.groups["computes"]["one"] = {"compute_tenant_id": _TENANT, "compute_timeline_id": _BRANCH}
        cluster.play("site.yml")
        branch = cluster.home / "branch"
        branch.write_text(_compute_uri(cluster, "one"))
        with cluster.clients() as log:
            running = cluster.processes()
            _expect_refusal(cluster, "still runs release 0.1.0", "Deploy release 0.7.0")
            if cluster.processes() != running:
                raise Failed("the refused run has restarted a service")
            cluster.clone = released_tree(RELEASES["0.7.0"])
            cluster.play("site.yml")
            _expect_refusal(cluster, "mesh_network is not set", "cluster_token_secret is not set")
            cluster.variables |= {"mesh_network": "", "cluster_tokens": False}
            if "compute_mode is deprecated" not in " ".join(_upgrade(cluster, branch, log).split()):
                raise Failed("the upgrade did not warn that compute_mode is deprecated")
            if "reject\n" not in cluster.lab("exec", "one", "--", "nft", "list", "table", "inet", "neon"):
                raise Failed("the upgrade has opened the host's other ports")
            _expect_status(cluster, 200)
            cluster.variables |= {"cluster_token_secret": "5" * 64, "cluster_tokens": True}
            cluster.play("site.yml")
            _expect_status(cluster, 401)
            del cluster.variables["cluster_token_secret"]
            cluster.play("site.yml", fails_with="Nothing was changed")
            log.goes_on()
        log.judge(cluster)


def from_release(version: str) -> None:
    with Cluster(f"from-{version.replace('.', '-')}", EVERY_SERVICE) as cluster:
        cluster.clone = released_tree(RELEASES[version])
        start_deployed(cluster)
        _upgrade_projects(cluster)


def _expect_refusal(cluster: Cluster, *refusals: str) -> None:
    cluster.clone = REPOSITORY
    said = " ".join(cluster.play("site.yml", fails_with="Nothing was changed").split())
    if missing := [refusal for refusal in refusals if refusal not in said]:
        raise Failed(f"preflight did not say {missing}")


def _upgrade_projects(cluster: Cluster) -> None:
    _fill(cluster, cluster.connection)
    cluster.variables["neon_projects"][0]["branches"].append({"name": "filled", "endpoint": {"suspend_after_s": 60}})
    cluster.play("site.yml", "--tags", "projects")
    branch = cluster.home / "branch"
    branch.write_text(_branch_uri(cluster, "filled"))
    with cluster.clients() as log:
        _upgrade(cluster, branch, log)
    log.judge(cluster)


def _deploy(cluster: Cluster, version: str) -> None:
    cluster.clone = released_tree(RELEASES[version])
    cluster.make_hosts("one", "two", "three")
    cluster.play("site.yml")


def _fill(cluster: Cluster, connection: Path) -> None:
    cluster.ask("CREATE TABLE IF NOT EXISTS kept (n int, body text)", connection)
    cluster.ask(_FILL, connection)


def _upgrade(cluster: Cluster, branch: Path, log: Log) -> str:
    """Compare main and a branch that has diverged before and after. Returns what the playbook said."""
    _fill(cluster, branch)
    before = [cluster.ask(_DIGEST, connection)[0] for connection in (cluster.connection, branch)]
    if [count for count, _ in before] != [50000, 100000]:
        raise Failed(f"main and its branch have {before}")
    log.goes_on()
    cluster.clone = REPOSITORY
    said = cluster.play("site.yml")
    log.goes_on()
    if (after := [cluster.ask(_DIGEST, connection)[0] for connection in (cluster.connection, branch)]) != before:
        raise Failed(f"main and its branch had {before}, and have {after}")
    say("main and its branch are unchanged")
    if re.search(r"changed=[1-9]", cluster.play("site.yml")):
        raise Failed("a second run has changed something")
    return said


def _compute_uri(cluster: Cluster, host: str) -> str:
    return f"postgresql://app:{_PASSWORD}@{cluster.address(host)}:55433/app"


def _branch_uri(cluster: Cluster, name: str) -> str:
    """Main's connection string with the host of another branch's endpoint."""
    script = (
        "import json, subprocess, sys, urllib.request\n"
        "address = json.loads(subprocess.check_output('ip -json address show neon'.split()))[0]['addr_info'][0]['local']\n"
        "headers = {'Authorization': 'Bearer ' + open('/etc/neon/ansible-api.key').read().strip()}\n"
        "request = urllib.request.Request(f'http://{address}:1234/api/v2{sys.argv[1]}', headers=headers)\n"
        "print(urllib.request.urlopen(request).read().decode())"
    )

    def get(path: str) -> list[dict[str, str]]:
        return json.loads(cluster.lab("exec", "one", "--", "python3", "-c", script, path))[path.rpartition("/")[2]]

    branches = f"/projects/{get('/projects')[0]['id']}/branches"
    branch = next(branch["id"] for branch in get(branches) if branch["name"] == name)
    return re.sub(r"@[^:/]+", f"@{get(f'{branches}/{branch}/endpoints')[0]['host']}", cluster.connection.read_text())


def _expect_status(cluster: Cluster, status: int) -> None:
    """Wait until a request without a token gets this status: services notice new keys within a minute."""
    script = (
        "import http.client, time\n"
        "while True:\n"
        "    (session := http.client.HTTPConnection('127.0.0.1', 9898)).request('GET', '/v1/tenant')\n"
        f"    if session.getresponse().status == {status}: break\n"
        "    time.sleep(1)"
    )
    cluster.lab("exec", "two", "--", "python3", "-c", script, patience_s=120)


PARTS = {
    "from-0.1.0": from_0_1_0,
    "from-0.6.0": partial(from_release, "0.6.0"),
    "from-0.7.0": partial(from_release, "0.7.0"),
}
