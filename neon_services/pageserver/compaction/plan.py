"""What to do next with a timeline's layers, so that its pages stay cheap to read and its history can be forgotten.

Bounds that this keeps, as long as the work is done: fewer layers of level 0 than ``compaction_threshold``; in each partition at
most ``DELTAS_MAX`` deltas in front of an image; partitions in proportion to the data. What is written for that is proportional
to the WAL: an image of a partition is made when the deltas in front of the last one have grown as large, deltas are merged with
others of their size, and small partitions (of tables that shrank or went) are joined only many at a time.

In a large database, a delta for each partition would be tiny. So a merge writes about ``fanout`` wide deltas instead, and when
a stack has that many, its merge splits them in the same way: a buffer tree. Each step then reads and writes a bounded amount,
and a record is rewritten once for each level, of which a terabyte has three.

Reads can make any step due sooner: once they have applied about as many records of some layers as rewriting those would.

Pure: what is there goes in, steps come out.
"""

import itertools
from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.compaction.partitions import RELATIONS_END, Layout, Partition, SizedLayer, layout
from neon_services.pageserver.layers.names import LayerName

DELTAS_MAX = 3
FANOUT = 16
_OVERDUE = 3  #: times the fanout: so many deltas go before level 0, whose backlog then slows the ingest
_JOINED_MIN = 8  #: partitions are joined when so many neighbours together are small
_MERGED_MAX = 4  #: times the size of an image: so much of level 0 at most is merged at a time
_MERGED_LAYERS_MAX = 256  #: a merge has a block of each in memory, and reads it again and again when there are too many
_SIMILAR = 4  #: a delta is merged with newer ones unless it is so many times larger than all of them
_BYTES_PER_RECORD = 64  #: rewriting so much of a layer file costs about as much as applying one record
RECORDS_READ_MIN = 100_000  #: fewer are not worth another object in the bucket


@dataclass(frozen=True, slots=True)
class MergeLayers:
    """Write the rows of these deltas, oldest first, as one delta between each two edges."""

    sources: tuple[LayerName, ...]
    edges: tuple[int, ...]  #: of partitions, and of the stacks below
    #: The number of partitions between each two edges, if ``grouped`` is to join neighbours.
    widths: tuple[int, ...] = ()

    def grouped(self, fanout: int, blocks: Iterable[tuple[int, int]]) -> tuple[int, ...]:
        """Fewer edges. ``blocks``: the first and last key of each index block of the sources.

        A range with a large share of them stays alone, so that a bulk load does not pass through every level.
        """
        if not self.widths:
            return self.edges
        ranges = [(bisect_right(self.edges, first) - 1, bisect_right(self.edges, last) - 1) for first, last in blocks]
        whole = Counter(first for first, last in ranges if first == last)
        share, width, edges = sum(self.widths) / fanout, 0, {self.edges[0], self.edges[-1]}
        for number, (start, end) in enumerate(itertools.pairwise(self.edges)):
            if 2 * self.widths[number] >= share or whole[number] * fanout > len(ranges):
                edges |= {start, end}
            width = self.widths[number] + (0 if start in edges else width)
            if width >= share or end == RELATIONS_END:
                edges.add(end)
        return tuple(sorted(edges))


@dataclass(frozen=True, slots=True)
class CreateImages:
    """Write images of a key range at an LSN."""

    key_start: int
    key_end: int
    lsn: Lsn
    source_bytes: int  #: of the layers that they are made from


Step = MergeLayers | CreateImages


@dataclass(frozen=True, slots=True)
class Plan:
    steps: list[Step]  #: the most urgent first; no two have a key in common
    has_wide_deltas: bool  #: now, or after one of the steps


def plan(layers: Iterable[SizedLayer], inherited: Sequence[Partition], **settings: Any) -> Step | None:
    """The first step of ``plan_steps``, or None when all is well."""
    return next(iter(plan_steps(layers, inherited, **settings).steps), None)


