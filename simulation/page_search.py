"""The search through the layers in Python: for a set of keys at one LSN, find the rows that rebuild each of them.

No pageserver reads this way. It defines what neon_native/pageserver/search.c must find, and tests compare the two.

Invariant: a read at LSN L takes, per key, exactly the newest base at or before L and every row after that base up to L. Each
layer is asked only for the LSNs that newer layers have not already covered for that key (``ceiling``), and not below the newest
image that covers the key (``floor``): what lies below an image may already be garbage.

In-memory layers are looked up synchronously on the event loop, at the moment when the snapshot of the layer map is taken: a
flush that turns one into a file cannot hide rows in between. The ancestor is taken at that moment, too: a branch that is
detached from it meanwhile has what it inherits in layers that this read does not see.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.hits import Hits, ValueSource
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.layer_map import LayerView
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import IndexArray, U64Array, in_key_order
from neon_services.pageserver.read import ancestry
from neon_services.pageserver.read.ancestry import Readable, inherited
from neon_services.pageserver.read.reconstruct import History

_ROWS_AT_A_TIME = 4096  #: then others get their turn: a page may have a million records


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


def _by_interval(view: LayerView, search: Search, keys: IndexArray) -> Iterator[tuple[int, Lsn, IndexArray]]:
    """Keys with the same interval and ceiling, and so with the same next layer."""
    key_hi, key_lo, ceiling = search.key_hi[keys], search.key_lo[keys], search.ceiling[keys]
    number = view.intervals()[0].searchsorted(in_key_order(key_hi, key_lo), "right")
    order = np.lexsort((ceiling, number))
    number, ceiling = number[order], ceiling[order]
    begin = np.flatnonzero((number[1:] != number[:-1]) | (ceiling[1:] != ceiling[:-1])) + 1
    for members, at in zip(np.split(keys[order], begin), [0, *begin.tolist()], strict=True):
        yield int(number[at]), Lsn(int(ceiling[at])), members


async def collect(view: LayerView, search: Search) -> None:
    """Look for the search's open keys, newest layer first; what stays open was not found down to the oldest layer."""
    keys, exhausted = search.open, [search.open[:0]]
    while len(keys):
        reads: dict[LayerName, tuple[Layer, list[IndexArray], list[U64Array]]] = {}
        for number, ceiling, members in _by_interval(view, search, keys):
            chosen = view.choose(number, ceiling)
            if chosen is None:
                exhausted.append(members)
                continue
            layer, floor = chosen
            _, asked, floors = reads.setdefault(layer.name, (layer, [], []))
            asked.append(members)
            floors.append(np.full(len(members), floor, np.uint64))
        open_keys = [keys[:0]]
        for layer, asked, floors in reads.values():
            numbers, floor_column = np.concatenate(asked), np.concatenate(floors)
            hits = await layer.find(search.key_hi[numbers], search.key_lo[numbers], floor_column, search.ceiling[numbers])
            left = search.visit(layer, numbers, floor_column, hits)
            if not layer.name.is_image:  # what an image of the range does not have does not exist
                open_keys.append(left)
        keys = np.concatenate(open_keys)
    search.open = np.concatenate(exhausted)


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
            await collect(historic, search)
        if not len(search.open) or ancestor is None:
            break
        search.open = search.open[inherited(key_hi[search.open])]
        np.minimum(search.ceiling, np.uint64(level.ancestor_lsn + 1), out=search.ceiling)
        await ancestry.reaches(ancestor, level.ancestor_lsn)
        level = ancestor
    return search
