"""Reading a layer in remote storage without fetching all of it: the directory once, then the blocks that are asked for.

Every block is checked as on disk. Blocks that are near each other come with one request, others at the same time. Index blocks
that arrive with the directory are kept, so a page of an image layer takes one request.
"""

import asyncio
from collections.abc import Iterator
from concurrent.futures import Executor
from pathlib import Path

import numpy as np

from neon_services.ground.disk import REAL_DISK
from neon_services.ground.ids import TimelineId
from neon_services.ground.remote_storage import RemoteStorage
from neon_services.pageserver.layers.format import FOOTER_SIZE, HEADER_SIZE, Directory, Footer, check_header
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.reader import LayerFile

_TAIL_MIN = 64 * 1024
_TAIL_SHARE = 256  # the directory of a large layer, and the index of an image, are rarely longer than this part of it
_REQUEST_BYTES_MAX = 1 << 20  # several requests at once are faster than a long one


class RemoteLayerFile(LayerFile):
    """A layer file in remote storage. Reads raise RemoteStorageError, ObjectNotFound and CorruptionError."""

    far = True

    def __init__(
        self, remote: RemoteStorage, key: str, name: LayerName, directory: Directory, rows: int, cache: LruCache
    ) -> None:
        super().__init__(Path(key), name, directory, rows, cache, descriptors=cache, disk=REAL_DISK)  # neither is used
        self._remote = remote
        self._key = key
        self._gap_bytes = 0
        self.requests = 0
        self.received_bytes = 0

    @classmethod
    async def open_remote(
        cls,
        remote: RemoteStorage,
        key: str,
        size: int,
        name: LayerName,
        timeline_id: TimelineId,
        cache: LruCache,
        gap_bytes: int = 0,
    ) -> "RemoteLayerFile":
        """Fetch and check header, footer and directory of an object that should have this size.

        ``gap_bytes``: so much between two blocks is read along with them, to save a request.
        """
        tail_start = max(0, size - max(_TAIL_MIN, size // _TAIL_SHARE))
        header, tail = await asyncio.gather(remote.get(key, 0, HEADER_SIZE), remote.get(key, tail_start))
        check_header(header, name, timeline_id, key)
        footer = Footer(tail[-FOOTER_SIZE:], tail_start + len(tail), key)
        start, end = footer.directory_offset, footer.directory_offset + footer.directory_stored
        stored = tail[start - tail_start : end - tail_start] if start >= tail_start else await remote.get(key, start, end)
        file = cls(remote, key, name, Directory.unpack(stored, footer, key), footer.rows, cache)
        file._gap_bytes = gap_bytes
        if numbers := np.flatnonzero(file.directory.index_offset >= tail_start).tolist():
            file._keep_index(numbers, tail_start, tail)
        return file

    def _runs(self, kind: int, numbers: list[int]) -> Iterator[tuple[list[int], int, int]]:
        offset, stored, _, _ = self._places(kind)
        starts = offset[numbers].tolist()
        ends, first = (offset[numbers] + stored[numbers]).tolist(), 0
        for last, end in enumerate(ends):
            if last + 1 == len(ends) or starts[last + 1] > end + self._gap_bytes or end > starts[first] + _REQUEST_BYTES_MAX:
                yield numbers[first : last + 1], starts[first], end - starts[first]
                first = last + 1

    async def _read_all(self, places: list[tuple[int, int]], threads: Executor) -> list[bytes | bytearray]:
        answers = await asyncio.gather(*(self._remote.get(self._key, start, start + size) for start, size in places))
        self.requests += len(places)
        self.received_bytes += sum(map(len, answers))
        return list(answers)
