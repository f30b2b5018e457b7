"""Recovery from the mirror, after the loss of the site and after the destruction of the bucket's objects."""

import json
import re
import sys
import time
from datetime import UTC, datetime

from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.stories.cluster import Cluster, Failed, say
from tests.stories.deployed import start_deployed
from tests.stories.layouts import two_proxies

_MARKER = "marker-7f3a9c"
_OLD_KEY, _NEW_KEY = "1" * 64, "2" * 64
_LAG_MAX_S = 30
_DESTROY = """
import sys, boto3
url, access_key, secret_key = sys.argv[1:]
s3 = boto3.resource("s3", "us-east-1", endpoint_url=url, aws_access_key_id=access_key, aws_secret_access_key=secret_key)
for number, stored in enumerate(list(s3.Bucket("neon").objects.all())):
    stored.delete() if number % 2 else stored.put(Body=b"g" * stored.size)
"""


def lose_the_site() -> None:
    """A running cluster gets encryption, a mirror and another root key under load. Then it vanishes, with its bucket."""
    old, new, far = ("one", "two", "three"), ("oak", "ash", "elm"), {"bucket_mirror": {"far": {}}}
    with Cluster("mirror-site", two_proxies(*old)) as cluster:
        cluster.variables["remote_storage_prefix"] = "plain"
        start_deployed(cluster)
        cluster.ask(f"CREATE TABLE secrets AS SELECT '{_MARKER}' AS text")
        cluster.make_hosts("far")
        with cluster.clients(pause_s=0.5) as log:
            log.goes_on(20)
            cluster.groups |= far
            cluster.variables |= {"remote_storage_encryption_key": _OLD_KEY, "remote_storage_prefix": "encrypted"}
            cluster.variables["bucket_mirror_local_path"] = "/var/lib/mirror"
            command = documented("ansible-playbook neon_services.cluster.encrypt").replace("production", "plain")
            cluster.operate(command)
            log.goes_on(20)

            cluster.variables["remote_storage_encryption_key"] = _NEW_KEY
            cluster.play_once("playbooks/rotate_root_key.yml", kill_at="TASK [Remove the old root key")
            rotated = cluster.operate(documented("ansible-playbook neon_services.cluster.rotate_root_key"))
            if _OLD_KEY in rotated or _NEW_KEY in rotated:
                raise Failed("the playbook shows a root key")
            log.goes_on(20)
            log.judge(cluster)
            wait_until(lambda: mirror_follows(cluster, old[0]), "the mirror to follow", 120)
            say("the site and its bucket vanish")
            with log.outage():
                cluster.lab("destroy", *old)
        if found := cluster.lab("exec", "far", "--", "sh", "-c", f"grep -rl {_MARKER} /var/lib/mirror; test $? = 1"):
            raise Failed(f"the mirror has plain text: {found}")
        say(cluster.lab("exec", "far", "--", *documented("sudo neon-admin mirror verify").split()[1:]).strip())  # as root

        cluster.groups = two_proxies(*new) | far
        cluster.make_hosts(*new)
        cluster.variables["cluster_epoch"] = 2
        check_report(cluster.operate(documented("ansible-playbook neon_services.cluster.recover -e")))
        there = {number for (number,) in cluster.ask("SELECT number FROM commits")}
        commits = [line for line in log.read() if "commit" in line]
        lost_s = commits[-1]["at"] - min(
            (line["at"] for line in commits if line["commit"] not in there), default=commits[-1]["at"]
        )
        say(f"the commits of the last {lost_s:.1f} s are lost")
        if lost_s > _LAG_MAX_S or cluster.ask("SELECT text FROM secrets") != [[_MARKER]]:
            raise Failed("more is lost than the mirror may lag")
        wait_until(lambda: mirror_follows(cluster, new[0]), "the mirror to follow the new cluster", 120)


def mirror_follows(cluster: Cluster, host: str) -> bool:
    said = status(cluster, host)
    return all(text in said for text in ("Healthy.", "The mirror is", "The bucket is encrypted"))


def status(cluster: Cluster, host: str) -> str:
    return cluster.lab("exec", host, "--", "sh", "-c", "neon-admin status 2>&1 || test $? = 3")


