"""Blocking calls of a storage in threads: reads do not wait behind writes, and neither waits for deletions."""

import asyncio
from abc import abstractmethod
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

from neon_services.ground.durable import replace_durably
from neon_services.ground.storage.interface import RemoteStorage
from neon_services.ground.storage.marker import PlainGuard

T = TypeVar("T")
_RANGE_BYTES_MAX = 2 << 20


class Threaded(RemoteStorage):
    def __init__(self, concurrency: int, range_readers: int = 0) -> None:
        """Create the thread pools.

        ``range_readers`` are further threads for reads of ranges, of which one query can need hundreds at once.
        """
        writers = max(1, concurrency // 2)
        self._readers = ThreadPoolExecutor(max(1, concurrency - writers), thread_name_prefix="remote-storage-reads")
        self._range_readers = ThreadPoolExecutor(range_readers, "remote-storage-ranges") if range_readers else self._readers
        self._writers = ThreadPoolExecutor(writers, thread_name_prefix="remote-storage-writes")
        self._deleters = ThreadPoolExecutor(max(1, writers // 2), thread_name_prefix="remote-storage-deletions")
        self._calls: set[Future[Any]] = set()
        self._guard: PlainGuard | None = None

    def refuse_encrypted_prefix(self) -> None:
        """Make all later calls obey the prefix's encryption marker."""
        self._guard = PlainGuard(self._load)

    @abstractmethod
    def _load(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        """Read an object like ``get``, but blocking."""

    def _reading(self, call: Callable[..., T], *arguments: Any) -> T:
        if self._guard is not None:
            self._guard.before_read()
        return call(*arguments)

    def _changing(self, call: Callable[..., T], *arguments: Any) -> T:
        if self._guard is None:
            return call(*arguments)
        self._guard.around_write()
        result = call(*arguments)
        self._guard.around_write()
        return result

    async def get(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        if end is None or end - start > _RANGE_BYTES_MAX:
            return await self._read(self._load, key, start, end)
        return await asyncio.wrap_future(self._start(self._range_readers, self._reading, self._load, key, start, end))

    async def get_file(self, key: str, path: Path) -> None:
        content = await self.get(key)
        await self._read(lambda: replace_durably(path, content, staged_suffix=".temp_download"))

    def _start(self, threads: ThreadPoolExecutor, call: Callable[..., T], *arguments: Any) -> Future[T]:
        running = threads.submit(call, *arguments)
        self._calls.add(running)
        running.add_done_callback(self._calls.discard)
        return running

    # No variable for the future: it keeps an error, which keeps this frame and those of the callers, with all the bytes that
    # they want to store, until the garbage collector finds the circle.

    async def _read(self, call: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.wrap_future(self._start(self._readers, self._reading, call, *arguments))

    async def _write(self, call: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.wrap_future(self._start(self._writers, self._changing, call, *arguments))

    async def _delete(self, call: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.wrap_future(self._start(self._deleters, self._changing, call, *arguments))

    @property
    def busy(self) -> bool:
        return any(call.running() for call in tuple(self._calls))

    async def close(self) -> None:
        for threads in (self._readers, self._range_readers, self._writers, self._deleters):
            threads.shutdown(wait=False, cancel_futures=True)
