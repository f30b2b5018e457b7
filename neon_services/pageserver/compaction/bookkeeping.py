"""What compaction and garbage collection remember of a timeline, so that a step need not look at all its layers.

None of it is stored: the first plan and the first pass after a load look at all layers.
"""

import threading
import weakref
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field

from neon_services.pageserver.compaction.garbage import GarbageFinder
from neon_services.pageserver.compaction.partitions import Layout
from neon_services.pageserver.compaction.plan import Planner
from neon_services.pageserver.layers.layer_map import LayerMap, LayerMetadata, LayerView
from neon_services.pageserver.layers.layer_tree import LayerTree
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.timeline.timeline import Timeline

_FEW_LAYERS = 1000
_RECORDS_PER_LOOK = 100  # applying so many costs far more than a look at the count of one layer


@dataclass(slots=True)
class Books:
    """The compaction and garbage collection state of one timeline.

    Apart from the planner, it is used only under ``Timeline.rewrite_layers``.
    """

    lock: threading.Lock  #: the planner's lock, which ancestors and branches share, because a layout reads its ancestor's
    garbage: GarbageFinder = field(default_factory=GarbageFinder)
    failing: set[LayerName] = field(default_factory=set)  #: each of these layers was the oldest source of a merge that failed
    _planner: Planner | None = None
    _seen: LayerTree[LayerMetadata] = field(default_factory=LayerTree)
    _records_read: int = 0

    def follow(self, listing: LayerTree[LayerMetadata], ancestor: Layout | None) -> Planner:
        """Return the planner, brought up to date with the listed layers. The caller holds the lock."""
        planner, self._planner = self._planner, None  # after a failure, a new one is made
        if planner is None or planner.layout.ancestor is not ancestor:
            planner = Planner(Layout(((name, x.file_size) for name, x in listing.items()), ancestor))
        else:
            added, removed = listing.changes_since(self._seen)
            planner.layout.change(((name, x.file_size) for name, x in added), removed)
        self._planner, self._seen = planner, listing
        return planner

    def read_lately(self, view: LayerView, records_read: int) -> list[LayerName]:
        """Return the layers that reads have taken records from.

        If the view has many layers, return an empty list until enough records were read to justify another scan.
        """
        if len(view.layers) > _FEW_LAYERS and records_read - self._records_read < _RECORDS_PER_LOOK * len(view.layers):
            return []
        self._records_read = records_read
        return [name for name, layer in view.layers.items() if layer.shared.records_read]


_books: "weakref.WeakKeyDictionary[Timeline, Books]" = weakref.WeakKeyDictionary()


def books_of(timeline: Timeline) -> Books:
    """Return the timeline's ``Books``, creating them on first use. Call this only on the event loop."""
    if timeline not in _books:
        lock = threading.Lock()
        for level in reversed(timeline.lineage()):
            lock = _books.setdefault(level, Books(lock)).lock
    return _books[timeline]


def planner_of(timeline: Timeline) -> AbstractContextManager[Planner]:
    """Return a context manager that gives a thread the timeline's up-to-date planner. Call this on the event loop."""
    return _followed([(books_of(level), level.layer_map) for level in reversed(timeline.lineage())])


@contextmanager
def _followed(levels: list[tuple[Books, LayerMap]]) -> Iterator[Planner]:
    with levels[0][0].lock:
        ancestor = None
        for books, layer_map in levels:
            planner = books.follow(layer_map.listing, ancestor)
            ancestor = planner.layout
        yield planner


class RecordsRead(Mapping[LayerName, int]):
    """Maps each layer of a view to the number of records that reads have taken from it."""

    def __init__(self, view: LayerView) -> None:
        self._layers = view.layers

    def __getitem__(self, name: LayerName) -> int:
        return self._layers[name].shared.records_read

    def __iter__(self) -> Iterator[LayerName]:
        return iter(self._layers)

    def __len__(self) -> int:
        return len(self._layers)
