"""The data directory of ``neon-local``, and what its services must be able to reach."""

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from neon_services.ground.errors import ConfigError
from neon_services.local.processes import AS_USER, LIBRARIES, REPOSITORY, SCRIPTS, USER, give_to_services

_SOCKET_PATH_MAX = 107


def _services_may(mode: str, path: Path) -> bool:
    return subprocess.run(["test", mode, path], cwd="/", **AS_USER).returncode == 0


def prepare_directory(data: Path) -> None:
    """Create the directory; raise ConfigError when the services could not work with it, or with this clone."""
    if not (SCRIPTS / "compute_ctl").exists():
        raise ConfigError(f"{SCRIPTS} has no services: install the package into a virtual environment (in a clone: make local)")
    who = f"the user {USER}, as whom root runs the services," if AS_USER else "you"
    for path in (REPOSITORY, SCRIPTS, LIBRARIES):
        if not _services_may("-x", path):
            raise ConfigError(f"{who} may not enter {path}: install elsewhere, for example below /srv")
    if not _services_may("-x", python := Path(sys.executable)):
        # A version manager's link in root's home may lead to a Python that everybody can run.
        real = python.resolve()
        link = next((target for target in _targets(python) if target.parent != python.parent), real)
        usable = real if _services_may("-x", real) else "/usr/bin/python3"
        raise ConfigError(f"{who} may not run {python}, a link to {link}: make the virtual environment again with {usable}")
    if not data.exists():
        data.parent.mkdir(parents=True, exist_ok=True)
        data.mkdir(mode=0o700)
        give_to_services(data)
    if not _services_may("-w", data):
        raise ConfigError(f"{who} may not write to {data}: choose another directory with --data")


def _targets(link: Path) -> Iterator[Path]:
    while link.is_symlink():
        yield (link := link.parent / link.readlink())


@contextlib.contextmanager
def path_for_sockets(data: Path) -> Iterator[Path]:
    """Yield the directory, or a temporary link to it if Postgres could not put its sockets below it.

    The path of a socket is short, and Postgres takes a comma as the end of a directory.
    """
    if "," not in str(data) and len(os.fsencode(f"{data}/compute_agent/{'x' * 40}/.s.PGSQL.65535")) <= _SOCKET_PATH_MAX:
        yield data
        return
    with tempfile.TemporaryDirectory(prefix="neon-", dir="/tmp") as private:  # TMPDIR may be too long as well
        (link := Path(private, "data")).symlink_to(data)
        give_to_services(link.parent)
        yield link
