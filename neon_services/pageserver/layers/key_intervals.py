"""Which layer a key at an LSN is read from. neon_native/pageserver/search.c makes the same choice.

For a key below an LSN ``ceiling`` (exclusive) the candidates are the newest delta D with ``start < ceiling`` and the newest
image I with ``lsn < ceiling`` whose key ranges hold the key. Without D it is I. With both, I when nothing of D lies above it
(``I.lsn + 1 >= min(D.end, ceiling)``), else D down to ``max(D.start, I.lsn + 1)``. The key space is cut at all layer
boundaries; within one interval all keys have the same candidates, which are worked out at the first question and kept.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

import numpy as np

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import IndexArray, U64Array, in_key_order, split_key


class Interval:
    """The layers that cover one interval of the key space."""

    __slots__ = ("delta_starts", "deltas", "image_lsns", "images")

    def __init__(self, layers: Iterable[Layer]) -> None:
        everything = list(layers)
        self.deltas = sorted((x for x in everything if not x.name.is_image), key=lambda x: (x.name.lsn_start, x.name.lsn_end))
        self.images = sorted((x for x in everything if x.name.is_image), key=lambda x: x.name.lsn_start)
        self.delta_starts = [x.name.lsn_start for x in self.deltas]
        self.image_lsns = [x.name.lsn_start for x in self.images]

    def choose(self, ceiling: Lsn) -> tuple[Layer, Lsn] | None:
        """The layer to read and the floor (the lowest LSN to take from it)."""
        at_delta, at_image = bisect_left(self.delta_starts, ceiling), bisect_left(self.image_lsns, ceiling)
        image = self.images[at_image - 1] if at_image else None
        if not at_delta:
            return None if image is None else (image, image.name.lsn_start)
        delta = self.deltas[at_delta - 1]
        if image is None:
            return delta, delta.name.lsn_start
        above_image = Lsn(image.name.lsn_start + 1)
        if above_image >= min(delta.name.lsn_end, ceiling):
            return image, image.name.lsn_start
        return delta, max(delta.name.lsn_start, above_image)

    def read_at(self, lsn: Lsn) -> Iterator[Layer]:
        """The layers that a read may look into, newest first."""
        ceiling = Lsn(lsn + 1)
        while (chosen := self.choose(ceiling)) is not None:
            layer, ceiling = chosen
            yield layer
            if layer.name.is_image:
                return


class KeyIntervals:
    """Some layers, by the intervals that they cover. Making it takes time that grows with their number."""

    def __init__(self, covering: Iterable[Layer]) -> None:
        self.layers = layers = {layer.name: layer for layer in covering}
        self.edges = sorted({edge for name in layers for edge in (name.key_start, name.key_end)})
        self._edge_keys = in_key_order(*(np.array([split_key(edge) for edge in self.edges], np.uint64).reshape(-1, 2).T))
        number = {edge: n for n, edge in enumerate(self.edges)}
        # the intervals of a layer are those above its first edge and up to its last one
        self._list = list(layers.values())
        self._first = np.array([number[name.key_start] for name in layers], np.int64)
        self._last = np.array([number[name.key_end] for name in layers], np.int64)
        self._intervals: dict[int, Interval] = {}

    def _interval(self, number: int) -> Interval:
        """The interval between edges ``number - 1`` and ``number``."""
        found = self._intervals.get(number)
        if found is None:
            covering = np.flatnonzero((self._first < number) & (self._last >= number)).tolist()
            found = self._intervals[number] = Interval(self._list[n] for n in covering)
        return found

    def _all_intervals(self) -> Iterator[Interval]:
        """Yield all intervals in one sweep, because ``_interval`` scans all layers for each interval."""
        changes: list[list[int]] = [[] for _ in self.edges]
        for n, (first, last) in enumerate(zip(self._first.tolist(), self._last.tolist(), strict=True)):
            changes[first].append(n)
            changes[last].append(n)
        covering: set[int] = set()
        for changed in changes[:-1]:
            for n in changed:
                covering ^= {n}
            yield Interval(self._list[n] for n in sorted(covering))

    def intervals(self) -> tuple[np.ndarray, IndexArray, IndexArray]:
        """The edges that cut the key space, as ``in_key_order`` gives them; and the first and the last edge of each layer."""
        return self._edge_keys, self._first, self._last

    def choose(self, interval: int, ceiling: Lsn) -> tuple[Layer, Lsn] | None:
        """The layer to read below an LSN in the interval above so many edges, and the lowest LSN to take from it."""
        return self._interval(interval).choose(ceiling)

    def unreachable(self, cutoff_lsn: Lsn, kept_lsns: Iterable[Lsn]) -> list[Layer]:
        """Layers that no read at or above the cutoff, or at one of the other LSNs, looks into.

        Layers of level 0 stay when an older one does: they are merged, and a merge puts images of pages at its end, so nothing
        may be missing in between.
        """
        needed = {name for name in self.layers if name.lsn_end > cutoff_lsn + 1}
        lsns = sorted({cutoff_lsn, *(lsn for lsn in kept_lsns if lsn < cutoff_lsn)})
        for interval in self._all_intervals():
            needed.update(layer.name for lsn in lsns for layer in interval.read_at(lsn))
        oldest = min((name.lsn_start for name in needed if name.is_l0), default=None)
        return [
            layer
            for name, layer in self.layers.items()
            if name not in needed and not (name.is_l0 and oldest is not None and name.lsn_start > oldest)
        ]

    async def keys_in_range(self, start: tuple[int, int], end: tuple[int, int], lsn: Lsn) -> list[tuple[U64Array, U64Array]]:
        """A superset of the keys in ``[start, end)`` that exist at an LSN, as far as these layers know; with repetitions."""
        first, last = start[0] << 64 | start[1], end[0] << 64 | end[1]
        floors: dict[LayerName, Lsn] = {}
        for number in range(bisect_right(self.edges, first), bisect_left(self.edges, last) + 1):
            interval = self._interval(number)
            at_image = bisect_right(interval.image_lsns, lsn)
            above_image = INVALID_LSN
            if at_image:
                image = interval.images[at_image - 1]
                floors[image.name] = image.name.lsn_start
                above_image = Lsn(image.name.lsn_start + 1)
            for delta in interval.deltas:
                if delta.name.lsn_start <= lsn and delta.name.lsn_end > above_image:
                    floors[delta.name] = min(floors.get(delta.name, above_image), above_image)
        found = []
        for name, floor in floors.items():
            found.append(await self.layers[name].keys(start, end, floor, Lsn(lsn + 1)))
        return found
