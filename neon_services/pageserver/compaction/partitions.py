"""Partitions of a timeline's key space: every layer but those of level 0 covers exactly one, as it was when it was written.

Invariants: partitions follow each other without gap or overlap. A partition is cut, and several are joined, only when images of
the whole range appear in one step, so what lies above the newest image of a partition has exactly its key range. No partition
is the whole key space, which marks level 0: pages of relations and everything else are always apart.

Where the timeline's own layers say nothing, a branch has the partitions of its ancestor.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import KEY_MAX, KEY_MIN

RELATIONS_END = 1 << 120  #: keys of relations' pages and sizes are below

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


def partitions(layers: Iterable[SizedLayer], inherited: Sequence[Partition] = ()) -> list[Partition]:
    """The partitions of a timeline with these layers, in key order; ``inherited`` are its ancestor's."""
    current = sorted((x for x in layers if not x[0].is_l0), key=_age, reverse=True)
    found = _cut((name.key_start, name.key_end) for name, _ in current)
    found = [part for start, end in _with_gaps(found, inherited) for part in _split(start, end)]
    result = [Partition(start, end) for start, end in found]
    starts = [partition.key_start for partition in result]
    for partition in inherited:
        for own in result[bisect_right(starts, partition.key_start) - 1 : bisect_left(starts, partition.key_end)]:
            own.image_bytes += partition.image_bytes
    has_image: set[int] = set()
    for name, size in current:  # newest first
        for number in range(bisect_right(starts, name.key_start) - 1, bisect_left(starts, name.key_end)):
            if number in has_image:
                continue
            if name.is_image:
                result[number].image_lsn, result[number].image_bytes = name.lsn_start, size
                has_image.add(number)
            else:
                result[number].deltas.insert(0, (name, size))
    return result


def _age(layer: SizedLayer) -> tuple[Lsn, bool, int]:
    """Orders layers from old to new; of images at one LSN, the one of joined partitions is the newest."""
    name, _ = layer
    return name.lsn_end, name.is_image, name.key_end - name.key_start


def _cut(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Of ranges, newest first, those that no newer one touches; in key order."""
    found: list[tuple[int, int]] = []
    for start, end in ranges:
        place = bisect_left(found, (start, end))
        if (place == 0 or found[place - 1][1] <= start) and (place == len(found) or found[place][0] >= end):
            insort(found, (start, end))
    return found


def _with_gaps(found: list[tuple[int, int]], inherited: Sequence[Partition]) -> Iterable[tuple[int, int]]:
    """The ranges, and between them the inherited partitions."""
    at, others = KEY_MIN, inherited or (Partition(KEY_MIN, KEY_MAX),)
    starts = [partition.key_start for partition in others]
    for start, end in [*found, (KEY_MAX, KEY_MAX)]:
        if at < start:
            for partition in others[bisect_right(starts, at) - 1 : bisect_left(starts, start)]:
                yield max(at, partition.key_start), min(start, partition.key_end)
        if start < end:
            yield start, end
        at = end


def _split(start: int, end: int) -> Iterable[tuple[int, int]]:
    if start < RELATIONS_END < end:
        yield start, RELATIONS_END
        yield RELATIONS_END, end
    else:
        yield start, end