def plan_steps(
    layers: Iterable[SizedLayer],
    inherited: Sequence[Partition],
    *,
    threshold: int,
    target_bytes: int,
    fanout: int = FANOUT,
    without_images: Collection[int] = (),
    records_read: Mapping[LayerName, int] | None = None,
    failing: Collection[LayerName] = (),
) -> Plan:
    """All that can be done now. It looks at every layer, so one plan serves many steps.

    ``threshold`` layers of level 0 are merged; images should have ``target_bytes``. A ``fanout`` below 2 removes all wide
    deltas. Partitions that begin at the keys ``without_images`` get none. ``records_read`` says how many records of each layer
    reads have applied. A merge that begins with a ``failing`` layer comes last, so that it holds up no other step.
    """
    everything, read = list(layers), records_read or {}
    present = layout(everything, inherited)
    level0 = sorted((x for x in everything if x[0].is_l0), key=lambda x: x[0].lsn_start)
    due = list(_due_below_level0(present, read, target_bytes, fanout, without_images))
    failed = [step for step, _ in due if isinstance(step, MergeLayers) and step.sources[0] in failing]
    due = [(step, deltas) for step, deltas in due if step not in failed]
    overdue = [step for step, deltas in due if fanout > 1 and deltas >= _OVERDUE * fanout]
    if overdue:
        steps = overdue
    elif len(level0) >= max(2, threshold) or _is_expensive(level0, sum(size for _, size in level0), read):
        steps = [_split(present, range(len(present.partitions)), _oldest(level0, target_bytes, 2), fanout)]
    else:
        steps = [*(step for step, _ in due), *failed]
    if not steps and not without_images and (join := _join(present, target_bytes // 2)):
        steps = [join]
    return Plan(steps, bool(present.stacks) or any(isinstance(step, MergeLayers) and step.widths for step in steps))


def _due_below_level0(
    present: Layout, read: Mapping[LayerName, int], target_bytes: int, fanout: int, without_images: Collection[int]
) -> Iterator[tuple[Step, int]]:
    """Each step with the number of deltas that wait for it; wider stacks first."""
    taken = bytearray(len(present.partitions))
    for covered, deltas in sorted(present.stacks.items(), key=lambda stack: (-len(stack[0]), stack[0].start)):
        size = sum(size for _, size in deltas)
        is_due = len(deltas) >= fanout or size >= _MERGED_MAX * target_bytes or _is_expensive(deltas, size, read)
        if is_due and not taken[covered.start]:
            taken[covered.start : covered.stop] = b"\1" * len(covered)
            yield _split(present, covered, _oldest(deltas, target_bytes, 1), fanout), len(deltas)
    for partition, is_taken in zip(present.partitions, taken, strict=True):
        may_have_image = partition.key_start not in without_images
        if not is_taken and (step := _plan_partition(partition, read, may_have_image=may_have_image)):
            yield step, len(partition.deltas)


def _oldest(deltas: list[SizedLayer], target_bytes: int, at_least: int) -> tuple[LayerName, ...]:
    """As many as one merge takes."""
    sizes = itertools.accumulate(size for _, size in deltas[:_MERGED_LAYERS_MAX])
    count = max(at_least, sum(size <= _MERGED_MAX * target_bytes for size in sizes))
    return tuple(name for name, _ in deltas[:count])


def _split(present: Layout, covered: range, sources: tuple[LayerName, ...], fanout: int) -> MergeLayers:
    """The merge of deltas that cover these partitions. It cuts no stack below them."""
    cuts = [covered.start]
    while cuts[-1] < covered.stop:
        ends = present.stack_ends.get(cuts[-1], ())
        cuts.append(max((end for end in ends if end - cuts[-1] < len(covered) and end <= covered.stop), default=cuts[-1] + 1))
    edges = (present.partitions[covered.start].key_start, *(present.partitions[cut - 1].key_end for cut in cuts[1:]))
    # Below that size, the deltas of single partitions are large enough, and another level would cost more than it saves.
    is_large = fanout > 1 and len(covered) > fanout * fanout // 4
    return MergeLayers(sources, edges, tuple(last - first for first, last in itertools.pairwise(cuts)) if is_large else ())


def _join(found: Layout, limit_bytes: int) -> CreateImages | None:
    """One image for many neighbours that are small together, if there are such."""
    first, total, present = 0, 0, found.partitions
    stack_edges = {edge for covered in found.stacks for edge in (covered.start, covered.stop)}
    for last, partition in enumerate(present):
        if partition.key_start == RELATIONS_END or last in stack_edges:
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
