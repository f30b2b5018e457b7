"""Partitions of a timeline's key space, and the deltas that wait above them.

An image covers exactly one partition, as it was when the image was written, and so does a *narrow* delta. A *wide* delta covers
several, and those with the same key range form a *stack*. A layer is *live* while a read at the tip may look into it.

Invariants: partitions follow each other without gap or overlap, and are cut at the edges of all live layers. Of two live deltas
with a common key, the newer one covers all keys of the older one. No partition is the whole key space, which marks level 0:
pages of relations and everything else are always apart.

Where the timeline's own layers say nothing, a branch has the partitions of its ancestor.

A change of a layout costs in proportion to the layers that it concerns; when an ancestor gets other images or partitions, its
branch looks at all of its own layers again.
"""

import itertools
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.compaction.key_ranges import KeyRange, KeyRanges
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import KEY_MAX, KEY_MIN

RELATIONS_END = 1 << 120  #: keys of relations' pages and sizes are below
_INHERITED_MAX = 4  # a delta of a branch is narrow until its ancestor has more partitions there
_FIXED_EDGES = KEY_MIN, RELATIONS_END, KEY_MAX

#: A layer file and its size.
SizedLayer = tuple[LayerName, int]


@dataclass(slots=True)
class Partition:
    """A key range with the layers that a read at the tip may look into, level 0 aside."""

    key_start: int
    key_end: int
    image_lsn: Lsn = INVALID_LSN  #: the LSN of this timeline's newest image; invalid if there is none
    image_bytes: int = 0  #: the size of the newest image, which may be an ancestor's
    deltas: list[SizedLayer] = field(default_factory=list)  #: above the image, oldest first

    @property
    def size(self) -> int:
        """Return the size in bytes of the image and the deltas above it."""
        return self.image_bytes + sum(size for _, size in self.deltas)

    @property
    def last_lsn(self) -> Lsn:
        """Return the last LSN that this timeline's layers cover in the partition, or the invalid LSN if it has no layers."""
        return Lsn(self.deltas[-1][0].lsn_end - 1) if self.deltas else self.image_lsn


