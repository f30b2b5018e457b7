"""Merging delta layers: all rows of some layers, in key order, as one layer for each partition of the key space.

Invariant: the new layers have exactly the rows of the old ones, and images that change no answer. So readers find the same
before and after, whichever they search.

Everything here blocks and runs in a process of its own. Memory is bounded, also when one page has most of the records
(merge_order.py).
"""

import itertools
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from neon_services.ground.disk import REAL_DISK, Disk
from neon_services.pageserver.layers.delta import with_images
from neon_services.pageserver.layers.format import LayerWriter, unfinished_path
from neon_services.pageserver.layers.histories import Histories
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.merge_order import MergedLayers
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.reader import LayerFile
from neon_services.pageserver.layers.rows import IMAGES_MAX, Rows, longest, write_rows
from neon_services.pageserver.layers.values import ValueBatch, keys_between, split_key

_VALUE_BYTES = 32 << 20  # in memory at a time


@dataclass(frozen=True, slots=True)
class Merge:
    """The inputs and the destination of one merge."""

    sources: tuple[tuple[Path, LayerName], ...]  #: oldest first; their LSN ranges do not overlap
    edges: tuple[int, ...]  #: the partitions are between them
    directory: Path
    owner: LayerOwner
    sync: bool = True
    disk: Disk = REAL_DISK
    is_part: bool = False  #: other parts have the keys outside its edges

    def __post_init__(self) -> None:
        has_all = all(self.edges[0] <= name.key_start and name.key_end <= self.edges[-1] for _, name in self.sources)
        assert has_all or self.is_part, "rows lost"

    def divided(self, count: int, first_keys: Iterable[int]) -> list["Merge"]:
        """Split the merge at its edges into at most ``count`` parts with similar work.

        ``first_keys`` are those of the index blocks.
        """
        keys = sorted(first_keys)
        below = [bisect_left(keys, edge) for edge in self.edges]

        def nearest(blocks: float) -> int:
            return min(range(len(below)), key=lambda at: abs(below[at] - blocks))

        cuts = (nearest(len(keys) * part / count) for part in range(1, count))
        bounds = sorted({0, *(at for at in cuts if 0 < below[at] < len(keys)), len(below) - 1})
        return [replace(self, edges=self.edges[first : last + 1], is_part=True) for first, last in itertools.pairwise(bounds)]


def all_long_histories(merge: Merge) -> Rows:
    """Return the last row of each key whose history is long. ``worth_an_image`` chooses among them."""
    return Histories(_open(merge)).long(merge.edges[0], merge.edges[-1])


def worth_an_image(long: Rows) -> Rows:
    """Choose among the long histories of a whole merge, so that the choice does not depend on its parts."""
    return long.take(longest(long.length.astype(np.int64) - 1, IMAGES_MAX, bulk=IMAGES_MAX))


def carry_out(merge: Merge, images: ValueBatch) -> list[tuple[LayerName, int]]:
    """Write the new layers, and return their names and sizes.

    A partition without rows gets no layer. After a failure, call ``clean_up``.
    """
    layers = MergedLayers(_open(merge))
    made = [_write_partition(merge, layers, start, end, images) for start, end in itertools.pairwise(merge.edges)]
    return [layer for layer in made if layer is not None]


def clean_up(merge: Merge) -> None:
    """Remove the new layers, finished or not, also those of a process that was killed."""
    for start, end in itertools.pairwise(merge.edges):
        path = merge.directory / _new_name(merge, start, end).local(merge.owner.generation)
        merge.disk.unlink(path)
        merge.disk.unlink(unfinished_path(path))


def _new_name(merge: Merge, start: int, end: int) -> LayerName:
    return LayerName.delta(start, end, merge.sources[0][1].lsn_start, merge.sources[-1][1].lsn_end)


def _open(merge: Merge) -> list[LayerFile]:
    unused = LruCache(0)
    return [LayerFile.open(path, name, merge.owner.timeline_id, unused, unused, merge.disk) for path, name in merge.sources]


def _write_partition(
    merge: Merge, layers: MergedLayers, start: int, end: int, images: ValueBatch
) -> tuple[LayerName, int] | None:
    name = _new_name(merge, start, end)
    writer: LayerWriter | None = None

    def images_between(first: int, last: int) -> ValueBatch:
        return images.take(keys_between(images.key_hi, images.key_lo, split_key(first), split_key(last)))

    try:
        for some in layers.rows(start, end):
            for part, may_copy in layers.runs_to_copy(some):
                writer = writer or LayerWriter(merge.directory, name, merge.owner, sync=merge.sync, disk=merge.disk)
                if may_copy and not len(images_between(start, part.last_key)):
                    layers.copy(part, writer, _VALUE_BYTES)
                    start = part.last_key
                    continue
                for rows, buffers in layers.with_values(part, _VALUE_BYTES):
                    # there may be more rows of the last key, and its image comes behind them
                    write_rows(writer, *with_images(rows, buffers, images_between(start, rows.last_key)))
                    start = rows.last_key
        if writer is None:
            return None
        write_rows(writer, *with_images(Rows.none(), [], images_between(start, end)))
        return name, writer.finish()
    except BaseException:
        if writer is not None:
            writer.abandon()
        raise
