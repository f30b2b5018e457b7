#!/usr/bin/python
"""Report a host's Postgres builds, in one remote command for any number of majors."""

from __future__ import annotations

import os
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_artifacts import PREFIX, installed_version
from ..module_utils.neon_majors import removed
from ..module_utils.neon_postgres_packages import KEPT, Build

DOCUMENTATION = r"""
module: neon_postgres_info
short_description: Report the Postgres builds of a host
description:
  - Changes nothing.
options:
  majors:
    description: The majors that the host is to have.
    type: list
    elements: int
    required: true
"""

EXAMPLES = r"""
- name: Query the builds of two majors
  neon_services.cluster.neon_postgres_info:
    majors: [15, 17]
"""

RETURN = r"""
builds:
  description: C(major) and package C(version) of each of O(majors) that is installed.
  type: list
  returned: success
removed:
  description: The other majors that the host was deployed with.
  type: list
  returned: success
cores:
  description: The number of cores that the host's processes may use.
  type: int
  returned: success
memory_bytes:
  description: The host's memory.
  type: int
  returned: success
held:
  description: The packages that apt does not upgrade.
  type: list
  returned: success
kept:
  description: The versions whose packages are saved for a rollback.
  type: list
  returned: success
probed:
  description: The files that mark libraries with which a compute has started.
  type: list
  returned: success
"""

ARGUMENTS = {"majors": {"type": "list", "elements": "int", "required": True}}


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    versions = {major: installed_version(f"postgresql-{major}") for major in module.params["majors"]}
    servers = (path.name.split("_") for path in KEPT.glob("postgresql-??_*_*.deb"))
    saved = [Build.of(version.replace("%3a", ":"), int(name[-2:])) for name, version, _ in servers]
    module.exit_json(
        builds=[{"major": major, "version": version} for major, version in versions.items() if version],
        removed=removed(versions),
        cores=len(os.sched_getaffinity(0)),
        memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        held=module.run_command(["apt-mark", "showhold"], check_rc=True)[1].split(),
        kept=[build.version for build in saved if not build.unsaved(KEPT)],
        probed=[str(path) for path in Path(PREFIX).glob("release-*/postgres/*/.probed")],
    )


if __name__ == "__main__":
    main()
