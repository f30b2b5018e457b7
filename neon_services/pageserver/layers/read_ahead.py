"""Reads ahead of a scan of a layer in the bucket, which would otherwise wait for one request after the other.

A *stream* is a series of reads of which each continues the one before. From its third read on, the next chunks of the object
are requested, the more the longer it has become.

Invariants: no read depends on a chunk: without it, the read asks the bucket itself. All scans together have a bounded number of
requests and bytes, so that they leave room for the reads that clients wait for.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from neon_services.ground.errors import NeonError
from neon_services.pageserver.layers.lru_cache import LruCache

log = logging.getLogger(__name__)

REQUESTS_MAX = 4  #: how many requests the process sends at a time on a small host
_CHUNKS_AHEAD = 4  # of one stream
_STREAMS = 8  # of one layer: its index and its data, for several scans
_READS_MIN = 3


class Chunks:
    """The process-wide cache of chunks that have been read ahead or are being downloaded."""

    def __init__(self, requests_max: int = REQUESTS_MAX) -> None:
        self.requests_max = requests_max  #: how many requests may be open at a time
        self.tasks = LruCache(requests_max * _CHUNKS_AHEAD)
        self.running: set[asyncio.Task[bytes | None]] = set()


@dataclass(slots=True)
class _Stream:
    first: int
    start: int  # of the last read
    end: int
    reads: int = 1
    next_chunk: int = 0  # those below have been requested


class ReadAhead:
    """Reads ahead in one object of the bucket."""

    def __init__(self, chunks: Chunks, get: Callable[[int, int], Awaitable[bytes]], size: int, chunk_bytes: int) -> None:
        self._chunks, self._get, self._size, self._chunk_bytes = chunks, get, size, chunk_bytes
        self._streams: deque[_Stream] = deque(maxlen=_STREAMS)
        self._name = object()  # of our chunks
        self.served_bytes = 0

    async def read(self, start: int, end: int) -> bytes | None:
        """Return the bytes ``[start, end)`` if they have been read ahead, else None."""
        numbers = range(start // self._chunk_bytes, (end - 1) // self._chunk_bytes + 1)
        tasks = [self._chunks.tasks.get((self._name, number)) for number in numbers]
        self._follow(start, end)
        parts = []
        for number, task in zip(numbers, tasks, strict=True):
            if task is None or (chunk := await asyncio.shield(task)) is None:
                return None
            offset = number * self._chunk_bytes
            parts.append(memoryview(chunk)[max(0, start - offset) : end - offset])
        self.served_bytes += end - start
        return b"".join(parts)

    def forget(self) -> None:
        """Use nothing that has been requested so far."""
        self._name = object()

    def _follow(self, start: int, end: int) -> None:
        continued = (x for x in self._streams if x.start <= start <= x.end + (x.end - x.start) and end > x.end)
        if (stream := next(continued, None)) is None:
            self._streams.appendleft(_Stream(start, start, end))
            return
        self._streams.remove(stream)
        self._streams.appendleft(stream)
        for passed in range(stream.start // self._chunk_bytes, start // self._chunk_bytes):
            self._chunks.tasks.drop((self._name, passed - 1))  # the workers of a parallel scan are a little apart
        stream.start, stream.end, stream.reads = start, end, stream.reads + 1
        if stream.reads >= _READS_MIN:
            until = min(self._size, end + min(4 * (end - stream.first), _CHUNKS_AHEAD * self._chunk_bytes))
            for number in range(max(stream.next_chunk, end // self._chunk_bytes), (until - 1) // self._chunk_bytes + 1):
                if len(self._chunks.running) >= self._chunks.requests_max:
                    break
                self._request(number)
                stream.next_chunk = number + 1

    def _request(self, number: int) -> None:
        if self._chunks.tasks.get((self._name, number)) is None:
            task = asyncio.get_running_loop().create_task(self._fetch(number), name="reading ahead")
            self._chunks.tasks.put((self._name, number), task)
            self._chunks.running.add(task)
            task.add_done_callback(self._chunks.running.discard)

    async def _fetch(self, number: int) -> bytes | None:
        start = number * self._chunk_bytes
        try:
            return await self._get(start, min(self._size, start + self._chunk_bytes))
        except NeonError as error:
            log.debug("reading ahead has failed, so the read will ask for itself: %s", error)
            return None
