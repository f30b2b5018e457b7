#!/usr/bin/python
"""Compile the services' library, or those for one exact build of the Postgres server, on a host, and leave nothing there.

Invariant: no file of the host changes and no package is installed. What the host lacks of compiler and headers is unpacked into
a temporary directory, and only the processes of the build see it, laid over /usr: the mount is in a namespace of their own, and
ends with them.
"""

from __future__ import annotations

import base64
import re
import shutil
import tarfile
import tempfile
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_artifacts import COMPILER, NATIVE_COMPILER, ArtifactError, build_libraries, pack, run
from ..module_utils.neon_postgres_packages import KEPT

DOCUMENTATION = r"""
module: neon_libraries
short_description: Compile the C libraries on a host and leave nothing there
description:
  - Gets compiler and headers from where the host's apt gets its packages, and installs none of them.
  - The action plugin of the same name sends the sources and puts the artifact into the control node's cache.
  - Nothing on the host changes, so the module never reports a change.
options:
  sources:
    description: A tar of C(neon_native) and C(postgres_ext) on the host. Set by the action plugin.
    type: path
  archive:
    description: The artifact's file on the control node.
    type: str
    required: true
  project:
    description: The clone of this repository on the control node.
    type: str
    required: true
  postgres_major:
    description: The major version of the server. Without it, the module compiles the services' own library.
    type: int
  postgres_version:
    description: The exact version of the server's package. It need not be installed yet.
    type: str
"""

EXAMPLES = r"""
- name: Compile the libraries for one build of Postgres 17
  neon_services.cluster.neon_libraries:
    project: /srv/neon
    archive: /var/cache/neon/pg17-x86_64-0123456789ab.tar.gz
    postgres_major: 17
    postgres_version: 17.6-0+deb13u1
"""

RETURN = r"""
changed:
  description: Always false. The result is the file C(archive).
  type: bool
  returned: success
"""

ARGUMENTS = {
    "sources": {"type": "path"},
    "archive": {"type": "str", "required": True},
    "project": {"type": "str", "required": True},
    "postgres_major": {"type": "int"},
    "postgres_version": {"type": "str"},
}


def to_install(simulation: str) -> list[str]:
    """Return the packages, each with its version, that ``apt-get --simulate install`` says it would install."""
    return [
        f"{name}={version}" for name, version in re.findall(r"^Inst (\S+)(?: \[[^\]]*\])? \((\S+)", simulation, re.MULTILINE)
    ]


def fetch(into: Path, major: int | None, version: str | None) -> None:
    """Unpack below ``into`` what this host lacks to compile against that build, or without one."""
    packages, headers = into / "packages", f"postgresql-server-dev-{major}"
    packages.mkdir()
    kept = [str(package) for package in KEPT.glob(f"{headers}_{version.replace(':', '%3a')}_*.deb")] if version else []
    wanted = to_install(
        run("apt-get", "--simulate", "--no-install-recommends", "install", *(COMPILER if major else NATIVE_COMPILER))
    )
    if major and not kept:
        wanted.append(f"{headers}={version}")
    if wanted:
        run("apt-get", "--quiet", "download", *wanted, cwd=packages)
    for package in (*packages.glob("*.deb"), *kept):
        run("dpkg-deb", "--extract", package, into)
    shutil.rmtree(packages)


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, required_together=[("postgres_major", "postgres_version")])
    major, version = module.params["postgres_major"], module.params["postgres_version"]
    try:
        with tempfile.TemporaryDirectory(dir="/var/tmp", prefix="neon-libraries-") as name:
            scratch = Path(name)
            lacking = scratch / "lacking"
            lacking.mkdir()
            fetch(lacking, major, version)
            with tarfile.open(module.params["sources"]) as sources:
                sources.extractall(scratch)
            libraries = scratch / "libraries"
            libraries.mkdir()
            usr = lacking / "usr"
            build_libraries(libraries, scratch, major, over_usr=usr if usr.exists() else None)
            pack(libraries, scratch / "packed")
            content = base64.b64encode((scratch / "packed").read_bytes()).decode()
    except (ArtifactError, OSError, tarfile.TarError) as error:
        if not major:
            module.fail_json(
                msg=f"cannot compile the services' library here: {error}\n"
                f"This host's apt must offer {', '.join(NATIVE_COMPILER)}, and its kernel must support overlayfs. "
                "Or install these packages here, or on a control node with the same Debian release"
            )
        headers = f"postgresql-server-dev-{major}={version}"
        module.fail_json(
            msg=f"cannot compile the libraries for Postgres {version} here: {error}\n"
            f"This host's apt must offer {headers} and {', '.join(COMPILER)}, and its kernel must support overlayfs. A "
            f"package that archives have dropped can be put into {KEPT}, for example from snapshot.debian.org. "
            f"Or install {headers}, gcc and make on a control node with the same Debian release"
        )
    module.exit_json(changed=False, content=content)


if __name__ == "__main__":
    main()
