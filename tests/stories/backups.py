"""Scheduled backups on one host: to a directory with encryption, then to a bucket, with their drill, status and alerts."""

import json
import subprocess

from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.stories.alerts import HURRY, Night
from tests.stories.cluster import Cluster, Failed

NAME = "backups"
_HOST = "watch"
_GROUPS = {
    **{
        group: {_HOST: {}} for group in ("storage_broker", "control_plane", "proxies", "object_store", "computes", "monitoring")
    },
    "safekeepers": {
        name: {"safekeeper_node_id": number, "safekeeper_pg_port": 5453 + number, "safekeeper_http_port": 7675 + number}
        for number, name in enumerate((_HOST, "second", "third"), 1)
    },
    "pageservers": {_HOST: {"pageserver_node_id": 1}},
}
# At the lowest priority a drill may get no CPU time on a shared machine.
_IMPATIENT = "sed -i '/^Nice=/d; /^IOSched/d' /etc/systemd/system/neon-backup-drill.service && systemctl daemon-reload"


def run() -> None:
    with Cluster(NAME, _GROUPS) as cluster:
        variables = cluster.variables
        key = subprocess.run(["age-keygen"], capture_output=True, text=True, check=True).stdout
        variables |= {"neon_machine": _HOST, "mesh_network": "", "monitoring_scrape_interval_s": 3}
        variables |= {"backup_branches": ["shop/main"], "backup_target": "/srv/backups", "backup_interval": "10s"}
        variables["backup_age_recipients"] = [key.partition("public key: ")[2].split()[0]]
        cluster.make_hosts(_HOST, also="prometheus,prometheus-node-exporter,age")
        variables |= json.loads(cluster.lab("inventory"))["_meta"]["hostvars"][_HOST]  # all instances are on that host
        cluster.play_once("site.yml")
        with cluster.serving():
            back_up(cluster)


def back_up(cluster: Cluster) -> None:
    night, variables = Night(cluster), cluster.variables

    def on(command: str) -> str:
        return cluster.lab("exec", _HOST, "--", "sh", "-c", f"{command} 2>&1 || true")

    def wait_for(text: str, command: str = documented("sudo neon-admin status")) -> None:
        wait_until(lambda: text in on(command), f"{text!r} from {command}", 600)

    def drill() -> None:
        night.on(_HOST, _IMPATIENT)
        on(documented("systemctl start neon-backup-drill"))

    def play() -> str:
        return cluster.play_once("site.yml", "--tags", "backup")

    if "changed=0" not in play():
        raise Failed("a second run changed something")
    night.on(_HOST, f"{HURRY}; systemctl restart prometheus")
    wait_for("The backup of shop/main is")
    drill()
    wait_for("The drill last restored it")
    with night.causing("BackupStale", "BackupDrillFails"):
        night.on(_HOST, "systemctl stop neon-backup.timer neon-backup; rm /srv/backups/*/*/*/base/*.age")
        drill()
        night.on(_HOST, "chmod 0 /srv/backups/*; systemctl start neon-backup.timer")
    wait_for("files are missing")
    wait_for("Permission denied", documented("journalctl -u neon-backup"))

    variables |= {
        "backup_target": "s3://neon/backups",
        "backup_s3_endpoint": "{{ cluster_topology.object_store_endpoint }}",
        "backup_s3_access_key": variables["remote_storage_access_key"],
        "backup_s3_secret_key": variables["remote_storage_secret_key"],
    }
    play()
    wait_for("s3://neon/backups/", documented("journalctl -u neon-backup"))
    drill()
    night.wait(lambda firing: not firing & night.seen, "the end of both alerts")

    variables["backup_keep"] = "a while"
    cluster.play_once("site.yml", "--tags", "backup", fails_with="not a duration")
    variables["backup_branches"] = []
    play()
    if "backup" in on("{ systemctl list-timers --all; neon-admin status; ls /etc/neon; }").replace("dpkg-db-backup", ""):
        raise Failed("the schedule has not ended")
