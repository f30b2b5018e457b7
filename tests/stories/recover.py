"""All hosts are cut off under load, and new ones, with other names, have all up to the LSNs that are printed. Then the old
hosts come back, with WAL that the bucket does not have, and must not go on.

The object store stands for a provider's: whoever has the keys reaches it, and it is there before the cluster.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

from neon_services.ground.lsn import WAL_SEGMENT_SIZE, parse_lsn
from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.stories.cluster import Cluster, Failed, Groups, Log, say
from tests.stories.layouts import two_proxies

NAME = "recover"
_KEPT = re.compile(r"shop/(\w+): kept up to LSN (\S+), with the last commit at ([^;]+); (?:lost up to LSN (\S+))?")
_IN_BUCKET = """
import asyncio, sys
from neon_services.control_plane.reconcile.commit_watermarks import read_notes
from neon_services.ground.remote_storage import RemoteStorageError, S3Storage
storage = S3Storage(bucket="neon", region="us-east-1", endpoint=sys.argv[1])
try:
    print(*{}, sep="\\n")
except RemoteStorageError as error:
    sys.exit(str(error))
"""


def groups(*hosts: str) -> Groups:
    """The same cluster, whatever its hosts are called."""
    store = {"object_store_listen_address": "0.0.0.0", "firewall_enabled": False}
    return two_proxies(*hosts) | {"object_store": {"store": store}}


def run() -> None:
    old, new = ("one", "two", "three"), ("oak", "ash", "elm")
    with Cluster(NAME, groups(*old)) as cluster:
        cluster.make_hosts("store", *old)
        store = next(host["address"] for host in json.loads(cluster.lab("list", "--json")) if host["name"] == "store")
        cluster.variables["remote_storage_endpoint"] = f"http://{store}:8333"
        cluster.play_once("site.yml", "--limit", "store")
        cluster.play("site.yml")
        uri = cluster.connection.read_text()
        former = cluster.home / "former"
        former.write_text(uri)
        with cluster.clients() as log:
            log.goes_on()
            cluster.groups = groups(*new)
            cluster.use_floating_address(251)  # as the manual says, because the old hosts will return with theirs
            cluster.make_hosts(*new)
            cluster.play("playbooks/recover.yml", fails_with="still respond")
            write_segments(log, 2)
            say("no running safekeeper reaches the bucket, which gets only the control plane's commit positions")
            cluster.lab("exec", old[0], "--", "systemctl", "stop", "safekeeper@1")
            for host in old[1:]:
                cluster.lab("exec", host, "--", "ip", "route", "add", "prohibit", store)
            write_segments(log, 2)
            written = end_of(log)
            wait_until(lambda: noted_lsn(cluster) >= written, "the control plane to record the commit position")
            say("the object store is gone for a while, and then every other host is cut off")
            cluster.lab("exec", "store", "--", "systemctl", "stop", "object_store")
            for host in old[1:]:
                cluster.lab("exec", host, "--", "ip", "route", "delete", "prohibit", store)
            cluster.lab("exec", old[0], "--", "systemctl", "start", "safekeeper@1")
            write_segments(log, 1)
            with log.outage():
                cluster.lab("cut", *old)
                cluster.lab("exec", "store", "--", "systemctl", "start", "object_store")
                wait_until(lambda: store_answers(cluster), "the object store to answer")
        cluster.play("playbooks/recover.yml", "-e", "remote_storage_prefix=elsewhere", fails_with="data are not there")
        cluster.play(
            "playbooks/recover.yml", "-e", f"control_plane_password_key={'1' * 64}", fails_with="encrypted with another"
        )
        cluster.play("playbooks/recover.yml", fails_with="Set cluster_epoch: 2 in the inventory")
        cluster.variables["cluster_epoch"] = 2
        cluster.play_once("playbooks/recover.yml", kill_at="TASK [nodes : Restore timelines that safekeepers have lost")
        kept, lost_lsn, said = recover(cluster)
        if not kept["main"] < lost_lsn <= end_of(log):
            raise Failed(f"it has kept {kept} and lost up to {lost_lsn}, and clients had written up to {end_of(log)}")
        if cluster.connection.read_text().partition("hostaddr=")[0] != uri.partition("hostaddr=")[0]:
            raise Failed("clients would need another connection string")
        compare(cluster, log, kept["main"])
        with cluster.clients() as log:
            log.goes_on()
        come_back(cluster, old, former, end_of(log))
        if (again := recover(cluster)[2]) != said or kept.keys() != {"main", "dev"}:
            raise Failed(f"it said {said}, and then {again}")


def recover(cluster: Cluster) -> tuple[dict[str, int], int, list[tuple[str, ...]]]:
    """Up to where each branch is kept and up to where main is lost, as the playbook says; and its words."""
    said = _KEPT.findall(" ".join(cluster.operate(documented("ansible-playbook neon_services.cluster.recover -i")).split()))
    say(str(said))
    lost = {branch: parse_lsn(lsn or "0/0") for branch, _, _, lsn in said}
    return {branch: parse_lsn(lsn) for branch, lsn, _, _ in said}, lost["main"], said


def come_back(cluster: Cluster, old: tuple[str, ...], former: Path, lost_lsn: int) -> None:
    """The old hosts are there again, with WAL up to ``lost_lsn``. They take no commits, and no place in the bucket."""
    ((text,),) = cluster.ask("SELECT pg_current_wal_insert_lsn()::text")
    lsn = parse_lsn(text)
    if lost_lsn // WAL_SEGMENT_SIZE <= lsn // WAL_SEGMENT_SIZE + 1:
        raise Failed("the old hosts have no segment that the new cluster has not written yet")
    say("the old hosts are connected again")
    cluster.lab("heal", *old)
    wait_until(lambda: not storing(cluster, old), "what the old hosts have of the cluster to end", 180)
    try:
        cluster.ask("INSERT INTO commits VALUES (-1) RETURNING number", former, patience_s=30)
    except subprocess.SubprocessError as error:
        say(f"a client of an old compute cannot commit: {type(error).__name__}")
    else:
        raise Failed("an old compute has taken a commit")
    if taken := [start for start in segments(cluster) if start > lsn]:
        raise Failed(f"old hosts have stored WAL from {taken} on, and the new cluster is at {lsn}")
    groups_now, cluster.groups = cluster.groups, groups(*old)
    cluster.play("site.yml", "-e", "cluster_epoch=1", fails_with="recovered on other hosts")
    cluster.groups = groups_now
    with cluster.clients() as log:
        log.goes_on()
        write_segments(log, 2)
        wait_until(lambda: any(start > lsn for start in segments(cluster)), "WAL of the new cluster to be in the bucket")


def storing(cluster: Cluster, hosts: tuple[str, ...]) -> list[str]:
    """The services on these hosts that write to the bucket."""
    return [
        name for name in cluster.processes() if name.startswith(hosts) and re.search(r" (safekeeper|pageserver|control)", name)
    ]


def store_answers(cluster: Cluster) -> bool:
    try:
        return bool(segments(cluster))
    except subprocess.CalledProcessError:
        return False


def in_bucket(cluster: Cluster, expression: str) -> str:
    """The items of a Python expression over ``storage``, one a line."""
    names = {"AWS_ACCESS_KEY_ID": "remote_storage_access_key", "AWS_SECRET_ACCESS_KEY": "remote_storage_secret_key"}
    keys = [f"{name}={cluster.variables[variable]}" for name, variable in names.items()]
    script = _IN_BUCKET.format(expression)
    return cluster.lab("run", "--", "env", *keys, sys.executable, "-c", script, cluster.variables["remote_storage_endpoint"])


def noted_lsn(cluster: Cluster) -> int:
    """The highest commit position that the control plane has recorded in the bucket."""
    lsns = in_bucket(cluster, "(note.lsn for note in asyncio.run(read_notes(storage)).latest.values())")
    return max(map(int, lsns.split()), default=0)


def segments(cluster: Cluster) -> list[int]:
    """Where the full segments of WAL begin that are in the bucket."""
    listed = in_bucket(cluster, "asyncio.run(storage.list_keys('safekeeper/'))")
    found = re.findall(r"/[0-9A-F]{8}([0-9A-F]{8})([0-9A-F]{8})$", listed, re.MULTILINE)
    return [(int(high, 16) << 32) + int(low, 16) * WAL_SEGMENT_SIZE for high, low in found]


def end_of(log: Log) -> int:
    """How far clients have written."""
    return max(parse_lsn(line["lsn"]) for line in log.read() if "lsn" in line)


def write_segments(log: Log, count: int) -> None:
    """Wait until clients have written so much that full segments are in the bucket."""
    goal = end_of(log) + count * WAL_SEGMENT_SIZE
    while end_of(log) < goal:
        log.goes_on()


def compare(cluster: Cluster, log: Log, kept_lsn: int) -> None:
    """Everything that was committed before ``kept_lsn`` must be there."""
    promised = {line["commit"] for line in log.read() if "lsn" in line and parse_lsn(line["lsn"]) <= kept_lsn}
    there = {number for (number,) in cluster.ask("SELECT number FROM commits")}
    say(f"{len(log.acknowledged())} commits were acknowledged, {len(promised)} are promised, {len(there)} are there")
    if not promised or promised - there:
        raise Failed(f"missing: {sorted(promised - there)[:20]}")
