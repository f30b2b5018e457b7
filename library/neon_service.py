#!/usr/bin/python
"""Ensure that a systemd service runs with its current unit, code and configuration."""

from __future__ import annotations

import hashlib
import json
import re
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_disks import absent, lines, repair
from ..module_utils.neon_files import put_in_place
from ..module_utils.neon_http import ApiError
from ..module_utils.neon_quorum import QuorumError, wait_for_others
from ..module_utils.neon_turns import wait_for_turn

DOCUMENTATION = r"""
module: neon_service
short_description: Ensure that a systemd service runs with its current unit, code and configuration
description:
  - Writes the unit, enables it, and starts or restarts the service when its process was started with something else.
  - If a running service does not come up with its new unit, it is rolled back to the previous unit and release.
    The module fails then, too. It does not wait for C(status_timeout_s) when the service is in a crash loop.
  - The unit carries a digest of itself and of the files that the service reads. The process has it in its environment, which is
    what is compared. So it does not matter which run changed something, and whether that run came to its end.
  - A service is reloaded instead of restarted if its process and the unit have the same C(NEON_RELOADS_WITH) in their
    environment. Its C(ExecReload) must start a new main process.
options:
  name:
    description: Name of the unit.
    type: str
    required: true
  unit:
    description: Text of the unit.
    type: str
    required: true
  reads:
    description: Files that the service reads when it starts. They must be as they should be before this module runs.
    type: list
    elements: path
    default: []
  code:
    description:
      - Directories that the unit names, each with a digest of what the service uses of it.
      - When the unit names another directory with the same digest, it is written and the service is not restarted.
    type: dict
    default: {}
  data:
    description:
      - Directory of the service's data. The service starts only with its disk, which the unit remembers.
    type: path
  forget:
    description: Files that are deleted before a service that does not run is started.
    type: list
    elements: path
    default: []
  check:
    description: A command that validates the new configuration, and fails with the reason if it is invalid. A service that
      is running is then not stopped.
    type: list
    elements: str
  wait:
    description: Whether to wait until systemd has started the service.
    type: bool
    default: true
  status_url:
    description: URL of the service's health check. If the check fails, the module fails with the end of the service's journal.
    type: str
  status:
    description: Fields that the health check's JSON response must have.
    type: dict
    default: {}
  status_timeout_s:
    description: How long to wait for the health check, in seconds.
    type: int
    default: 120
  safekeepers:
    description:
      - For a safekeeper, all safekeepers of the cluster, each with C(id), C(host) and C(http_port).
      - It is restarted only while the quorum holds without it.
    type: list
    elements: dict
    default: []
  safekeeper_id:
    description: Node ID of this safekeeper.
    type: int
  token_file:
    description: A file with the authentication token for the safekeepers.
    type: path
  patience_s:
    description: How long to wait until the quorum holds without this safekeeper, in seconds.
    type: int
    default: 60
"""

EXAMPLES = r"""
- name: Run the storage broker
  neon_services.cluster.neon_service:
    name: storage_broker.service
    unit: "{{ lookup('ansible.builtin.template', 'storage_broker.service.j2') }}"
    status_url: http://10.213.0.1:50051/status
"""

RETURN = r"""
steps:
  description: What the module has done.
  type: list
  returned: success
diff:
  description: The unit, as C(before) and C(after).
  type: dict
  returned: success
"""

ARGUMENTS = {
    "name": {"type": "str", "required": True},
    "unit": {"type": "str", "required": True},
    "reads": {"type": "list", "elements": "path", "default": []},
    "code": {"type": "dict", "default": {}},
    "data": {"type": "path"},
    "forget": {"type": "list", "elements": "path", "default": []},
    "check": {"type": "list", "elements": "str"},
    "wait": {"type": "bool", "default": True},
    "status_url": {"type": "str"},
    "status": {"type": "dict", "default": {}},
    "status_timeout_s": {"type": "int", "default": 120},
    "safekeepers": {"type": "list", "elements": "dict", "default": []},
    "safekeeper_id": {"type": "int"},
    "token_file": {"type": "path", "no_log": False},
    "patience_s": {"type": "int", "default": 60},
}
VARIABLE = "NEON_STARTED_WITH"
RELOADS = "NEON_RELOADS_WITH"
UNITS = Path("/etc/systemd/system")
CRASH_LOOP = 3  # so many automatic restarts in a row


class ServiceError(Exception):
    """The service does not run as it should; the message says why."""


