"""A timeline with its ancestors: what a branch inherits, when that can be read, and which keys they have in a range."""

from typing import Protocol

import numpy as np

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.keys import aux_file
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.layer_map import LayerMap
from neon_services.pageserver.layers.values import NOT_INHERITED_FIELD1, U64Array, unique_keys
from neon_services.protocols.aux_files import ALTER_SYSTEM
from neon_services.protocols.follow import FOLLOWED

_ALTER_SYSTEM_HI, _FOLLOWED_HI = (np.uint64(aux_file(path)[0]) for path in (ALTER_SYSTEM, FOLLOWED))  #: inherited aux files


class Readable(Protocol):
    """The interface that reads need of a timeline."""

    ancestor_lsn: Lsn
    layer_map: LayerMap

    @property
    def ancestor(self) -> "Readable | None":
        """The timeline this one branched from."""

    def in_memory_layers(self) -> list[InMemoryLayer]:
        """Open and frozen layers, newest first."""

    async def wait_lsn(self, lsn: Lsn) -> None:
        """Return when everything up to the LSN is there."""


def inherited(key_hi: U64Array) -> np.ndarray:
    """Return a mask of the keys whose values a branch inherits from its ancestor."""
    return np.asarray(
        ~np.isin(key_hi >> np.uint64(56), NOT_INHERITED_FIELD1) | (key_hi == _ALTER_SYSTEM_HI) | (key_hi == _FOLLOWED_HI)
    )


async def reaches(ancestor: Readable, branch_lsn: Lsn) -> None:
    """Return when the ancestor has everything up to the branch point.

    After a crash it may have to receive some of that from safekeepers again.
    """
    await ancestor.wait_lsn(branch_lsn)


async def keys_in_range(
    timeline: Readable, start: tuple[int, int], end: tuple[int, int], lsn: Lsn
) -> tuple[U64Array, U64Array]:
    """A superset of the keys that exist in ``[start, end)`` at the LSN, distinct and sorted."""
    found = [(np.empty(0, np.uint64), np.empty(0, np.uint64))]
    level: Readable | None = timeline
    while level is not None:
        historic, ancestor = level.layer_map.view, level.ancestor
        found += [layer.scan(start, end, INVALID_LSN, Lsn(lsn + 1)) for layer in level.in_memory_layers()]
        found += await historic.keys_in_range(start, end, lsn)
        if ancestor is not None:
            lsn = min(lsn, level.ancestor_lsn)
            await reaches(ancestor, level.ancestor_lsn)
        level = ancestor
    return unique_keys(np.concatenate([hi for hi, _ in found]), np.concatenate([lo for _, lo in found]))
