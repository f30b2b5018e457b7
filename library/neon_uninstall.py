#!/usr/bin/python
"""Take services of the cluster off a machine."""

from __future__ import annotations

import contextlib
import os
import re
import select
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_turns import wait_for_turn

DOCUMENTATION = r"""
module: neon_uninstall
short_description: Uninstall services of the cluster from a machine
description:
  - Stops services that M(neon_service) has made, and removes their units. Clients stop before the services that they use.
  - Endpoints of a compute agent shut down cleanly, which needs their safekeepers. So stop computes on all hosts first,
    with O(stop_only).
  - Removing the last service also removes programs, configuration and secrets.
  - Data stay, unless O(purge) is true. The bucket and packages of the distribution stay always.
  - In check mode it reports what is installed and what would be removed.
options:
  units:
    description: Names of units. By default all that are on the machine.
    type: list
    elements: str
  purge:
    description: Whether to also delete the data of these services permanently.
    type: bool
    default: false
  stop_only:
    description: Stop the services and remove nothing.
    type: bool
    default: false
  keep:
    description: Directories that are never deleted, even with O(purge).
    type: list
    elements: path
    default: []
  config_dir:
    description: The directory with the configuration of all services.
    type: path
    required: true
"""

EXAMPLES = r"""
- name: Stop the computes of all hosts while their safekeepers still run
  neon_services.cluster.neon_uninstall:
    config_dir: /etc/neon
    units: [compute_agent.service]
    stop_only: true

- name: Remove a pageserver and delete its data
  neon_services.cluster.neon_uninstall:
    config_dir: /etc/neon
    units: [pageserver@2.service]
    purge: true

- name: List the services and the sizes of their data
  neon_services.cluster.neon_uninstall:
    config_dir: /etc/neon
  check_mode: true
  register: installed
"""

RETURN = r"""
units:
  description: The units that were removed, or with O(stop_only) stopped.
  returned: success
  type: list
  elements: str
  sample: [pageserver@2.service]
deleted:
  description: The data directories that were deleted, with their sizes.
  returned: success
  type: list
  elements: str
  sample: [/var/lib/neon/pageserver-2 (120 MiB)]
kept:
  description: The data directories that stay, with their sizes.
  returned: success
  type: list
  elements: str
  sample: [/var/lib/neon/safekeeper-2 (48 MiB)]
killed:
  description: The units and endpoints that did not stop in time. No acknowledged commit is lost by that.
  returned: success
  type: list
  elements: str
  sample: [ep-quiet-lake-12345678]
"""

ARGUMENTS = {
    "units": {"type": "list", "elements": "str"},
    "purge": {"type": "bool", "default": False},
    "stop_only": {"type": "bool", "default": False},
    "keep": {"type": "list", "elements": "path", "default": []},
    "config_dir": {"type": "path", "required": True},
}
UNITS = Path("/etc/systemd/system")
#: Units of services that were removed and whose data stay: a later run may purge them.
REMOVED = Path("/var/lib/neon-removed")
_OURS = "Environment=NEON_STARTED_WITH="  # neon_service writes it into each unit
_OTHERS = (
    "neon-shutdown.service",
    "neon-firewall.service",
    "neon-mesh-names.service",
    "neon-mesh.service",
    "recovery_drill.timer",
    "recovery_drill.service",
    "neon-backup.timer",
    "neon-backup.service",
    "neon-backup-drill.timer",
    "neon-backup-drill.service",
    "neon-acme-fetch.timer",
    "neon-acme-fetch.service",
)  # go with the last of ours
_RENEWAL = ("neon-acme-renew.timer", "neon-acme-renew.service")  # go with the control plane, as the DNS credentials do
_MESH = Path("/etc/wireguard/neon.conf")
_MESH_RULES = ("5140", "5141")  # priorities of the rules of routing that neon_mesh makes
_BUCKETS = ("object_store.service", "bucket_mirror.service")  # their data may be the only copy of everything
_AGENT = "compute_agent.service"
_AGENT_GROUP = Path("/sys/fs/cgroup/system.slice", _AGENT)  # each endpoint has a control group in it
_ENDPOINT_STOP_S = 1500.0  # as at a shutdown: saving large unlogged tables takes long, and a stop that stalls ends by itself
#: By the beginning of their names: each needs only later ones to stop cleanly. The broker and the store come last.
_STOP_ORDER = ("proxy.", "floating_address.", "compute", "control_plane.", "pageserver@", "safekeeper@")
_NO_MAIN_CLUSTER = Path("/etc/postgresql-common/createcluster.d/neon.conf")  # the role postgres has been here
#: What the services of a machine share, besides its configuration.
_SHARED = (
    Path("/opt/neon"),
    Path("/opt/seaweedfs"),
    Path("/etc/object_store.json"),
    Path("/etc/seaweedfs"),
    Path("/usr/lib/neon"),
    Path("/usr/local/sbin/neon-admin"),
    Path("/usr/local/sbin/neon-api-key"),
    Path("/usr/local/sbin/neon-keys"),
    Path("/usr/local/sbin/neon-mirror"),
    Path("/usr/local/sbin/neon-shutdown"),
    Path("/etc/neon-firewall.nft"),
    Path("/etc/needrestart/conf.d/neon.conf"),
    _MESH,
    _MESH.with_name("neon-names.sh"),
    _NO_MAIN_CLUSTER,
    Path("/etc/systemd/system/nftables.service.d/neon.conf"),
    Path("/var/lib/neon-recovery-drill"),
    Path("/var/lib/neon-backup"),
)