@dataclass(frozen=True)
class Seen:
    """The service's current state on this host."""

    unit: str | None  # the unit's text
    enabled: bool = False
    state: str = "inactive"  # systemd's ActiveState
    started_with: str | None = None  # the digest in the environment of the main process
    needs_reload: bool = False  # systemd has not read the unit since it changed
    restarts: int = 0  # by systemd, since the last start or restart by hand
    reloads_with: str | None = None  # that variable of the main process, with its name


def version(path: Path) -> str:
    """Identify a file's version without revealing its content, because units are no secret and these files may be."""
    try:
        status = path.stat()
    except FileNotFoundError:
        return f"{path} absent"
    return f"{path} {status.st_mtime_ns} {status.st_size}"


def with_homes(unit: str) -> str:
    """Return the unit with access to its data below /home or /root. Everything else there stays hidden."""
    written = " ".join(re.findall(r"(?m)^ReadWritePaths=(.+)$", unit)).split()
    if in_homes := [path for path in written if path.startswith(("/home/", "/root/"))]:
        return unit.replace("\nProtectHome=yes\n", f"\nProtectHome=tmpfs\nBindPaths={' '.join(in_homes)}\n")
    return unit


def complete(unit: str, code: Mapping[str, str], reads: list[str]) -> tuple[str, str]:
    """Return the unit with its digest, and the digest."""
    meaning = unit
    for directory, digest in code.items():
        meaning = meaning.replace(directory, digest)
    digest = hashlib.sha256("\0".join([meaning, *reads]).encode()).hexdigest()[:16]
    head, section, rest = unit.partition("[Service]\n")
    if not section:
        raise ServiceError("the unit has no section [Service]")
    return f"{head}{section}Environment={VARIABLE}={digest}\n{rest}", digest


def plan(seen: Seen, unit: str, digest: str) -> list[str]:
    """Return the actions that are due, in order: write, reload, one of start, restart and replace, and enable."""
    written = [] if seen.unit == unit else ["write"]
    reloaded = ["reload"] if written or seen.needs_reload else []
    enabled = [] if seen.enabled else ["enable"]  # last: what has never started must not take a port at the next boot
    if seen.state not in ("active", "activating", "reloading"):
        return [*written, *reloaded, "start", *enabled]
    renewal = "replace" if seen.state == "active" and f"\nEnvironment={seen.reloads_with}\n" in unit else "restart"
    return [*written, *reloaded, *([] if seen.started_with == digest else [renewal]), *enabled]


