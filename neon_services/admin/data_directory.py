"""An export as a data directory for stock Postgres.

Invariant: the directory gets its name only when it is complete and on disk.
"""

import contextlib
import os
import pwd
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO

from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.postgres_majors import postgres_major
from neon_services.protocols.aux_files import ORIGIN, ORIGINS_FILE
from neon_services.protocols.follow import SUPERUSER_FILE, changes_answers
from neon_services.wal.control_data import ControlFile

#: ALTER SYSTEM may name libraries of the compute's host, or the branch's WAL archive.
ALTER_SYSTEM_FILE, ALTER_SYSTEM_SET_ASIDE = "postgresql.auto.conf", "postgresql.auto.conf.exported"
_HBA = """\
local all,replication {} peer map=owner
local all,replication all md5
host all,replication all 127.0.0.1/32 md5
host all,replication all ::1/128 md5
"""


def _user(name: str | None) -> pwd.struct_passwd:
    if name is None and os.geteuid():
        return pwd.getpwuid(os.geteuid())
    try:
        user = pwd.getpwnam(name := name or "postgres")
    except KeyError:
        raise ConfigError(f"this host has no user {name!r}: name another owner for the directory") from None
    if not user.pw_uid:
        raise ConfigError("Postgres does not run as root: name another owner for the directory")
    return user


@contextlib.contextmanager
def unpacking(directory: Path, owner: str | None, settings: Mapping[str, str]) -> Iterator[IO[bytes]]:
    """Yield a stream that unpacks the tar of a fullbackup, whose endpoint has these settings.

    Raises ConfigError, NeonError, OSError.
    """
    user, directory = _user(owner), directory.absolute()
    if os.path.lexists(directory):
        raise ConfigError(f"{directory} exists already: name a new directory")
    if not directory.parent.is_dir():
        raise ConfigError(f"{directory.parent} is not a directory: create it first")
    with tempfile.TemporaryDirectory(prefix=f"{directory.name}.partial-", dir=directory.parent) as scratch:
        data = Path(scratch) / "data"
        data.mkdir(mode=0o700)
        with tempfile.TemporaryFile() as errors:
            tar = subprocess.Popen(["tar", "-x", "--no-same-owner"], cwd=data, stdin=subprocess.PIPE, stderr=errors)
            assert tar.stdin is not None
            with contextlib.suppress(BrokenPipeError), tar:  # tar's own message names the cause
                yield tar.stdin
            if tar.returncode:
                errors.seek(0)
                raise NeonError(f"cannot write {directory}: {errors.readline().decode(errors='replace').strip()}")
        _configure(data, user.pw_name, settings)
        for path in (*data.rglob("*"), data):
            os.chown(path, user.pw_uid, user.pw_gid, follow_symlinks=False)
            _sync(path)
        data.rename(directory)
    _sync(directory.parent)


def configuration(control: ControlFile, major: int, origins_bytes: int, owner: str, stand_in: bytes = b"") -> dict[str, str]:
    """Return the files that replace those of a fullbackup, whose rules trust every user of the host."""
    superuser = f'"{stand_in.decode()}"' if stand_in else "cloud_admin"
    return {
        "postgresql.conf": (
            f"{postgres_major(major).origins_setting} = {10 + origins_bytes // ORIGIN.size}\n"
            f"max_prepared_transactions = {control.max_prepared_xacts}\n"
            f"max_locks_per_transaction = {control.max_locks_per_xact}\n"
            f"track_commit_timestamp = {'on' if control.track_commit_timestamp else 'off'}\n"
            "default_text_search_config = 'pg_catalog.english'\n"
            "# Subscriptions would take changes away from the exported branch. Remove this line when that is out of use.\n"
            "max_logical_replication_workers = 0\n"
        ),
        "pg_hba.conf": _HBA.format(superuser),
        "pg_ident.conf": f'owner "{owner}" {superuser}\n',
    }


def carried_settings(of_endpoint: Mapping[str, str], alter_system: bytes) -> bytes:
    """Return the lines of postgresql.conf for the settings that affect query results.

    Those of ALTER SYSTEM come last, so they win.
    """
    quoted = {name: value.replace("\\", "\\\\").replace("'", "''") for name, value in of_endpoint.items()}
    carried = b""
    for line in [f"{name} = '{value}'".encode() for name, value in quoted.items()] + alter_system.split(b"\n"):
        name = line.partition(b" = ")[0].decode(errors="replace").lower()
        if changes_answers(name) and not name.startswith(("max_", "#")):  # the control file has what the data need
            carried += line + b"\n"
    return carried


def _configure(data: Path, owner: str, settings: Mapping[str, str]) -> None:
    control = ControlFile.parse((data / "global/pg_control").read_bytes())
    major, origins = int((data / "PG_VERSION").read_text()), data / ORIGINS_FILE
    stand_in = (data / SUPERUSER_FILE).read_bytes() if (data / SUPERUSER_FILE).exists() else b""
    for name, text in configuration(control, major, origins.stat().st_size if origins.exists() else 0, owner, stand_in).items():
        (data / name).write_text(text)
    with (data / "postgresql.conf").open("ab") as file:
        file.write(carried_settings(settings, (data / ALTER_SYSTEM_FILE).read_bytes()))
    (data / ALTER_SYSTEM_FILE).rename(data / ALTER_SYSTEM_SET_ASIDE)
    for slot in (data / "pg_replslot").iterdir():  # their WAL is not in the export
        shutil.rmtree(slot)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