def services(units: Path) -> dict[str, list[Path]]:
    """Return our units in a directory, and the directories that each writes into."""
    found = {}
    for path in sorted(units.glob("*.service")):
        lines = path.read_text().splitlines()
        if any(line.startswith(_OURS) for line in lines):
            found[path.name] = [
                Path(word.removeprefix("-"))
                for line in lines
                if line.startswith("ReadWritePaths=")
                for word in shlex.split(line.partition("=")[2])
            ]
    return found


def plan(
    found: Mapping[str, list[Path]], units: Iterable[str] | None, *, purge: bool, keep: Iterable[Path]
) -> tuple[list[str], list[Path], list[Path]]:
    """Return the units to remove, the directories to delete and those that stay."""
    if units is not None and "proxy.service" in units:  # also when the inventory no longer has its address
        units = [*units, "floating_address.service"]
    going = [name for name in found if units is None or name in units]
    used = {path for name, paths in found.items() if name not in going or name in _BUCKETS for path in paths} | set(keep)
    data = sorted({path for name in going for path in found[name]})
    # a host's further pageservers keep their caches in the directory of the first one
    hosting = {path for name, paths in found.items() if name.startswith("pageserver@") for path in paths[:1]} - set(keep)
    own = {path for path in data if path.name.startswith("node-") and path.parent in hosting}
    deleted = [
        path for path in data if purge and not any(_overlap(path, x) for x in used - ({path.parent} if path in own else set()))
    ]
    return going, deleted, [path for path in data if path not in deleted]


def _overlap(one: Path, other: Path) -> bool:
    """Return whether one path is or contains the other. Services write into directories inside the bucket's."""
    return one.is_relative_to(other) or other.is_relative_to(one)


def outermost(paths: list[Path]) -> list[Path]:
    """Return the paths that exist and are not inside another one. A mounted disk is no part of the directory above it."""
    return [path for path in paths if path.exists() and (path.parent not in paths or path.is_mount())]


