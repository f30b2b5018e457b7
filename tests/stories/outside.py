"""The production inventory of init.yml with a mirror and backups, operated only by the manual's commands."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.stories.cluster import Cluster, Failed, say
from tests.stories.layouts import MORE_PACKAGES, SERVERS
from tests.stories.mirror import mirror_follows
from tests.stories.steps import Steps
from tests.stories.three_servers import Operator, create_backup_bucket, deploy, expect_production, initialized, resolve

Deployment = tuple[Cluster, Operator]
_NEW_SERVERS = ("oak", "ash", "elm")
_MIRROR_LAG_MAX_S = 30


def edit(operator: Operator, replacements: dict[str, str]) -> None:
    hosts = operator.directory / "inventory/hosts.yml"
    for old, new in replacements.items():
        if old not in hosts.read_text():
            raise Failed(f"{hosts} has no {old}")
        hosts.write_text(hosts.read_text().replace(old, new))
    operator.run("git -c user.name=operator -c user.email=operator@example.org commit --quiet --all --message=Edit")


def expect(said: str, *texts: str) -> None:
    if missing := [text for text in texts if text not in " ".join(said.split())]:
        raise Failed(f"{missing} is not in: {said[-3000:]}")


@contextmanager
def deployed_after_a_refusal() -> Iterator[Deployment]:
    def answers(cluster: Cluster) -> dict[str, str]:
        return {"for production": "yes", "IPv4 address": cluster.floating_address(), "backups go": "s3://copies/neon"}

    with initialized("outside", answers) as (cluster, operator, _):
        cluster.make_hosts("far", also=MORE_PACKAGES)
        store = f"{cluster.address('store')}:8333"
        mirror = {"hosts": {cluster.address("far"): {"bucket_mirror_local_path": "/proc/mirror"}}}
        edit(
            operator,
            {
                "bucket_mirror: {hosts: {}}": f"bucket_mirror: {json.dumps(mirror)}",
                "monitoring_alertmanagers: []": f'monitoring_alertmanagers: ["{store}"]',
                "  vars:\n": "  vars:\n    control_plane_oidc_issuer: https://127.0.0.1:9\n",
            },
        )
        site = documented("ansible-playbook neon_services.cluster.site -i inventory")
        for command in (f"{site} --check", site):
            expect(
                operator.run(command, fails_with="Nothing was changed"),
                "bucket copies does not exist",
                "/proc is not writable",
                "not with an Alertmanager's status",
                "openid-configuration does not answer",
                "cluster_tolerated_outages=alertmanager,backups,identity_provider,mirror",
            )
        for host in (*SERVERS, "far"):
            cluster.lab("exec", host, "--", "test", "!", "-e", "/etc/neon")

        create_backup_bucket(cluster)
        edit(operator, {"/proc/mirror": "/var/lib/mirror", f'["{store}"]': "[]", "https://127.0.0.1:9": "null"})
        deploy(cluster, operator)
        expect_production(cluster)
        yield cluster, operator


def go_on_during_an_outage(deployment: Deployment) -> None:
    """An address in the mesh passes preflight, so only the check at the end of the run can find that nothing listens there."""
    cluster, operator = deployment
    in_mesh = json.loads(cluster.lab("exec", SERVERS[0], "--", "ip", "-json", "address", "show", "neon"))[0]["addr_info"][0]
    outage = {"monitoring_alertmanagers: []": f'monitoring_alertmanagers: ["{in_mesh["local"]}:9093"]'}
    edit(operator, outage)
    site = documented("ansible-playbook neon_services.cluster.site -i inventory")
    tolerating = documented("ansible-playbook neon_services.cluster.site -i inventory -e cluster_tolerated_outages")
    with cluster.serving():
        operator.run(f"{site} --tags monitoring", fails_with="The cluster is deployed, but this does not work")
        expect(operator.run(f"{tolerating} --tags monitoring"), "WARNING: ", ":9093/api/v2/status does not answer")
    edit(operator, {new: old for old, new in outage.items()})


def restore_a_backup(deployment: Deployment) -> None:
    cluster, _ = deployment

    def on_first(command: str) -> str:
        said = cluster.lab("exec", SERVERS[0], "--", "sh", "-ec", f"cd /root; {command}")
        say(f"{command}\n{said}")
        return said

    backup = documented("sudo neon-admin backup shop/main --to /srv/backups", {"shop": "first"})
    on_first(documented("sudo mkdir -p /srv/backups"))
    on_first(backup)
    based_at = time.time()
    cluster.ask("CREATE TABLE restored AS SELECT 1 AS number")
    wait_until(lambda: time.time() > based_at + 1, "the base's time, which is rounded up to a second", 5)
    moment = datetime.now(UTC).isoformat()
    for number in (2, 3):  # the safekeepers learn that a commit is committed from the next one
        cluster.ask(f"INSERT INTO restored VALUES ({number})")
    on_first(backup)
    chain = on_first("dirname /srv/backups/*/*/*/restore.sh").strip()
    on_first(documented("sudo mkdir /srv/restore"))
    on_first(documented("sudo cp -r CHAIN", {"CHAIN": chain}))
    on_first(documented("sudo chown -R postgres:"))
    expect(on_first(documented("sudo -u postgres bash", {"2030-01-31T15:00:00Z": moment})), "Restored /srv/restore/data")
    on_first(documented("sudo -u postgres /usr/lib/postgresql"))
    psql = documented("sudo -u postgres psql")
    expect(on_first(psql), "neondb")
    if on_first(psql.replace(" -l", " -At neondb -c 'TABLE restored'")).split() != ["1"]:
        raise Failed("the restored server does not have the rows of that time")


def recover_from_the_mirror(deployment: Deployment) -> None:
    """The servers are gone, and the Alertmanager with them."""
    cluster, operator = deployment
    cluster.ask("CREATE TABLE kept AS SELECT 42 AS number")
    committed_at, uri = time.time(), operator.connection.read_text()

    def has_the_commit() -> bool:
        cluster.ask("UPDATE kept SET number = number")  # an idle cluster gets no new point
        points = cluster.lab("exec", "far", "--", "neon-mirror", "points").split()
        return datetime.fromisoformat(points[-1]).timestamp() > committed_at + _MIRROR_LAG_MAX_S

    wait_until(has_the_commit, "a restore point that must have the table", 180)
    cluster.make_hosts(*_NEW_SERVERS, also=MORE_PACKAGES)
    moved = {f'"{cluster.address(old)}"': f'"{cluster.address(new)}"' for old, new in zip(SERVERS, _NEW_SERVERS, strict=True)}
    cluster.lab("off", *SERVERS)
    edit(operator, moved | {"  vars:\n": "  vars:\n    cluster_epoch: 2\n    remote_storage_prefix: recovered\n"})
    edit(operator, {"monitoring_alertmanagers: []": 'monitoring_alertmanagers: ["127.0.0.1:9"]'})
    said = operator.run(documented("ansible-playbook neon_services.cluster.recover -e"))
    expect(said, "first/main: kept up to", "restore point", "alertmanager: http://127.0.0.1:9/api/v2/status does not answer")
    resolve(cluster, uri, operator, [cluster.floating_address()])
    if cluster.ask("SELECT number FROM kept") != [[42]]:
        raise Failed("the recovered cluster lacks the row")
    wait_until(lambda: mirror_follows(cluster, _NEW_SERVERS[0]), "the mirror to follow the new cluster", 180)


_STEPS = {
    "outside-outage": go_on_during_an_outage,
    "outside-restore": restore_a_backup,
    "outside-mirror": recover_from_the_mirror,
}
PARTS = {"outside": Steps(deployed_after_a_refusal, _STEPS)}
