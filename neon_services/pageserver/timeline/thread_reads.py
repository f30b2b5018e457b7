"""Reads of a timeline's pages in C, in threads and without the GIL (neon_native/pageserver/reader.h).

Invariants: the timeline publishes a view that has its open layer before it publishes an LSN in that layer. A page that is read
here is the one that ``Timeline.read_pages`` gives; the caller asks that for the pages which are left.
Cached pages are never invalidated, because the history up to a published LSN does not change.
"""

import asyncio
import contextlib
import ctypes
import itertools
import logging
from collections.abc import Callable
from ctypes import c_bool, c_size_t, c_uint64, c_void_p
from typing import Protocol

import numpy as np

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TenantId
from neon_services.ground.libraries import bind_native
from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.keys import PAGE_SIZE, SIZE_BLOCK, RelTag
from neon_services.pageserver.layers.eras import Era
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.layer_map import LayerMap
from neon_services.pageserver.layers.published import Published, fields
from neon_services.pageserver.layers.thread_resources import ThreadResources
from neon_services.pageserver.layers.values import NOT_INHERITED_FIELD1, IndexArray, MissingKey, U8Array, U32Array, U64Array
from neon_services.pageserver.timeline.published_view import FileTable, PublishedView
from neon_services.pageserver.timeline.retention import Retention

log = logging.getLogger(__name__)

_READ_DTYPE = np.dtype([(name, np.uint64) for name in ("key_hi", "key_lo", "lsn", "out", "status")])
_VALUE_DTYPE = np.dtype([(name, np.uint64) for name in ("key_hi", "key_lo", "offset", "length", "status")])
_DONE, _MISSING = 1, 2
_VALUES_AT_A_TIME = 512
_VALUE_BYTES = PAGE_SIZE + 8  # a page of pg_xact with its commit time; what a batch has no room for is left
_numbers = itertools.count()


class _Timeline(ctypes.Structure):
    _fields_ = fields("number view last_record_lsn blocks values redo era older_redo")


class _Obstacles(ctypes.Structure):
    _fields_ = fields("closed no_helper")


_library = bind_native(
    timeline_read=(None, c_void_p, c_void_p, c_size_t, c_bool, c_void_p, c_void_p),
    timeline_read_values=(None, c_void_p, c_void_p, c_size_t, c_uint64, c_void_p, c_size_t, c_void_p),
    timeline_remember=(None, c_void_p, c_void_p, c_uint64),
)


def _is_size(key_lo: U64Array) -> np.ndarray:
    return np.asarray(key_lo & np.uint64(SIZE_BLOCK) == SIZE_BLOCK)


def are_pages(key_hi: U64Array, key_lo: U64Array) -> np.ndarray:
    """Which keys ``ThreadReads.read_pages`` can read, as a mask."""
    return np.asarray(keys.of_relations(key_hi, key_lo) & ~_is_size(key_lo))


class Source(Protocol):
    """What this needs of a timeline."""

    tenant_id: TenantId
    pg_version: int
    ancestor_lsn: Lsn
    eras: tuple[Era, ...]
    layer_map: LayerMap
    retention: Retention
    thread_reads: "ThreadReads | None"

    @property
    def ancestor(self) -> "Source | None": ...

    @property
    def last_record_lsn(self) -> Lsn: ...

    def in_memory_layers(self) -> list[InMemoryLayer]: ...