def run(*argv: str) -> None:
    """Run a program. Raises CalledProcessError with its output."""
    subprocess.run(argv, check=True, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def remove(path: Path) -> None:
    """Delete a file, or a directory with all that is in it; a place where a disk is mounted stays, empty."""
    if path.is_dir() and not path.is_symlink():
        if path.is_mount():
            for inner in path.iterdir():
                remove(inner)
        else:
            shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def size_mib(path: Path) -> int:
    """Return a directory's disk usage in MiB."""
    done = subprocess.run(["du", "--summarize", "--block-size=1M", path], text=True, stdout=subprocess.PIPE, check=False)
    return int(done.stdout.split()[0]) if done.stdout else 0


def in_stop_order(units: Iterable[str]) -> list[str]:
    def rank(unit: str) -> int:
        return next((number for number, start in enumerate(_STOP_ORDER) if unit.startswith(start)), len(_STOP_ORDER))

    return sorted(units, key=rank)


def _leaders(group: Path) -> list[int]:
    """Return pidfds of a control group's processes whose parent is outside it.

    Those are compute_ctl, which stops the others in order.
    """
    pids, found = (group / "cgroup.procs").read_text().split(), []
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended meanwhile
            if Path("/proc", pid, "stat").read_text().rpartition(")")[2].split()[1] not in pids:
                found.append(os.pidfd_open(int(pid)))
    return found


def stop_endpoints(agent_group: Path, timeout_s: float = _ENDPOINT_STOP_S) -> list[str]:
    """Shut down the endpoints, which survive the end of their agent.

    Return the names of those that did not stop in time.
    """
    groups = [path.parent for path in sorted(agent_group.glob("[!_]*/cgroup.procs"))]
    leaders = {descriptor: group.name for group in groups for descriptor in _leaders(group)}
    ended, deadline = select.poll(), time.monotonic() + timeout_s
    for descriptor in leaders:
        ended.register(descriptor, select.POLLIN)
        with contextlib.suppress(ProcessLookupError):
            signal.pidfd_send_signal(descriptor, signal.SIGTERM)
    while leaders and (left_s := deadline - time.monotonic()) > 0:
        for descriptor, _ in ended.poll(left_s * 1000):
            ended.unregister(descriptor)
            os.close(descriptor)
            del leaders[descriptor]
    return sorted(set(leaders.values()))


def show(unit: str, name: str) -> str:
    """Return one property of a systemd unit."""
    return subprocess.check_output(["systemctl", "show", "--value", f"--property={name}", unit], text=True).strip()


def is_running(unit: str) -> bool:
    return show(unit, "ActiveState") not in ("inactive", "failed")


def shut_down(unit: str) -> list[str]:
    """Stop a unit and its endpoints; those of them that had to be killed."""
    was_running = is_running(unit)
    run("systemctl", "stop", unit)
    killed = [unit] if was_running and show(unit, "Result") == "timeout" else []
    if unit == _AGENT:  # only now: a running agent would start them again
        killed += stop_endpoints(_AGENT_GROUP)
        subprocess.run(["systemctl", "kill", "--kill-whom=all", "--signal=KILL", unit], capture_output=True, check=False)
    return killed


def stop(unit: str) -> None:
    """Stop a unit permanently, with the processes that it leaves to its successor."""
    run("systemctl", "disable", "--now", unit)
    subprocess.run(["systemctl", "kill", "--kill-whom=all", "--signal=KILL", unit], capture_output=True, check=False)
    REMOVED.mkdir(mode=0o700, exist_ok=True)
    shutil.move(UNITS / unit, REMOVED / unit)


def end_renewal(config_dir: Path) -> None:
    """Remove the renewal of an ACME certificate, with the DNS provider's credentials."""
    for unit in _RENEWAL:
        if (UNITS / unit).exists():
            run("systemctl", "disable", "--now", unit)
            (UNITS / unit).unlink()
    (config_dir / "acme/settings.json").unlink(missing_ok=True)


def release_postgres() -> None:
    """Let apt install security updates of the server again."""
    held = subprocess.check_output(["apt-mark", "showhold"], text=True).split()
    if servers := [package for package in held if re.fullmatch(r"postgresql-\d+", package)]:
        run("apt-mark", "unhold", *servers)


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    for thing in () if module.check_mode else ("install", "firewall", "mesh", *(p["units"] or services(UNITS))):
        wait_for_turn(thing)
    running, removed = services(UNITS), services(REMOVED)
    going, deleted, kept = plan(removed | running, p["units"], purge=p["purge"], keep=map(Path, p["keep"]))
    stopping = in_stop_order(unit for unit in going if unit in running)
    try:
        was_running = [unit for unit in stopping if is_running(unit)]
        killed = [] if module.check_mode else [name for unit in stopping for name in shut_down(unit)]
    except (OSError, subprocess.CalledProcessError) as error:
        module.fail_json(msg=f"{error}: {getattr(error, 'stdout', None) or ''}".rstrip(": "))
    if killed:
        module.warn(f"{', '.join(killed)} did not stop in time and had to be killed. No acknowledged commit is lost")
    if p["stop_only"]:
        module.exit_json(changed=bool(was_running), units=was_running, deleted=[], kept=[], killed=killed)
    last = not running.keys() - {*going}
    shared = [path for path in (*_SHARED, Path(p["config_dir"])) if last and path.exists()]
    existing = {goes: outermost(paths) for goes, paths in ((True, deleted), (False, kept))}
    answer: dict[str, Any] = {
        "units": stopping,
        "killed": killed,
        "deleted": [f"{path} ({size_mib(path)} MiB)" for path in existing[True]],
        "kept": [f"{path} ({size_mib(path)} MiB)" for path in existing[False]],
    }
    try:
        if not module.check_mode:
            if "control_plane.service" in going:
                end_renewal(Path(p["config_dir"]))
            for unit in answer["units"]:
                stop(unit)
            if last:  # else rules that were tried by a run that was cut off would give way to older ones
                subprocess.run(["systemctl", "stop", "neon-firewall-undo.timer"], capture_output=True, check=False)
            for unit in _OTHERS if last else ():
                if (UNITS / unit).exists():
                    run("systemctl", "disable", "--now", unit)
                    (UNITS / unit).unlink()
            for priority in _MESH_RULES if _MESH in shared else ():
                run("ip", "rule", "flush", "priority", priority, "protocol", "kernel")
            if _NO_MAIN_CLUSTER in shared:
                release_postgres()
            for path in shared + existing[True]:
                remove(path)
            if p["purge"]:
                for unit in going:
                    (REMOVED / unit).unlink(missing_ok=True)
                if REMOVED.exists() and not any(REMOVED.iterdir()):
                    REMOVED.rmdir()
            if answer["units"] or shared:
                run("systemctl", "daemon-reload")
    except (OSError, subprocess.CalledProcessError) as error:
        module.fail_json(msg=f"{error}: {getattr(error, 'stdout', None) or ''}".rstrip(": "))
    module.exit_json(changed=bool(answer["units"] or shared or existing[True]), **answer)


if __name__ == "__main__":
    main()
