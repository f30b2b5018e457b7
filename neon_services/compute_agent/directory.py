"""The directory in which a compute runs, as the agent uses it.

Invariant: a Postgres superuser decides what is in there, and the agent may do much more than a superuser. So nothing in there
leads the agent to a file of somebody else, or makes it wait. The directory itself and its owner are the agent's to change.
"""

import asyncio
import contextlib
import logging
import os
import stat
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from neon_services.ground.supervision import supervise

log = logging.getLogger(__name__)


class Directory:
    """The working directory of one endpoint."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @property
    def owner(self) -> int:
        """Return the UID of the compute's user."""
        return self.path.stat().st_uid

    def make(self, owner: int) -> None:
        """Create the directory if it is missing, and give it to this user."""
        for path in (self.path, self.path / "tmp"):
            path.mkdir(mode=0o700, exist_ok=True)
            os.lchown(path, owner, -1)

    def write(self, name: str, content: bytes) -> None:
        """Give the compute a file, in the place of whatever has that name."""
        descriptor, staged = tempfile.mkstemp(dir=self.path)
        with open(descriptor, "wb") as file:
            file.write(content)
            os.fchown(descriptor, self.owner, -1)
        Path(staged).rename(self.path / name)

    @contextlib.contextmanager
    def pinned(self, name: str, kind: int) -> Iterator[str]:
        """Yield a path that stays with the compute's own file of this name and kind (``stat.S_IF...``). Raises OSError."""
        descriptor = os.open(self.path / name, os.O_PATH | os.O_NOFOLLOW)
        try:
            found = os.fstat(descriptor)
            if (stat.S_IFMT(found.st_mode), found.st_uid) != (kind, self.owner):
                raise PermissionError(f"{self.path / name} is not the file that the compute created")
            yield f"/proc/self/fd/{descriptor}"
        finally:
            os.close(descriptor)

    def open(self, name: str) -> BinaryIO:
        """Open a file of the compute, which may have any size. Raises OSError."""
        with self.pinned(name, stat.S_IFREG) as path:
            return open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb")  # a lease on the file would make us wait


class Trash:
    """Holds the directories of ended computes until they are deleted in the background, because they may be large."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = asyncio.Lock()

    def take(self, directory: Path) -> None:
        """Move a directory out of the way, if it is there, and have it deleted. Raises OSError."""
        if directory.exists():
            directory.rename(f"{self._path}.{time.time_ns()}")
            self.empty_soon()

    def empty_soon(self) -> None:
        """Delete in the background."""
        supervise("deletion of old files", self.empty)

    async def empty(self) -> None:
        """Delete all that is here; the log says what could not be."""
        async with self._lock:
            await asyncio.to_thread(self._delete)

    def _delete(self) -> None:
        if paths := list(self._path.parent.glob(f"{self._path.name}.*")):
            # shutil.rmtree gives up at a depth that a superuser can make
            done = subprocess.run(["rm", "-rf", *paths], capture_output=True, check=False)
            if done.returncode:
                log.error("could not delete old files: %r", done.stderr[:500])
