"""Partitions of a timeline's key space, and the deltas that wait above them.

An image covers exactly one partition, as it was when the image was written, and so does a *narrow* delta. A *wide* delta covers
several, and those with the same key range form a *stack*. A layer is *live* while a read at the tip may look into it.

Invariants: partitions follow each other without gap or overlap, and are cut at the edges of all live layers. Of two live deltas
with a common key, the newer one covers all keys of the older one. No partition is the whole key space, which marks level 0:
pages of relations and everything else are always apart.

Where the timeline's own layers say nothing, a branch has the partitions of its ancestor.
"""

import itertools
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import KEY_MAX, KEY_MIN

RELATIONS_END = 1 << 120  #: keys of relations' pages and sizes are below
_INHERITED_MAX = 4  # a delta of a branch is narrow until its ancestor has more partitions there

#: A layer file and its size.
SizedLayer = tuple[LayerName, int]


@dataclass(slots=True)
class Partition:
    """A key range with the layers that a read at the tip may look into, level 0 aside."""

    key_start: int
    key_end: int
    image_lsn: Lsn = INVALID_LSN  #: of the newest image of this timeline; invalid without one
    image_bytes: int = 0  #: of the newest image, which may be an ancestor's
    deltas: list[SizedLayer] = field(default_factory=list)  #: above the image, oldest first

    @property
    def size(self) -> int:
        """The bytes of the image and what lies above it."""
        return self.image_bytes + sum(size for _, size in self.deltas)

    @property
    def last_lsn(self) -> Lsn:
        """The last LSN that the layers of this timeline cover here; invalid without any."""
        return Lsn(self.deltas[-1][0].lsn_end - 1) if self.deltas else self.image_lsn


@dataclass(frozen=True, slots=True)
class Layout:
    partitions: list[Partition]  #: in key order
    #: By the numbers of the partitions that they cover; oldest first.
    stacks: dict[range, list[SizedLayer]] = field(default_factory=dict)
    stack_ends: dict[int, set[int]] = field(default_factory=dict)  #: by the partition where the stacks begin


def partitions(layers: Iterable[SizedLayer], inherited: Sequence[Partition] = ()) -> list[Partition]:
    """The partitions of a timeline with these layers, in key order; ``inherited`` are its ancestor's."""
    return layout(layers, inherited).partitions


def layout(layers: Iterable[SizedLayer], inherited: Sequence[Partition] = ()) -> Layout:
    live = _live([x for x in layers if not x[0].is_l0])
    edges = _edges([name for name, _ in live], [partition.key_start for partition in inherited])
    found = Layout([Partition(start, end) for start, end in itertools.pairwise(edges)])
    for partition in inherited:
        for own in found.partitions[bisect_right(edges, partition.key_start) - 1 : bisect_left(edges, partition.key_end)]:
            own.image_bytes += partition.image_bytes
    number = {edge: n for n, edge in enumerate(edges)}
    for name, size in reversed(live):
        first, last = number[name.key_start], number[name.key_end]
        if name.is_image:
            for partition in found.partitions[first:last]:
                partition.image_lsn, partition.image_bytes = name.lsn_start, size
        elif last == first + 1:
            found.partitions[first].deltas.append((name, size))
        else:
            found.stacks.setdefault(range(first, last), []).append((name, size))
            found.stack_ends.setdefault(first, set()).add(last)
    return found


def _age(layer: SizedLayer) -> tuple[Lsn, bool, int]:
    """Orders layers from old to new; of images at one LSN, the one of joined partitions is the newest."""
    name, _ = layer
    return name.lsn_end, name.is_image, name.key_end - name.key_start


def _live(layers: list[SizedLayer]) -> list[SizedLayer]:
    """Those that newer images do not cover completely, newest first."""
    number = {edge: n for n, edge in enumerate(sorted({edge for x, _ in layers for edge in (x.key_start, x.key_end)}))}
    covered, live = bytearray(len(number)), []
    for name, size in sorted(layers, key=_age, reverse=True):
        first, last = number[name.key_start], number[name.key_end]
        if covered.find(0, first, last) >= 0:
            live.append((name, size))
            if name.is_image:
                covered[first:last] = b"\1" * (last - first)
    return live


def _edges(live: list[LayerName], inherited: list[int]) -> list[int]:
    own = sorted({KEY_MIN, RELATIONS_END, KEY_MAX, *(edge for name in live for edge in (name.key_start, name.key_end))})
    if not inherited:
        return own
    is_image = {(name.key_start, name.key_end): name.is_image for name in sorted(live, key=lambda name: name.is_image)}
    edges = []
    for start, end in itertools.pairwise(own):
        inside = inherited[bisect_right(inherited, start) : bisect_left(inherited, end)]
        stays = (start, end) in is_image and (is_image[start, end] or len(inside) < _INHERITED_MAX)
        edges += [start] if stays else [start, *inside]
    return [*edges, KEY_MAX]