def deploy_on(cluster: Cluster, host: str) -> None:
    """All services on one new host, which gets the root key from a command."""
    cluster.make_hosts(host)
    machine = json.loads(cluster.lab("inventory"))["_meta"]["hostvars"][host] | {"neon_machine": host}
    cluster.groups |= {group: {host: machine} for group in ("storage_broker", "control_plane", "proxies", "computes")}
    cluster.groups["pageservers"] = {host: {"pageserver_node_id": 1}}
    cluster.groups["safekeepers"] = {
        f"{host}-{n}": machine | {"safekeeper_node_id": n, "safekeeper_pg_port": 5453 + n, "safekeeper_http_port": 7675 + n}
        for n in (1, 2, 3)
    }
    for name in (host, "far"):
        cluster.lab("exec", name, "--", "sh", "-c", f"echo {_OLD_KEY} > /etc/root-key")


def destroy_the_objects() -> None:
    """The mirror is in a bucket. Every object of the running cluster is deleted or overwritten, and the mirror goes on."""
    keys = {"access_key": "OFTHEMIRROR", "secret_key": "another-test-value"}
    stores = {"store": {}, "far-store": {f"remote_storage_{name}": key for name, key in keys.items()}}
    with Cluster("mirror-wipe", {"object_store": stores}) as cluster:
        variables = cluster.variables
        cluster.make_hosts(*stores, "far")
        variables |= {"mesh_network": "", "object_store_listen_address": "0.0.0.0"}
        cluster.play_once("molecule/object_store/converge.yml")  # they stand for two providers' S3
        url, far_url = (f"http://{cluster.address(store)}:8333" for store in stores)
        variables |= {"remote_storage_endpoint": url, "remote_storage_prefix": "first", "bucket_mirror_endpoint": far_url}
        variables |= {f"bucket_mirror_{name}": key for name, key in keys.items()}
        variables |= {"bucket_mirror_bucket": "mirror", "remote_storage_encryption_key_command": "/bin/cat /etc/root-key"}
        cluster.groups = {"bucket_mirror": {"far": {}}}
        deploy_on(cluster, "one")
        cluster.play("site.yml")
        cluster.ask(f"CREATE TABLE secrets AS SELECT '{_MARKER}' AS text")
        committed_at = time.time()

        def newest_point() -> float:
            return datetime.fromisoformat(cluster.lab("exec", "far", "--", "neon-mirror", "points").split()[-1]).timestamp()

        with cluster.clients(pause_s=0.5) as log:
            wait_until(lambda: newest_point() > committed_at + _LAG_MAX_S, "a point that must have the table", 120)
            good_at = datetime.now(UTC).isoformat()
            wait_until(lambda: mirror_follows(cluster, "one"), "a healthy cluster", 120)
            with log.outage():
                cluster.lab(
                    "run", "--", sys.executable, "-c", _DESTROY, url, *(variables[f"remote_storage_{key}"] for key in keys)
                )
                wait_until(lambda: "Not healthy" in status(cluster, "one"), "the status to show the damage", 360)
                say(status(cluster, "one"))
        cluster.lab("destroy", "one")

        deploy_on(cluster, "oak")
        variables |= {"cluster_epoch": 2, "remote_storage_prefix": "second"}
        said = cluster.operate(documented("ansible-playbook neon_services.cluster.recover -e").replace("latest", good_at))
        check_report(said)
        if cluster.ask("SELECT text FROM secrets") != [[_MARKER]]:
            raise Failed("the recovered cluster lacks the row")
        wait_until(lambda: mirror_follows(cluster, "oak"), "the mirror to follow the new cluster", 120)


def check_report(said: str) -> None:
    for wanted in (r"restore point \d+ of \S+ 1 projects, 2 branches", r"shop/main: kept up to [^\"]*"):
        if not (line := re.search(wanted, " ".join(said.split()))):
            raise Failed(f"the report lacks {wanted}")
        say(line[0])


PARTS = {"mirror-site": lose_the_site, "mirror-wipe": destroy_the_objects}
