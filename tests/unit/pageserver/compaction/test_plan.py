"""The planner on names and sizes alone: it comes to an end, keeps its bounds, and does not write much more than came in."""

import itertools
import random

import pytest

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.compaction import key_ranges
from neon_services.pageserver.compaction.partitions import RELATIONS_END, Layout
from neon_services.pageserver.compaction.plan import FANOUT, RECORDS_READ_MIN, CreateImages, MergeLayers, plan
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import KEY_MIN
from tests.unit.pageserver.compaction.synthetic_store import TARGET, THRESHOLD, Store, scattered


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


def test_a_merge_writes_few_layers_in_a_large_database():
    wide, narrow = (scattered(200, fanout=fanout, rounds=0.4) for fanout in (FANOUT, 0))
    assert wide.most_outputs <= FANOUT + 1 and narrow.most_outputs == 200
    assert wide.written < 0.7 * narrow.written
    wide.fanout = 0  # as before a rollback
    wide.maintain()
    assert not wide.full_layout().stacks


@pytest.mark.parametrize(("delta_bytes", "expected"), [(180, MergeLayers), (190, CreateImages)])
def test_an_image_takes_the_place_of_a_merge_that_is_nearly_as_large(delta_bytes, expected):
    layers = [
        (LayerName.image(0, 9, Lsn(1)), 1000),
        *((LayerName.delta(0, 9, Lsn(n), Lsn(n + 1)), delta_bytes) for n in range(2, 6)),
    ]
    assert plan(layers[:-1], [], threshold=THRESHOLD, target_bytes=TARGET) is None
    assert isinstance(plan(layers, [], threshold=THRESHOLD, target_bytes=TARGET), expected)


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
    store.change(dict.fromkeys(stack, 1))
    store.lsn = 60
    for _ in range(THRESHOLD):
        store.flush(1)
    first = [plan(store.layers.items(), [], threshold=THRESHOLD, target_bytes=TARGET, failing=x) for x in ((), stack[:1])]
    assert [step.sources[0].is_l0 for step in first] == [False, True]


@pytest.mark.parametrize("seed", [*range(10), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(10, 200))])
def test_it_plans_as_if_it_looked_at_all_layers(seed: int):
    """Any layers come and go in three generations, also such as compaction never makes. ``Store.plan`` asks the oracle."""
    rng, stores, read = random.Random(seed), list[Store](), {}
    keys = rng.choice([8, 40])
    for _ in range(3):
        stores.append(Store(rng, keys, stores[-1] if stores else None, fanout=rng.choice([0, 2, 4]), target=400))
    for lsn in range(10, 1500, 10):
        store, lately = rng.choice(stores), []
        start, age = rng.randrange(keys), rng.choice([0, 0, 0, rng.randrange(0, lsn, 10)])
        end = start + rng.choice([1, 1, 1, 2, rng.randint(1, keys)])
        match rng.choice(["image", "image", "delta", "delta", "flush", "remove", "read", "settings"]):
            case "image":
                store.change({LayerName.image(start, end, Lsn(lsn - age - 1)): rng.choice([1, 1, 20, 300])})
            case "delta":
                store.change(
                    {LayerName.delta(start, end, Lsn(lsn - age - rng.randint(1, 9)), Lsn(lsn - age)): rng.choice([1, 50])}
                )
            case "flush":
                store.flush(1)
            case "remove":
                store.change({}, [name for name in store.layers if name.is_l0 or rng.random() < 0.1])
            case "read":
                lately = [name for name in store.layers if not name.is_l0 and rng.random() < 0.1]
                read |= {(id(store), name): RECORDS_READ_MIN for name in lately}
            case "settings":
                store.target = rng.choice([20, 400, 4000])
        counts = {name: count for (owner, name), count in read.items() if owner == id(store)}
        if lately or rng.random() < 0.7:
            without_images = set(rng.sample(range(keys), rng.choice([0, 0, 4])))
            store.plan(lately, records_read=counts, without_images=without_images)


@pytest.mark.parametrize("seed", range(20))
def test_groups_are_as_wide_as_a_share_unless_a_range_stays_alone(seed: int):
    rng = random.Random(seed)
    widths = tuple(rng.choice([1] * 30 + [3, 40]) for _ in range(rng.randint(1, 300)))
    edges, share = tuple(itertools.accumulate(widths, initial=RELATIONS_END - 100)), sum(widths) / FANOUT
    expected, width = {edges[0], edges[-1]}, 0
    for start, end in itertools.pairwise(edges):
        if 2 * (end - start) >= share:
            expected |= {start, end}
        width = end - start + (0 if start in expected else width)
        if width >= share or end == RELATIONS_END:
            expected.add(end)
    assert MergeLayers((), edges, widths).grouped(FANOUT, []) == tuple(sorted(expected))


def test_what_a_plan_looks_at_does_not_depend_on_the_size(monkeypatch):
    looks, get = [], key_ranges.KeyRanges.get
    monkeypatch.setattr(key_ranges.KeyRanges, "get", lambda self, keys: looks.append(keys) or get(self, keys))

    def looks_for_a_change(partition_count):
        store = scattered(partition_count, rounds=0)
        store.maintain()
        looks.clear()
        for _ in range(THRESHOLD):
            store.flush(1)
        store.change({LayerName.delta(5 << 20, 6 << 20, Lsn(2), Lsn(3)): 2 << 20})
        store.maintain()
        assert store.written > 1 << 20
        return len(looks)

    assert looks_for_a_change(2048) <= 1.2 * looks_for_a_change(128)


def test_a_layout_may_have_a_thousand_ancestors():
    layout = Layout([(LayerName.image(KEY_MIN, RELATIONS_END, Lsn(1)), 7)])
    for _ in range(1000):
        layout = Layout((), layout)
    assert layout.partition(0).image_bytes == 7
