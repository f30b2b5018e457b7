"""Compaction of layers of which only the names and sizes exist."""

import itertools
import random
from collections.abc import Iterable
from dataclasses import dataclass, field

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.compaction.partitions import RELATIONS_END, Layout, Partition
from neon_services.pageserver.compaction.plan import DELTAS_MAX, FANOUT, CreateImages, MergeLayers, Plan, Planner
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import KEY_MAX, KEY_MIN
from tests.unit.pageserver.compaction import full_planner

THRESHOLD, TARGET = 4, 1000


@dataclass
class Store:
    """Data lies evenly between the keys 0 and ``pages``, one byte a key."""

    rng: random.Random
    pages: int
    ancestor: "Store | None" = None
    layers: dict[LayerName, int] = field(default_factory=dict)
    lsn: int = 8
    flushed: int = 0
    written: int = 0
    fanout: int = FANOUT
    target: int = TARGET
    touched: float = 0.8  #: the share of key ranges in which a merge finds rows
    most_outputs: int = 0
    is_checked: bool = True  #: by looking at all layers for each step

    def __post_init__(self):
        self.layout = Layout(self.layers.items(), None if self.ancestor is None else self.ancestor.layout)
        self.planner = Planner(self.layout)

    def change(self, add: dict[LayerName, int], remove: Iterable[LayerName] = ()) -> None:
        self.layers |= add
        for name in remove:
            del self.layers[name]
        self.layout.change(add.items(), remove)

    def follow(self) -> None:
        if self.ancestor is not None:
            self.ancestor.follow()
            self.layout.change()

    def inherited(self) -> list[Partition]:
        """By the oracle."""
        return [] if self.ancestor is None else self.ancestor.full_layout().partitions

    def full_layout(self) -> full_planner.Layout:
        return full_planner.layout(self.layers.items(), self.inherited())

    def flush(self, size: int) -> None:
        self.change({LayerName.level0(Lsn(self.lsn), Lsn(self.lsn + 8)): size})
        self.lsn += 8
        self.flushed += size

    def live(self, start: int, end: int) -> int:
        return max(0, min(end, self.pages) - max(start, 0))

    def image(self, start: int, end: int, lsn: Lsn, source_bytes: int) -> None:
        size = min(self.live(start, end), source_bytes)
        parts = max(1, round(size / self.target))
        edges = [start, *(max(start, 0) + self.live(start, end) * n // parts for n in range(1, parts)), end]
        images = {LayerName.image(a, b, lsn): 1 + self.live(a, b) for a, b in itertools.pairwise(edges)}
        near = (
            self.layers
            if self.is_checked
            else [x for keys in self.layout.ranges_over(start) for x, _ in self.layout._live.get(keys)]
        )
        old = [x for x in near if start <= x.key_start and x.key_end <= end and x.lsn_end <= lsn + 1]
        self.change(images, [name for name in old if name not in images])  # as garbage collection would
        self.written += self.live(start, end)

    def plan(self, read_lately: Iterable[LayerName] = (), **more) -> Plan:
        self.follow()
        settings = {"threshold": THRESHOLD, "target_bytes": self.target, "fanout": self.fanout, **more}
        planned = self.planner.plan(read_lately=read_lately, **settings)
        if self.is_checked:
            assert list(self.layout) == self.full_layout().partitions
            assert planned == full_planner.plan_steps(self.layers.items(), self.inherited(), **settings)
        return planned

    def carry_out(self, step: CreateImages | MergeLayers) -> None:
        if isinstance(step, CreateImages):
            self.image(step.key_start, step.key_end, step.lsn, step.source_bytes)
        else:
            self.merge(step)

    def maintain(self) -> None:
        """Until nothing is left to do."""
        for _ in range(1000):
            planned = self.plan()
            if not planned.steps:
                if self.is_checked:
                    self.check(planned.has_wide_deltas)
                return
            for step in planned.steps:
                self.carry_out(step)
        raise AssertionError("the plan does not come to an end")

    def merge(self, step: MergeLayers) -> None:
        size, (first, *_, last) = sum(self.layers[name] for name in step.sources), step.edges
        lsns = step.sources[0].lsn_start, step.sources[-1].lsn_end
        assert all(first <= name.key_start and name.key_end <= last for name in step.sources)
        if self.is_checked:
            between = (x for x in self.layers if x.lsn_end > lsns[0] and x.lsn_start < lsns[1] and not x.is_image)
            assert {x for x in between if x.key_start < last and first < x.key_end} == set(step.sources)
        self.written += size
        ranges = [x for x in itertools.pairwise(step.grouped(self.fanout, [])) if self.live(*x)]
        self.most_outputs = max(self.most_outputs, len(ranges))
        outputs = {
            LayerName.delta(start, end, *lsns): max(1, size * self.live(start, end) // self.live(first, last))
            for start, end in ranges
            if self.rng.random() < self.touched
        }
        self.change(outputs, step.sources)

    def check(self, has_wide_deltas: bool) -> None:
        present = self.full_layout()
        stacks, found = present.stacks, present.partitions
        assert has_wide_deltas == bool(stacks) and all(len(deltas) < self.fanout for deltas in stacks.values())
        assert sum(name.is_l0 for name in self.layers) < THRESHOLD
        assert found[0].key_start == KEY_MIN and found[-1].key_end == KEY_MAX
        for partition, following in itertools.pairwise(found):
            assert partition.key_end == following.key_start
        assert all(len(partition.deltas) <= DELTAS_MAX for partition in found)
        size = sum(partition.size for partition in found)
        assert len(found) <= 20 + 20 * size // self.target, "partitions in proportion to the data"


def scattered(partition_count: int, *, fanout: int = FANOUT, rounds: float = 2) -> Store:
    """A database after evenly spread updates of some times its size."""
    store = Store(random.Random(1), partition_count << 20, fanout=fanout, target=1 << 20, touched=1, is_checked=False)
    store.image(KEY_MIN, RELATIONS_END, Lsn(1), store.pages)
    store.written = 0
    for _ in range(int(rounds * partition_count)):
        store.flush(store.target)
        if store.flushed % (THRESHOLD * store.target) == 0:
            store.maintain()
    return store
