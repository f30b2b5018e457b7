"""Objects that hold the layers of a large index, so that an upload writes only what has changed.

An index names a chain of *lists*, and adds the latest changes itself. The first list has layers, and each further one the
changes since the one before. A new list takes in those before it that are not twice as long, so a chain has O(log n) lists, and
an entry is written O(log n) times. A list has a JSON object on each line, like ``layer_metadata``; null removes a layer.

Invariants: a list never changes, and its name has its checksum. No name is used twice, so a late deletion hits no newer list.
An index names only lists of its own generation.
"""

import hashlib
import json
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from neon_services.pageserver.layers.layer_map import LayerMetadata
from neon_services.pageserver.layers.layer_tree import LayerTree
from neon_services.pageserver.layers.names import LayerName, parse_layer_name

LIST_NAME = "layer_list-"
_PATTERN = re.compile(LIST_NAME + "[0-9a-f]{16}-([0-9a-f]{32})-([0-9a-f]{8})")  # time, checksum, generation
_ENTRIES_PER_LINE = 256  # a call of the JSON library holds the GIL

Listing = LayerTree[LayerMetadata]


@dataclass(frozen=True, slots=True)
class LayerList:
    name: str
    before: Listing
    after: Listing
    entry_count: int

    def content(self) -> bytes:
        return _encoded(self.before, self.after)[0]


def extended(
    chain: Sequence[LayerList], layers: Listing, own_max: int, generation: int
) -> tuple[list[LayerList], bytes | None]:
    """A chain from which these layers differ in at most ``own_max`` entries; the content of its last list if that is new."""
    kept = list(chain)
    added, removed = layers.changes_since(_end(kept))
    count = len(added) + len(removed)
    if count <= own_max:
        return kept, None
    while kept and kept[-1].entry_count <= 2 * count:
        count += kept.pop().entry_count
    content, count = _encoded(before := _end(kept), layers)
    name = f"{LIST_NAME}{time.time_ns():016x}-{_checksum(content)}-{generation:08x}"
    return [*kept, LayerList(name, before, layers, count)], content


def entries_after(chain: Sequence[LayerList], layers: Listing) -> dict[str, Any]:
    """Return the layer entries that the index itself must hold: the changes since the end of its chain of lists."""
    added, removed = layers.changes_since(_end(chain))
    return _entries([*added, *((name, None) for name in removed)])


def entry(layer: LayerMetadata) -> dict[str, Any]:
    return {"file_size": layer.file_size, "generation": layer.generation} | ({"shard": layer.shard} if layer.shard else {})


def apply_entries(layers: dict[LayerName, LayerMetadata], entries: Mapping[str, Any]) -> None:
    """Apply added and removed entries to ``layers``.

    Raises KeyError, TypeError, AttributeError or ValueError if the entries are malformed.
    """
    for text, found in entries.items():
        name, _ = parse_layer_name(text)
        if found is None:
            del layers[name]
        else:
            layers[name] = LayerMetadata(int(found["file_size"]), int(found.get("generation", -1)), found.get("shard"))


def apply_list(layers: dict[LayerName, LayerMetadata], name: str, content: bytes) -> None:
    """Verify a layer list's checksum, and apply its entries to ``layers``. Raises the errors of ``apply_entries``."""
    if not is_intact_list(name, content):
        raise ValueError(f"its list {name} fails its checksum")
    for line in content.splitlines():
        apply_entries(layers, json.loads(line))


def is_intact_list(name: str, content: bytes) -> bool:
    match = _PATTERN.fullmatch(name)
    return match is not None and match[1] == _checksum(content)


def parse_list_generation(object_name: str) -> int | None:
    """Return the generation in the name of a layer list, or None if the object is not a layer list."""
    match = _PATTERN.fullmatch(object_name)
    return None if match is None else int(match[2], 16)


def _end(chain: Sequence[LayerList]) -> Listing:
    return chain[-1].after if chain else Listing()


def _entries(changes: Sequence[tuple[LayerName, LayerMetadata | None]]) -> dict[str, Any]:
    return {str(name): None if layer is None else entry(layer) for name, layer in changes}


def _encoded(before: Listing, after: Listing) -> tuple[bytes, int]:
    added, removed = after.changes_since(before)
    changes = [*added, *((name, None) for name in removed)]
    parts = (changes[first : first + _ENTRIES_PER_LINE] for first in range(0, len(changes), _ENTRIES_PER_LINE))
    return b"".join(json.dumps(_entries(part), separators=(",", ":")).encode() + b"\n" for part in parts), len(changes)


def _checksum(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]
