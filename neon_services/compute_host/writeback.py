"""Finds writes to local files that the kernel has lost. Postgres runs with fsync=off, so nothing else would report them.

Invariant: nothing here is on the path of a write or a commit. Relation files are checked at each read, in
postgres_ext/neon/cache/writeback.c; docs/operate/corruption.md says what remains.
"""

import asyncio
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


class WritebackWatch:
    """Reports writeback errors of a whole file system, from when it is made (Linux 5.8 and later)."""

    def __init__(self, directory: Path) -> None:
        # Kept open: a new descriptor would miss an error that another compute of this host has been told first.
        self._descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)

    def close(self) -> None:
        os.close(self._descriptor)

    async def failure(self) -> str:
        """Wait for a writeback error, and return its description."""
        while True:
            # By the clock, so that all computes of a host cause one flush together, and not one each.
            await asyncio.sleep(PERIOD_S - time.time() % PERIOD_S)
            if problem := await self.sync():
                return problem

    async def sync(self) -> str | None:
        """Write all dirty files, and return the description of any error since the last call."""
        code = await asyncio.to_thread(self._sync)
        return os.strerror(code) if code else None

    def _sync(self) -> int:
        return ctypes.get_errno() if _libc.syncfs(self._descriptor) else 0
