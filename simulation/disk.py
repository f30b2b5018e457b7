"""A simulated disk, in place of the system calls in ``neon_services.ground.disk``: each may fail or be the process's last.

A ``SimulatedFileSystem`` outlives processes. Each process has a ``SimulatedDisk`` of its own to reach it: once the process is
dead it changes nothing any more, whatever ``finally`` clauses of the code under test still try.
"""

import errno
import io
import os
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any, BinaryIO, cast

from neon_services.ground import linux
from neon_services.ground.disk import Disk, Views
from simulation.file_system import SECTOR, DiskFaults, SimulatedDirectory, SimulatedFile, SimulatedFileSystem


class ProcessDied(BaseException):
    """The process ended in the middle of something: it was killed, or the whole machine lost its power.

    After a kill, what was written without a sync is still there. A BaseException, so that no handler of errors catches it.
    """

    def __init__(self, *, power_lost: bool = True) -> None:
        super().__init__()
        self.power_lost = power_lost


class _Job(Future[None]):
    """Background work: done some time later, or at once when its result is asked for."""

    def __init__(self, work: Callable[[], None]) -> None:
        super().__init__()
        self._work = work

    def carry_out(self) -> None:
        """Do it, unless it was done or cancelled."""
        if not self.done() and self.set_running_or_notify_cancel():
            try:
                self._work()
            except OSError as error:
                self.set_exception(error)
            else:
                self.set_result(None)

    def result(self, timeout: float | None = None) -> None:
        """Do it if nobody has."""
        if not self.done():
            self.carry_out()
        return super().result(0)


class _NewFile(io.RawIOBase):
    """The raw file under the write buffer that ``SimulatedDisk.create`` returns."""

    def __init__(self, disk: "SimulatedDisk", descriptor: int) -> None:
        self._disk = disk
        self._descriptor = descriptor
        self._written = 0

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        count = self._disk.pwritev(self._descriptor, [memoryview(data)], self._written, 0)
        self._written += count
        return count

    def tell(self) -> int:
        return self._written

    def fileno(self) -> int:
        return self._descriptor

    def close(self) -> None:
        if not self.closed:
            super().close()
            self._disk.close(self._descriptor)


