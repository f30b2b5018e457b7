#!/usr/bin/python
"""Take services of the cluster off a machine."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.neon_turns import wait_for_turn

DOCUMENTATION = r"""
module: neon_uninstall
short_description: Take services of the cluster off a machine
description:
  - Stops services that M(neon_service) has made, and removes their units.
  - With the last one go programs, configuration and secrets.
  - Data stay, unless O(purge) is true. The bucket and packages of the distribution stay always.
  - In check mode it says what there is, and what would become of it.
options:
  units:
    description: Names of units. By default all that are on the machine.
    type: list
    elements: str
  purge:
    description: Whether the data of these services are deleted, too, for good.
    type: bool
    default: false
  keep:
    description: Directories that are never deleted, whatever is asked for.
    type: list
    elements: path
    default: []
  config_dir:
    description: The directory with the configuration of all services.
    type: path
    required: true
"""

ARGUMENTS = {
    "units": {"type": "list", "elements": "str"},
    "purge": {"type": "bool", "default": False},
    "keep": {"type": "list", "elements": "path", "default": []},
    "config_dir": {"type": "path", "required": True},
}
UNITS = Path("/etc/systemd/system")
#: Units of services that were removed and whose data stay: a later run may purge them.
REMOVED = Path("/var/lib/neon-removed")
_OURS = "Environment=NEON_STARTED_WITH="  # neon_service writes it into each unit
_OTHERS = (
    "neon-firewall.service",
    "neon-mesh.service",
    "recovery_drill.timer",
    "recovery_drill.service",
)  # go with the last of ours
_MESH = Path("/etc/wireguard/neon.conf")
_MESH_RULES = ("5140", "5141")  # priorities of the rules of routing that neon_mesh makes
_BUCKET = "object_store.service"  # its data are the only copy of everything
#: What the services of a machine share, besides its configuration.
_SHARED = (
    Path("/opt/neon"),
    Path("/opt/seaweedfs"),
    Path("/etc/object_store.json"),
    Path("/etc/seaweedfs"),
    Path("/usr/lib/neon"),
    Path("/usr/local/sbin/neon-api-key"),
    Path("/etc/neon-firewall.nft"),
    _MESH,
    Path("/etc/systemd/system/nftables.service.d/neon.conf"),
    Path("/var/lib/neon-recovery-drill"),
)


def services(units: Path) -> dict[str, list[Path]]:
    """Our units in a directory, and the directories that each writes into."""
    found = {}
    for path in sorted(units.glob("*.service")):
        lines = path.read_text().splitlines()
        if any(line.startswith(_OURS) for line in lines):
            found[path.name] = [
                Path(word)
                for line in lines
                if line.startswith("ReadWritePaths=")
                for word in shlex.split(line.partition("=")[2])
            ]
    return found


def plan(
    found: Mapping[str, list[Path]], units: Iterable[str] | None, *, purge: bool, keep: Iterable[Path]
) -> tuple[list[str], list[Path], list[Path]]:
    """The units to remove, the directories to delete and those that stay."""
    going = [name for name in found if units is None or name in units]
    used = {path for name, paths in found.items() if name not in going or name == _BUCKET for path in paths} | set(keep)
    data = sorted({path for name in going for path in found[name]})
    deleted = [path for path in data if purge and not any(_overlap(path, other) for other in used)]
    return going, deleted, [path for path in data if path not in deleted]


def _overlap(one: Path, other: Path) -> bool:
    """Whether one is the other, or in it: services write into directories inside the bucket's."""
    return one.is_relative_to(other) or other.is_relative_to(one)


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
    """What a directory takes on the disk."""
    done = subprocess.run(["du", "--summarize", "--block-size=1M", path], text=True, stdout=subprocess.PIPE, check=False)
    return int(done.stdout.split()[0]) if done.stdout else 0


def stop(unit: str) -> None:
    """Stop a unit for good, with the processes that it leaves to its successor."""
    run("systemctl", "disable", "--now", unit)
    subprocess.run(["systemctl", "kill", "--kill-whom=all", "--signal=KILL", unit], capture_output=True, check=False)
    REMOVED.mkdir(mode=0o700, exist_ok=True)
    shutil.move(UNITS / unit, REMOVED / unit)


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    for thing in () if module.check_mode else ("install", "firewall", "mesh", *(p["units"] or services(UNITS))):
        wait_for_turn(thing)
    running, removed = services(UNITS), services(REMOVED)
    going, deleted, kept = plan(removed | running, p["units"], purge=p["purge"], keep=map(Path, p["keep"]))
    last = not running.keys() - {*going}
    shared = [path for path in (*_SHARED, Path(p["config_dir"])) if last and path.exists()]
    existing = {True: [path for path in deleted if path.exists()], False: [path for path in kept if path.exists()]}
    answer: dict[str, Any] = {
        "units": [unit for unit in going if unit in running],
        "deleted": [f"{path} ({size_mib(path)} MiB)" for path in existing[True]],
        "kept": [f"{path} ({size_mib(path)} MiB)" for path in existing[False]],
    }
    try:
        if not module.check_mode:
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
