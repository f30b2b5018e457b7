"""The search for garbage against the sweep over all layers, on names alone."""

import itertools
import random
from pathlib import Path

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.compaction.garbage import GarbageFinder
from neon_services.pageserver.layers import layer_map as layer_map_module
from neon_services.pageserver.layers.layer_map import LayerMap
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from tests.unit.pageserver.engine_fixtures import new_shard


def new_map():
    return LayerMap(None, Path("/nowhere"), LayerOwner(new_shard(), TimelineId.generate(), 1))


def add(layer_map, names, remove=()):
    layer_map.replace(add=[layer_map.written(name, 1) for name in names], remove=remove)


@pytest.mark.parametrize("seed", [*range(10), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(10, 300))])
def test_it_finds_what_the_sweep_finds(seed):
    rng, layer_map, finder = random.Random(seed), new_map(), GarbageFinder()
    keys, tip, cutoff, kept, found = rng.choice([3, 12]), 10, 0, set(), 0
    for _ in range(400):
        match rng.choice(["flush", "merge", "image", "image", "keep", "release", "collect", "collect"]):
            case "flush":
                add(layer_map, [LayerName.level0(tip, tip := tip + rng.randint(1, 5))])
            case "merge" if deltas := [
                x for x in layer_map.layers if x.name.key_end > x.name.key_start + 1 and not x.name.is_image
            ]:
                old = rng.choice(deltas)
                inside = range(old.name.key_start, min(keys, old.name.key_end) + 1)
                ranges = itertools.pairwise(sorted(rng.sample(inside, min(len(inside), 4))))
                names = [LayerName.delta(*x, old.name.lsn_start, old.name.lsn_end) for x in ranges]
                if old.name not in names:
                    add(layer_map, names, [old])
            case "image":
                start, end = rng.choice([sorted(rng.sample(range(keys + 1), 2))] * 9 + [(0, LayerName.level0(0, 1).key_end)])
                add(layer_map, [LayerName.image(start, end, rng.choice([tip - 1, rng.randrange(1, tip)]))])
            case "keep":
                kept.add(rng.randint(cutoff, tip))
            case "release" if kept:
                kept.remove(rng.choice(sorted(kept)))
            case "collect":
                cutoff = rng.randint(cutoff, tip - 1)
                if rng.random() < 0.03:  # a restart
                    finder = GarbageFinder()
                garbage = finder.find(layer_map.view, layer_map.listing, cutoff, kept)
                assert {x.name for x in garbage} == {x.name for x in layer_map.view.unreachable(cutoff, kept)}
                found += len(garbage)
                layer_map.replace(remove=garbage[: rng.choice([len(garbage), len(garbage), 1])])  # a pass may be cut off
    assert found > 20


def test_what_a_pass_looks_at_grows_with_the_logarithm(monkeypatch):
    looks, overlap = [], layer_map_module._overlap
    monkeypatch.setattr(layer_map_module, "_overlap", lambda *both: looks.append(1) or overlap(*both))

    def looks_of_a_pass(count):
        layer_map, finder = new_map(), GarbageFinder()
        add(layer_map, [LayerName.image(n, n + 1, lsn) for n in range(count) for lsn in (1, 100 + n)])
        assert not finder.find(layer_map.view, layer_map.listing, 50, [])
        monkeypatch.setattr(layer_map.view, "unreachable", None)
        looks.clear()
        assert [x.name for x in finder.find(layer_map.view, layer_map.listing, 100, [])] == [LayerName.image(0, 1, 1)]
        return len(looks)

    assert looks_of_a_pass(2000) <= 2 * looks_of_a_pass(100)