class ThreadReads:
    """One timeline, as threads see it. A caller that passes ``address`` to C keeps this object meanwhile."""

    def __init__(self, timeline: Source, resources: ThreadResources) -> None:
        self._timeline = timeline
        self._resources = resources
        self._redo = resources.redo.of(timeline.tenant_id, timeline.pg_version)
        older = [resources.redo.of(timeline.tenant_id, era.pg_version) for era in timeline.eras]
        self._pools = {pool.address: pool for pool in (*older, self._redo)}
        self._older_redo = np.array([pool.address for pool in older], np.uint64)
        redo = (self._redo.address, len(older), self._older_redo.ctypes.data)
        self._structure = _Timeline(next(_numbers), 0, 0, resources.blocks, resources.values, *redo)
        self.address = ctypes.addressof(self._structure)
        self._view = Published(self._structure, "view")
        self._tip = Published(self._structure, "last_record_lsn")
        self._table: FileTable | None = FileTable(timeline.layer_map.view)  # None: stopped
        self._threads = asyncio.Semaphore(resources.threads_per_timeline)
        self._published: tuple[int, list[Lsn]] | None = None  # what the view has
        self.publish_tip()

    # -- what the timeline tells

    @property
    def _ancestor(self) -> "ThreadReads | None":
        return None if self._timeline.ancestor is None else self._timeline.ancestor.thread_reads

    def publish_layers(self) -> None:
        """The layers, the cutoff or the ancestor have changed."""
        timeline, ancestor = self._timeline, self._ancestor
        if self._table is None or (ancestor is None and timeline.ancestor is not None):
            return
        if self._table.files is not timeline.layer_map.view:
            self._table = FileTable(timeline.layer_map.view)
        view = PublishedView(
            self._table,
            timeline.in_memory_layers(),
            timeline.retention,
            None if ancestor is None else ancestor._structure,
            timeline.ancestor_lsn,
            len(timeline.eras),
        )
        self._view.set(view.address, (view, ancestor))
        self._published = self._layers()

    def _layers(self) -> tuple[int, list[Lsn]]:
        return self._timeline.layer_map.version, [layer.start_lsn for layer in self._timeline.in_memory_layers()]

    def publish_tip(self) -> None:
        """``last_record_lsn`` has moved, perhaps into a new open layer."""
        if self._published != self._layers():
            self.publish_layers()
        self._tip.set(self._timeline.last_record_lsn)

    def stop(self) -> None:
        """Threads begin no further read."""
        self._table = None
        self._view.set(0)

    # -- reads

    def remember_size(self, tag: RelTag, lsn: Lsn, blocks: int) -> None:
        """Save threads the search for a size that Python knows: its layer may be in the bucket alone."""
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
        """Fill the rows of ``pages``; the numbers of the keys that are left, whose rows hold garbage.

        With ``remember``, reconstructed pages go into the cache. Raises ConfigError when no redo helper can be started.
        With ``stored``, which is all zero, a page that a layer has as one block stays compressed, and its length goes there.
        That is for compaction: such reads have a low priority, share one redo helper, and cache no data block.
        """
        assert stored is None or (stored.nbytes == 4 * len(key_hi) and stored.flags.c_contiguous)
        assert pages.shape == (len(key_hi), PAGE_SIZE) and pages.strides[1] == 1
        reads = np.zeros(len(key_hi), _READ_DTYPE)
        reads["key_hi"], reads["key_lo"], reads["lsn"] = key_hi, key_lo, lsn
        reads["status"] = np.where(_is_size(key_lo), _MISSING, 0)  # C would give its four bytes for a page
        reads["out"] = pages.ctypes.data + np.arange(len(reads)) * pages.strides[0]
        await self._attempt(self._read, reads, pages, remember, stored, compaction=stored is not None)
        return np.flatnonzero(reads["status"] != _DONE)

    async def _attempt(self, read: Callable[..., _Obstacles], *arguments: object, compaction: bool = False) -> None:
        """Call it in a thread, and again whenever one of its obstacles could be removed."""
        tried: set[int] = set()  # each obstacle once: a page that kills its helper must not do so for ever
        threads = self._resources.compaction_threads if compaction else self._resources.threads
        while True:
            async with contextlib.nullcontext() if compaction else self._threads:
                obstacles = await asyncio.get_running_loop().run_in_executor(threads, read, *arguments)
            if obstacles.no_helper and obstacles.no_helper not in tried:
                tried.add(obstacles.no_helper)
                await self._pools[obstacles.no_helper].ensure_helper()
            elif obstacles.closed and obstacles.closed not in tried and await self._open(obstacles.closed):
                tried.add(obstacles.closed)
            else:
                return

    async def values(self, key_hi: U64Array, key_lo: U64Array, lsn: Lsn) -> list[bytes | MissingKey | None]:
        """The values of any keys, without caching them; None for the keys that are left."""
        values: list[bytes | MissingKey | None] = [None] * len(key_hi)
        is_page = are_pages(key_hi, key_lo)
        if len(numbers := np.flatnonzero(is_page)):
            pages = np.empty((len(numbers), PAGE_SIZE), np.uint8)
            left = set((await self.read_pages(key_hi[numbers], key_lo[numbers], lsn, pages, remember=False)).tolist())
            for row, number in enumerate(numbers.tolist()):
                if row not in left:
                    values[number] = pages[row].tobytes()
        others = np.flatnonzero(~is_page & ~np.isin(key_hi >> np.uint64(56), NOT_INHERITED_FIELD1))
        for first in range(0, len(others), _VALUES_AT_A_TIME):
            numbers = others[first : first + _VALUES_AT_A_TIME]
            reads = np.zeros(len(numbers), _VALUE_DTYPE)
            reads["key_hi"], reads["key_lo"] = key_hi[numbers], key_lo[numbers]
            out = np.empty(len(reads) * _VALUE_BYTES, np.uint8)
            await self._attempt(self._read_values, reads, lsn, out)
            for number, (hi, lo, offset, length, status) in zip(numbers.tolist(), reads.tolist(), strict=True):
                if status:
                    values[number] = out[offset : offset + length].tobytes() if status == _DONE else MissingKey(hi, lo, lsn)
        return values

    def _read_values(self, reads: np.ndarray, lsn: Lsn, out: U8Array) -> _Obstacles:
        """Blocking."""
        obstacles = _Obstacles()
        buffer = (out.ctypes.data, len(out))
        _library().timeline_read_values(self.address, reads.ctypes.data, len(reads), lsn, *buffer, ctypes.byref(obstacles))
        return obstacles

    def _read(self, reads: np.ndarray, _pages: U8Array, remember: bool, stored: U32Array | None) -> _Obstacles:
        """Blocking. The argument ``_pages`` keeps their memory alive when the caller is cancelled."""
        obstacles = _Obstacles()
        lengths = None if stored is None else stored.ctypes.data
        _library().timeline_read(self.address, reads.ctypes.data, len(reads), remember, lengths, ctypes.byref(obstacles))
        return obstacles

    async def open_layers(self) -> None:
        """Let threads read all local layers of this timeline, without waiting for a read to need them."""
        for layer in self._timeline.layer_map.layers:
            await self._open(layer.shared.address)

    def _layer_at(self, address: int) -> Layer | None:
        level: ThreadReads | None = self
        while level is not None and level._table is not None:
            if address in level._table.by_address:
                return level._table.by_address[address]
            level = level._ancestor
        return None

    async def _open(self, address: int) -> bool:
        """Let threads read the layer that they missed; whether another attempt can get further."""
        layer = self._layer_at(address)
        if layer is None:  # compaction has replaced it
            return True
        try:
            return layer.resident and self._resources.admit(layer.shared) and await layer.open_for_threads()
        except (CorruptionError, OSError) as error:  # the Python route meets the same, and repairs or reports it
            log.warning("threads cannot read layer %s: %s", layer, error)
            return False
