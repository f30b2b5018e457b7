"""One page, or pages in a row, if an image layer has them and that takes no waiting. Damaged blocks are left to a full read."""

from typing import Any

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.values import IMAGE, U8Array
from neon_services.pageserver.read.ancestry import Readable


def page_now(timeline: Readable, key_hi: int, key_lo: int, lsn: Lsn) -> bytes | None:
    """The value of a key at an LSN if an image layer has it, no newer layer does, and it can be had without waiting."""
    found = _images_now(timeline, key_hi, key_lo, 1, lsn)
    try:
        return None if found is None else found[0].value_now(found[1])
    except CorruptionError:
        return None


def pages_now(timeline: Readable, key_hi: int, key_lo: int, lsn: Lsn, pages: U8Array) -> bool:
    """The same for neighbouring keys, from this one on: fill the rows of ``pages``, or return False."""
    found = _images_now(timeline, key_hi, key_lo, len(pages), lsn)
    return found is not None and found[0].copy_now(found[1], pages)


def _images_now(timeline: Any, key_hi: int, key_lo: int, count: int, lsn: Lsn) -> tuple[Any, Any] | None:
    if any(layer.start_lsn <= lsn and layer.may_have(key_hi, key_lo, count) for layer in timeline.in_memory_layers()):
        return None
    first, ceiling = key_hi << 64 | key_lo, Lsn(lsn + 1)
    last, view = first + count - 1, timeline.layer_map.view
    while (chosen := view.next_layer(first, last, ceiling)) is not None:
        layer, floor = chosen
        file = layer.file_now()
        rows = None if file is None else file.rows_now(first, last)
        if file is None or rows is None:
            return None
        if layer.name.is_image:
            return (file, rows) if len(rows) == count and (rows.column("kind") == IMAGE).all() else None
        if len(rows) and ((rows.column("lsn") >= floor) & (rows.column("lsn") < ceiling)).any():
            return None
        ceiling = floor
    return None
