"""Reading a layer in remote storage without fetching all of it: the directory once, then the blocks that are asked for.

Every block is checked as on disk. Blocks that are near each other come with one request, others at the same time. Index blocks
that arrive with the directory are kept, so a page of an image layer takes one request. A scan finds its blocks read ahead.
"""

import asyncio
from collections.abc import Iterator
from concurrent.futures import Executor
from functools import partial
from pathlib import Path

import numpy as np

from neon_services.ground.disk import REAL_DISK
from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.ground.remote_storage import RemoteStorage
from neon_services.pageserver.layers.format import FOOTER_SIZE, HEADER_SIZE, Directory, Footer, check_header
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.read_ahead import Chunks, ReadAhead
from neon_services.pageserver.layers.reader import LayerFile

_TAIL_MIN = 64 * 1024
_TAIL_SHARE = 256  # the directory of a large layer, and the index of an image, are rarely longer than this part of it
_IMAGE_ROW_BYTES = 6  # in its compressed index; consecutive pages take a little over 4
_OVERLAPPING_PER_WAIT = 8  # concurrent requests cost CPU time, but no round trips of their own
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
        self._ahead: ReadAhead | None = None
        self.requests = 0  #: the number of requests that reads have waited for
        self._overlapping = 0  # of those: sent together with another one
        self.received_bytes = 0  #: the bytes that those requests have received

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
        # an image that compresses well has a long directory, and an index that is still worth less than a request
        index_bytes = min(_IMAGE_ROW_BYTES * footer.rows, 2 * gap_bytes) if name.is_image else 0
        if (wanted := max(0, start - index_bytes)) < tail_start:
            tail, tail_start = await remote.get(key, wanted, tail_start) + tail, wanted
        stored = tail[start - tail_start : end - tail_start]
        file = cls(remote, key, name, Directory.unpack(stored, footer, key), footer.rows, cache)
        file._gap_bytes = gap_bytes
        if numbers := np.flatnonzero(file.directory.index_offset >= tail_start).tolist():
            file._keep_index(numbers, tail_start, tail)
        return file

    def read_ahead(self, chunks: Chunks, size: int, chunk_bytes: int) -> None:
        """Enable read-ahead. ``size`` is the size of the object."""
        self._ahead = ReadAhead(chunks, partial(self._remote.get, self._key), size, chunk_bytes)

    def spent_bytes(self, request_bytes: int) -> int:
        """Return how many bytes could have been downloaded in the time that reads have waited."""
        waits = self.requests - self._overlapping + self._overlapping // _OVERLAPPING_PER_WAIT
        return self.received_bytes + waits * request_bytes + (0 if self._ahead is None else self._ahead.served_bytes)

    async def stored_blocks(self, kind: int, numbers: list[int], threads: Executor) -> list[bytes | memoryview]:
        try:
            return await super().stored_blocks(kind, numbers, threads)
        except CorruptionError:
            if self._ahead is not None:
                self._ahead.forget()  # the next answer may be right
            raise

    def _runs(self, kind: int, numbers: list[int]) -> Iterator[tuple[list[int], int, int]]:
        offset, stored, _, _ = self._places(kind)
        starts = offset[numbers].tolist()
        ends, first = (offset[numbers] + stored[numbers]).tolist(), 0
        for last, end in enumerate(ends):
            if last + 1 == len(ends) or starts[last + 1] > end + self._gap_bytes or end > starts[first] + _REQUEST_BYTES_MAX:
                yield numbers[first : last + 1], starts[first], end - starts[first]
                first = last + 1

    async def _read_all(self, places: list[tuple[int, int]], threads: Executor) -> list[bytes | bytearray]:
        before = self.requests
        contents = await asyncio.gather(*(self._read_range(start, start + size) for start, size in places))
        self._overlapping = min(self.requests, self._overlapping + max(0, min(self.requests - before, len(places)) - 1))
        return list(contents)

    async def _read_range(self, start: int, end: int) -> bytes:
        if self._ahead is None or (content := await self._ahead.read(start, end)) is None:
            content = await self._remote.get(self._key, start, end)
            self.requests += 1
            self.received_bytes += len(content)
        return content
