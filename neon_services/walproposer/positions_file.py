"""Publishes the pageservers' positions to Postgres's processes, which slow down when those lag (postgres_ext/neon/commit)."""

import mmap
from collections.abc import Collection
from pathlib import Path

from neon_services.protocols.feedback import PageserverFeedback

_BYTES = 24


class PositionsFile:
    """A shared memory file with the slowest shard's LSNs on disk and in object storage, and the logical size.

    Each is 0 until known.

    compute_ctl makes the file. Each value is one aligned 64-bit word, so that a reader never sees half of a change.
    """

    def __init__(self, path: Path) -> None:
        with path.open("r+b") as file:
            file.truncate(_BYTES)  # it may be shorter
            self._words = memoryview(mmap.mmap(file.fileno(), _BYTES)).cast("Q")

    def write(self, shards: Collection[PageserverFeedback]) -> None:
        """Store the shards' lowest LSNs and their total logical size."""
        self._words[0] = min((shard.disk_consistent_lsn for shard in shards), default=0)
        self._words[1] = min((shard.remote_consistent_lsn for shard in shards), default=0)
        self._words[2] = sum(shard.current_timeline_size for shard in shards)
