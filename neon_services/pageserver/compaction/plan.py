"""What to do next with a timeline's layers, so that its pages stay cheap to read and its history can be forgotten.

Bounds that this keeps, as long as the work is done: fewer layers of level 0 than ``compaction_threshold``; in each partition at
most ``DELTAS_MAX`` deltas in front of an image; partitions in proportion to the data. What is written for that is proportional
to the WAL: an image of a partition is made when the deltas in front of the last one have grown as large, deltas are merged with
others of their size, and small partitions (of tables that shrank or went) are joined only many at a time.

In a large database, a delta for each partition would be tiny. So a merge writes about ``fanout`` wide deltas instead, and when
a stack has that many, its merge splits them in the same way: a buffer tree. Each step then reads and writes a bounded amount,
and a record is rewritten once for each level, of which a terabyte has three.

Reads can make any step due sooner: once they have applied about as many records of some layers as rewriting those would.

Pure: what is there goes in, steps come out. A planner looks only where layers have changed or a step was due before.
"""

import itertools
from bisect import bisect_left, bisect_right
from collections import Counter, deque
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.compaction.key_ranges import KeyRange
from neon_services.pageserver.compaction.partitions import RELATIONS_END, Layout, Partition, SizedLayer
from neon_services.pageserver.layers.names import LayerName

DELTAS_MAX = 3
FANOUT = 16
_OVERDUE = 3  #: times the fanout: so many deltas go before level 0, whose backlog then slows the ingest
_JOINED_MIN = 8  #: partitions are joined when so many neighbours together are small
_MERGED_MAX = 4  #: times the size of an image: so much of level 0 at most is merged at a time
_MERGED_LAYERS_MAX = 256  #: a merge has a block of each in memory, and reads it again and again when there are too many
_SIMILAR = 4  #: a delta is merged with newer ones unless it is so many times larger than all of them
_IMAGE_FOR_MERGE = 0.75  #: deltas of this fraction of their image's size get a new image instead of a merge
_BYTES_PER_RECORD = 64  #: rewriting so much of a layer file costs about as much as applying one record
RECORDS_READ_MIN = 100_000  #: fewer are not worth another object in the bucket


@dataclass(frozen=True, slots=True)
class MergeLayers:
    """A step that rewrites the rows of some deltas, listed oldest first, as one delta between each two edges."""

    sources: tuple[LayerName, ...]
    edges: tuple[int, ...]  #: the boundaries of the partitions, and of the stacks below them
    #: The number of partitions between each two edges, if ``grouped`` is to join neighbours.
    widths: tuple[int, ...] = ()

    def grouped(self, fanout: int, blocks: Iterable[tuple[int, int]]) -> tuple[int, ...]:
        """Return the edges that remain when neighbouring ranges are joined.

        ``blocks`` has the first and last key of each index block of the sources.

        A range with a large share of them stays alone, so that a bulk load does not pass through every level.
        """
        if not self.widths:
            return self.edges
        ranges = [(bisect_right(self.edges, first) - 1, bisect_right(self.edges, last) - 1) for first, last in blocks]
        whole = Counter(first for first, last in ranges if first == last)
        before, count = [0, *itertools.accumulate(self.widths)], len(self.widths)  # partitions in front of each edge
        share = before[-1] / fanout
        # a range of half a share has one of these points
        probed = {bisect_right(before, n * share / 2) - 1 for n in range(2 * fanout)}
        alone = {n for n in probed if 2 * self.widths[n] >= share}
        alone |= {n for n, found in whole.items() if found * fanout > len(ranges) and 0 <= n < count}
        fixed = {count, *alone, *(n + 1 for n in alone)}
        if self.edges[at := min(count, bisect_left(self.edges, RELATIONS_END))] == RELATIONS_END:
            fixed.add(at)
        cuts = [0]
        for end in sorted(fixed):
            while cuts[-1] < end:
                cuts.append(min(end, bisect_left(before, before[cuts[-1]] + share)))
        return tuple(self.edges[cut] for cut in cuts)


@dataclass(frozen=True, slots=True)
class CreateImages:
    """A step that writes images of a key range at an LSN."""

    key_start: int
    key_end: int
    lsn: Lsn
    source_bytes: int  #: the size of the layers from which the images are made


