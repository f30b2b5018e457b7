"""What the reads in C of all timelines share: caches, threads, redo helpers and a part of the descriptors."""

import ctypes
import os
import resource
import weakref
from concurrent.futures import ThreadPoolExecutor
from ctypes import c_uint64, c_void_p

from neon_services.ground.cores import usable_cores
from neon_services.ground.libraries import bind_native
from neon_services.pageserver.layers.published import fields
from neon_services.pageserver.layers.shared_file import SharedFile
from neon_services.wal.redo_for_threads import ThreadRedoPools

_VALUES_SHARE = 4  # of the cache. Pages have their own part, or a scan would push out the index blocks
_SCRATCH_BYTES = 4 << 20
_DESCRIPTORS_SHARE = 8
_COMPACTION_NICENESS = 10


class CacheStatistics(ctypes.Structure):
    """The counters of a cache, laid out as in neon_native/pageserver/cache.h."""

    _fields_ = fields("bytes hits misses")


_library = bind_native(
    cache_new=(c_void_p, c_uint64),
    cache_free=(None, c_void_p),
    cache_add_statistics=(None, c_void_p, c_void_p),
)


class ThreadResources:
    """The process-wide caches, threads and redo helpers of reads in C."""

    def __init__(self, cache_bytes: int, redo: ThreadRedoPools | None) -> None:
        """Create the resources. Without ``redo``, threads leave all records to the timeline's ``Reconstructor``."""
        self.cache_bytes = cache_bytes
        self.redo = redo
        self.values = self._new_cache(cache_bytes // _VALUES_SHARE)  #: address of the cache of reconstructed pages
        self.blocks = self._new_cache(cache_bytes - cache_bytes // _VALUES_SHARE)  #: the cache of decompressed blocks
        #: A verification passes over all index blocks of a layer once, which must not push out those of queries.
        self.scratch, self.no_values = self._new_cache(_SCRATCH_BYTES), self._new_cache(0)
        #: One timeline gets so many of ``threads`` at a time, so that it cannot take all of them.
        self.threads_per_timeline = max(2, usable_cores())
        #: The threads for batches of reads. Most connections have a thread of their own (page_service/threads.py).
        self.threads = ThreadPoolExecutor(4 * self.threads_per_timeline, thread_name_prefix="page-batches")
        self.compaction_threads = ThreadPoolExecutor(
            max(2, self.threads_per_timeline // 2), "page-images", initializer=os.nice, initargs=(_COMPACTION_NICENESS,)
        )
        #: Apart from those, so that a flush does not queue behind the images of other timelines.
        self.verification_threads = ThreadPoolExecutor(
            self.threads_per_timeline, "verification", initializer=os.nice, initargs=(_COMPACTION_NICENESS,)
        )
        self._files: weakref.WeakSet[SharedFile] = weakref.WeakSet()

    def close(self) -> None:
        """The threads end after the reads that they have been given."""
        self.threads.shutdown(wait=False)
        self.compaction_threads.shutdown(wait=False)
        self.verification_threads.shutdown(wait=False)

    def _new_cache(self, size: int) -> int:
        address: int = _library().cache_new(size)
        if not address:
            raise MemoryError(f"no memory for a cache of {size} bytes: lower page_cache_size")
        weakref.finalize(self, _library().cache_free, address).atexit = False
        return address

    def cache_statistics(self) -> CacheStatistics:
        """Return the summed statistics of the page cache and the block cache."""
        total = CacheStatistics()
        for cache in (self.values, self.blocks):
            _library().cache_add_statistics(cache, ctypes.byref(total))
        return total

    def admit(self, file: SharedFile) -> bool:
        """Whether threads may have one more file open; if so, this one counts from now on."""
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // _DESCRIPTORS_SHARE
        if len(self._files) >= most:
            self._files = weakref.WeakSet(other for other in self._files if other.has_descriptor)
        if len(self._files) < most:
            self._files.add(file)
        return file in self._files
