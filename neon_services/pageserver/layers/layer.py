"""A layer file as the timeline knows it: resident on local disk, or only in remote storage.

Invariant: the bytes under the local name have the size that the index names and passed the checks of ``LayerFile.open``; a
download appears under that name only when whole and synced. Concurrent reads of an absent layer share one download.
A local file that fails a check is given up if the layer is in remote storage, and the read goes on there. An object that is
damaged itself is refused, and downloaded again only now and then.

Of an absent layer single blocks are read, until what that took would have fetched all of it: then it is downloaded. So reading
never takes more than twice as long as if the future had been known.
"""

import asyncio
import contextlib
import logging
import sys
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from neon_services.ground.disk import REAL_DISK, Disk
from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.lsn import Lsn
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage, RemoteStorageError
from neon_services.pageserver.layers.hits import Hits
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.memory import LayerMemory
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.read_ahead import Chunks
from neon_services.pageserver.layers.reader import LayerFile
from neon_services.pageserver.layers.remote_layout import layer_key
from neon_services.pageserver.layers.remote_reader import RemoteLayerFile
from neon_services.pageserver.layers.remote_writes import RemoteWrites
from neon_services.pageserver.layers.shared_file import SharedFile
from neon_services.pageserver.layers.thread_resources import ThreadResources
from neon_services.pageserver.layers.values import U64Array

log = logging.getLogger(__name__)

_ATTEMPTS = 6
_SMALL = 8  # times request_bytes; it includes the first layer of a project, whose catalogs every start reads all over
_DOWNLOAD_AGAIN_S = 60.0  # a copy that was damaged from the start is not replaced sooner

T = TypeVar("T")

#: C names a layer by the address of its slot.
BY_SLOT: "weakref.WeakValueDictionary[int, Layer]" = weakref.WeakValueDictionary()


class NoRoomForLayer(NeonError):
    """The disk does not take a downloaded layer."""


async def run_to_end(
    threads: Executor | None, call: Callable[..., T], *arguments: Any, give_up: Callable[[], None] = lambda: None
) -> T:
    """Run a blocking call in a thread; a cancellation takes effect only when the call has ended, so that nothing is still
    writing when the caller cleans up. ``give_up`` is called then, and may make it end sooner.
    """
    future = asyncio.get_running_loop().run_in_executor(threads, call, *arguments)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        give_up()
        await asyncio.wait([future])
        if not future.cancelled():
            future.exception()  # nobody will ask for it
        raise


@dataclass(slots=True)
class LayerEnvironment:
    """The resources that all layers of the process share."""

    cache: LruCache
    threads: Executor  #: the threads for reads that wait for the disk
    writers: Executor  #: the threads that write layer files, which takes so long that reads must not queue behind it
    rewriters: Executor  #: the threads that merge layers, which takes longer still
    remote: RemoteStorage | None = None
    sync: bool = True
    disk: Disk = REAL_DISK
    descriptors: LruCache = field(default_factory=lambda: LruCache(64))
    memory: LayerMemory = field(default_factory=lambda: LayerMemory(sys.maxsize))
    writes: RemoteWrites = field(default_factory=RemoteWrites)
    downloads: int = 0
    downloaded_bytes: int = 0
    damaged: int = 0  #: local files that failed a check and were given up
    remote_reads: int = 0  #: the number of reads that remote storage has answered
    has_unanswered_read: bool = False  #: remote storage has answered no read since the last one was sent
    request_bytes: int = 1 << 20  #: what remote storage delivers in the time that a request takes
    read_ahead: Chunks = field(default_factory=Chunks)
    short_of_disk: bool = False  #: layers are downloaded only where that cannot be avoided
    thread_resources: ThreadResources | None = None  #: see ``readers``
    retired: "weakref.WeakSet[Layer]" = field(default_factory=weakref.WeakSet)  #: deleted when their last reference goes
    shared: "weakref.WeakSet[Layer]" = field(default_factory=weakref.WeakSet)  #: threads may have read them lately

    @property
    def readers(self) -> ThreadResources:
        """Return ``thread_resources``, creating default resources without redo helpers if none are set."""
        self.thread_resources = self.thread_resources or ThreadResources(self.cache.capacity, None)
        return self.thread_resources


