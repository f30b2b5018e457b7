#!/usr/bin/python
"""The host's half of neon_admin: start the command detached from the connection, and report what it has written."""

from __future__ import annotations

import contextlib
import fcntl
import json
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = r"""
module: neon_admin
short_description: Run a long neon-admin command and show its progress
description:
  - The command goes on when the playbook is interrupted. The task always reports a change.
options:
  arguments:
    description: The command and its arguments.
    type: list
    elements: str
    required: true
  stdin:
    description: A secret for the command's standard input.
    type: str
  job:
    description: Set by the action plugin. Name of the run.
    type: str
  shown:
    description: Set by the action plugin, once the command runs. Number of progress lines that it has shown.
    type: int
"""

EXAMPLES = r"""
- name: Export a branch
  neon_services.cluster.neon_admin:
    arguments: [export, shop/main, --directory=/srv/shop]
"""

RETURN = r"""
result:
  description: The command's JSON output, with C(rows), C(message) and C(problems).
  type: dict
  returned: success
"""

ARGUMENTS = {
    "arguments": {"type": "list", "elements": "str", "required": True},
    "stdin": {"type": "str", "no_log": True},
    "job": {"type": "str"},
    "shown": {"type": "int"},
}
PROGRAM = Path("/usr/local/sbin/neon-admin")
_REPORT_AFTER_S = 10


def start(job: Path, argv: list[str], stdin: str) -> None:
    job.mkdir(mode=0o700)
    with (job / "stdout").open("w") as stdout, (job / "stderr").open("w") as stderr:
        fcntl.flock(stdout, fcntl.LOCK_EX)  # the command inherits the lock, and holds it until it ends
        process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr, cwd="/", start_new_session=True)
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError), process.stdin:  # the report says why it has ended
        process.stdin.write(stdin.encode())


def _ends_soon(job: Path) -> bool:
    deadline = time.monotonic() + _REPORT_AFTER_S
    with (job / "stdout").open() as stdout:
        while time.monotonic() < deadline:
            try:
                fcntl.flock(stdout, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return True
            except BlockingIOError:
                time.sleep(0.2)
    return False


def report(job: Path, shown: int) -> dict[str, Any]:
    """Return new progress lines, and at the end the result or the failure."""
    ended = _ends_soon(job)
    lines = (job / "stderr").read_text(errors="replace").split("\n")[:-1]
    if not ended:
        return {"progress": lines[shown:]}
    output = (job / "stdout").read_text()
    shutil.rmtree(job)
    if output:
        return {"progress": lines[shown:], "result": json.loads(output), "changed": True}
    reason = lines.pop() if lines and "error: " in lines[-1] else "neon-admin ended without a result: run the playbook again"
    return {"progress": lines[shown:], "failed": True, "msg": reason.removeprefix("error: ")}


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS)
    p = module.params
    job = Path(f"/run/neon-admin-{p['job']}")
    if p["shown"] is not None:
        if not job.is_dir():
            module.fail_json(msg="the host has restarted while neon-admin ran: run the playbook again")
        module.exit_json(**report(job, p["shown"]))
    if not PROGRAM.exists():
        module.fail_json(msg=f"{PROGRAM} is not installed: run site.yml first")
    start(job, [str(PROGRAM), "--json", *p["arguments"]], p["stdin"] or "")
    module.exit_json(changed=True)


if __name__ == "__main__":
    main()
