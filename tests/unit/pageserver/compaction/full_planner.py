"""The oracle of the planner: it looks at every layer each time, and remembers nothing."""

import itertools
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.compaction.partitions import _INHERITED_MAX, RELATIONS_END, Partition, SizedLayer
from neon_services.pageserver.compaction.plan import (
    _JOINED_MIN,
    _MERGED_MAX,
    _OVERDUE,
    FANOUT,
    CreateImages,
    MergeLayers,
    Plan,
    Step,
    _is_expensive,
    _oldest,
    _plan_partition,
)
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import KEY_MAX, KEY_MIN


@dataclass(frozen=True, slots=True)
class Layout:
    partitions: list[Partition]  #: in key order
    #: By the numbers of the partitions that they cover; oldest first.
    stacks: dict[range, list[SizedLayer]] = field(default_factory=dict)
    stack_ends: dict[int, set[int]] = field(default_factory=dict)  #: by the partition where the stacks begin


def layout(layers: Iterable[SizedLayer], inherited: Sequence[Partition] = ()) -> Layout:
    live = _live([x for x in layers if not x[0].is_l0])
    edges = _edges([name for name, _ in live], [partition.key_start for partition in inherited])
    found = Layout([Partition(start, end) for start, end in itertools.pairwise(edges)])
    for partition in inherited:
        for own in found.partitions[bisect_right(edges, partition.key_start) - 1 : bisect_left(edges, partition.key_end)]:
            own.image_bytes += partition.image_bytes
    number = {edge: n for n, edge in enumerate(edges)}
    for name, size in reversed(live):
        first, last = number[name.key_start], number[name.key_end]
        if name.is_image:
            for partition in found.partitions[first:last]:
                partition.image_lsn, partition.image_bytes = name.lsn_start, size
        elif last == first + 1:
            found.partitions[first].deltas.append((name, size))
        else:
            found.stacks.setdefault(range(first, last), []).append((name, size))
            found.stack_ends.setdefault(first, set()).add(last)
    return found


def _age(layer: SizedLayer) -> tuple[Lsn, bool, int, int, Lsn]:
    """Orders layers from old to new; of images at one LSN, the one of joined partitions is the newest."""
    name, _ = layer
    return name.lsn_end, name.is_image, name.key_end - name.key_start, name.key_start, name.lsn_start


def _live(layers: list[SizedLayer]) -> list[SizedLayer]:
    """Those that newer images do not cover completely, newest first."""
    number = {edge: n for n, edge in enumerate(sorted({edge for x, _ in layers for edge in (x.key_start, x.key_end)}))}
    covered, live = bytearray(len(number)), []
    for name, size in sorted(layers, key=_age, reverse=True):
        first, last = number[name.key_start], number[name.key_end]
        if covered.find(0, first, last) >= 0:
            live.append((name, size))
            if name.is_image:
                covered[first:last] = b"\1" * (last - first)
    return live


def _edges(live: list[LayerName], inherited: list[int]) -> list[int]:
    own = sorted({KEY_MIN, RELATIONS_END, KEY_MAX, *(edge for name in live for edge in (name.key_start, name.key_end))})
    if not inherited:
        return own
    is_image = {(name.key_start, name.key_end): name.is_image for name in sorted(live, key=lambda name: name.is_image)}
    edges = []
    for start, end in itertools.pairwise(own):
        inside = inherited[bisect_right(inherited, start) : bisect_left(inherited, end)]
        stays = (start, end) in is_image and (is_image[start, end] or len(inside) < _INHERITED_MAX)
        edges += [start] if stays else [start, *inside]
    return [*edges, KEY_MAX]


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
