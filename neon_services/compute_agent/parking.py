"""The cache files of suspended endpoints, kept for a warm wake on this host. ``compute/datadir/parked_files.py`` makes them.

Invariants: the files go back only to the same timeline and the same user. They were written without fsync, so they outlive
neither this agent nor a failed writeback. The agent never looks inside: a Postgres superuser decides what is there.
"""

import asyncio
import logging
import shutil
import stat
from collections.abc import Callable
from pathlib import Path

from neon_services.compute_agent.directory import Directory, Trash
from neon_services.compute_host.writeback import WritebackWatch
from neon_services.ground.supervision import supervise

log = logging.getLogger(__name__)

PARKED = "pgdata.parked"  # in an endpoint's directory
#: The smaller of these stays free on the disk. It is twice what computes keep free, so that parked files give way first.
FREE_SHARE, FREE_BYTES = 0.5, 8 << 30
_PREFIX = "_parked."
_LOOK_EVERY_S = 1.0


class Parking:
    """The parked cache files of all endpoints of the host."""

    def __init__(self, workdir: Path, trash: Trash) -> None:
        self._workdir, self._trash = workdir, trash
        self._writeback = WritebackWatch(workdir)
        self._parked: dict[str, tuple[str, int]] = {}  # timeline and user by endpoint, oldest first
        self._unsynced: dict[str, Callable[[], None]] = {}  # by endpoint: what to do if its files turn out to be stale
        self._task: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._parked)

    def forget_earlier(self) -> None:
        """Delete what an earlier agent has parked."""
        for path in self._workdir.glob(f"{_PREFIX}*"):
            self._trash.take(path)

    def park(self, directory: Directory, timeline: str, on_stale: Callable[[], None]) -> None:
        """Keep what a compute has left for that, if anything. All its processes have ended. Raises OSError.

        ``on_stale`` is called if a write to the files was lost, and they are in use again by then.
        """
        files, endpoint_id = directory.path / PARKED, directory.path.name
        self.drop(endpoint_id)
        try:
            if not stat.S_ISDIR(files.lstat().st_mode):
                return
        except FileNotFoundError:
            return
        files.rename(self._path(endpoint_id))
        self._parked[endpoint_id], self._unsynced[endpoint_id] = (timeline, directory.owner), on_stale
        if self._task is None or self._task.done():
            self._task = supervise("care of parked files", self._look_after)

    def restore(self, directory: Directory, timeline: str) -> bool:
        """Give a new compute its files, if there are any that it may have. Raises OSError."""
        endpoint_id, target = directory.path.name, directory.path / PARKED
        if self._parked.get(endpoint_id) != (timeline, directory.owner) or target.exists():
            self.drop(endpoint_id)
            return False
        del self._parked[endpoint_id]
        self._path(endpoint_id).rename(target)
        return True

    def drop(self, endpoint_id: str) -> None:
        """Delete an endpoint's files, if there are any. Raises OSError."""
        if self._parked.pop(endpoint_id, None) is not None:
            self._unsynced.pop(endpoint_id, None)
            self._trash.take(self._path(endpoint_id))

    async def make_room(self) -> None:
        """Delete the oldest files while the disk is short."""
        while self._parked and self._disk_is_short():
            oldest = next(iter(self._parked))
            log.info("%s: the disk is short, so its next start is cold", oldest)
            self.drop(oldest)
            await self._trash.empty()

    def _disk_is_short(self) -> bool:
        disk = shutil.disk_usage(self._workdir)
        return disk.free < min(disk.total * FREE_SHARE, FREE_BYTES)

    async def _look_after(self) -> None:
        while self._parked or self._unsynced:
            await self.make_room()
            await asyncio.sleep(_LOOK_EVERY_S)
            if self._unsynced:
                await self._sync()

    async def _sync(self) -> None:
        """Sync the parked files. Files that are on the disk have no write left that could fail unnoticed."""
        waiting, self._unsynced = self._unsynced, {}
        if problem := await self._writeback.sync():
            log.error("writeback failed on the file system of %s: %s. Check the disk of this host", self._workdir, problem)
            for endpoint_id, on_stale in (waiting | self._unsynced).items():
                self.drop(endpoint_id)
                on_stale()

    def _path(self, endpoint_id: str) -> Path:
        return self._workdir / f"{_PREFIX}{endpoint_id}"
