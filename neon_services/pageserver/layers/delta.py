"""Delta layers: every value of a key range in an LSN range. A flush writes one from a frozen in-memory layer.

Images of pages with long histories can be put in: rows like others, each at the LSN of the last record that it includes.
"""

from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np

from neon_services.ground.disk import REAL_DISK, Disk
from neon_services.pageserver.layers.format import LayerWriter
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.rows import Rows, write_rows
from neon_services.pageserver.layers.values import U8Array, ValueBatch, keys_between, split_key

_ROWS_PER_PART = 60_000


def write_level0(
    layer: InMemoryLayer,
    directory: Path,
    owner: LayerOwner,
    sync: bool = True,
    images: ValueBatch | None = None,
    disk: Disk = REAL_DISK,
    sorted_rows: Rows | None = None,
    give_way: Callable[[], None] | None = None,
) -> tuple[LayerName, int]:
    """Write a frozen layer, and images of some of its pages, as one L0 delta file. Returns name and size.

    Blocking; runs in a thread, since a frozen layer does not change.
    """
    assert layer.end_lsn is not None
    name = LayerName.level0(layer.start_lsn, layer.end_lsn)
    writer = LayerWriter(directory, name, owner, sync=sync, disk=disk)
    try:
        for rows, their_images in _split(sorted_rows or layer.sorted_rows(), images):
            write_rows(writer, *with_images(rows, layer.segments, their_images), give_way)
        return name, writer.finish()
    except BaseException:
        writer.abandon()
        raise


def _split(rows: Rows, images: ValueBatch | None) -> Iterator[tuple[Rows, ValueBatch | None]]:
    """Split sorted rows between keys, and yield each part with its images.

    Then only a part that has images must be sorted again.
    """
    while images is not None and len(images) and len(rows) > _ROWS_PER_PART:
        key = rows.take(slice(_ROWS_PER_PART)).last_key
        count = rows.before(key) or rows.before(key, inclusive=True)
        part, rows = rows.take(slice(count)), rows.take(slice(count, None))
        is_theirs = keys_between(images.key_hi, images.key_lo, (0, 0), split_key(part.last_key + 1))
        yield part, images.take(is_theirs)
        images = images.take(~is_theirs)
    yield rows, images


def with_images(rows: Rows, buffers: list[U8Array], images: ValueBatch | None) -> tuple[Rows, list[U8Array]]:
    """Return the sorted rows with the images inserted, each after the last record that it includes, and their buffers."""
    if images is None or not len(images):
        return rows, buffers
    position = images.offset.astype(np.uint64) + np.uint64(len(buffers) << 32)
    added = Rows(images.key_hi, images.key_lo, images.lsn, images.kind, position, images.length)
    return Rows.concatenate([rows, added]).sorted(), [*buffers, np.frombuffer(images.data, np.uint8)]
