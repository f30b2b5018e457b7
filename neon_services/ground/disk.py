"""The file system calls of safekeepers and pageservers, all in one class: the simulator replaces it by a disk that fails.

Invariant: no method of ``Disk`` decides or retries anything; an OSError is the caller's. Contents of files are durable only
after ``fsync``, ``fdatasync`` or a write with ``RWF_DSYNC``, names in a directory only after ``sync_directory``.
"""

import ctypes
import errno
import os
import shutil
import tempfile
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import IO, BinaryIO

from neon_services.ground import linux
from neon_services.ground.cores import usable_cores

# These make the next WAL segments of all timelines. A commit that needs its segment must not queue behind those of the others.
_background = ThreadPoolExecutor(max_workers=max(2, min(8, usable_cores() // 2)), thread_name_prefix="disk-background")

Views = list[memoryview | bytes]

_libc = ctypes.CDLL(None, use_errno=True)
_NO_HINTS = (errno.ENOSYS, errno.EPERM, errno.EOPNOTSUPP, errno.EINVAL, errno.ESPIPE)
_WRITE_BEHIND_BYTES = 4 << 20
_SYNC_FILE_RANGE_WRITE = 2
_PUNCH_HOLE = 3  # with FALLOC_FL_KEEP_SIZE


class Disk:
    """The file system of this machine. The simulated one has the same methods."""

    def open(self, path: Path, flags: int, mode: int = 0o600) -> int:
        """Open a file, and return its descriptor."""
        return os.open(path, flags | os.O_CLOEXEC, mode)

    def close(self, descriptor: int) -> None:
        """Close a descriptor."""
        os.close(descriptor)

    def pwritev(self, descriptor: int, views: Views, offset: int, flags: int) -> int:
        """Write at an offset, and return the number of bytes written, which may be fewer than given."""
        return linux.pwritev(descriptor, views, offset, flags)

    def pread(self, descriptor: int, count: int, offset: int) -> bytes:
        """Read at most ``count`` bytes at an offset. Return no bytes at the end of the file."""
        return os.pread(descriptor, count, offset)

    def preadv(self, descriptor: int, views: list[memoryview | bytearray], offset: int, flags: int = 0) -> int:
        """Read into buffers from an offset, and return the number of bytes.

        With ``RWF_NOWAIT``, raise OSError instead of waiting.
        """
        return linux.preadv(descriptor, views, offset, flags)

    def size(self, descriptor: int) -> int:
        """Length of the file in bytes."""
        return os.fstat(descriptor).st_size

    def ftruncate(self, descriptor: int, size: int) -> None:
        """Set the length of the file."""
        os.ftruncate(descriptor, size)

    def allocate(self, descriptor: int, size: int) -> None:
        """Make the file so long, with room on the disk for all of it; what was not written reads as zeros."""
        os.posix_fallocate(descriptor, 0, size)

    def punch_hole(self, descriptor: int, offset: int, count: int) -> None:
        """Free the blocks of a range, which then reads as zeros. Does nothing on a file system that cannot."""
        failed = _libc.fallocate(descriptor, _PUNCH_HOLE, ctypes.c_int64(offset), ctypes.c_int64(count))
        if failed and (error := ctypes.get_errno()) not in _NO_HINTS:
            raise OSError(error, os.strerror(error))

    def start_writeback(self, descriptor: int, offset: int, count: int) -> None:
        """Begin to move bytes of the page cache to the device (``sync_file_range``), so that the next sync is shorter."""
        call = getattr(_libc, "sync_file_range", None)
        if call is None:
            raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
        if call(descriptor, ctypes.c_int64(offset), ctypes.c_int64(count), _SYNC_FILE_RANGE_WRITE):
            error = ctypes.get_errno()
            raise OSError(error, os.strerror(error))

    def fsync(self, descriptor: int) -> None:
        """Make the file's bytes and length durable."""
        os.fsync(descriptor)

    def fdatasync(self, descriptor: int) -> None:
        """Make the file's bytes durable, and of its metadata what is needed to read them."""
        os.fdatasync(descriptor)

    def create(self, path: Path) -> BinaryIO:
        """A new file, empty if there was one, to be written from its beginning to its end; writes are buffered."""
        return path.open("wb", buffering=1 << 20)

    def spool(self, directory: Path) -> IO[bytes]:
        """A buffer that moves to a nameless file in the directory when it grows large."""
        return tempfile.SpooledTemporaryFile(1 << 20, dir=str(directory))

    def usage(self, directory: Path) -> tuple[int, int]:
        """Bytes used on the file system of this directory, and bytes still available."""
        total = shutil.disk_usage(directory)
        return total.used, total.free

    def size_of(self, path: Path) -> int | None:
        """Length in bytes of the file of this name; None without one."""
        try:
            return path.stat().st_size
        except FileNotFoundError:
            return None

    def exists(self, path: Path) -> bool:
        return path.exists()

    def names(self, directory: Path) -> list[str]:
        """Return the sorted names in a directory."""
        return sorted(os.listdir(directory))  # noqa: PTH208 - names, not paths

    def rename(self, source: Path, target: Path) -> None:
        """Give a file another name; one that had it is replaced."""
        source.rename(target)

    def unlink(self, path: Path) -> None:
        """Remove the file, if it is there."""
        path.unlink(missing_ok=True)

    def mkdir(self, path: Path) -> None:
        """Make the directory and those above it, if they are not there."""
        path.mkdir(parents=True, exist_ok=True)

    def remove_tree(self, path: Path, *, ignore_errors: bool = False) -> None:
        """Remove a directory and all that is in it; with ``ignore_errors`` as much as can be."""
        shutil.rmtree(path, ignore_errors=ignore_errors)

    def sync_directory(self, directory: Path) -> None:
        """Make renames, creations and deletions in this directory durable."""
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def background(self, work: Callable[[], None]) -> "Future[None]":
        """Run the work on one of the threads that all timelines share."""
        return _background.submit(work)


REAL_DISK = Disk()


def write_all(disk: Disk, descriptor: int, views: Views, offset: int, flags: int) -> None:
    """``pwritev`` that does not stop at a short write. Raises OSError."""
    total = sum(len(view) for view in views)
    if len(views) > 1000:  # IOV_MAX is 1024
        views = [b"".join(views)]
    written = disk.pwritev(descriptor, views, offset, flags)
    if written != total:
        rest = memoryview(b"".join(views))[written:]
        while rest:
            count = disk.pwritev(descriptor, [rest], offset + total - len(rest), flags)
            rest = rest[count:]


def try_writeback(disk: Disk, descriptor: int, offset: int, count: int) -> bool:
    """``start_writeback``; False where the system does not offer it. Raises OSError."""
    try:
        disk.start_writeback(descriptor, offset, count)
    except OSError as error:
        if error.errno not in _NO_HINTS:
            raise
        return False
    return True


def write_behind(disk: Disk, descriptor: int, old_size: int, size: int) -> None:
    """Start the writeback of a growing file that will be synced, because one large sync would delay the commits on the same
    disk.

    Raises OSError.
    """
    if (end := size - size % _WRITE_BEHIND_BYTES) > old_size:
        try_writeback(disk, descriptor, 0, end)


def read_file(disk: Disk, path: Path, limit: int) -> bytes:
    """The first ``limit`` bytes of a file. Raises OSError."""
    descriptor = disk.open(path, os.O_RDONLY)
    try:
        parts: list[bytes] = []
        length = 0
        while length < limit and (part := disk.pread(descriptor, min(limit - length, 1 << 20), length)):
            parts.append(part)
            length += len(part)
        return b"".join(parts)
    finally:
        disk.close(descriptor)
