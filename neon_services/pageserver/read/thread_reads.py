"""All reads of a timeline's values, in C, in threads and without the GIL (neon_native/pageserver/reader.h).

C searches the layers, reads their blocks and applies Postgres's records. For what it does not apply (the functional records of
SLRUs, a page with a very long history, a page whose redo has failed) it hands out the history, and reconstruct.py applies that.

Invariants: the timeline publishes a view that has its open layer before it publishes an LSN in that layer. What is read here is
what oracle.py finds. Cached pages are never invalidated, because the history up to a published LSN does not change.
"""

import asyncio
import contextlib
import ctypes
import itertools
from collections.abc import Callable, Sequence
from ctypes import c_bool, c_size_t, c_uint64, c_void_p
from functools import partial
from typing import Any, Protocol

import numpy as np
from prometheus_client import Counter

from neon_services.ground.errors import NeonError, invariant
from neon_services.ground.ids import TenantId
from neon_services.ground.libraries import bind_native
from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.keys import PAGE_SIZE, SIZE_BLOCK, RelTag
from neon_services.pageserver.layers.published import Published, fields
from neon_services.pageserver.layers.thread_resources import ThreadResources
from neon_services.pageserver.layers.values import IndexArray, MissingKey, U8Array, U32Array, U64Array
from neon_services.pageserver.read.ancestry import inherited
from neon_services.pageserver.read.eras import Era
from neon_services.pageserver.read.pinned_read import Level, PinnedRead
from neon_services.pageserver.read.published_view import FileTable, PublishedView, Retention
from neon_services.pageserver.read.reconstruct import History

PYTHON_PAGES = Counter(
    "pageserver_slow_path_pages",
    "Requested pages whose records threads could not apply, such as those with very long histories",
)


class _Timeline(ctypes.Structure):
    _fields_ = fields("number view last_record_lsn blocks values redo era older_redo")


_READ_DTYPE = np.dtype(fields("key_hi key_lo lsn out status"))
_HISTORY_DTYPE = np.dtype(fields("key_hi key_lo inherited offset bytes rows_offset rows status"))
_ROW_DTYPE = np.dtype([("lsn", np.uint64), ("length", np.uint32), ("kind", np.uint32)])
_LEFT, _DONE, _MISSING = range(3)
_HISTORIES_AT_A_TIME = 500  # from 4 MiB on, numpy asks the kernel for huge pages
_HISTORY_BYTES = PAGE_SIZE + 8  # a first guess: a page of pg_xact with its commit time
_numbers = itertools.count()

_library = bind_native(
    timeline_read=(None, c_void_p, c_void_p, c_void_p, c_size_t, c_bool, c_void_p),
    timeline_read_histories=(c_size_t, c_void_p, c_void_p, c_void_p, c_size_t, c_uint64, c_void_p, c_size_t),
    timeline_remember=(None, c_void_p, c_void_p, c_uint64),
)


def _is_size(key_lo: U64Array) -> np.ndarray:
    return np.asarray(key_lo & np.uint64(SIZE_BLOCK) == SIZE_BLOCK)


def are_pages(key_hi: U64Array, key_lo: U64Array) -> np.ndarray:
    """Return a mask of the keys that ``ThreadReads.read_pages`` can read."""
    return np.asarray(keys.of_relations(key_hi, key_lo) & ~_is_size(key_lo))


class Source(Level, Protocol):
    """The interface that ``ThreadReads`` needs of a timeline."""

    tenant_id: TenantId
    pg_version: int
    eras: tuple[Era, ...]
    thread_reads: "ThreadReads"

    @property
    def ancestor(self) -> "Source | None": ...

    @property
    def retention(self) -> Retention: ...

    def retention_at(self, lsn: Lsn) -> Retention: ...

    async def reconstruct(
        self, key_hi: Sequence[int], key_lo: Sequence[int], histories: list[History], lsn: Lsn
    ) -> list[Any]: ...