class SimulatedDisk(Disk):
    """The disk as one process sees it. ``later`` is given background work, to call it at some later time."""

    def __init__(
        self, file_system: SimulatedFileSystem, faults: DiskFaults, later: Callable[[Callable[[], None]], None]
    ) -> None:
        self.file_system = file_system
        self.faults = faults
        self.dead = False
        self._later = later
        self._open: dict[int, SimulatedFile] = {}
        self._next = 3
        self._directories: dict[Path, SimulatedDirectory] = {}

    def _before(self, operation: str) -> None:
        """Count an operation, and possibly kill the process, before the operation changes anything."""
        faults = self.faults
        if self.dead:
            raise ProcessDied
        faults.operations += 1
        if faults.power_loss and faults.rng.random() < faults.power_loss * faults.weight.get(operation, 1.0):
            self._go_down()

    def _go_down(self) -> None:
        self.dead = True
        power_lost = self.faults.rng.random() < 0.75
        self.faults.power_losses += power_lost
        raise ProcessDied(power_lost=power_lost)

    def _directory(self, path: Path) -> SimulatedDirectory:
        found = self._directories.get(path)
        if found is None:
            entry = self.file_system.find(path)
            if not isinstance(entry, SimulatedDirectory):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
            found = self._directories[path] = entry
        return found

    # -- files

    def open(self, path: Path, flags: int, mode: int = 0o600) -> int:
        directory = self._directory(path.parent)
        entry = directory.entries.get(path.name)
        if entry is None:
            if not flags & os.O_CREAT:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
            self._before("create")
            self._refuse_when_full()
            entry = SimulatedFile()
            directory.change({path.name: entry})
        elif self.dead:
            raise ProcessDied
        assert isinstance(entry, SimulatedFile)
        if flags & os.O_TRUNC and entry.size:
            self._before("ftruncate")
            entry.truncate(0)
        self._next += 1
        self._open[self._next] = entry
        return self._next

    def close(self, descriptor: int) -> None:
        if not self.dead:
            del self._open[descriptor]

    def usage(self, directory: Path) -> tuple[int, int]:
        return (1, 0) if self.faults.full else (0, 1 << 40)

    def _refuse_when_full(self) -> None:
        if self.faults.full:
            self.faults.refusals += 1
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def start_writeback(self, descriptor: int, offset: int, count: int) -> None:
        self._before("start_writeback")  # what was not synced may become durable or not, in any case

    def pwritev(self, descriptor: int, views: Views, offset: int, flags: int) -> int:
        faults = self.faults
        if self.dead:
            raise ProcessDied
        file = self._open[descriptor]
        data: bytes | memoryview = views[0] if len(views) == 1 else b"".join(views)
        faults.operations += 1
        roll = faults.rng.random()
        if roll < faults.power_loss * faults.weight.get("pwritev", 1.0):
            # the kernel had taken a part of it, and may have begun to write that
            part = faults.rng.randint(0, len(data))
            if part:
                file.write(data[:part], offset)
            self._go_down()
        if offset + len(data) > file.size and faults.full:
            room = file.size - offset
            if room <= 0 or roll < 0.5:
                self._refuse_when_full()
            data = data[:room]
        if faults.short_write and len(data) > 1 and faults.rng.random() < faults.short_write:
            data = data[: faults.rng.randint(1, len(data) - 1)]
        file.write(data, offset)
        if flags & linux.RWF_DSYNC:
            self._sync(file, offset // SECTOR, (offset + len(data) - 1) // SECTOR)
        return len(data)

    def _sync(self, file: SimulatedFile, first: int | None = None, last: int | None = None) -> None:
        self._before("sync")
        faults = self.faults
        if faults.sync_failure and faults.rng.random() < faults.sync_failure:
            faults.failures += 1
            file.fail_sync(faults.rng)
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        file.sync(first, last)

    def pread(self, descriptor: int, count: int, offset: int) -> bytes:
        if self.dead:
            raise ProcessDied
        return self._open[descriptor].read(offset, count)

    def preadv(self, descriptor: int, views: list[memoryview | bytearray], offset: int, flags: int = 0) -> int:
        (view,) = views
        data = self.pread(descriptor, len(view), offset)
        view[: len(data)] = data
        return len(data)

    def size(self, descriptor: int) -> int:
        return self._open[descriptor].size

    def allocate(self, descriptor: int, size: int) -> None:
        self._before("ftruncate")
        file = self._open[descriptor]
        if size > file.size:
            self._refuse_when_full()
            file.truncate(size)

    def ftruncate(self, descriptor: int, size: int) -> None:
        self._before("ftruncate")
        self._open[descriptor].truncate(size)

    def fsync(self, descriptor: int) -> None:
        if self.dead:
            raise ProcessDied
        self._sync(self._open[descriptor])

    def fdatasync(self, descriptor: int) -> None:
        self.fsync(descriptor)

    # -- names

    def create(self, path: Path) -> BinaryIO:
        descriptor = self.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        return cast(BinaryIO, io.BufferedWriter(_NewFile(self, descriptor), 1 << 20))

    def spool(self, directory: Path) -> BinaryIO:
        return io.BytesIO()

    def size_of(self, path: Path) -> int | None:
        entry = self.file_system.find(path)
        return entry.size if isinstance(entry, SimulatedFile) else None

    def exists(self, path: Path) -> bool:
        try:
            return path.name in self._directory(path.parent).entries
        except FileNotFoundError:
            return False

    def names(self, directory: Path) -> list[str]:
        return sorted(self._directory(directory).entries)

    def rename(self, source: Path, target: Path) -> None:
        self._before("rename")
        directory = self._directory(source.parent)
        assert source.parent == target.parent, "renames into another directory are not simulated"
        entry = directory.entries.get(source.name)
        if entry is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(source))
        directory.change({source.name: None, target.name: entry})
        self._directories.clear()

    def unlink(self, path: Path) -> None:
        if self.dead:
            raise ProcessDied
        directory = self._directory(path.parent)
        if path.name in directory.entries:
            self._before("unlink")
            directory.change({path.name: None})

    def sync_directory(self, directory: Path) -> None:
        self._before("sync_directory")
        faults = self.faults
        if faults.sync_failure and faults.rng.random() < faults.sync_failure:
            faults.failures += 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self._directory(directory).sync()

    def mkdir(self, path: Path) -> None:
        if path.parent != path and not self.exists(path):
            self.mkdir(path.parent)
            self._before("create")
            self._refuse_when_full()
            self._directory(path.parent).change({path.name: SimulatedDirectory()})

    def remove_tree(self, path: Path, *, ignore_errors: bool = False) -> None:
        self._before("unlink")
        self._directory(path.parent).change({path.name: None})
        self._directories.clear()

    # -- background work

    def background(self, work: Callable[[], None]) -> "Future[None]":
        job = _Job(work)
        self._later(job.carry_out)
        return job