def _call_on(loop: asyncio.AbstractEventLoop, call: Callable[..., None], *arguments: Any) -> None:
    if not loop.is_closed():
        loop.call_soon_threadsafe(call, *arguments)  # the last reference may go in any thread


class Layer:
    """One delta or image layer of a timeline."""

    def __init__(
        self,
        environment: LayerEnvironment,
        directory: Path,
        owner: LayerOwner,
        name: LayerName,
        file_size: int,
        *,
        resident: bool,
    ) -> None:
        self.name = name
        self.owner = owner  #: who wrote it
        self.file_size = file_size
        self.resident = resident
        self.uploaded = False  #: an uploaded index names this layer
        self.residence_time = self.access_time = time.time()
        self._environment = environment
        self.path = directory / name.local(owner.generation)
        self.shared = SharedFile()  #: what threads in C know of it
        BY_SLOT[self.shared.address] = self
        self._file: LayerFile | None = None
        self._opening: asyncio.Task[LayerFile] | None = None
        self._no_download_before = 0.0  # monotonic time
        self._needed_here = False

    @property
    def remote_key(self) -> str:
        """The key of the object."""
        return layer_key(self.owner, self.name)

    def __str__(self) -> str:
        return str(self.name)

    async def file(self) -> LayerFile:
        """The open file, here or in remote storage. Raises CorruptionError, RemoteStorageError."""
        self.access_time = time.time()
        if self._file is not None:
            return self._file
        return await asyncio.shield(self._opening or self._begin(self._open()))

    def _begin(self, opening: Coroutine[Any, Any, LayerFile]) -> asyncio.Task[LayerFile]:
        self._opening = asyncio.get_running_loop().create_task(opening)
        self._opening.add_done_callback(self._opened)
        return self._opening

    def _opened(self, task: asyncio.Task[LayerFile]) -> None:
        self._opening = None
        if task.cancelled():
            return
        if task.exception() is None:
            self._file = task.result()
            self.shared.close()  # threads had the object in the bucket, and are to take the local copy
        elif self._file is not None:  # nobody waits: reads go on in remote storage
            log.warning("%s", task.exception())

    async def _open(self) -> LayerFile:
        if self.resident:
            try:
                return await self._open_local()
            except CorruptionError as error:
                self._give_up_local_copy(error)
        environment = self._environment
        # a small layer is here sooner than header, directory, index block and data block one after the other
        remote, key, cache = environment.remote, self.remote_key, environment.cache
        if remote is None or (self.file_size <= _SMALL * environment.request_bytes and not environment.short_of_disk):
            try:
                return await self._open_whole()
            except NoRoomForLayer:
                if remote is None:
                    raise
        gap_bytes = environment.request_bytes // 4
        file = await self._from_remote(
            lambda: RemoteLayerFile.open_remote(
                remote, key, self.file_size, self.name, self.owner.timeline_id, cache, gap_bytes
            )
        )
        file.read_ahead(environment.read_ahead, self.file_size, 2 * environment.request_bytes)
        return file

    async def _open_whole(self) -> LayerFile:
        await self._download()
        try:
            return await self._open_local()
        except CorruptionError as error:
            self._give_up_local_copy(error)
            raise self._damaged_object() from error

    def _damaged_object(self) -> CorruptionError:
        return CorruptionError(
            f"object {self.remote_key} is corrupt: restore it from an earlier version or a backup of the bucket; it is "
            f"checked again within {_DOWNLOAD_AGAIN_S:g} s"
        )

    async def _open_local(self) -> LayerFile:
        environment = self._environment

        def open_file() -> LayerFile:
            return LayerFile.open(
                self.path, self.name, self.owner.timeline_id, environment.cache, environment.descriptors, environment.disk
            )

        return await asyncio.get_running_loop().run_in_executor(environment.threads, open_file)

    def _give_up_local_copy(self, error: CorruptionError) -> None:
        """Set a damaged file aside if remote storage has the layer; otherwise raise the error."""
        if not self.uploaded or self._environment.remote is None:
            raise error
        log.error("falling back to the bucket's copy: %s", error)
        self._environment.damaged += 1
        self.resident = False
        self.close()
        if not self._environment.disk.exists(self.path):  # which says nothing against the object that it came from
            self._no_download_before = 0.0
        self._environment.disk.unlink(self.path)

    def _notice_deletion(self) -> None:
        """Give up the local copy if its file was deleted, which reads through an open descriptor do not notice."""
        if self.resident and self.uploaded and self._opening is None and not self._environment.disk.exists(self.path):
            self._give_up_local_copy(CorruptionError(f"layer file {self.path} is gone"))

    async def _attempt(self, operation: Callable[[LayerFile], Awaitable[T]]) -> T:
        """Carry out a read; when the local file turns out to be damaged, once more in remote storage."""
        file = await self.file()
        if isinstance(file, RemoteLayerFile):
            return await self._read_remote(file, operation)
        try:
            return await operation(file)
        except CorruptionError as error:
            if self._file is file:
                self._give_up_local_copy(error)
        file = await self.file()
        if isinstance(file, RemoteLayerFile):
            return await self._read_remote(file, operation)
        return await operation(file)

    async def _read_remote(self, file: RemoteLayerFile, operation: Callable[[LayerFile], Awaitable[T]]) -> T:
        answer = await self._from_remote(lambda: operation(file))
        environment = self._environment
        environment.remote_reads += 1
        if (
            file.spent_bytes(environment.request_bytes) >= self.file_size
            and not environment.short_of_disk
            and self._opening is None
            and time.monotonic() >= self._no_download_before
        ):
            self._begin(self._open_whole())
        return answer

    async def _from_remote(self, request: Callable[[], Awaitable[T]]) -> T:
        """Try until remote storage answers, for some seconds. Raises RemoteStorageError, CorruptionError."""
        for attempt in range(_ATTEMPTS - 1):
            try:
                return await self._ask_remote(request)
            except RemoteStorageError as error:
                log.warning("layer %s cannot be read in remote storage, retrying: %s", self, error)
                await asyncio.sleep(0.1 * 3**attempt)
        return await self._ask_remote(request)

    async def _ask_remote(self, request: Callable[[], Awaitable[T]]) -> T:
        self._environment.has_unanswered_read = True
        try:
            answer = await request()
        except ObjectNotFound:
            raise CorruptionError(
                f"layer {self} is listed in the index but its object {self.remote_key} does not exist in remote storage"
            ) from None
        self._environment.has_unanswered_read = False
        return answer

    async def _download(self) -> None:
        remote = self._environment.remote
        if remote is None:
            raise CorruptionError(
                f"layer {self} is neither on disk at {self.path} nor is there a remote storage to get it from"
            )
        if time.monotonic() < self._no_download_before:
            raise self._damaged_object()
        try:
            await self._from_remote(lambda: remote.get_file(self.remote_key, self.path))
        except OSError as error:
            self._environment.short_of_disk = True  # until eviction.py has looked at the disk again
            raise NoRoomForLayer(f"layer {self} cannot be stored at {self.path}: {error.strerror or error}") from error
        self._no_download_before = time.monotonic() + _DOWNLOAD_AGAIN_S
        size = self._environment.disk.size_of(self.path)
        if size != self.file_size:
            self._environment.disk.unlink(self.path)
            raise CorruptionError(f"object {self.remote_key} has {size} bytes, the index says {self.file_size}")
        self._environment.downloads += 1
        self._environment.downloaded_bytes += size
        self.resident = True
        self.residence_time = self.access_time = time.time()

    async def download(self) -> bool:
        """Make the layer resident; False when it was already."""
        self._notice_deletion()
        if self.resident:
            return False
        while not self.resident:
            if self._opening is None:
                await asyncio.shield(self._begin(self._open_whole()))
            else:
                await asyncio.wait([self._opening])
        return True

    def evict(self) -> bool:
        """Drop the local copy; False when there is none, it is the only one or needed. Readers that have it open go on."""
        if not self.resident or not self.uploaded or self._opening is not None or self._needed_here:
            return False
        self.resident = False
        self.close()
        self._no_download_before = 0.0
        self._environment.disk.unlink(self.path)
        return True

    def close(self) -> None:
        """Close the file because no new read will start. A removed file would take disk space as long as it is open."""
        self._file = None
        self.shared.close()

    async def open_for_threads(self) -> bool:
        """Let threads read the layer; False when it was closed again meanwhile. Raises as ``file``, or OSError."""
        file, environment = await self.file(), self._environment
        if file is self._file and not self.shared.has_descriptor:
            # C cannot read a simulated disk, and asks for its blocks as for those in the bucket
            with_descriptor = not file.far and environment.disk is REAL_DISK and environment.readers.admit(self.shared)
            try:
                if with_descriptor or not self.shared.is_open:
                    self.shared.open(file, with_descriptor=with_descriptor)
                    self._environment.shared.add(self)
            except CorruptionError as error:
                self._give_up_local_copy(error)
        return self.shared.is_open

    def note_thread_reads(self) -> None:
        """Count the reads of threads as an access, or take their descriptor back if there was none since the last call."""
        if self.shared.was_read():
            self.access_time = time.time()
        else:
            self.shared.close()
            self._environment.shared.discard(self)

    def when_unused(self, call: Callable[[str, Path], None]) -> None:
        """Call ``call`` with the layer's key and path, on the event loop, when no reader can reach the layer any more.

        This is for a layer that has left its timeline, because readers that began earlier may not have opened the file yet.
        """
        self._environment.retired.add(self)
        weakref.finalize(self, _call_on, asyncio.get_running_loop(), call, self.remote_key, self.path).atexit = False

    # -- reading

    async def stored_blocks(self, kind: int, numbers: list[int]) -> list[bytes | memoryview]:
        """Blocks as they are stored, checked, from the local copy or the bucket; ``numbers`` ascend."""
        return await self._attempt(lambda file: file.stored_blocks(kind, numbers, self._environment.threads))

    async def find(self, key_hi: U64Array, key_lo: U64Array, floor: U64Array, ceiling: U64Array) -> Hits:
        """Rows of the keys with ``floor <= lsn < ceiling`` (per key), oldest first within a key."""
        return await self._attempt(lambda file: file.find(key_hi, key_lo, floor, ceiling, self._environment.threads))

    async def keys(self, start: tuple[int, int], end: tuple[int, int], floor: Lsn, ceiling: Lsn) -> tuple[U64Array, U64Array]:
        """Keys of a range that have rows in an LSN range; with repetitions."""
        return await self._attempt(lambda file: file.keys(start, end, floor, ceiling, self._environment.threads))

    async def verify(self) -> None:
        """Read every block of the local copy, if there is one. Raises CorruptionError when it is damaged and the only one."""
        self._notice_deletion()
        file = await self.file() if self.resident else None
        if file is None or isinstance(file, RemoteLayerFile):
            return
        try:
            await file.verify(self._environment.threads)
        except CorruptionError as error:
            if self._file is file:
                self._give_up_local_copy(error)

    async def fetch(self, position: U64Array, length: np.ndarray) -> list[bytes]:
        """The bytes of rows that ``find`` named."""
        return await self._attempt(lambda file: file.fetch(position, length, self._environment.threads))


@contextlib.asynccontextmanager
async def local_copies(layers: Sequence[Layer]) -> AsyncIterator[None]:
    """See to it that the files of these layers are on disk, and stay there until the end of the block."""
    for layer in layers:
        layer._needed_here = True
    try:
        for layer in layers:
            await layer.download()
        yield
    finally:
        for layer in layers:
            layer._needed_here = False
