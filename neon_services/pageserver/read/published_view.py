"""The layers of a timeline at one moment, as the ``View`` of neon_native/pageserver/search.h.

Invariant: a view stays right for as long as it has the open layer, whatever is flushed, compacted or collected meanwhile. It
keeps its layers alive, and has the cutoff and the leases that go with them.
"""

import ctypes
from collections.abc import Sequence
from typing import Protocol

import numpy as np

from neon_services.ground.errors import invariant
from neon_services.ground.lsn import XLOG_BLCKSZ, Lsn, skip_page_header
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.layer_map import LayerView
from neon_services.pageserver.layers.published import fields
from neon_services.pageserver.layers.values import expand_ranges


class Retention(Protocol):
    """Which LSNs of a timeline can be read: see timeline/retention.py."""

    cutoff_lsn: Lsn

    def leased_lsns(self) -> list[Lsn]: ...

    def keeps(self, lsn: Lsn) -> bool: ...


class _Entry(ctypes.Structure):
    _fields_ = fields("lsn_start lsn_end slot")


class _View(ctypes.Structure):
    _fields_ = fields(
        "ancestor ancestor_lsn cutoff_lsn leased_count leased_lsns memory_count memory edge_count edges starts entries era"
    )


class FileTable:
    """For each interval of the key space, the deltas and the images that cover it, oldest first."""

    def __init__(self, files: LayerView) -> None:
        self.files = files
        self.by_address = {layer.shared.address: layer for layer in files.layers.values()}
        self.edges, first, last = files.intervals()
        rows = [(x.name.lsn_start, x.name.lsn_end, address, x.name.is_image) for address, x in self.by_address.items()]
        layer, interval = expand_ranges(first + 1, last + 1)
        table = np.array(rows, np.uint64).reshape(-1, 4)[layer]
        lists = 2 * interval + table[:, 3].astype(np.int64)
        order = np.lexsort((table[:, 1], table[:, 0], lists))
        self.entries = np.ascontiguousarray(table[order, : len(_Entry._fields_)])
        self.starts = lists[order].searchsorted(np.arange(2 * len(self.edges) + 3)).astype(np.uint64)


class PublishedView:
    """Owns the memory behind ``address``."""

    def __init__(
        self,
        table: FileTable,
        in_memory: Sequence[InMemoryLayer],
        retention: Retention,
        ancestor: ctypes.Structure | None,
        ancestor_lsn: Lsn,
        era: int = 0,
    ) -> None:
        """``in_memory`` is newest first; ``ancestor`` is the ``Timeline`` of search.h."""
        starts = [layer.start_lsn for layer in in_memory]
        invariant(starts == sorted(starts, reverse=True), "threads search in-memory layers from the newest to the oldest")
        self.table = table
        leased = retention.leased_lsns()
        # a lease on the first record of a WAL page covers the start of that page, too
        leased += [start for lsn in leased if skip_page_header(start := Lsn(lsn - lsn % XLOG_BLCKSZ)) == lsn]
        leased_lsns = np.array(leased, np.uint64)
        memory = np.array([layer.index_for_threads().address for layer in in_memory], np.uint64)
        self._structure = _View(
            0 if ancestor is None else ctypes.addressof(ancestor),
            ancestor_lsn,
            retention.cutoff_lsn,
            len(leased_lsns),
            leased_lsns.ctypes.data,
            len(memory),
            memory.ctypes.data,
            len(table.edges),
            *(array.ctypes.data for array in (table.edges, table.starts, table.entries)),
            era,
        )
        self._kept = (leased_lsns, memory, tuple(in_memory))
        self.address = ctypes.addressof(self._structure)
