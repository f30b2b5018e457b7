#!/usr/bin/python
"""Unpack artifacts on a host, each whole or not at all."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_releases import is_used
from ..module_utils.neon_turns import wait_for_turn

DOCUMENTATION = r"""
module: neon_install
short_description: Unpack artifacts of the control node on a host
description:
  - An artifact is a gzipped tar whose last member is C(.complete); a directory without it is unpacked again.
  - Deletes older artifacts of the same kind, except the previous one and those still in use.
  - The action plugin of the same name first asks which are missing and sends only those.
options:
  artifacts:
    description:
      - The artifacts, each with C(dest), the directory it becomes; C(archive), its file on the control node; and C(link), a
        symbolic link to point at it when it is there.
    type: list
    elements: dict
    required: true
  sent:
    description: Where archives were put on the host, by C(dest). Set by the action plugin.
    type: dict
    default: {}
"""

EXAMPLES = r"""
- name: Install a release
  neon_services.cluster.neon_install:
    artifacts: [{dest: /opt/neon/release-0123456789ab, archive: /var/cache/neon/release-0123456789ab.tar.gz}]
"""

RETURN = r"""
installed:
  description: The directories that the module has unpacked.
  type: list
  returned: success
missing:
  description: The directories that the host lacks.
  type: list
  returned: success
removed:
  description: The directories of old artifacts that the module has deleted.
  type: list
  returned: success
"""

ARGUMENTS = {
    "artifacts": {
        "type": "list",
        "elements": "dict",
        "required": True,
        "options": {
            "dest": {"type": "path", "required": True},
            "archive": {"type": "str", "required": True},
            "link": {"type": "path"},
        },
    },
    "sent": {"type": "dict", "default": {}},
}


#: Where a process shows what it runs with.


def is_whole(dest: Path) -> bool:
    """Return whether the artifact was unpacked to its end."""
    return (dest / ".complete").exists()


def unpack(archive: str, dest: Path) -> None:
    """Make ``dest`` from the archive, in place: a virtual environment works at one path only."""
    os.umask(0o022)  # the services run as other users
    if dest.exists():
        shutil.rmtree(dest)
    dest.mkdir(parents=True)
    dest.parent.chmod(0o755)
    # Python's tarfile takes twice as long. The mark comes below, after the bytecode.
    subprocess.run(["tar", "-xzf", archive, "-C", dest, "--anchored", "--exclude=.complete"], capture_output=True, check=True)
    missing_bytecode = next(dest.rglob("*.py"), None) and not next(dest.rglob("*.pyc"), None)
    if missing_bytecode:  # the control node has another Python than this host
        import compileall

        compileall.compile_dir(str(dest), quiet=2, workers=1)
    os.sync()  # or a power cut could leave the mark beside empty files
    Path(dest, ".complete").touch()
    os.sync()


def superfluous(current: Path) -> list[Path]:
    """Return the older artifacts of the same kind that are not needed, not even for a rollback by one release."""
    kind = current.name.partition("-")[0]
    others = [path for path in current.parent.glob(f"{kind}-*") if path != current]
    others.sort(key=lambda path: path.stat().st_mtime, reverse=True)
    return [path for path in others[1:] if not is_used(path)]


def points_at(link: Path, dest: Path) -> bool:
    return link.is_symlink() and link.readlink() == dest


def point(link: Path, dest: Path) -> None:
    """Make the link point at ``dest``, with no moment in which it is absent."""
    link.parent.mkdir(parents=True, exist_ok=True)
    staged = link.with_name(f"{link.name}.new")
    staged.unlink(missing_ok=True)
    staged.symlink_to(dest)
    staged.rename(link)


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    done, missing = [], []
    if not module.check_mode:
        wait_for_turn("install")
    for artifact in module.params["artifacts"]:
        dest, link = Path(artifact["dest"]), artifact["link"] and Path(artifact["link"])
        whole = is_whole(dest)
        if not whole and artifact["dest"] not in module.params["sent"]:
            missing.append(artifact["dest"])
            continue
        if whole and not (link and not points_at(link, dest)):
            continue
        done.append(artifact["dest"])
        if module.check_mode:
            continue
        try:
            if not whole:
                unpack(module.params["sent"][artifact["dest"]], dest)
            if link:
                point(link, dest)
        except (OSError, subprocess.CalledProcessError) as error:
            cause = error if isinstance(error, OSError) else error.stderr.decode(errors="replace")[-1000:]
            module.fail_json(msg=f"cannot unpack {artifact['archive']} to {dest}: {cause}", python=sys.executable)
    current = [Path(artifact["dest"]) for artifact in module.params["artifacts"] if not artifact["link"]]
    old = [] if missing else [path for dest in current for path in superfluous(dest)]
    for path in [] if module.check_mode else old:
        shutil.rmtree(path)
    module.exit_json(changed=bool(done or old), installed=done, missing=missing, removed=[str(path) for path in old])


if __name__ == "__main__":
    main()
