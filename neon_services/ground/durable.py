"""Durable changes to files. A write is durable only when both the file and its directory are synced."""

import ctypes
import os
from collections.abc import Iterator
from pathlib import Path

from neon_services.ground.disk import REAL_DISK, Disk, write_all, write_behind
from neon_services.ground.errors import NeonError


def sync_directory(directory: Path) -> None:
    """Make renames, creations and deletions in this directory durable."""
    REAL_DISK.sync_directory(directory)


def replace_durably(
    path: Path, content: bytes | Iterator[bytes], *, staged_suffix: str = ".new", sync: bool = True, disk: Disk = REAL_DISK
) -> None:
    """Replace the file so that after a crash it holds either all the old bytes or all the new ones.

    ``sync=False`` (a test aid, Neon's ``--no-sync``) keeps the order of the steps and skips the system calls.
    """
    staged = _stage(path, content, staged_suffix, sync, disk)
    disk.rename(staged, path)
    if sync:
        disk.sync_directory(path.parent)  # the rename is the directory's data, not the file's


def create_durably(path: Path, content: bytes, *, staged_suffix: str = ".new") -> None:
    """Make a new file that appears whole and durable. Raises FileExistsError when the name is taken; it stays as it is."""
    staged = _stage(path, content, staged_suffix, True, REAL_DISK)
    try:
        os.link(staged, path)  # unlike a rename it replaces nothing
    finally:
        staged.unlink()
    sync_directory(path.parent)


def _stage(path: Path, content: bytes | Iterator[bytes], suffix: str, sync: bool, disk: Disk) -> Path:
    staged = path.with_name(path.name + suffix)
    descriptor = disk.open(staged, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
    try:
        offset = 0
        for piece in content if isinstance(content, Iterator) else [content]:
            write_all(disk, descriptor, [piece], offset, 0)
            if sync:
                write_behind(disk, descriptor, offset, offset + len(piece))
            offset += len(piece)
        if sync:
            disk.fsync(descriptor)
    except Exception:  # of the disk, or of the iterator
        disk.unlink(staged)  # it may have the last free space
        raise
    finally:
        disk.close(descriptor)
    return staged


def sync_filesystem(directory: Path) -> None:
    """``syncfs`` of the file system that holds the directory: afterwards everything readable in it is durable."""
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if libc.syncfs(descriptor) != 0:
            error = ctypes.get_errno()
            raise NeonError(f"syncfs of {directory} failed: {os.strerror(error)}")
    finally:
        os.close(descriptor)
