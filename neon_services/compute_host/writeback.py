"""Finds writes to local files that the kernel has lost. Postgres runs with fsync=off, so nothing else would report them.

Invariant: nothing here is on the path of a write or a commit. Relation files are checked at each read, in
postgres_ext/neon/cache/writeback.c; docs/operate/corruption.md says what remains.
"""

import asyncio
import contextlib
import ctypes
import errno
import os
import time
from pathlib import Path

#: The kernel's default age at which it writes dirty files, so ``syncfs`` adds few writes to those that happen anyway.
PERIOD_S = 30.0

_SYNC_FILE_RANGE_WAIT_BEFORE = 1
_BEHIND_A_SEGMENT = 1 << 30
_libc = ctypes.CDLL(None, use_errno=True)


def check_file(descriptor: int, path: str) -> None:
    """Raise OSError if the data just read from a relation file may be stale. This starts no I/O."""
    behind, length = ctypes.c_int64(_BEHIND_A_SEGMENT), ctypes.c_int64(1)
    if _libc.sync_file_range(descriptor, behind, length, _SYNC_FILE_RANGE_WAIT_BEFORE):
        code = ctypes.get_errno()
        if code != errno.ENOSYS:  # an emulated kernel, which has nothing to report
            raise OSError(code, f"writeback of {path} failed: {os.strerror(code)}")


def _seconds_to_next_sync() -> float:
    """By the clock, so that all computes of a host cause one flush together, and not one each."""
    return PERIOD_S - time.time() % PERIOD_S


async def _read_to_end(pipe: int) -> str:
    reader = asyncio.StreamReader()
    transport, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(os.dup(pipe), "rb")
    )
    with contextlib.closing(transport):
        return (await reader.read()).decode()


class WritebackWatch:
    """Reports writeback errors of a whole file system, from when it is made (Linux 5.8 and later).

    A process cannot end during ``syncfs``, which takes minutes on a busy disk. So a compute whose stop a failover waits for
    lets another process ``report`` to it, and syncs by itself only if that one ends. ``reports`` is the pipe from there.
    """

    def __init__(self, directory: Path, reports: int | None = None) -> None:
        self._reports = reports
        # Kept open: a new descriptor would miss an error that another compute of this host has been told first.
        self._descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)

    def close(self) -> None:
        os.close(self._descriptor)

    async def failure(self) -> str:
        """Wait for a writeback error, and return its description."""
        problem = None if self._reports is None else await _read_to_end(self._reports)
        while not problem:
            await asyncio.sleep(_seconds_to_next_sync())
            problem = await self.sync()
        return problem

    def report(self, pipe: int) -> None:
        """Block until a writeback error, write its description to the pipe, and close that."""
        with open(pipe, "w") as reports:
            code = 0
            while not code:
                time.sleep(_seconds_to_next_sync())
                code = self._sync()
            reports.write(os.strerror(code))

    async def sync(self) -> str | None:
        """Write all dirty files, and return the description of any error since the last call."""
        code = await asyncio.to_thread(self._sync)
        return os.strerror(code) if code else None

    def _sync(self) -> int:
        return ctypes.get_errno() if _libc.syncfs(self._descriptor) else 0
