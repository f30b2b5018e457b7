"""The layers of a timeline at one moment, as the ``View`` of neon_native/pageserver/search.h.

Invariant: a view stays right for as long as it has the open layer, whatever is flushed, compacted or collected meanwhile. It
keeps its layers alive, and has the cutoff and the leases that go with them.
"""

import ctypes
from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import NamedTuple, Protocol

import numpy as np

from neon_services.ground.errors import invariant
from neon_services.ground.lsn import XLOG_BLCKSZ, Lsn, skip_page_header
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.layer_map import LayerView
from neon_services.pageserver.layers.layer_tree import Node
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.published import fields
from neon_services.pageserver.layers.values import split_key


class Retention(Protocol):
    """The interface that says which LSNs of a timeline can be read. See timeline/retention.py."""

    cutoff_lsn: Lsn

    def leased_lsns(self) -> list[Lsn]: ...

    def keeps(self, lsn: Lsn) -> bool: ...


_ENTRY_DTYPE = np.dtype(fields("start_hi start_lo end_hi end_lo lsn_start newest_start lsn_end kinds count address"))
_DELTA, _IMAGE = 1, 2


class _View(ctypes.Structure):
    _fields_ = fields(
        "ancestor ancestor_lsn cutoff_lsn leased_count leased_lsns memory_count memory entry_count entries records era"
    )


class _Table(NamedTuple):
    """A node of the tree of layers. The tree keeps the tables of its children alive."""

    entries: np.ndarray
    own_entry: tuple[int, ...]  #: this node's entry in the table of its parent


def _entry(name: LayerName, layer: Layer) -> tuple[int, ...]:
    lsns, kind = (name.lsn_start, name.lsn_start, name.lsn_end), _IMAGE if name.is_image else _DELTA
    return (*split_key(name.key_start), *split_key(name.key_end), *lsns, kind, 0, layer.shared.address)


def _table(node: Node[Layer]) -> _Table:
    rows = [child.derived(_table).own_entry for child in node.children] + [_entry(*item) for item in node.items]
    entries = np.array(rows, _ENTRY_DTYPE)
    if not rows:
        return _Table(entries, ())
    _, _, end_hi, end_lo, starts, newest_starts, ends, kinds, _, _ = zip(*rows, strict=True)
    keys = (*rows[0][:2], *max(zip(end_hi, end_lo, strict=True)))
    return _Table(
        entries, (*keys, min(starts), max(newest_starts), max(ends), reduce(or_, kinds), len(rows), entries.ctypes.data)
    )


class FileTable:
    """The layer files of a view. Only the nodes that the previous view did not have cost anything."""

    def __init__(self, files: LayerView) -> None:
        self.files = files
        self.entries = files.layers.root.derived(_table).entries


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
        records: ctypes.c_uint64 | None = None,
    ) -> None:
        """Build the view.

        ``in_memory`` is newest first, ``ancestor`` is the ``Timeline`` of search.h, and threads add to ``records``.
        """
        records = ctypes.c_uint64() if records is None else records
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
            len(table.entries),
            table.entries.ctypes.data,
            ctypes.addressof(records),
            era,
        )
        self._kept = (leased_lsns, memory, tuple(in_memory), records)
        self.address = ctypes.addressof(self._structure)
