"""The planner on names and sizes alone: it comes to an end, keeps its bounds, and does not write much more than came in."""

import itertools
import random
from dataclasses import dataclass, field

import pytest

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.compaction.partitions import Partition, partitions
from neon_services.pageserver.compaction.plan import DELTAS_MAX, CreateImages, MergeLayers, plan
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import KEY_MAX, KEY_MIN

THRESHOLD, TARGET = 4, 1000


@dataclass
class Store:
    """Layers of which only the sizes exist. Data lies evenly between the keys 0 and ``pages``, one byte a key."""

    rng: random.Random
    pages: int
    ancestor: "Store | None" = None
    layers: dict[LayerName, int] = field(default_factory=dict)
    lsn: int = 8
    flushed: int = 0
    written: int = 0

    def partitions(self) -> list[Partition]:
        return partitions(self.layers.items(), [] if self.ancestor is None else self.ancestor.partitions())

    def flush(self, size: int) -> None:
        self.layers[LayerName.level0(Lsn(self.lsn), Lsn(self.lsn + 8))] = size
        self.lsn += 8
        self.flushed += size

    def live(self, start: int, end: int) -> int:
        return max(0, min(end, self.pages) - max(start, 0))

    def image(self, start: int, end: int, lsn: Lsn, source_bytes: int) -> None:
        size = min(self.live(start, end), source_bytes)
        parts = max(1, round(size / TARGET))
        edges = [start, *(max(start, 0) + self.live(start, end) * n // parts for n in range(1, parts)), end]
        for a, b in itertools.pairwise(edges):
            self.layers[LayerName.image(a, b, lsn)] = 1 + self.live(a, b)
            self.written += self.live(a, b)

    def maintain(self) -> None:
        """Until nothing is left to do."""
        for _ in range(1000):
            inherited = [] if self.ancestor is None else self.ancestor.partitions()
            step = plan(self.layers.items(), inherited, threshold=THRESHOLD, target_bytes=TARGET)
            if step is None:
                self.check()
                return
            if isinstance(step, CreateImages):
                self.image(step.key_start, step.key_end, step.lsn, step.source_bytes)
                continue
            size = sum(self.layers.pop(name) for name in step.sources)
            assert all(step.edges[0] <= name.key_start and name.key_end <= step.edges[-1] for name in step.sources)
            self.written += size
            ranges = [x for x in itertools.pairwise(step.edges) if self.live(*x) and self.rng.random() < 0.8]
            for start, end in ranges:
                name = LayerName.delta(start, end, step.sources[0].lsn_start, step.sources[-1].lsn_end)
                self.layers[name] = max(1, size * self.live(start, end) // self.pages)
        raise AssertionError("the plan does not come to an end")

    def check(self) -> None:
        assert sum(name.is_l0 for name in self.layers) < THRESHOLD
        found = self.partitions()
        assert found[0].key_start == KEY_MIN and found[-1].key_end == KEY_MAX
        for partition, following in itertools.pairwise(found):
            assert partition.key_end == following.key_start
        assert all(len(partition.deltas) <= DELTAS_MAX for partition in found)
        size = sum(partition.size for partition in found)
        assert len(found) <= 20 + 20 * size // TARGET, "partitions in proportion to the data"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100))
def test_plan_comes_to_an_end_within_its_bounds(seed: int):
    rng = random.Random(seed)
    stores = [Store(rng, rng.choice([100, 10_000]))]
    for _ in range(rng.choice([20, 100])):
        store = rng.choice(stores)
        if rng.random() < 0.1 and len(stores) < 4:
            stores.append(Store(rng, store.pages, store, lsn=store.lsn))
        if rng.random() < 0.1:  # tables grow, shrink and go
            store.pages = rng.choice([10, 1000, 30_000])
        for _ in range(rng.choice([1, 1, 2, 9])):
            store.flush(rng.choice([1, 10, 500, 5000]))
        store.maintain()


@pytest.mark.long
def test_a_year_of_updates_is_written_a_few_times():
    """Evenly spread updates, a fifth of the data between two merges: nothing is so hard on images."""
    store = Store(random.Random(1), 20_000)
    store.flush(20_000)
    store.maintain()
    store.flushed = store.written = 0
    for _ in range(2000):
        store.flush(1000)
        store.maintain()
    assert store.written <= 3 * store.flushed


def test_layers_that_have_piled_up_are_merged_some_at_a_time():
    store = Store(random.Random(0), 100)
    for _ in range(5000):
        store.flush(1)
    step = plan(store.layers.items(), [], threshold=THRESHOLD, target_bytes=1 << 30)
    assert isinstance(step, MergeLayers) and step.sources == tuple(sorted(store.layers)[:256])
    store.maintain()
