"""Verifies that the bytes of an index name exactly the timeline's layers, before the index replaces the previous one.

The next attachment deletes a layer that the index omits. Sets of layers are compared by the sum of their entries' hashes, which
tree nodes cache: so the cost follows what is uploaded, and nothing relies on the comparison of trees that has made the lists.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from neon_services.ground.errors import VerificationFailed
from neon_services.pageserver.layers.layer_map import LayerMetadata
from neon_services.pageserver.layers.layer_tree import Node
from neon_services.pageserver.layers.names import parse_layer_name
from neon_services.pageserver.remote.layer_lists import LayerList, Listing


def verify_index(layers: Listing, content: bytes, chain: Sequence[LayerList], new_list: bytes | None) -> None:
    """Raise VerificationFailed if an encoded index does not name the given layers.

    ``new_list`` is the content of the chain's last list, unless an earlier call has verified that.
    """
    body, listed = json.loads(content), Listing()
    if body.get("layer_lists", []) != [one.name for one in chain]:
        raise VerificationFailed("the new index would name the wrong lists of layers")
    for one in chain:
        _verify_changes(listed, [], one.before)
        listed = one.after
    if new_list is not None:
        _verify_changes(chain[-1].before, map(json.loads, new_list.splitlines()), listed)
    _verify_changes(listed, [body["layer_changes" if chain else "layer_metadata"]], layers)


def _verify_changes(before: Listing, parts: Iterable[Mapping[str, Any]], after: Listing) -> None:
    total = before.root.derived(_sum)
    for text, entry in (item for part in parts for item in part.items()):
        if before and (old := before.get(parse_layer_name(text)[0])):
            total -= hash((text, old))
        elif entry is None:
            raise VerificationFailed(f"the new index would remove layer {text}, which it does not have")
        if entry is not None:
            total += hash((text, LayerMetadata(**entry)))
    if total != after.root.derived(_sum):
        raise VerificationFailed("the new index would not list exactly the timeline's layers")


def _sum(node: Node[LayerMetadata]) -> int:
    own = sum(hash((text, metadata)) for text, (_, metadata) in zip(node.texts, node.items, strict=False))
    return own + sum(child.derived(_sum) for child in node.children)
