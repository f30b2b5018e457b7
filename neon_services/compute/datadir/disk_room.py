"""Room on a compute's disk: old data directories go, and a compute that has filled the disk makes way for a new one.

Invariant: nothing on a compute's disk is needed by anybody but the Postgres that runs on it.
"""

import errno
import logging
import os
import shutil
from pathlib import Path

from neon_services.compute.datadir.datadir import BASE_DIRECTORY
from neon_services.ground.errors import ConfigError
from neon_services.ground.lsn import WAL_SEGMENT_SIZE

log = logging.getLogger(__name__)

ROOM_BYTES = 4 << 30  # WAL, changed pages and temporary files of the next run begin to fit


def retire_directory(path: Path) -> None:
    """Move an old data directory out of the way, for delete_retired() to delete later.

    Deleting many files right before making many is what makes starts slow on some file systems.
    """
    if not path.exists():
        return
    for number in range(1_000_000):
        trash = path.with_name(f"{path.name}.trash.{number}")
        if trash.exists():
            continue
        try:
            path.rename(trash)
        except OSError as error:
            if error.errno in (errno.EBUSY, errno.EXDEV, errno.EACCES, errno.EPERM):
                raise ConfigError(
                    f"--pgdata: {path} cannot be renamed ({error.strerror}): use a directory below it, or make {path.parent} "
                    "writable for this user"
                ) from error
            raise
        return
    raise ConfigError(f"--pgdata: too many old directories {path}.trash.*: delete them")


def delete_retired(path: Path) -> None:
    """Delete the directories that were moved out of the way, by this run or an earlier one."""
    for trash in path.parent.glob(f"{path.name}.trash.*"):
        _delete(trash)


def make_room(path: Path) -> None:
    """Delete old directories at once when the disk is short: most of what fills a compute's disk is the compute's."""
    if shutil.disk_usage(path.parent).free < ROOM_BYTES:
        delete_retired(path)
        if path.exists():
            log.warning("the disk of %s is low on free space: deleting the old directory first", path)
            _delete(path)


def _delete(path: Path) -> None:
    try:
        shutil.rmtree(path)
    except OSError as error:
        log.warning("could not delete the old directory %s: %s", path, error)


def has_filled_disk(pgdata: Path) -> bool:
    """Return whether no WAL segment fits on the disk, and over a tenth of the disk holds pages that a restart drops."""
    disk = shutil.disk_usage(pgdata)
    if disk.free >= WAL_SEGMENT_SIZE:
        return False
    own_bytes = 0
    for directory, _, names in os.walk(pgdata / BASE_DIRECTORY):
        for name in names:
            try:
                own_bytes += os.lstat(os.path.join(directory, name)).st_blocks * 512
            except FileNotFoundError:
                continue  # Postgres removes files all the time
    return own_bytes > disk.total // 10
