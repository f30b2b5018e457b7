"""The planner on names and sizes alone: it comes to an end, keeps its bounds, and does not write much more than came in."""

import itertools
import random
from dataclasses import dataclass, field

import pytest

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.compaction.partitions import Partition, layout, partitions
from neon_services.pageserver.compaction.plan import DELTAS_MAX, FANOUT, CreateImages, MergeLayers, plan, plan_steps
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
    fanout: int = FANOUT
    target: int = TARGET
    touched: float = 0.8  #: the share of key ranges in which a merge finds rows
    most_outputs: int = 0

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
        parts = max(1, round(size / self.target))
        edges = [start, *(max(start, 0) + self.live(start, end) * n // parts for n in range(1, parts)), end]
        for old in [x for x in self.layers if start <= x.key_start and x.key_end <= end and x.lsn_end <= lsn + 1]:
            del self.layers[old]  # as garbage collection would
        for a, b in itertools.pairwise(edges):
            self.layers[LayerName.image(a, b, lsn)] = 1 + self.live(a, b)
            self.written += self.live(a, b)

    def maintain(self) -> None:
        """Until nothing is left to do."""
        for _ in range(1000):
            inherited = [] if self.ancestor is None else self.ancestor.partitions()
            settings = {"threshold": THRESHOLD, "target_bytes": self.target, "fanout": self.fanout}
            planned = plan_steps(self.layers.items(), inherited, **settings)
            if not planned.steps:
                self.check(planned.has_wide_deltas, inherited)
                return
            for step in planned.steps:
                if isinstance(step, CreateImages):
                    self.image(step.key_start, step.key_end, step.lsn, step.source_bytes)
                else:
                    self.merge(step)
        raise AssertionError("the plan does not come to an end")

    def merge(self, step: MergeLayers) -> None:
        size, (first, *_, last) = sum(self.layers.pop(name) for name in step.sources), step.edges
        lsns = step.sources[0].lsn_start, step.sources[-1].lsn_end
        assert all(first <= name.key_start and name.key_end <= last for name in step.sources)
        between = (x for x in self.layers if x.lsn_end > lsns[0] and x.lsn_start < lsns[1] and not x.is_image)
        assert not [x for x in between if x.key_start < last and first < x.key_end]
        self.written += size
        ranges = [x for x in itertools.pairwise(step.grouped(self.fanout, [])) if self.live(*x)]
        self.most_outputs = max(self.most_outputs, len(ranges))
        for start, end in (x for x in ranges if self.rng.random() < self.touched):
            self.layers[LayerName.delta(start, end, *lsns)] = max(1, size * self.live(start, end) // self.live(first, last))

    def check(self, has_wide_deltas: bool, inherited: list[Partition]) -> None:
        stacks = layout(self.layers.items(), inherited).stacks
        assert has_wide_deltas == bool(stacks) and all(len(deltas) < self.fanout for deltas in stacks.values())
        assert sum(name.is_l0 for name in self.layers) < THRESHOLD
        found = self.partitions()
        assert found[0].key_start == KEY_MIN and found[-1].key_end == KEY_MAX
        for partition, following in itertools.pairwise(found):
            assert partition.key_end == following.key_start
        assert all(len(partition.deltas) <= DELTAS_MAX for partition in found)
        size = sum(partition.size for partition in found)
        assert len(found) <= 20 + 20 * size // self.target, "partitions in proportion to the data"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100))
def test_plan_comes_to_an_end_within_its_bounds(seed: int):
    rng = random.Random(seed)
    stores = [Store(rng, rng.choice([100, 10_000]), fanout=rng.choice([2, 4, FANOUT]))]
    for _ in range(rng.choice([20, 100])):
        store = rng.choice(stores)
        if rng.random() < 0.1 and len(stores) < 4:
            stores.append(Store(rng, store.pages, store, lsn=store.lsn, fanout=store.fanout))
        if rng.random() < 0.05:
            store.fanout = rng.choice([0, 3])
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


def scattered(partition_count: int, *, fanout: int = FANOUT, rounds: float = 2) -> Store:
    """A database after evenly spread updates of some times its size."""
    store = Store(random.Random(1), partition_count << 20, fanout=fanout, target=1 << 20, touched=1)
    store.image(KEY_MIN, 1 << 120, Lsn(1), store.pages)
    store.written = 0
    for _ in range(int(rounds * partition_count)):
        store.flush(store.target)
        if store.flushed % (THRESHOLD * store.target) == 0:
            store.maintain()
    return store


def test_a_merge_writes_few_layers_in_a_large_database():
    wide, narrow = (scattered(200, fanout=fanout, rounds=0.4) for fanout in (FANOUT, 0))
    assert wide.most_outputs <= FANOUT + 1 and narrow.most_outputs == 200
    assert wide.written < 0.7 * narrow.written
    wide.fanout = 0  # as before a rollback
    wide.maintain()
    assert not layout(wide.layers.items()).stacks


def test_a_bulk_load_goes_straight_to_its_partition():
    step = MergeLayers((), tuple(range(0, 10_010, 10)), (1,) * 1000)
    spread, load = [(n * 500, n * 500 + 499) for n in range(20)], [(5551, 5552)] * 20
    assert not {5550, 5560} & set(step.grouped(FANOUT, spread))
    assert {5550, 5560} <= set(step.grouped(FANOUT, spread + load))


def test_layers_that_have_piled_up_are_merged_some_at_a_time():
    store = Store(random.Random(0), 100)
    for _ in range(5000):
        store.flush(1)
    step = plan(store.layers.items(), [], threshold=THRESHOLD, target_bytes=1 << 30)
    assert isinstance(step, MergeLayers) and step.sources == tuple(sorted(store.layers)[:256])
    store.maintain()


def test_a_merge_that_keeps_failing_does_not_hold_up_level_0():
    store = Store(random.Random(0), 4000)
    store.image(KEY_MIN, 1 << 120, Lsn(1), store.pages)
    stack = [LayerName.delta(0, 2000, Lsn(lsn), Lsn(lsn + 1)) for lsn in range(2, 60)]
    store.layers |= dict.fromkeys(stack, 1)
    store.lsn = 60
    for _ in range(THRESHOLD):
        store.flush(1)
    first = [plan(store.layers.items(), [], threshold=THRESHOLD, target_bytes=TARGET, failing=x) for x in ((), stack[:1])]
    assert [step.sources[0].is_l0 for step in first] == [False, True]
