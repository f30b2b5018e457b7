"""Which layer files a timeline has.

Invariant: ``LayerView`` never changes. Readers keep the view they started with; every change makes a new one, at a cost that
grows with the logarithm of the number of layers.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import numpy as np

from neon_services.ground.errors import invariant
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.key_intervals import KeyIntervals
from neon_services.pageserver.layers.layer import Layer, LayerEnvironment
from neon_services.pageserver.layers.layer_tree import LayerTree, Node
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.layers.values import IndexArray, U64Array


@dataclass(frozen=True, slots=True)
class LayerMetadata:
    """The index's entry for one layer."""

    file_size: int
    generation: int
    shard: str | None = None  #: ``NNCC`` of the writer; None: it was not sharded

    @classmethod
    def of(cls, layer: Layer) -> "LayerMetadata":
        shard = layer.owner.shard
        return cls(layer.file_size, layer.owner.generation, None if shard.is_unsharded else shard.shard_slug)

    def writer(self, reader: LayerOwner) -> LayerOwner:
        """Return the owner that wrote this layer of the reader's index. The layer's object is named after that owner."""
        number, count = (0, 0) if self.shard is None else bytes.fromhex(self.shard)
        return LayerOwner(TenantShardId(reader.shard.tenant_id, number, count), reader.timeline_id, self.generation)


class _Totals(NamedTuple):
    key_start: int
    key_end: int
    lsn_start: int
    lsn_end: int
    stored_bytes: int
    level0_count: int


def _totals(node: Node[Layer]) -> _Totals:
    parts = [child.derived(_totals) for child in node.children]
    parts += [_Totals(x.key_start, x.key_end, x.lsn_start, x.lsn_end, layer.file_size, x.is_l0) for x, layer in node.items]
    key_starts, key_ends, lsn_starts, lsn_ends, sizes, counts = zip(*parts or [_Totals(0, 0, 0, 0, 0, 0)], strict=True)
    return _Totals(key_starts[0], max(key_ends), min(lsn_starts), max(lsn_ends), sum(sizes), sum(counts))


def _overlap(one: _Totals | LayerName, other: LayerName) -> bool:
    in_keys = one.key_start < other.key_end and other.key_start < one.key_end
    return in_keys and one.lsn_start < other.lsn_end and other.lsn_start < one.lsn_end


def _overlapping(node: Node[Layer], area: LayerName) -> Iterator[Layer]:
    yield from (layer for name, layer in node.items if _overlap(name, area))
    for child in node.children:
        if _overlap(child.derived(_totals), area):
            yield from _overlapping(child, area)


class LayerView:
    """An unchanging set of layers."""

    def __init__(self, layers: Mapping[LayerName, Layer]) -> None:
        self.layers = layers if isinstance(layers, LayerTree) else LayerTree[Layer]().changed(layers.items())
        *_, self.stored_bytes, self.level0_count = self.layers.root.derived(_totals)

    def overlapping(self, area: LayerName) -> Iterator[Layer]:
        """The layers that cover any key and LSN of a layer with this name."""
        return _overlapping(self.layers.root, area)

    @cached_property
    def by_interval(self) -> KeyIntervals:
        """Return the layers by key interval, for reads in Python. Production does not use those."""
        return KeyIntervals(self.layers.values())

    def intervals(self) -> tuple[np.ndarray, IndexArray, IndexArray]:
        return self.by_interval.intervals()

    def choose(self, interval: int, ceiling: Lsn) -> tuple[Layer, Lsn] | None:
        return self.by_interval.choose(interval, ceiling)

    def unreachable(self, cutoff_lsn: Lsn, kept_lsns: Iterable[Lsn]) -> list[Layer]:
        """Return ``KeyIntervals.unreachable`` of this view. This scans all layers, so call it in a thread."""
        return KeyIntervals(self.layers.values()).unreachable(cutoff_lsn, kept_lsns)

    async def keys_in_range(self, start: tuple[int, int], end: tuple[int, int], lsn: Lsn) -> list[tuple[U64Array, U64Array]]:
        """See ``KeyIntervals``."""
        covering = self.overlapping(LayerName.delta(start[0] << 64 | start[1], end[0] << 64 | end[1], Lsn(0), Lsn(lsn + 1)))
        return await KeyIntervals(covering).keys_in_range(start, end, lsn)


def _changed(
    view: LayerView, listing: LayerTree[LayerMetadata], added: Collection[tuple[LayerName, Layer]], removed: list[LayerName]
) -> tuple[LayerView, LayerTree[LayerMetadata]]:
    listed = ((name, LayerMetadata.of(layer)) for name, layer in added)
    return LayerView(view.layers.changed(added, removed)), listing.changed(listed, removed)


class Draft:
    """A view and its listing after a change that readers do not see yet. A thread may make it."""

    def __init__(
        self, base: LayerView, listing: LayerTree[LayerMetadata], add: Iterable[Layer], remove: Iterable[Layer]
    ) -> None:
        added, removed = {x.name: x for x in add}, [x.name for x in remove]
        self.base, self._names = base, {*added, *removed}
        self.view, self.listing = _changed(base, listing, added.items(), removed)

    def rebase(self, base: LayerView) -> None:
        """Take in the changes that have led to this newer view."""
        if base is not self.base:
            added, removed = base.layers.changes_since(self.base.layers)
            others = {*removed, *(name for name, _ in added)}
            invariant(others.isdisjoint(self._names), "changes that overlap in time have no layer in common")
            self.base, (self.view, self.listing) = base, _changed(self.view, self.listing, added, removed)


class LayerMap:
    """The layer files of one timeline: the current view, its changes, and where new files are written."""

    def __init__(self, environment: LayerEnvironment, directory: Path, owner: LayerOwner) -> None:
        self.environment = environment
        self.directory = directory
        self.owner = owner  #: the owner of the layers that this process writes from now on
        self.view = LayerView({})
        #: The same for an index. It keeps no layer alive, which would delay that layer's deletion.
        self.listing = LayerTree[LayerMetadata]()
        self._not_uploaded: set[LayerName] = set()
        self.version = 0  #: how often the view has changed

    @property
    def layers(self) -> list[Layer]:
        """Return all layers, ordered by name."""
        return list(self.view.layers.values())

    def get(self, name: LayerName) -> Layer | None:
        return self.view.layers.get(name)

    def written(self, name: LayerName, size: int) -> Layer:
        """A layer whose file has just been written to ``directory``; readers see it after ``replace``."""
        return Layer(self.environment, self.directory, self.owner, name, size, resident=True)

    def replace(self, *, add: Iterable[Layer] = (), remove: Iterable[Layer] = (), draft: Draft | None = None) -> None:
        """Remove and add layers in one step that no reader sees half of. A ``draft`` of this change saves most of the time."""
        added, removed = {layer.name: layer for layer in add}, [layer.name for layer in remove]
        invariant(all(name in self.view.layers for name in removed), "only a layer of the map can be removed")
        if draft is None:
            self.view, self.listing = _changed(self.view, self.listing, added.items(), removed)
        else:
            draft.rebase(self.view)
            self.view, self.listing = draft.view, draft.listing
        self._not_uploaded.difference_update(removed)
        self._not_uploaded.update(added)
        self.version += 1

    def mark_uploaded(self, listed: Mapping[LayerName, LayerMetadata]) -> None:
        """An index with these layers is in the bucket."""
        for name in [name for name in self._not_uploaded if name in listed]:
            self._not_uploaded.remove(name)
            self.view.layers[name].uploaded = True
