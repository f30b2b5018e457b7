"""Finds the layers that no read looks into any more, at a cost that depends on what has changed since the last pass.

Only an image hides a layer. So a layer is suspected when the cutoff has passed an image above it, when it or such an image
appears below the cutoff, or when the LSN that kept it is given up.

Invariant: what is remembered only chooses the suspects. Each is judged by the present layers, as readers choose them.
"""

import heapq
from collections import defaultdict
from collections.abc import Iterable, Iterator

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.layers.key_intervals import Interval
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.layer_map import LayerMetadata, LayerView
from neon_services.pageserver.layers.layer_tree import LayerTree
from neon_services.pageserver.layers.names import LayerName


class GarbageFinder:
    """Finds the unreachable layers of one timeline.

    It holds no reference to a layer, which would delay the layer's deletion.
    """

    def __init__(self) -> None:
        self._seen: LayerTree[LayerMetadata] | None = None
        self._images: list[tuple[Lsn, LayerName]] = []  # a heap of those above the cutoff
        self._kept_by: dict[Lsn, set[LayerName]] = defaultdict(set)  # layers that the cutoff does not keep
        self._suspects: set[LayerName] = set()  # garbage, until the caller has removed it; and level 0

    def find(
        self, view: LayerView, listing: LayerTree[LayerMetadata], cutoff_lsn: Lsn, kept_lsns: Iterable[Lsn]
    ) -> list[Layer]:
        """Return the same layers as ``LayerView.unreachable``, oldest first.

        ``listing`` has the layers of the view. The cutoff must never fall between calls.
        """
        seen, self._seen = self._seen, None  # after a failure, all layers are looked at
        kept = {lsn for lsn in kept_lsns if lsn < cutoff_lsn}
        suspects = (
            self._sweep(view, cutoff_lsn) if seen is None else self._changed(view, listing.changes_since(seen)[0], cutoff_lsn)
        )
        for lsn in self._kept_by.keys() - kept:
            suspects |= self._kept_by.pop(lsn)
        lsns, garbage, level0_needed = [cutoff_lsn, *sorted(kept)], [], set[LayerName]()
        for layer in [layer for name in suspects if (layer := view.layers.get(name)) is not None]:
            name = layer.name
            reader_lsn = cutoff_lsn if name.lsn_end > cutoff_lsn + 1 else _reader(view, layer, lsns)
            if reader_lsn is None:
                garbage.append(layer)
            elif name.is_l0:
                level0_needed.add(name)
            elif reader_lsn != cutoff_lsn:
                self._kept_by[reader_lsn].add(name)
        self._suspects, self._seen = level0_needed.union(layer.name for layer in garbage), listing
        oldest = min((name.lsn_start for name in level0_needed), default=cutoff_lsn)
        removable = [layer for layer in garbage if not (layer.name.is_l0 and layer.name.lsn_start > oldest)]
        return sorted(removable, key=lambda layer: (layer.name.lsn_start, layer.name))

    def _sweep(self, view: LayerView, cutoff_lsn: Lsn) -> set[LayerName]:
        """Scan all layers, and return those that may be garbage."""
        self._images = []
        for name in view.layers:
            if name.is_image and name.lsn_start > cutoff_lsn:
                heapq.heappush(self._images, (name.lsn_start, name))
        return {name for name in view.layers if name.is_l0}.union(layer.name for layer in view.unreachable(cutoff_lsn, ()))

    def _changed(self, view: LayerView, added: list[tuple[LayerName, LayerMetadata]], cutoff_lsn: Lsn) -> set[LayerName]:
        """Return the layers that may be garbage now that layers were added and the cutoff has moved."""
        suspects = set(self._suspects)
        for name, _ in added:
            if name.is_image:
                heapq.heappush(self._images, (name.lsn_start, name))
            elif name.is_l0 or name.lsn_end <= cutoff_lsn + 1:
                suspects.add(name)
        while self._images and self._images[0][0] <= cutoff_lsn:
            _, image = heapq.heappop(self._images)
            below = LayerName.delta(image.key_start, image.key_end, INVALID_LSN, image.lsn_end)
            suspects.update(layer.name for layer in view.overlapping(below))
        return suspects


def _reader(view: LayerView, layer: Layer, lsns: list[Lsn]) -> Lsn | None:
    """Return one of the LSNs at which a read looks into the layer, or None.

    ``lsns[0]`` is the highest, and is preferred in each key interval.
    """
    name = layer.name
    later = [lsn for lsn in lsns if lsn >= name.lsn_start]
    area = LayerName.delta(name.key_start, name.key_end, name.lsn_start, Lsn(lsns[0] + 1))
    return next((lsn for interval in _intervals(view, area) for lsn in later if layer in interval.read_at(lsn)), None)


def _intervals(view: LayerView, area: LayerName) -> Iterator[Interval]:
    """Yield the key intervals of the layers in an area, in key order.

    The first intervals cost no more when the area is wide.
    """
    following = view.overlapping(area)  # by their first key
    key, covering, upcoming = area.key_start, list[Layer](), next(following, None)
    while key < area.key_end:
        while upcoming is not None and upcoming.name.key_start <= key:
            covering.append(upcoming)
            upcoming = next(following, None)
        covering = [layer for layer in covering if layer.name.key_end > key]
        yield Interval(covering)
        key = min([area.key_end if upcoming is None else upcoming.name.key_start, *(x.name.key_end for x in covering)])
