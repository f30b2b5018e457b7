"""Local copies of a tenant's uploaded indexes, so that its files stay usable when the bucket loses those.

Invariants: a copy is of an index that was in the bucket, and is written before any file or WAL that the previous one needs is
released. It is read only to restore the bucket. A copy that is missing or torn counts as none. The lists of an index
are beside it, as ``<timeline>.<list>``.
"""

import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from neon_services.ground.disk import Disk, read_file
from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.pageserver.remote.index_part import IndexPart, lists_named
from neon_services.pageserver.remote.layer_lists import LIST_NAME, LayerList

_GENERATION = "generation"


class IndexCopies:
    """The index copies in the directory of one tenant shard. All methods block, and raise OSError."""

    def __init__(self, tenant_directory: Path, disk: Disk) -> None:
        self._directory, self._disk = tenant_directory / "indexes", disk

    def generation(self) -> int | None:
        """Return the generation of the last attachment on this node, which wrote the copies, or None if it is unknown."""
        text = self._read(_GENERATION)
        return int(text) if text.isdigit() else None

    def read(self, timeline_id: TimelineId) -> IndexPart | None:
        content = self._read(str(timeline_id))
        lists = {name: self.read_list(timeline_id, name) for name in lists_named(content)}
        with suppress(CorruptionError):
            return IndexPart.parse(content, str(self._directory / str(timeline_id)), lists)
        return None

    def read_list(self, timeline_id: TimelineId, name: str) -> bytes:
        """Return the local copy of a layer list without checking it, or empty bytes if there is none."""
        return self._read(f"{timeline_id}.{name}")

    def timelines_with_lists(self) -> list[TimelineId]:
        timelines = {name.partition(".")[0] for name in self._names() if f".{LIST_NAME}" in name}
        return [TimelineId.parse(name) for name in sorted(timelines)]

    def write(self, timeline_id: TimelineId, content: bytes, lists: Sequence[LayerList] = (), *, sync: bool) -> None:
        wanted = {f"{timeline_id}.{one.name}": one for one in lists}
        present = self._lists_of(timeline_id) if lists else []
        for name, one in wanted.items():
            if name not in present:
                self._write(name, one.content(), sync=sync)
        self._write(str(timeline_id), content, sync=sync)
        for name in present:
            if name not in wanted:
                self._disk.unlink(self._directory / name)

    def remove(self, timeline_id: TimelineId) -> None:
        for name in (str(timeline_id), *self._lists_of(timeline_id)):
            if self._disk.exists(path := self._directory / name):
                self._disk.unlink(path)

    def renew(self, generation: int, indexes: Mapping[TimelineId, IndexPart], running: Collection[TimelineId] = ()) -> None:
        """Replace the copies by exactly these indexes, which an attachment has just read.

        A failover waits for this, so nothing is synced. Timelines that are ``running`` write their own copies.
        """
        contents = {str(i): index.to_json() for i, index in indexes.items() if i not in running}
        lists = {f"{timeline_id}.{name}" for timeline_id, index in indexes.items() for name in index.lists}
        theirs = tuple(map(str, running))
        for name in self._names():
            if name not in contents and name not in lists and name != _GENERATION and not name.startswith(theirs):
                self._disk.unlink(self._directory / name)
        for name, content in (contents | {_GENERATION: b"%d" % generation}).items():
            if self._read(name) != content:
                self._write(name, content, sync=False)

    def clear(self) -> None:
        self._disk.remove_tree(self._directory, ignore_errors=True)

    def _names(self) -> list[str]:
        return self._disk.names(self._directory) if self._disk.exists(self._directory) else []

    def _lists_of(self, timeline_id: TimelineId) -> list[str]:
        prefix = f"{timeline_id}.{LIST_NAME}"
        return [name for name in self._names() if name.startswith(prefix)]

    def _read(self, name: str) -> bytes:
        path = self._directory / name
        return read_file(self._disk, path, sys.maxsize) if self._disk.exists(path) else b""

    def _write(self, name: str, content: bytes, *, sync: bool) -> None:
        self._disk.mkdir(self._directory)
        replace_durably(self._directory / name, content, sync=sync, disk=self._disk)
