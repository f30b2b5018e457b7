#!/usr/bin/python
"""Manage several files and directories in one task."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_files import write

DOCUMENTATION = r"""
module: neon_files
short_description: Manage several files and directories in one task
description:
  - Files are replaced whole, in the order of the list. A directory is an entry without C(content).
  - C(service) is started and enabled once the files are in place.
  - File contents are neither logged nor shown in a diff.
options:
  files:
    description: The files and directories.
    type: list
    elements: dict
    required: true
    suboptions:
      path: {description: The path. A missing parent directory is created for root., type: path, required: true}
      content: {description: The text of a file., type: str}
      owner: {description: The owner., type: str, default: root}
      fixed: {description: The reason why different existing content must not be replaced., type: str}
      mode: {description: Its mode., type: str, default: "0644 for files, 0755 for directories"}
  check:
    description:
      - A command that validates the files when one has changed. If it rejects them, the previous files are restored and the
        module fails. So a service that restarts by itself never finds an invalid configuration.
    type: list
    elements: str
    default: []
  service:
    description: A unit without a process, such as one that loads rules. A change of its files does not restart it.
    type: str
"""

EXAMPLES = r"""
- name: Write a directory and a private file
  neon_services.cluster.neon_files:
    files:
      - {path: /etc/neon}
      - {path: /etc/neon/password.key, content: "{{ control_plane_password_key }}", owner: neon, mode: "0600"}
"""

RETURN = r"""
done:
  description: What the module has changed.
  type: list
  returned: success
"""

# Until ansible-core 2.21 no option inside a list is kept out of the journal, so there the whole list is secret. From 2.22 on
# all output of a run hides whatever was secret anywhere in it, and that would be each path and owner.
_WHOLE_LIST_IS_SECRET = not hasattr(AnsibleModule, "_redact_no_log_params")
ARGUMENTS = {
    "service": {"type": "str"},
    "check": {"type": "list", "elements": "str", "default": []},
    "files": {
        "type": "list",
        "elements": "dict",
        "required": True,
        "no_log": _WHOLE_LIST_IS_SECRET,
        "options": {
            "path": {"type": "path", "required": True},
            "content": {"type": "str", "no_log": True},
            "owner": {"type": "str", "default": "root"},
            "fixed": {"type": "str"},
            "mode": {"type": "str"},
        },
    },
}


def differs(path: Path, content: str | None, owner: str, mode: int) -> bool:
    """Return whether the file or directory is not as it should be. An owner who is not there yet owns nothing."""
    try:
        status = path.stat()
        same_owner = status.st_uid == pwd.getpwnam(owner).pw_uid
    except (FileNotFoundError, KeyError):
        return True
    return not same_owner or status.st_mode & 0o7777 != mode or (content is not None and path.read_text() != content)


def have(path: Path, content: str | None, owner: str, mode: int) -> None:
    """Write a file, or without ``content`` create a directory, with this owner and mode."""
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    if content is not None:
        write(path, content, owner=owner, mode=mode)
        return
    path.mkdir(mode=0o700, exist_ok=True)
    shutil.chown(path, owner, owner)
    path.chmod(mode)


def judge(check: list[str], before: dict[Path, tuple[str, int, str, int]]) -> str | None:
    """Run the check, and return its output if it rejects the files.

    The files in ``before`` then get back their text, modification time, owner and mode.
    """
    done = subprocess.run(check, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    if not done.returncode:
        return None
    for path, (text, changed_ns, owner, mode) in before.items():
        write(path, text, owner=owner, mode=mode)
        os.utime(path, ns=(changed_ns, changed_ns))  # neon_service restarts who has read a file of another time
    return done.stdout.strip()


def runs(service: str) -> bool:
    """Return whether systemd has started the unit, as it is now, and will do so after a reboot."""
    asked = ["systemctl", "show", "--value", "--property=ActiveState,NeedDaemonReload,UnitFileState", service]
    said = subprocess.run(asked, text=True, capture_output=True, check=True).stdout
    return sorted(said.split()) == ["active", "enabled", "no"]


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    # Results hide just these.
    module.no_log_values = {file["content"] for file in module.params["files"] if file["content"]}
    os.umask(0o022)
    changed, before = [], {}
    for file in module.params["files"]:
        path, content, owner = Path(file["path"]), file["content"], file["owner"]
        mode = int(file["mode"] or ("0755" if content is None else "0644"), 8)
        wanted: tuple[Any, ...] = (path, content, owner, mode)
        try:
            if file["fixed"] and path.exists() and path.read_text() != content:
                module.fail_json(msg=f"{path} has different content and must not be replaced: {file['fixed']}")
            if differs(*wanted):
                changed.append(str(path))
                if not module.check_mode:
                    if content is not None and path.exists():
                        before[path] = (path.read_text(), path.stat().st_mtime_ns, owner, mode)
                    have(*wanted)
        except (OSError, LookupError) as error:
            module.fail_json(msg=f"{path}: {error}")
    check = module.params["check"] if changed and not module.check_mode else []
    if check and (fault := judge(check, before)):
        module.fail_json(msg=f"validation failed, rolled back {', '.join(map(str, before))}: {fault}")
    service = module.params["service"]
    if service and not runs(service):
        changed.append(service)
        for command in [] if module.check_mode else [["daemon-reload"], ["enable", "--now", service]]:
            module.run_command(["systemctl", *command], check_rc=True)
    module.exit_json(changed=bool(changed), done=changed)


if __name__ == "__main__":
    main()
