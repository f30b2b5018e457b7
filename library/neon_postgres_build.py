#!/usr/bin/python
"""Save the packages of a Postgres build, or switch to them in one step."""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_files import put_in_place
from ..module_utils.neon_postgres_packages import KEPT, Build

DOCUMENTATION = r"""
module: neon_postgres_build
short_description: Save or install the packages of one Postgres build
description:
  - A build is the server with all other installed packages of its source, such as the client, libpq and PL/Python.
  - If some of those are not saved, only the server and the packages that must have its exact version are switched.
options:
  major:
    description: The Postgres major.
    type: int
    required: true
  version:
    description: The package version.
    type: str
    required: true
  state:
    description:
      - C(saved) downloads what apt offers of the build, with its headers, to C(/var/cache/neon/postgres).
      - C(installed) installs the saved packages, also over newer or held ones. It never removes a package.
    type: str
    choices: [saved, installed]
    required: true
"""

EXAMPLES = r"""
- name: Save a build for a rollback
  neon_services.cluster.neon_postgres_build:
    major: 17
    version: 17.6-0+deb13u1
    state: saved
"""

RETURN = r"""
missing:
  description: The packages that are not saved, and without which this build cannot be installed.
  type: list
  elements: str
  returned: success
"""

ARGUMENTS = {
    "major": {"type": "int", "required": True},
    "version": {"type": "str", "required": True},
    "state": {"type": "str", "choices": ["saved", "installed"], "required": True},
}
_INSTALL = (
    *("apt-get", "install", "--quiet", "--yes", "--no-remove", "--no-install-recommends"),
    *("--allow-downgrades", "--allow-change-held-packages", "-o", "DPkg::Lock::Timeout=300"),
    *("-o", "Dpkg::Options::=--force-confdef", "-o", "Dpkg::Options::=--force-confold"),
)
_UNATTENDED = {"DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1"}  # the playbook decides what restarts


def save(build: Build, directory: Path) -> bool:
    """Download the build's missing packages, and return whether any was downloaded.

    A package that apt does not offer is left out, and none appears half-written.
    """
    before = build.unsaved(directory)
    for name in before:
        with tempfile.TemporaryDirectory(dir=directory, prefix=".download-") as scratch:
            argv = ["apt-get", "--quiet", "download", f"{name}={build.version}"]
            if subprocess.run(argv, cwd=scratch, capture_output=True, check=False).returncode == 0:
                for package in Path(scratch).glob("*.deb"):
                    put_in_place(package, directory / package.name)
    return build.unsaved(directory) != before


def missing(build: Build, directory: Path) -> list[str]:
    return sorted(build.pinned.intersection(build.unsaved(directory)))


def to_install(build: Build, directory: Path) -> list[Path]:
    """Return the saved packages that are not installed yet."""
    names = (
        build.installed.keys() | build.pinned if build.installed.keys().isdisjoint(build.unsaved(directory)) else build.pinned
    )
    files = (build.file(name, directory) for name in sorted(names) if build.installed.get(name) != build.version)
    return [file for file in files if file is not None]


def install(files: list[Path]) -> None:
    """Install the packages in one run of apt, which also fetches new dependencies. Raises CalledProcessError."""
    argv = [*_INSTALL, *map(str, files)]
    subprocess.run(argv, env=os.environ | _UNATTENDED, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True)


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS)
    try:
        build = Build.of(module.params["version"], module.params["major"])
        if module.params["state"] == "saved":
            module.exit_json(changed=save(build, KEPT), missing=missing(build, KEPT))
        if names := missing(build, KEPT):
            module.fail_json(msg=f"{KEPT} lacks version {build.version} of {', '.join(names)}: put the packages there")
        if files := to_install(build, KEPT):
            install(files)
    except subprocess.CalledProcessError as error:
        module.fail_json(msg=f"{' '.join(error.cmd)} failed: {error.stdout}{error.stderr or ''}")
    except OSError as error:
        module.fail_json(msg=str(error))
    module.exit_json(changed=bool(files), missing=[])


if __name__ == "__main__":
    main()