def run(*argv: str) -> str:
    """Run a program; its output becomes the error when it fails."""
    done = subprocess.run(argv, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    if done.returncode:
        raise ServiceError(f"{' '.join(argv[:3])} failed: {done.stdout.strip()}")
    return done.stdout


def look(name: str) -> Seen:
    """Read the service's state from systemd and the kernel."""
    path = UNITS / name
    wanted = ("ActiveState", "MainPID", "NeedDaemonReload", "UnitFileState", "NRestarts")
    shown = dict(line.split("=", 1) for line in run("systemctl", "show", f"--property={','.join(wanted)}", name).splitlines())
    try:
        environment = Path("/proc", shown["MainPID"], "environ").read_bytes().decode(errors="replace").split("\0")
    except (FileNotFoundError, ProcessLookupError):  # it does not run, or no longer
        environment = []
    return Seen(
        unit=path.read_text() if path.exists() else None,
        enabled=shown["UnitFileState"] == "enabled",
        state=shown["ActiveState"],
        started_with=next((line.partition("=")[2] for line in environment if line.startswith(f"{VARIABLE}=")), None),
        needs_reload=shown["NeedDaemonReload"] == "yes",
        restarts=int(shown["NRestarts"]),
        reloads_with=next((line for line in environment if line.startswith(f"{RELOADS}=")), None),
    )


def write(name: str, unit: str) -> None:
    """Put the unit in its place when systemd understands it."""
    with tempfile.TemporaryDirectory(dir=UNITS.parent) as scratch:
        staged = Path(scratch, name)
        staged.write_text(unit)
        staged.chmod(0o644)
        run("systemd-analyze", "verify", str(staged))
        put_in_place(staged, UNITS / name)  # systemd takes an empty unit for a masked one


def carry_out(steps: list[str], name: str, unit: str, *, wait: bool, forget: list[str]) -> None:
    """Do the steps; the journal's end explains a service that does not start."""
    for step in steps:
        if step == "write":
            write(name, unit)
        elif step == "reload":
            run("systemctl", "daemon-reload")
        elif step == "enable":
            run("systemctl", "enable", name)
        else:
            for path in forget if step == "start" else ():
                Path(path).unlink(missing_ok=True)
            try:
                run("systemctl", "reload" if step == "replace" else step, *([] if wait else ["--no-block"]), name)
            except ServiceError as error:
                raise ServiceError(f"{error}\n{journal(name)}") from error


def journal(name: str) -> str:
    return "Its journal ends with:\n" + run("journalctl", "--unit", name, "--lines", "25", "--no-pager", "--output", "cat")


def wait_for_answer(url: str, expected: Mapping[str, Any], timeout_s: float, is_new: Callable[[], bool]) -> None:
    """Wait until the service answers with these values. Raises ServiceError with what it said last.

    ``is_new``: whether that is the process which shall run, and not the one before, which may answer until it has ended.
    """
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    deadline = time.monotonic() + timeout_s
    while True:
        said = "the previous process is still running"
        try:
            if is_new():
                with opener.open(url, timeout=10) as answer:
                    said = answer.read().decode()
                status = json.loads(said) if expected else {}
                if all(str(status.get(name)) == str(value) for name, value in expected.items()):
                    return
        except (OSError, ValueError) as error:
            said = str(error)
        if time.monotonic() > deadline:
            raise ServiceError(f"its health check at {url} failed: {said[:300]}")
        time.sleep(0.3)


def go_back(p: Mapping[str, Any], unit: str) -> str:
    """Run what ran before, because what should run now does not; says how that went."""
    digest = unit.partition(f"{VARIABLE}=")[2].partition("\n")[0] or None
    try:
        # after a failed replacement the old process still serves
        seen = look(p["name"])
        serves = seen.reloads_with is not None and seen.state == "active" and seen.started_with == digest
        start(["write", "reload", *([] if serves else ["restart"])], p, unit, digest)
    except ServiceError as error:
        return f"The rollback failed, the previous version does not start either: {error}"
    return "Rolled back: the previous version is running again"


def start(steps: list[str], p: Mapping[str, Any], unit: str, digest: str | None, *, can_go_back: bool = False) -> None:
    """Carry out the steps, and see that the service works. Raises ServiceError with the end of its journal.

    Only where there is a unit to go back to does a crash loop end the wait: otherwise the service may be waiting for another.
    """

    def is_new() -> bool:
        seen = look(p["name"])
        # systemd resets the count when it starts the service for us, which may be after the old process has stopped
        counts.add(seen.restarts)
        if can_go_back and (restarts := seen.restarts - min(counts)) >= CRASH_LOOP:
            raise ServiceError(f"it is in a crash loop: systemd has restarted it {restarts} times")
        return seen.started_with == digest

    counts: set[int] = set()
    carry_out(steps, p["name"], unit, wait=p["wait"], forget=p["forget"])
    if p["status_url"]:
        try:
            wait_for_answer(p["status_url"], p["status"], p["status_timeout_s"], is_new)
        except ServiceError as error:
            raise ServiceError(f"{error}\n{journal(p['name'])}") from error


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    try:
        if not module.check_mode:
            wait_for_turn(p["name"])
        unit, digest = complete(with_homes(p["unit"]), p["code"], [version(Path(path)) for path in p["reads"]])
        seen = look(p["name"])
        if absent(seen.unit):
            raise ServiceError(f"its data are on a disk that is not mounted at {absent(seen.unit)[0]}: {repair(p['name'])}")
        if p["data"]:  # after the digest: a service that runs has its disk
            unit = unit.replace("[Unit]\n", f"[Unit]\n{lines(p['data'])}", 1)
        steps = plan(seen, unit, digest)
        if not module.check_mode:
            if p["check"] and {"start", "restart", "replace"} & {*steps}:
                run(*p["check"])
            if p["safekeepers"] and "restart" in steps and seen.state == "active":  # one that cannot start is missing already
                token = Path(p["token_file"]).read_text().strip() if p["token_file"] else None
                wait_for_others(p["safekeeper_id"], p["safekeepers"], p["patience_s"], token)
            can_go_back = seen.unit is not None and "write" in steps and bool({"restart", "replace"} & {*steps})
            try:
                start(steps, p, unit, digest, can_go_back=can_go_back)
            except ServiceError as error:
                if not can_go_back:
                    raise
                raise ServiceError(f"{error}\n{go_back(p, seen.unit)}") from error
    except (ServiceError, QuorumError, ApiError, OSError) as error:
        module.fail_json(msg=f"{p['name']}: {error}")
    module.exit_json(changed=bool(steps), steps=steps, diff={"before": seen.unit or "", "after": unit})


if __name__ == "__main__":
    main()
