"""The tree of layers against a dictionary, what a change costs, and the index that is made of it."""

import json
import random
from pathlib import Path

import pytest

from neon_services.pageserver.layers import layer_tree
from neon_services.pageserver.layers.layer_map import Draft, LayerMap, LayerMetadata
from neon_services.pageserver.layers.layer_tree import LayerTree
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.remote.index_part import IndexPart
from tests.unit.pageserver.engine_fixtures import TimelineId, new_shard


def random_name(rng):
    start, lsn = rng.randrange(50) << rng.choice((0, 64, 104, 120)), rng.randrange(1, 30)
    end = start + rng.randrange(1, 9)
    return LayerName.image(start, end, lsn) if rng.random() < 0.4 else LayerName.delta(start, end, lsn, lsn + rng.randint(1, 3))


def nodes(node):
    return [node, *(one for child in node.children for one in nodes(child))]


@pytest.mark.parametrize("seed", range(4))
def test_it_holds_what_a_dictionary_holds_and_old_trees_stay(seed):
    rng, tree, model, earlier = random.Random(seed), LayerTree(), {}, []
    for step in range(60):
        remove = rng.sample(list(model), rng.randrange(len(model) + 1) if step % 10 == 9 else min(2, len(model)))
        add = {random_name(rng): LayerMetadata(step, 1) for _ in range(rng.choice((0, 1, 100)))}
        tree, model = tree.changed(add.items(), remove), {name: model[name] for name in model.keys() - remove} | add
        assert len(nodes(tree.root)) <= 4 + len(model) // 2
        earlier.append((tree, model))
    for (old, before), (new, after) in (rng.sample(earlier, 2) for _ in range(30)):
        added, removed = new.changes_since(old)
        assert dict(added) == dict(after.items() - before.items()) and set(removed) == before.keys() - after.keys()
    for tree, model in earlier[::5]:
        assert list(tree.items()) == sorted(model.items(), key=lambda item: str(item[0])) and len(tree) == len(model)
        assert all(tree[name] is model[name] for name in model) and LayerName.level0(1, 2) not in tree
        index = IndexPart(8, None, TimelineId.generate(), 8, 8, 8, 15, tree, extra={"a": 1, "lineage": {}, "z": 2})
        assert IndexPart.parse(index.to_json(), "index") == index  # which verifies the checksum


def test_a_change_makes_a_few_nodes_however_many_layers_there_are():
    layer_map = LayerMap(None, Path("/nowhere"), LayerOwner(new_shard(), TimelineId.generate(), 1))
    layer_map.replace(add=[layer_map.written(LayerName.image(n, n + 1, 1), 10) for n in range(layer_tree.WIDTH**3)])
    before = layer_map.view
    layer_map.replace(add=[layer_map.written(LayerName.level0(2, 3), 5)], remove=[layer_map.get(LayerName.image(900, 901, 1))])
    assert len(set(nodes(layer_map.view.layers.root)) - set(nodes(before.layers.root))) < 12
    assert (layer_map.view.stored_bytes, layer_map.view.level0_count) == (before.stored_bytes - 5, 1)
    found = layer_map.view.overlapping(LayerName.delta(899, 902, 0, 9))
    assert [layer.name.key_start for layer in found] == [0, 899, 901]


def test_a_draft_keeps_what_has_changed_since_it_was_made():
    layer_map = LayerMap(None, Path("/nowhere"), LayerOwner(new_shard(), TimelineId.generate(), 1))
    layers = [layer_map.written(LayerName.image(n, n + 1, 1), n) for n in range(100)]
    layer_map.replace(add=layers[:90])
    change = {"add": layers[90:95], "remove": layers[:5]}
    draft = Draft(layer_map.view, layer_map.listing, **change)
    layer_map.replace(add=layers[95:], remove=layers[5:10])
    layer_map.replace(**change, draft=draft)
    assert layer_map.layers == layers[10:] and dict(layer_map.listing) == {x.name: LayerMetadata.of(x) for x in layers[10:]}


def test_a_release_that_knows_no_wide_deltas_finds_no_metadata():
    index = IndexPart(8, None, TimelineId.generate(), 8, 8, 8, 15, has_wide_deltas=True)
    body = json.loads(index.to_json())
    assert body["version"] == 16 and not {"metadata", "metadata_bytes"} & body.keys()
    assert IndexPart.parse(index.to_json(), "index").has_wide_deltas
