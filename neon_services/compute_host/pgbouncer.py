"""Finds the distribution's PgBouncer."""

import functools
import re
import shutil
import subprocess
from pathlib import Path

from neon_services.ground.errors import NeonError

POOLER_OFFSET = 2  #: the pooler's port is this much above that of its Postgres; roles/firewall has the same number
OLDEST = (1, 24)  #: 1.21 brought prepared statements, and this one KILL_CLIENT


class NoPooler(NeonError):
    """This host cannot pool connections. The text says why."""


def find_pgbouncer() -> str:
    """Return the path of a PgBouncer that is new enough. Raises NoPooler."""
    path = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
    needed = f"pooling needs PgBouncer {OLDEST[0]}.{OLDEST[1]} or later, as in Debian 13"
    if path is None:
        raise NoPooler(f"the compute host has no PgBouncer; {needed}")
    try:
        version = _version(path, Path(path).stat().st_mtime_ns)
    except (OSError, subprocess.SubprocessError) as error:
        raise NoPooler(f"the PgBouncer of the compute host does not run: {error}") from error
    if version < OLDEST:
        raise NoPooler(f"the compute host has PgBouncer {version[0]}.{version[1]}; {needed}")
    return path


@functools.cache
def _version(path: str, _changed_ns: int) -> tuple[int, int]:
    text = subprocess.run([path, "--version"], capture_output=True, text=True, check=True, timeout=10).stdout
    found = re.search(r"(\d+)\.(\d+)", text)
    return (int(found[1]), int(found[2])) if found else (0, 0)
