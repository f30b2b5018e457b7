"""The vectored read: for a set of keys at one LSN, find the rows that rebuild each of them.

Invariant: a read at LSN L takes, per key, exactly the newest base at or before L and every row after that base up to L. Each
layer is asked only for the LSNs that newer layers have not already covered for that key (``ceiling``), and not below the newest
image that covers the key (``floor``): what lies below an image may already be garbage.

In-memory layers are looked up synchronously on the event loop, at the moment when the snapshot of the layer map is taken: a
flush that turns one into a file cannot hide rows in between. The ancestor is taken at that moment, too: a branch that is
detached from it meanwhile has what it inherits in layers that this read does not see.
"""

import asyncio
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.keys import aux_file
from neon_services.pageserver.layers.hits import Hits, ValueSource
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.reconstruct import History
from neon_services.pageserver.layers.values import NOT_INHERITED_FIELD1, IndexArray, U64Array, unique_keys
from neon_services.protocols.aux_files import ALTER_SYSTEM

_ALTER_SYSTEM_HI = np.uint64(aux_file(ALTER_SYSTEM)[0])  #: the one aux file that a branch inherits
_ROWS_AT_A_TIME = 4096  #: then others get their turn: a page may have a million records


class HistoricView(Protocol):
    """An unchanging snapshot of the layer files of a timeline."""

    async def collect(self, search: "Search") -> None:
        """Look for the open keys of the search in the layer files, newest first."""

    async def keys_in_range(self, start: tuple[int, int], end: tuple[int, int], lsn: Lsn) -> list[tuple[U64Array, U64Array]]:
        """A superset of the keys in ``[start, end)`` that exist at an LSN, as far as these files know."""


class HistoricLayers(Protocol):
    """The layer files of a timeline, which change."""

    @property
    def view(self) -> HistoricView:
        """Those of now."""


class Readable(Protocol):
    """What the read path needs of a timeline."""

    ancestor_lsn: Lsn

    @property
    def ancestor(self) -> "Readable | None":
        """The timeline this one branched from."""

    @property
    def layer_map(self) -> HistoricLayers: ...

    def in_memory_layers(self) -> list[InMemoryLayer]:
        """Open and frozen layers, newest first."""

    async def wait_lsn(self, lsn: Lsn) -> None:
        """Return when everything up to the LSN is there."""


@dataclass(slots=True)
class Piece:
    """Rows that one layer contributes; ``hits.owner`` numbers the keys of the whole search."""

    layer: ValueSource
    hits: Hits


class Search:
    """The state of one vectored read."""

    def __init__(self, key_hi: U64Array, key_lo: U64Array, lsn: Lsn) -> None:
        self.key_hi = key_hi
        self.key_lo = key_lo
        self.open: IndexArray = np.arange(len(key_hi))  #: numbers of the keys that still need older rows
        self.ceiling: U64Array = np.full(len(key_hi), lsn + 1, np.uint64)  #: rows below this LSN are still wanted
        self.pieces: list[Piece] = []  #: newest layer first
        self.layers_visited = 0

    def visit(self, layer: ValueSource, keys: IndexArray, floor: U64Array, hits: Hits) -> IndexArray:
        """Record what a layer answered for ``keys`` (numbers); returns the numbers of those that remain open."""
        self.layers_visited += 1
        self.ceiling[keys] = np.minimum(self.ceiling[keys], floor)
        if not len(hits):
            return keys
        hits, complete = hits.since_last_base()
        hits.owner = keys[hits.owner]
        self.pieces.append(Piece(layer, hits))
        return np.delete(keys, complete) if len(complete) else keys

    def visit_in_memory(self, layer: InMemoryLayer) -> None:
        """Look for the open keys in an in-memory layer."""
        keys = self.open
        start = np.uint64(layer.start_lsn)
        inside = self.ceiling[keys] > start
        if not inside.all():
            if not inside.any():
                return
            asked, rest = keys[inside], keys[~inside]
        else:
            asked, rest = keys, keys[:0]
        floor = np.full(len(asked), start, np.uint64)
        hits = layer.find(self.key_hi[asked], self.key_lo[asked], floor, self.ceiling[asked])
        left = self.visit(layer, asked, floor, hits)
        self.open = np.concatenate((left, rest)) if len(rest) else left

    async def histories(self) -> list[History]:
        """The rows of each key with their bytes, oldest first."""
        found = [History() for _ in range(len(self.key_hi))]
        for piece in reversed(self.pieces):
            for first in range(0, len(piece.hits), _ROWS_AT_A_TIME):
                if first:
                    await asyncio.sleep(0)
                hits = piece.hits.take(slice(first, first + _ROWS_AT_A_TIME))
                values = await piece.layer.fetch(hits.position, hits.length)
                for owner, lsn, kind, value in zip(
                    hits.owner.tolist(), hits.lsn.tolist(), hits.kind.tolist(), values, strict=True
                ):
                    history = found[owner]
                    history.kinds.append(kind)
                    history.lsns.append(lsn)
                    history.values.append(value)
        return found


async def _receives(ancestor: Readable, branch_lsn: Lsn) -> None:
    """Return when the ancestor has everything up to the branch point.

    After a crash it may have to receive some of that from safekeepers again.
    """
    await ancestor.wait_lsn(branch_lsn)


async def search_timeline(timeline: Readable, key_hi: U64Array, key_lo: U64Array, lsn: Lsn) -> Search:
    """Search a timeline and its ancestors for the keys at an LSN."""
    search = Search(key_hi, key_lo, lsn)
    level: Readable | None = timeline
    while level is not None:
        historic, ancestor = level.layer_map.view, level.ancestor
        for layer in level.in_memory_layers():
            if not len(search.open):
                break
            search.visit_in_memory(layer)
        if len(search.open):
            await historic.collect(search)
        if not len(search.open) or ancestor is None:
            break
        inherited = ~np.isin(key_hi[search.open] >> np.uint64(56), NOT_INHERITED_FIELD1)
        inherited |= key_hi[search.open] == _ALTER_SYSTEM_HI
        search.open = search.open[inherited]
        np.minimum(search.ceiling, np.uint64(level.ancestor_lsn + 1), out=search.ceiling)
        await _receives(ancestor, level.ancestor_lsn)
        level = ancestor
    return search


async def keys_in_range(
    timeline: Readable, start: tuple[int, int], end: tuple[int, int], lsn: Lsn
) -> tuple[U64Array, U64Array]:
    """A superset of the keys that exist in ``[start, end)`` at the LSN, distinct and sorted."""
    found = [(np.empty(0, np.uint64), np.empty(0, np.uint64))]
    level: Readable | None = timeline
    while level is not None:
        historic, ancestor = level.layer_map.view, level.ancestor
        found += [layer.scan(start, end, INVALID_LSN, Lsn(lsn + 1)) for layer in level.in_memory_layers()]
        found += await historic.keys_in_range(start, end, lsn)
        if ancestor is not None:
            lsn = min(lsn, level.ancestor_lsn)
            await _receives(ancestor, level.ancestor_lsn)
        level = ancestor
    return unique_keys(np.concatenate([hi for hi, _ in found]), np.concatenate([lo for _, lo in found]))