class ThreadReads:
    """Reads one timeline in C threads. A caller that passes ``address`` to C must keep this object alive meanwhile."""

    def __init__(self, timeline: Source, resources: ThreadResources) -> None:
        self._timeline = timeline
        self._resources = resources
        majors = [*(era.pg_version for era in timeline.eras), timeline.pg_version]
        pools = [resources.redo.of(timeline.tenant_id, major) for major in majors] if resources.redo else []
        self._pools = {pool.address: pool for pool in pools}
        self._redo = np.array([pool.address for pool in pools] or [0] * len(majors), np.uint64)
        redo = (int(self._redo[-1]), len(timeline.eras), self._redo.ctypes.data)
        self._structure = _Timeline(next(_numbers), 0, 0, resources.blocks, resources.values, *redo)
        self._for_verification = _Timeline(next(_numbers), 0, 0, resources.scratch, resources.no_values, *redo)
        self.address = ctypes.addressof(self._structure)
        self._view = Published(self._structure, "view")
        self._tip = Published(self._structure, "last_record_lsn")
        self._table = FileTable(timeline.layer_map.view)
        self.records_read = c_uint64()  #: WAL records that threads have taken from layer files
        self._stopped = False
        self._threads = asyncio.Semaphore(resources.threads_per_timeline)
        self._published: tuple[int, list[Lsn]] | None = None  # what the view has
        self.publish_tip()

    # -- what the timeline tells

    @property
    def _ancestor(self) -> "ThreadReads | None":
        return None if self._timeline.ancestor is None else self._timeline.ancestor.thread_reads

    def publish_layers(self) -> None:
        """Publish a new view to the threads after the layers, the cutoff or the ancestor have changed."""
        timeline, ancestor = self._timeline, self._ancestor
        if self._table.files is not timeline.layer_map.view:
            self._table = FileTable(timeline.layer_map.view)
        self._current = PublishedView(
            self._table,
            timeline.in_memory_layers(),
            timeline.retention,
            None if ancestor is None else ancestor._structure,
            timeline.ancestor_lsn,
            len(timeline.eras),
            self.records_read,
        )
        self._published = self._layers()
        if not self._stopped:
            self._view.set(self._current.address, (self._current, ancestor))

    def view(self) -> PublishedView:
        """Return the view of the current layers."""
        if self._published != self._layers():
            self.publish_layers()
        return self._current

    def _layers(self) -> tuple[int, list[Lsn]]:
        return self._timeline.layer_map.version, [layer.start_lsn for layer in self._timeline.in_memory_layers()]

    def publish_tip(self) -> None:
        """Publish a new ``last_record_lsn``, and a new open layer if there is one, to the threads."""
        invariant(
            self._timeline.last_record_lsn >= self._structure.last_record_lsn, "cached pages need an LSN that never falls"
        )
        self.view()
        self._tip.set(self._timeline.last_record_lsn)

    def stop(self) -> None:
        """Keep threads from starting further reads for a connection."""
        self._stopped = True
        self._view.set(0)

    # -- reads

    def address_for(self, pinned: PinnedRead) -> int:
        """Return the address of the C timeline for a read. A verification gets a structure with caches of its own."""
        return ctypes.addressof(self._for_verification) if pinned.is_verification else self.address

    def remember_size(self, tag: RelTag, lsn: Lsn, blocks: int) -> None:
        """Save threads the search for a size that Python knows: its layer may be in the bucket alone."""
        invariant(lsn <= self._timeline.last_record_lsn, "a size is cached only for an LSN that has been ingested")
        value = ctypes.c_uint32(blocks)
        read = np.array([(*keys.relation_size(tag), lsn, ctypes.addressof(value), _DONE)], _READ_DTYPE)
        _library().timeline_remember(self.address, read.ctypes.data, lsn)

    async def read_pages(
        self,
        key_hi: U64Array,
        key_lo: U64Array,
        lsn: Lsn,
        pages: U8Array,
        *,
        remember: bool = True,
        stored: U32Array | None = None,
    ) -> IndexArray:
        """Fill the rows of ``pages``. Return the indexes of the keys that are left, whose rows hold garbage.

        With ``remember``, reconstructed pages go into the cache. Raises the errors of layers, and ConfigError
        when no redo helper can be started.
        With ``stored``, which is all zero, a page that a layer has as one block stays compressed, and its length goes there.
        That is for compaction: such reads have a low priority, share one redo helper, and cache no data block.
        """
        timeline = self._timeline
        if self._stopped or lsn > timeline.last_record_lsn or not timeline.retention_at(lsn).keeps(lsn):
            return np.arange(len(key_hi))
        return await self._pages(PinnedRead(timeline), key_hi, key_lo, lsn, pages, remember, stored)

    async def fill_pages(self, key_hi: U64Array, key_lo: U64Array, lsn: Lsn, pages: U8Array) -> dict[int, Any]:
        """Read pages like ``read_pages``, at an LSN that the caller retains.

        Return the result of ``values`` for each key that is left, by the key's index.
        """
        pinned = PinnedRead(self._timeline)
        left = await self._pages(pinned, key_hi, key_lo, lsn, pages, lsn <= self._timeline.last_record_lsn)
        if not len(left):
            return {}
        PYTHON_PAGES.inc(len(left))
        return dict(zip(left.tolist(), await self._by_history(pinned, key_hi[left], key_lo[left], lsn), strict=True))

    async def values(self, key_hi: U64Array, key_lo: U64Array, lsn: Lsn, pinned: PinnedRead | None = None) -> list[Any]:
        """The values of any keys at an LSN that the caller keeps, without caching them: bytes, MissingKey or RedoFailed."""
        pinned, is_left = pinned or PinnedRead(self._timeline), np.ones(len(key_hi), bool)
        values: list[Any] = [None] * len(key_hi)
        if len(numbers := np.flatnonzero(are_pages(key_hi, key_lo))):
            pages = np.empty((len(numbers), PAGE_SIZE), np.uint8)
            left = await self._pages(pinned, key_hi[numbers], key_lo[numbers], lsn, pages, remember=False)
            is_left[np.delete(numbers, left)] = False
            for number, page in zip(numbers.tolist(), pages, strict=True):
                values[number] = page.tobytes()
        left = np.flatnonzero(is_left)
        for number, value in zip(left.tolist(), await self._by_history(pinned, key_hi[left], key_lo[left], lsn), strict=True):
            values[number] = value
        return values

    async def _pages(
        self,
        pinned: PinnedRead,
        key_hi: U64Array,
        key_lo: U64Array,
        lsn: Lsn,
        pages: U8Array,
        remember: bool,
        stored: U32Array | None = None,
    ) -> IndexArray:
        invariant(pages.shape == (len(key_hi), PAGE_SIZE) and pages.strides[1] == 1, "C writes a whole page for each key")
        invariant(stored is None or (stored.nbytes == 4 * len(key_hi) and stored.flags.c_contiguous), "and a stored length")
        reads = np.zeros(len(key_hi), _READ_DTYPE)
        reads["key_hi"], reads["key_lo"], reads["lsn"] = key_hi, key_lo, lsn
        reads["status"] = np.where(_is_size(key_lo), _MISSING, _LEFT)  # C would give its four bytes for a page
        reads["out"] = pages.ctypes.data + np.arange(len(reads)) * pages.strides[0]
        read = partial(self._read_pages, pinned, reads, pages, remember, stored)
        await self.attempt(pinned, read, reads, compaction=stored is not None)
        return np.flatnonzero(reads["status"] != _DONE)

    async def _by_history(self, pinned: PinnedRead, key_hi: U64Array, key_lo: U64Array, lsn: Lsn) -> list[Any]:
        values: list[Any] = []
        for first in range(0, len(key_hi), _HISTORIES_AT_A_TIME):
            hi, lo = key_hi[first : first + _HISTORIES_AT_A_TIME], key_lo[first : first + _HISTORIES_AT_A_TIME]
            reads = np.zeros(len(hi), _HISTORY_DTYPE)
            reads["key_hi"], reads["key_lo"], reads["inherited"] = hi, lo, inherited(hi)
            found: list[Any] = [None] * len(reads)
            await self.attempt(pinned, partial(self._read_histories, pinned, reads, lsn, found), reads)
            if not reads["status"].all():
                raise NeonError(f"no memory to read the history of a key of timeline {self._timeline}")
            if len(numbers := np.flatnonzero(reads["rows"]).tolist()):
                histories = [found[number] for number in numbers]
                rebuilt = await self._timeline.reconstruct(hi[numbers].tolist(), lo[numbers].tolist(), histories, lsn)
                for number, value in zip(numbers, rebuilt, strict=True):
                    found[number] = value
            values += found
        return values

    async def attempt(self, pinned: PinnedRead, read: Callable[[], None], reads: np.ndarray, compaction: bool = False) -> None:
        """Run ``read`` in a thread, and repeat it as long as unfinished reads lack something that can be supplied."""
        started: set[int] = set()  # a helper of each pool once: a page that kills its helper must not do so for ever
        threads = self._resources.compaction_threads if compaction else self._resources.threads
        if pinned.is_verification:
            threads = self._resources.verification_threads
        while True:
            async with self._threads if threads is self._resources.threads else contextlib.nullcontext():
                await asyncio.get_running_loop().run_in_executor(threads, read)
            if reads["status"].all():
                return
            if (pool := pinned.call.no_helper) and pool not in started:
                started.add(pool)
                await self._pools[pool].ensure_helper()
            elif not await pinned.supply():
                return

    def _read_pages(
        self, pinned: PinnedRead, reads: np.ndarray, _pages: U8Array, remember: bool, stored: U32Array | None
    ) -> None:
        """Read pages in a blocking C call. The argument ``_pages`` keeps their memory alive when the caller is cancelled."""
        lengths = None if stored is None else stored.ctypes.data
        _library().timeline_read(
            self.address_for(pinned), ctypes.byref(pinned.call), reads.ctypes.data, len(reads), remember, lengths
        )

    def _read_histories(self, pinned: PinnedRead, reads: np.ndarray, lsn: Lsn, found: list[Any]) -> None:
        """Store in ``found`` the image, MissingKey or History of each read that finishes. This call blocks."""
        call, room, needed = ctypes.byref(pinned.call), 0, len(reads) * _HISTORY_BYTES
        while needed > room:
            out, room, were_left = np.empty(needed, np.uint8), needed, reads["status"] == _LEFT
            needed = _library().timeline_read_histories(
                self.address_for(pinned), call, reads.ctypes.data, len(reads), lsn, out.ctypes.data, room
            )
            numbers, data = np.flatnonzero(were_left & (reads["status"] != _LEFT)), out.data
            for number, (hi, lo, _, offset, size, rows_offset, rows, status) in zip(
                numbers.tolist(), reads[numbers].tolist(), strict=True
            ):
                if status == _MISSING:
                    found[number] = MissingKey(hi, lo, lsn)
                elif rows:
                    found[number] = _history(
                        np.frombuffer(out, _ROW_DTYPE, rows, rows_offset), data[offset : offset + size], lsn
                    )
                else:
                    found[number] = bytes(data[offset : offset + size])


def _history(rows: np.ndarray, values: memoryview, lsn: Lsn) -> History:
    lsns, ends = rows["lsn"], np.cumsum(rows["length"]).tolist()
    in_order = (lsns[1:] >= lsns[:-1]).all() and lsns[-1] <= lsn
    invariant(in_order and ends[-1] == len(values), "a history is whole, in order, and ends at the LSN of the read")
    return History(rows["kind"].tolist(), lsns.tolist(), [bytes(values[a:b]) for a, b in itertools.pairwise([0, *ends])])
