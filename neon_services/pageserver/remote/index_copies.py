"""Local copies of a tenant's uploaded indexes, so that its files stay usable when the bucket loses those.

Invariants: a copy is of an index that was in the bucket, and is written before any file or WAL that the previous one needs is
released. It is read only to restore the bucket. A copy that is missing or torn counts as none.
"""

import sys
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

from neon_services.ground.disk import Disk, read_file
from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.pageserver.remote.index_part import IndexPart

_GENERATION = "generation"


class IndexCopies:
    """In the directory of one tenant shard. All methods block, and raise OSError."""

    def __init__(self, tenant_directory: Path, disk: Disk) -> None:
        self._directory, self._disk = tenant_directory / "indexes", disk

    def generation(self) -> int | None:
        """Of the last attachment on this node, which has written the copies."""
        text = self._read(_GENERATION)
        return int(text) if text.isdigit() else None

    def read(self, timeline_id: TimelineId) -> IndexPart | None:
        with suppress(CorruptionError):
            return IndexPart.parse(self._read(str(timeline_id)), str(self._directory / str(timeline_id)))
        return None

    def write(self, timeline_id: TimelineId, content: bytes, *, sync: bool) -> None:
        self._write(str(timeline_id), content, sync=sync)

    def remove(self, timeline_id: TimelineId) -> None:
        if self._disk.exists(path := self._directory / str(timeline_id)):
            self._disk.unlink(path)

    def renew(self, generation: int, indexes: Mapping[TimelineId, IndexPart], running: Collection[TimelineId] = ()) -> None:
        """Keep exactly these, which an attachment has just read. A failover waits for this, so nothing is synced.

        Timelines that are ``running`` write their own.
        """
        contents = {str(i): index.to_json() for i, index in indexes.items() if i not in running}
        theirs = tuple(map(str, running))
        for name in self._disk.names(self._directory) if self._disk.exists(self._directory) else ():
            if name not in contents and name != _GENERATION and not name.startswith(theirs):
                self._disk.unlink(self._directory / name)
        for name, content in (contents | {_GENERATION: b"%d" % generation}).items():
            if self._read(name) != content:
                self._write(name, content, sync=False)

    def clear(self) -> None:
        self._disk.remove_tree(self._directory, ignore_errors=True)

    def _read(self, name: str) -> bytes:
        path = self._directory / name
        return read_file(self._disk, path, sys.maxsize) if self._disk.exists(path) else b""

    def _write(self, name: str, content: bytes, *, sync: bool) -> None:
        self._disk.mkdir(self._directory)
        replace_durably(self._directory / name, content, sync=sync, disk=self._disk)