class Layout:
    """The partitions and stacks of one timeline, which follow the changes of its layers."""

    def __init__(self, layers: Iterable[SizedLayer] = (), ancestor: "Layout | None" = None) -> None:
        self.ancestor = ancestor
        self.level0: dict[LayerName, int] = {}
        self.edges: list[int] = []  #: the keys between the partitions, in order
        self.stacks: list[KeyRange] = []  #: in order
        #: Ranges of live layers at which something has changed, and keys near which it has; the planner empties both.
        self.changed_ranges: set[KeyRange] = set()
        self.changed_keys: set[int] = set()
        self._version = 0  # of what a branch inherits
        self._ancestor_version = -1
        self._dead: dict[LayerName, int] = {}
        self._live = KeyRanges[SizedLayer]()  # oldest first
        for name, size in layers:
            (self.level0 if name.is_l0 else self._dead)[name] = size
        for layer in reversed(_live(list(self._dead.items()))):
            del self._dead[layer[0]]
            self._live.setdefault(_keys(layer[0])).append(layer)
        self._edge_uses = Counter(edge for edges in (_FIXED_EDGES, *self._live) for edge in edges)
        self._own_edges = sorted(self._edge_uses)
        self._cut_all()

    @classmethod
    def of_partitions(cls, found: Sequence[Partition]) -> "Layout | None":
        """Return a layout with these partitions for use as an ancestor, or None if there are no partitions."""
        return cls((LayerName.image(x.key_start, x.key_end, Lsn(1)), x.image_bytes) for x in found) if found else None

    # -- questions

    def __len__(self) -> int:
        return len(self.edges) - 1

    def __iter__(self) -> Iterator[Partition]:
        return map(self.partition, range(len(self)))

    def number(self, key: int) -> int:
        """Return the index of the partition that contains the key, or ``len(self)`` for the end of the key space."""
        return bisect_right(self.edges, key) - 1

    def partition(self, number: int) -> Partition:
        keys = self.edges[number], self.edges[number + 1]
        image = self._newest_image(*keys)
        if image is None:
            return Partition(*keys, INVALID_LSN, self._inherited_bytes(*keys), self.deltas(keys))
        return Partition(*keys, image[0].lsn_start, image[1], self.deltas(keys))

    def deltas(self, keys: KeyRange) -> list[SizedLayer]:
        """Return the live delta layers with exactly this key range, oldest first."""
        return [layer for layer in self._live.get(keys) if not layer[0].is_image]

    def ranges_over(self, key: int) -> list[KeyRange]:
        """Return the key ranges of the live layers that contain the key."""
        return self._live.over(key)

    def is_stack(self, keys: KeyRange) -> bool:
        at = bisect_left(self.stacks, keys)
        return self.stacks[at : at + 1] == [keys]

    def is_stack_edge(self, key: int) -> bool:
        return any(key in keys and self.is_stack(keys) for near in (key - 1, key) for keys in self._live.over(near))

    def _newest_image(self, start: int, end: int) -> SizedLayer | None:
        """Return the newest image layer over a key range, or None. No live layer may begin or end inside the range."""
        # a live image of exactly these keys has no newer one above it
        images = [layer for layer in self._live.get((start, end)) if layer[0].is_image]
        images = images or [layer for keys in self._live.over(start) for layer in self._live.get(keys) if layer[0].is_image]
        return max(images, key=_age, default=None)

    def _inherited_bytes(self, start: int, end: int) -> int:
        """Return the image size of the ancestor's partitions that overlap the key range.

        This does not recurse, because there may be hundreds of ancestors.
        """
        total, ranges, level = 0, Counter([(start, end)]), self.ancestor
        while ranges and level is not None:
            without_image = Counter[KeyRange]()
            for (first, last), times in ranges.items():
                for keys in itertools.pairwise(level.edges[level.number(first) : level.number(last - 1) + 2]):
                    if (image := level._newest_image(*keys)) is None:
                        without_image[keys] += times
                    else:
                        total += times * image[1]
            ranges, level = without_image, level.ancestor
        return total

    def _own_ranges(self, start: int, end: int) -> Iterator[KeyRange]:
        """Return the ranges between neighbouring edges of live layers that overlap the given key range."""
        own = self._own_edges
        return ((own[n], own[n + 1]) for n in range(max(0, bisect_right(own, start) - 1), bisect_left(own, min(end, KEY_MAX))))

    def _is_covered(self, layer: SizedLayer) -> bool:
        """Return whether newer images cover all keys of the layer."""
        return all(
            any(x[0].is_image and _age(x) > _age(layer) for keys in self._live.over(start) for x in self._live.get(keys))
            for start, _ in self._own_ranges(*_keys(layer[0]))
        )

    # -- changes

    def change(self, added: Iterable[SizedLayer] = (), removed: Iterable[LayerName] = ()) -> None:
        """Apply these layer changes, and any changes of the ancestor's layout.

        An added layer replaces a layer of the same name.
        """
        if self.ancestor is not None and self.ancestor._version != self._ancestor_version:
            self._cut_all()
        for layer in added:  # first, so that an image is dead when it is removed
            self._remove(layer[0])
            self._add(layer)
        for name in removed:
            self._remove(name)

    def mark_all_changed(self) -> None:
        self.changed_ranges.update(self._live)
        self.changed_keys.update(self._own_edges)

    def _add(self, layer: SizedLayer) -> None:
        name, size = layer
        if name.is_l0 or self._is_covered(layer):
            (self.level0 if name.is_l0 else self._dead)[name] = size
            return
        older = [x for keys in self._ranges_in(name) for x in self._live.get(keys) if _age(x) < _age(layer)]
        if not self._live.get(_keys(name)):
            self._add_range(_keys(name))
        insort(self._live.setdefault(_keys(name)), layer, key=_age)
        self._update_around(name)
        for old in older:
            if self._is_covered(old):
                self._take_out(old)
                self._dead[old[0]] = old[1]

    def _remove(self, name: LayerName) -> None:
        self.level0.pop(name, None)
        self._dead.pop(name, None)
        for layer in [x for x in self._live.get(_keys(name)) if x[0] == name]:
            self._take_out(layer)
            if name.is_image:  # rare: of two images at one LSN, garbage collection may keep the other one
                for dead in [x for x in self._dead if x.key_start < name.key_end and name.key_start < x.key_end]:
                    self._add((dead, self._dead.pop(dead)))

    def _take_out(self, layer: SizedLayer) -> None:
        keys = _keys(layer[0])
        self._live.remove(keys, layer)
        if not self._live.get(keys):
            self._remove_range(keys)
        self._update_around(layer[0])

    def _ranges_in(self, name: LayerName) -> set[KeyRange]:
        """Return the key ranges of the live layers that overlap an image.

        For a delta, which changes no other layer, return none.
        """
        if not name.is_image:
            return set()
        return {keys for start, _ in self._own_ranges(*_keys(name)) for keys in self._live.over(start)}

    def _add_range(self, keys: KeyRange) -> None:
        """Register the edges of a key range when its first live layer is added."""
        for edge in keys:
            self._edge_uses[edge] += 1
            if self._edge_uses[edge] == 1:
                insort(self._own_edges, edge)

    def _remove_range(self, keys: KeyRange) -> None:
        """Release the edges of a key range when its last live layer is removed."""
        for edge in keys:
            self._edge_uses[edge] -= 1
            if not self._edge_uses[edge]:
                del self._edge_uses[edge], self._own_edges[bisect_left(self._own_edges, edge)]

    def _update_around(self, name: LayerName) -> None:
        """Recompute the partitions and stacks near a layer that has become live, or has ceased to be."""
        start, end = _keys(name)
        concerned = {(start, end), *self._ranges_in(name)}
        near = {keys for edge in (start, end) for keys in self._own_ranges(edge - 1, edge + 1)}
        for keys in sorted(near):
            first, last = (bisect_left(self.edges, edge) for edge in keys)
            if self.edges[first:last] != (edges := self._cut(*keys)):
                self.edges[first:last] = edges
                self._version += 1
            concerned.update(self._live.over(keys[0]))
        self._version += name.is_image
        self.changed_keys.update((start, end), *near, *(self._own_ranges(start, end) if name.is_image else ()))
        self.changed_ranges |= concerned
        for keys in concerned:
            if self.is_stack(keys):
                del self.stacks[bisect_left(self.stacks, keys)]
            if self._is_wide(keys):
                insort(self.stacks, keys)

    def _cut_all(self) -> None:
        self.edges = [*itertools.chain.from_iterable(itertools.starmap(self._cut, self._own_ranges(KEY_MIN, KEY_MAX))), KEY_MAX]
        self.stacks = sorted(filter(self._is_wide, self._live))
        self.mark_all_changed()
        self._version += 1
        self._ancestor_version = -1 if self.ancestor is None else self.ancestor._version

    def _cut(self, start: int, end: int) -> list[int]:
        """Return the keys at which partitions begin between two neighbouring edges of live layers."""
        if self.ancestor is None:
            return [start]
        inherited, layers = self.ancestor.edges, self._live.get((start, end))
        first, last = bisect_right(inherited, start), bisect_left(inherited, end)
        stays = any(name.is_image or last - first < _INHERITED_MAX for name, _ in layers)
        return [start] if stays else [start, *inherited[first:last]]

    def _is_wide(self, keys: KeyRange) -> bool:
        return bool(self.deltas(keys)) and self.edges[self.number(keys[0]) + 1] != keys[1]


