"""Delta layers: every value of a key range in an LSN range. A flush writes one from a frozen in-memory layer.

Images of pages with long histories can be put in: rows like others, each at the LSN of the last record that it includes.
"""

from collections.abc import Callable
from pathlib import Path

import numpy as np

from neon_services.ground.disk import REAL_DISK, Disk
from neon_services.pageserver.layers.format import LayerWriter
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.rows import Rows, write_rows
from neon_services.pageserver.layers.values import U8Array, ValueBatch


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
        rows, buffers = with_images(sorted_rows or layer.sorted_rows(), layer.segments, images)
        write_rows(writer, rows, buffers, give_way)
        return name, writer.finish()
    except BaseException:
        writer.abandon()
        raise


def with_images(rows: Rows, buffers: list[U8Array], images: ValueBatch | None) -> tuple[Rows, list[U8Array]]:
    """Sorted rows with images among them, each behind the last record that it includes."""
    if images is None or not len(images):
        return rows, buffers
    position = images.offset.astype(np.uint64) + np.uint64(len(buffers) << 32)
    added = Rows(images.key_hi, images.key_lo, images.lsn, images.kind, position, images.length)
    return Rows.concatenate([rows, added]).sorted(), [*buffers, np.frombuffer(images.data, np.uint8)]
