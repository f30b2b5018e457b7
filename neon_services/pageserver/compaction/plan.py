"""What to do next with a timeline's layers, so that its pages stay cheap to read and its history can be forgotten.

Bounds that this keeps, as long as the work is done: fewer layers of level 0 than ``compaction_threshold``; in each partition at
most ``DELTAS_MAX`` deltas in front of an image; partitions in proportion to the data. What is written for that is proportional
to the WAL: an image of a partition is made when the deltas in front of the last one have grown as large, deltas are merged with
others of their size, and small partitions (of tables that shrank or went) are joined only many at a time.

Reads can make either step due sooner: once they have applied about as many records of some layers as rewriting those would.

Pure: what is there goes in, one step comes out.
"""

import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.compaction.partitions import RELATIONS_END, Partition, SizedLayer, partitions
from neon_services.pageserver.layers.names import LayerName

DELTAS_MAX = 3
_JOINED_MIN = 8  #: partitions are joined when so many neighbours together are small
_MERGED_MAX = 4  #: times the size of an image: so much of level 0 at most is merged at a time
_MERGED_LAYERS_MAX = 256  #: a merge has a block of each in memory, and reads it again and again when there are too many
_SIMILAR = 4  #: a delta is merged with newer ones unless it is so many times larger than all of them
_BYTES_PER_RECORD = 64  #: rewriting so much of a layer file costs about as much as applying one record
RECORDS_READ_MIN = 100_000  #: fewer are not worth another object in the bucket


@dataclass(frozen=True, slots=True)
class MergeLayers:
    """Write the rows of these deltas, oldest first, as one delta for each partition."""

    sources: tuple[LayerName, ...]
    edges: tuple[int, ...]  #: the partitions are between them


@dataclass(frozen=True, slots=True)
class CreateImages:
    """Write images of a key range at an LSN."""

    key_start: int
    key_end: int
    lsn: Lsn
    source_bytes: int  #: of the layers that they are made from


Step = MergeLayers | CreateImages


def plan(
    layers: Iterable[SizedLayer],
    inherited: Sequence[Partition],
    *,
    threshold: int,
    target_bytes: int,
    without_images: Collection[int] = (),
    records_read: Mapping[LayerName, int] | None = None,
) -> Step | None:
    """The next step, or None when all is well.

    ``threshold`` layers of level 0 are merged; images should have ``target_bytes``. Partitions that begin at the keys
    ``without_images`` get none. ``records_read`` says how many records of each layer reads have applied.
    """
    everything = list(layers)
    present = partitions(everything, inherited)
    level0 = sorted((x for x in everything if x[0].is_l0), key=lambda x: x[0].lsn_start)
    read = records_read or {}
    if len(level0) >= max(2, threshold) or _is_expensive(level0, sum(size for _, size in level0), read):
        sizes = list(itertools.accumulate(size for _, size in level0[:_MERGED_LAYERS_MAX]))
        count = max(2, sum(size <= _MERGED_MAX * target_bytes for size in sizes))
        edges = (*(partition.key_start for partition in present), present[-1].key_end)
        return MergeLayers(tuple(name for name, _ in level0[:count]), edges)
    for partition in present:
        step = _plan_partition(partition, read, may_have_image=partition.key_start not in without_images)
        if step is not None:
            return step
    return None if without_images else _join(present, target_bytes // 2)


def _join(present: Sequence[Partition], limit_bytes: int) -> CreateImages | None:
    """One image for many neighbours that are small together, if there are such."""
    first, total = 0, 0
    for last, partition in enumerate(present):
        if partition.key_start == RELATIONS_END:
            first, total = last, 0
        total += partition.size
        while total > limit_bytes:
            total -= present[first].size
            first += 1
        joined = present[first : last + 1]
        lsn = max((x.last_lsn for x in joined), default=INVALID_LSN)
        if len(joined) >= _JOINED_MIN and lsn:
            return CreateImages(joined[0].key_start, partition.key_end, lsn, total)
    return None


def _is_expensive(deltas: Iterable[SizedLayer], rewritten_bytes: int, records_read: Mapping[LayerName, int]) -> bool:
    return sum(records_read.get(name, 0) for name, _ in deltas) >= max(RECORDS_READ_MIN, rewritten_bytes // _BYTES_PER_RECORD)


def _plan_partition(partition: Partition, records_read: Mapping[LayerName, int], *, may_have_image: bool) -> Step | None:
    deltas = partition.deltas
    if not deltas:
        return None
    has_grown = sum(size for _, size in deltas) >= partition.image_bytes
    if may_have_image and (has_grown or _is_expensive(deltas, partition.size, records_read)):
        return CreateImages(partition.key_start, partition.key_end, partition.last_lsn, partition.size)
    if len(deltas) <= DELTAS_MAX:
        return None
    first, merged = len(deltas) - 2, deltas[-1][1] + deltas[-2][1]
    while first > 0 and deltas[first - 1][1] <= _SIMILAR * merged:
        first -= 1
        merged += deltas[first][1]
    return MergeLayers(tuple(name for name, _ in deltas[first:]), (partition.key_start, partition.key_end))
