"""Blocking calls of a storage in threads: reads do not wait behind writes, and neither waits for deletions."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

from neon_services.ground.storage.interface import RemoteStorage

T = TypeVar("T")


class Threaded(RemoteStorage):
    def __init__(self, concurrency: int) -> None:
        writers = max(1, concurrency // 2)
        self._readers = ThreadPoolExecutor(max(1, concurrency - writers), thread_name_prefix="remote-storage-reads")
        self._writers = ThreadPoolExecutor(writers, thread_name_prefix="remote-storage-writes")
        self._deleters = ThreadPoolExecutor(max(1, writers // 2), thread_name_prefix="remote-storage-deletions")
        self._calls: set[Future[Any]] = set()

    def _start(self, threads: ThreadPoolExecutor, call: Callable[..., T], *arguments: Any) -> Future[T]:
        running = threads.submit(call, *arguments)
        self._calls.add(running)
        running.add_done_callback(self._calls.discard)
        return running

    # No variable for the future: it keeps an error, which keeps this frame and those of the callers, with all the bytes that
    # they want to store, until the garbage collector finds the circle.

    async def _read(self, call: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.wrap_future(self._start(self._readers, call, *arguments))

    async def _write(self, call: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.wrap_future(self._start(self._writers, call, *arguments))

    async def _delete(self, call: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.wrap_future(self._start(self._deleters, call, *arguments))

    @property
    def busy(self) -> bool:
        return any(call.running() for call in tuple(self._calls))

    async def close(self) -> None:
        for threads in (self._readers, self._writers, self._deleters):
            threads.shutdown(wait=False, cancel_futures=True)
