"""A running cluster gets encryption, a mirror and another root key under load. Then its site vanishes, with the bucket."""

import re

from tests.manual import documented
from tests.stories.cluster import Cluster, Failed, Groups, say
from tests.waiting import wait_until

NAME = "mirror"
_MARKER = "marker-7f3a9c"
_OLD_KEY, _NEW_KEY = "1" * 64, "2" * 64
_LAG_MAX_S = 30


def groups(first: str, second: str, third: str) -> Groups:
    return {
        **{group: {first: {}} for group in ("storage_broker", "control_plane", "proxies", "object_store")},
        "safekeepers": {host: {"safekeeper_node_id": number} for number, host in enumerate((first, second, third), 1)},
        "pageservers": {second: {"pageserver_node_id": 1}},
        "computes": {third: {}},
    }


def run() -> None:
    old, new, far = ("one", "two", "three"), ("oak", "ash", "elm"), {"bucket_mirror": {"far": {}}}
    with Cluster(NAME, groups(*old)) as cluster:
        cluster.make_hosts(*old)
        cluster.variables["remote_storage_prefix"] = "plain"
        cluster.play("site.yml")
        cluster.ask(f"CREATE TABLE secrets AS SELECT '{_MARKER}' AS text")
        cluster.make_hosts("far")
        with cluster.clients(pause_s=0.5) as log:
            log.goes_on(20)
            cluster.groups |= far
            cluster.variables |= {"remote_storage_encryption_key": _OLD_KEY, "remote_storage_prefix": "encrypted"}
            cluster.variables["bucket_mirror_local_path"] = "/var/lib/mirror"
            command = documented("ansible-playbook playbooks/encrypt.yml").replace("production", "plain")
            cluster.operate(command)
            log.goes_on(20)

            cluster.variables["remote_storage_encryption_key"] = _NEW_KEY
            cluster.play_once("playbooks/rotate_root_key.yml", kill_at="TASK [Remove the old root key")
            rotated = cluster.operate(documented("ansible-playbook playbooks/rotate_root_key.yml"))
            if _OLD_KEY in rotated or _NEW_KEY in rotated:
                raise Failed("the playbook shows a root key")
            log.goes_on(20)
            log.judge(cluster)
            wait_until(lambda: mirror_follows(cluster, old[0]), "the mirror to follow", 120)
            say("the site and its bucket vanish")
            cluster.lab("destroy", *old)
        if found := cluster.lab("exec", "far", "--", "sh", "-c", f"grep -rl {_MARKER} /var/lib/mirror; test $? = 1"):
            raise Failed(f"the mirror has plain text: {found}")
        say(cluster.lab("exec", "far", "--", *documented("neon-mirror verify").split()).strip())

        cluster.groups = groups(*new) | far
        cluster.make_hosts(*new)
        cluster.variables["cluster_epoch"] = 2
        said = " ".join(cluster.operate(documented("ansible-playbook playbooks/recover.yml -e")).split())
        for wanted in (r"restore point \d+ of \S+ 1 projects, 2 branches", r"shop/main: kept up to [^\"]*"):
            if not (line := re.search(wanted, said)):
                raise Failed(f"the report lacks {wanted}")
            say(line[0])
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
    """After a recovery onto hosts with other names, the status also reports the old compute host as down."""
    status = cluster.lab("exec", host, "--", "sh", "-c", "neon-admin status || test $? = 3")
    return "The mirror is" in status and "The bucket is encrypted" in status and not re.search("problem: .*mirror", status)
