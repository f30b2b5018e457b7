"""Pages from image layers to the answer that they belong to, without a Python object for each.

Invariant: a page is copied only when the newest image is all of its history up to the LSN of the search.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np

from neon_services.pageserver.layers.hits import Hits
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.values import IMAGE, IndexArray, U8Array
from neon_services.pageserver.read.oracle import Search


def whole_images(search: Search, length: int) -> Iterator[tuple[Layer, Hits]]:
    """The values of this length that image layers have whole, by layer."""
    rows = np.zeros(len(search.key_hi), np.int64)
    for piece in search.pieces:
        rows += np.bincount(piece.hits.owner, minlength=len(rows))
    for piece in search.pieces:
        layer, hits = piece.layer, piece.hits
        if not isinstance(layer, Layer) or not layer.name.is_image:
            continue
        whole = (rows[hits.owner] == 1) & (hits.kind == IMAGE) & (hits.length == length)
        if not whole.all():
            hits = hits.take(whole)
        if len(hits):
            yield layer, hits


async def copy_images(search: Search, pages: U8Array) -> IndexArray:
    """Fill the rows of ``pages`` whose keys are found in image layers; the numbers of all other keys."""
    left = np.ones(len(search.key_hi), bool)
    layer: Any  # ``copy`` is a former method
    for layer, hits in whole_images(search, pages.shape[1]):
        out = np.uint64(pages.ctypes.data) + hits.owner.astype(np.uint64) * np.uint64(pages.strides[0])
        await layer.copy(hits.position, hits.length, out)
        left[hits.owner] = False
    return np.flatnonzero(left)