def partitions(layers: Iterable[SizedLayer], inherited: Sequence[Partition] = ()) -> list[Partition]:
    """Return the partitions of a timeline with these layers, in key order. ``inherited`` are its ancestor's partitions."""
    return list(Layout(layers, Layout.of_partitions(inherited)))


def _keys(name: LayerName) -> KeyRange:
    return name.key_start, name.key_end


def _age(layer: SizedLayer) -> tuple[Lsn, bool, int, int, Lsn]:
    """Return a key that sorts layers from old to new. Among images at one LSN, the image of joined partitions is the newest."""
    name, _ = layer
    return name.lsn_end, name.is_image, name.key_end - name.key_start, name.key_start, name.lsn_start


def _live(layers: list[SizedLayer]) -> list[SizedLayer]:
    """Return the layers that newer images do not cover completely, newest first."""
    number = {edge: n for n, edge in enumerate(sorted({edge for x, _ in layers for edge in (x.key_start, x.key_end)}))}
    covered, live = bytearray(len(number)), []
    for name, size in sorted(layers, key=_age, reverse=True):
        first, last = number[name.key_start], number[name.key_end]
        if covered.find(0, first, last) >= 0:
            live.append((name, size))
            if name.is_image:
                covered[first:last] = b"\1" * (last - first)
    return live