Step = MergeLayers | CreateImages


@dataclass(frozen=True, slots=True)
class Plan:
    steps: list[Step]  #: the most urgent first; no two have a key in common
    has_wide_deltas: bool  #: now, or after one of the steps


def plan(layers: Iterable[SizedLayer], inherited: Sequence[Partition], **settings: Any) -> Step | None:
    """Return the first step that a new planner would take, or None if no compaction is due."""
    return next(iter(Planner(Layout(layers, Layout.of_partitions(inherited))).plan(**settings).steps), None)


class Planner:
    """Plans the compaction of one timeline. The caller keeps the layout up to date."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self._without_images: frozenset[int] = frozenset()
        self._settings: tuple[int, int] | None = None

    def plan(
        self,
        *,
        threshold: int,
        target_bytes: int,
        fanout: int = FANOUT,
        without_images: Collection[int] = (),
        records_read: Mapping[LayerName, int] | None = None,
        read_lately: Iterable[LayerName] = (),
        failing: Container[LayerName] = (),
    ) -> Plan:
        """Return all compaction steps that can be carried out now.

        ``threshold`` layers of level 0 are merged; images should have ``target_bytes``. A ``fanout`` below 2 removes all wide
        deltas. Partitions that begin at the keys ``without_images`` get none. ``records_read`` says how many records of each
        layer reads have applied; it is asked about layers near a change, and about those ``read_lately``. A merge that begins
        with a ``failing`` layer comes last, so that it holds up no other step.
        """
        present, read = self.layout, {} if records_read is None else records_read
        if self._settings not in (None, (target_bytes, fanout)):
            present.mark_all_changed()
        present.changed_ranges.update((name.key_start, name.key_end) for name in read_lately)
        present.changed_ranges.update(keys for key in self._without_images for keys in present.ranges_over(key))
        self._settings, self._without_images = (target_bytes, fanout), frozenset(without_images)
        level0 = sorted(present.level0.items(), key=lambda x: x[0].lsn_start)
        due = list(_due_below_level0(present, read, target_bytes, fanout, without_images))
        failed = [step for step, _ in due if isinstance(step, MergeLayers) and step.sources[0] in failing]
        due = [(step, deltas) for step, deltas in due if step not in failed]
        overdue = [step for step, deltas in due if fanout > 1 and deltas >= _OVERDUE * fanout]
        if overdue:
            steps = overdue
        elif len(level0) >= max(2, threshold) or _is_expensive(level0, sum(size for _, size in level0), read):
            steps = [_split(present, (present.edges[0], present.edges[-1]), _oldest(level0, target_bytes, 2), fanout)]
        else:
            steps = [*(step for step, _ in due), *failed]
        if not steps and not without_images and (join := _join(present, target_bytes // 2)):
            steps = [join]
        return Plan(steps, bool(present.stacks) or any(isinstance(step, MergeLayers) and step.widths for step in steps))


def _due_below_level0(
    present: Layout, read: Mapping[LayerName, int], target_bytes: int, fanout: int, without_images: Collection[int]
) -> Iterator[tuple[Step, int]]:
    """Yield each due step with the number of deltas that wait for it, wider stacks first.

    Ranges without a step cease to count as changed.
    """
    taken: set[KeyRange] = set()
    for keys in sorted(present.changed_ranges, key=lambda keys: (present.number(keys[0]) - present.number(keys[1]), keys)):
        deltas = present.deltas(keys)
        size = sum(size for _, size in deltas)
        step: Step | None = None
        if present.is_stack(keys):
            if len(deltas) >= fanout or size >= _MERGED_MAX * target_bytes or _is_expensive(deltas, size, read):
                step = _split(present, keys, _oldest(deltas, target_bytes, 1), fanout)
        elif deltas:
            partition = present.partition(present.number(keys[0]))
            step = _plan_partition(partition, read, may_have_image=keys[0] not in without_images)
        if step is None:
            present.changed_ranges.remove(keys)
        elif taken.isdisjoint(present.ranges_over(keys[0])):
            taken.add(keys)
            yield step, len(deltas)
    present.changed_ranges = set(present.changed_ranges)  # a set that was large stays slow to go through


def _oldest(deltas: list[SizedLayer], target_bytes: int, at_least: int) -> tuple[LayerName, ...]:
    """Return the names of the oldest deltas, as many as one merge takes."""
    sizes = itertools.accumulate(size for _, size in deltas[:_MERGED_LAYERS_MAX])
    count = max(at_least, sum(size <= _MERGED_MAX * target_bytes for size in sizes))
    return tuple(name for name, _ in deltas[:count])


def _split(present: Layout, keys: KeyRange, sources: tuple[LayerName, ...], fanout: int) -> MergeLayers:
    """Plan the merge of the deltas that have this key range. The merge cuts no stack below them."""
    stacks, (first, last) = present.stacks, map(present.number, keys)
    edges, widths, at = [keys[0]], list[int](), first
    while at < last:
        key = present.edges[at]
        beginning = bisect_left(stacks, (key + 1, 0))
        ends = [end for _, end in stacks[bisect_left(stacks, (key, 0)) : beginning] if end <= keys[1] and (key, end) != keys]
        if ends:
            stop = present.number(ends[-1])
            edges.append(ends[-1])
            widths.append(stop - at)
        else:  # single partitions up to the next stack
            stop = min(last, present.number(stacks[beginning][0])) if beginning < len(stacks) else last
            edges += present.edges[at + 1 : stop + 1]
            widths += [1] * (stop - at)
        at = stop
    # Below that size, the deltas of single partitions are large enough, and another level would cost more than it saves.
    is_large = fanout > 1 and last - first > fanout * fanout // 4
    return MergeLayers(sources, tuple(edges), tuple(widths) if is_large else ())


def _join(present: Layout, limit_bytes: int) -> CreateImages | None:
    """Plan one image for many neighbouring partitions that are small together, or return None.

    Keys near which nothing can be joined cease to count as changed.
    """
    step, keys = None, sorted(present.changed_keys, reverse=True)
    while keys and not (step := _join_near(present, present.number(keys[-1]), limit_bytes)):
        keys.pop()
    present.changed_keys = set(keys)
    return step


def _join_near(present: Layout, number: int, limit_bytes: int) -> CreateImages | None:
    """Plan the first possible join that includes this partition or the one before it, or return None."""
    start, total = max(0, number - 1), 0
    while start and (total := total + present.partition(start).size) <= limit_bytes and not _is_barrier(present, start):
        start -= 1
    joined, total = deque[Partition](), 0
    for last in range(start, len(present)):
        if joined and _is_barrier(present, last):
            joined, total = deque(), 0
        joined.append(present.partition(last))
        total += joined[-1].size
        while total > limit_bytes:
            total -= joined.popleft().size
        if last + 1 - len(joined) > number:
            break
        if len(joined) >= _JOINED_MIN and (lsn := max(x.last_lsn for x in joined)):
            return CreateImages(joined[0].key_start, joined[-1].key_end, lsn, total)
    return None


def _is_barrier(present: Layout, number: int) -> bool:
    """Return whether a partition must never be joined with the one before it."""
    return present.edges[number] == RELATIONS_END or present.is_stack_edge(present.edges[number])


def _is_expensive(deltas: Iterable[SizedLayer], rewritten_bytes: int, records_read: Mapping[LayerName, int]) -> bool:
    return sum(records_read.get(name, 0) for name, _ in deltas) >= max(RECORDS_READ_MIN, rewritten_bytes // _BYTES_PER_RECORD)


def _plan_partition(partition: Partition, records_read: Mapping[LayerName, int], *, may_have_image: bool) -> Step | None:
    deltas = partition.deltas
    if not deltas:
        return None
    share = _IMAGE_FOR_MERGE if len(deltas) > DELTAS_MAX else 1
    has_grown = sum(size for _, size in deltas) >= share * partition.image_bytes
    if may_have_image and (has_grown or _is_expensive(deltas, partition.size, records_read)):
        return CreateImages(partition.key_start, partition.key_end, partition.last_lsn, partition.size)
    if len(deltas) <= DELTAS_MAX:
        return None
    first, merged = len(deltas) - 2, deltas[-1][1] + deltas[-2][1]
    while first > 0 and deltas[first - 1][1] <= _SIMILAR * merged:
        first -= 1
        merged += deltas[first][1]
    return MergeLayers(tuple(name for name, _ in deltas[first:]), (partition.key_start, partition.key_end))
