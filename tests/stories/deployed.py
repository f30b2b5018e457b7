"""A story that does not test the first deployment starts from a copy of deployed hosts, which the first such story makes.

Invariant: a copy's name is a hash of the inventory, the image, the playbooks and the release, so no story tests older code.
"""

import json
import shutil
from pathlib import Path

from debian_images.images import default_state
from debian_images.shell import built_once, digest, locked
from module_utils.neon_artifacts import tree_digest
from tests.harness.waiting import wait_until
from tests.stories.cluster import REPOSITORY, Cluster, say

#: Whatever else is in the top directory counts as deployed, so that a new folder cannot be forgotten.
_NOT_DEPLOYED = {"build", "docs", "molecule", "simulation", "tests"}
_DISK = "/var/lib/neon"
_SERVICES = "compute_agent.service pageserver@* safekeeper@*"
_TO_SMALL_DISK = f"""
    units=$(systemctl list-units --plain --no-legend {_SERVICES} | cut -d' ' -f1)
    systemctl stop $units
    while computes=$(ps -eo pid,unit:80 | awk '$2 == "compute_agent.service" {{ print $1 }}' | grep .); do
        kill -KILL $computes 2>/dev/null || true  # some have ended since
    done
    mv {_DISK} {_DISK}.old
    mount --mkdir -t tmpfs -o size=1500M,mode=755 tmpfs {_DISK}
    cp -a {_DISK}.old/. {_DISK}
    cp -a {_DISK}-endpoints {_DISK}/endpoints
    mount --bind {_DISK}/endpoints {_DISK}-endpoints
    systemctl start $units
"""


def content(clone: Path) -> str:
    """Changes with every file that site.yml reads or installs."""
    tops = sorted(top for top in clone.glob("[!.]*") if top.name not in _NOT_DEPLOYED and top.suffix != ".md")
    return digest(*(f"{top.name} {tree_digest(top) if top.is_dir() else top.read_bytes()!r}" for top in tops))


def start_deployed(cluster: Cluster, also: str = "") -> None:
    """In place of ``make_hosts`` and a first run of site.yml, with the cluster's groups, variables and clone."""
    inventory = json.dumps([cluster.groups, cluster.variables, cluster.suite, str(cluster.clone)]).replace(
        str(cluster.home), ""
    )
    copies = default_state() / "deployed" / digest(inventory)
    image = cluster.lab("image", *cluster.image_options(also))
    copy = copies / digest(image, content(cluster.clone), tree_digest(REPOSITORY / "lab"))
    with locked(copies.with_suffix(".lock")):
        if copy.exists():
            say(f"starting from {copy}")
            shutil.copytree(copy / "operator", cluster.home, dirs_exist_ok=True)
            cluster.lab("restore", str(copy / "lab"))
        else:
            shutil.rmtree(copies, ignore_errors=True)  # of other code, with about a gigabyte each
            with built_once(copy) as scratch:
                cluster.make_hosts(*cluster.hosts, also=also)
                cluster.play_once("site.yml")
                shutil.copytree(cluster.home, scratch / "operator")
                cluster.lab("save", str(scratch / "lab"))
            cluster.lab("on", *cluster.hosts)
    wait_until_healthy(cluster)


def wait_until_healthy(cluster: Cluster) -> None:
    def is_healthy() -> bool:
        host = next(iter(cluster.groups["control_plane"]))
        status = cluster.lab("exec", host, "--", "sh", "-c", "neon-admin status 2>&1; echo $?")
        (cluster.home / "status").write_text(status)
        return status.endswith("\n0\n")

    wait_until(is_healthy, f"a healthy cluster: see {cluster.home}/status", 180, interval=1)
    cluster.ask("SELECT 1")
    say("the cluster is healthy")


def move_to_small_disk(cluster: Cluster, host: str) -> None:
    """Put the data of the host's services on one file system that a story can fill. No copy can keep such a mount."""
    cluster.lab("exec", host, "--", "sh", "-ec", _TO_SMALL_DISK, patience_s=180)
    wait_until_healthy(cluster)
