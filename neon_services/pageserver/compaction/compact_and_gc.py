"""Carrying out what plan.py says, and forgetting history that nobody may read any more.

Invariants: every read that is allowed gives the same bytes before and after any step. A layer is removed only when no read at
or above the cutoff, at a lease, at a branch point or under way looks into it: that is asked of the same code that readers use.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any, TypeVar

from neon_services.ground.cores import usable_cores
from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.catalogs.timestamps import commit_times_us
from neon_services.pageserver.compaction.bookkeeping import Books, RecordsRead, books_of, planner_of
from neon_services.pageserver.compaction.image_creation import rewrite_shrunk, write_images
from neon_services.pageserver.compaction.plan import CreateImages, MergeLayers, Plan, Planner, Step
from neon_services.pageserver.compaction.wal_retention import needed_wal
from neon_services.pageserver.compaction.worker import SpareWorker
from neon_services.pageserver.layers import merge
from neon_services.pageserver.layers.layer import Layer, LayerEnvironment, local_copies, run_to_end
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.rows import Rows
from neon_services.pageserver.remote.collected import collected_note
from neon_services.pageserver.timeline.metrics import STORAGE_OPERATIONS
from neon_services.pageserver.timeline.page_images import make_images
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)

T = TypeVar("T")

_OWN_PROCESS_BYTES = 8 << 20  # starting a process costs more than merging less
#: Each restore adds an ancestor that reads pass through. At every so many, images of all that is inherited end the search.
DEPTH_MAX = 32
_REMOVED_AT_ONCE = 20  # layers, for which the event loop stands still
_PARTS_OF_A_TARGET = 8  # a part of a merge has at least an eighth of compaction_target_size
_spare_worker = SpareWorker()


def steps_of_a_timeline() -> int:
    """Return how many steps of one timeline run at once. Each merge needs memory."""
    return max(1, min(4, usable_cores() // 4))


def timelines_at_once() -> int:
    """Return how many timelines are compacted at once."""
    return max(2, min(8, usable_cores() // 8))


async def maintain(timeline: Timeline, without_images: set[int] | None = None) -> bool:
    """Carry out the timeline's next compaction steps. Return False if there is nothing to do.

    A partition of which no image can be made is added to ``without_images``, and passed over as long as it is there.
    """
    return await timeline.rewrite_layers(partial(_next_step, set() if without_images is None else without_images))


async def forget_history(timeline: Timeline, *, horizon_bytes: int | None = None) -> list[Layer]:
    """Move the cutoff to where ``pitr_interval`` and ``gc_horizon`` allow, and remove the layers that nobody needs then.

    Nothing happens while holders of leases may not have had the time to ask again since the timeline was loaded. All branches
    must be known: see Tenant.may_forget.
    """
    if not timeline.retention.knows_leases(time.time_ns() // 1_000_000):
        return []

    async def forget(timeline: Timeline) -> list[Layer]:
        horizon = timeline.conf.integer("gc_horizon") if horizon_bytes is None else horizon_bytes
        return await _forget(timeline, horizon)

    return await timeline.rewrite_layers(forget)


async def _forget(timeline: Timeline, horizon_bytes: int) -> list[Layer]:
    started = time.monotonic()
    cutoff = await _cutoff(timeline, horizon_bytes)
    kept = timeline.retention.advance(cutoff, time.time_ns() // 1_000_000)
    timeline.publish_layers()
    kept += timeline.branch_points()
    layer_map, find = timeline.layer_map, books_of(timeline).garbage.find
    cutoff = timeline.retention.cutoff_lsn
    removed = await run_to_end(layer_map.environment.writers, find, layer_map.view, layer_map.listing, cutoff, kept)
    if removed:
        timeline.note_in_index(collected_note(cutoff, kept))
    for first in range(0, len(removed), _REMOVED_AT_ONCE):  # oldest first, so that a crash leaves no gap in level 0
        await timeline.verify_and_replace(remove=removed[first : first + _REMOVED_AT_ONCE])
    if removed:
        size = sum(layer.file_size for layer in removed)
        log.info("timeline %s: garbage collection removed %d layers (%d bytes)", timeline, len(removed), size)
    lsns = timeline.retention.cutoff_lsn, timeline.last_record_lsn, timeline.disk_consistent_lsn
    if lsns != timeline.tidied_lsns:  # layers that are read stay on the disk, also those of a timeline that nobody uses
        timeline.wal_needed_lsn = await needed_wal(timeline)
        await rewrite_shrunk(timeline)
        timeline.tidied_lsns = lsns
    STORAGE_OPERATIONS.labels("gc").observe(time.monotonic() - started)
    return removed


async def _cutoff(timeline: Timeline, horizon_bytes: int) -> Lsn:
    """Return the oldest LSN that must stay readable, given the retention limits in bytes of WAL and in time."""
    present, arrivals, end = timeline.retention.cutoff_lsn, timeline.wal_arrivals, timeline.disk_consistent_lsn
    by_size = min(timeline.last_record_lsn - horizon_bytes, end)
    interval_s = timeline.conf.seconds("pitr_interval")
    if not interval_s:
        return Lsn(max(by_size, present))
    if by_size <= present and arrivals.noted_lsn == end:
        return present  # and no page is read: layers that nobody reads leave the disk
    commits_us = await commit_times_us(timeline, timeline.last_record_lsn)
    behind_s, ahead_s = arrivals.clocks(time.time(), commits_us[-1] / 1e6 if commits_us else None, time.monotonic())
    if arrivals.note(end, ahead_s, interval_s):
        timeline.uploads.upload([])  # if nobody uses the timeline any more, no other index follows
    return Lsn(max(min(by_size, arrivals.arrived_by(behind_s - interval_s)), present))


async def _next_step(without_images: set[int], timeline: Timeline) -> bool:
    steps = timeline.planned_steps
    if not steps or timeline.layer_map.view.level0_count >= timeline.conf.integer("compaction_threshold"):
        work = partial(_plan, timeline, books_of(timeline), planner_of(timeline), frozenset(without_images))
        planned = await run_to_end(timeline.layer_map.environment.writers, work)
        steps = deque(planned.steps)
        # the format of the index depends on it, and goes back only for a rollback
        is_wide = planned.has_wide_deltas or (timeline.has_wide_deltas and timeline.conf.integer("compaction_fanout") > 1)
        if timeline.has_wide_deltas != is_wide:
            timeline.has_wide_deltas = is_wide
            timeline.uploads.upload([])
    timeline.planned_steps = deque()  # after a failure, a new plan is due
    if not steps:
        return False
    now = [steps.popleft() for _ in range(min(len(steps), steps_of_a_timeline()))]
    await _side_by_side(_carry_out(timeline, step, without_images, steps_of_a_timeline() // len(now)) for step in now)
    timeline.planned_steps = steps
    return True


async def _side_by_side(calls: Iterable[Awaitable[T]]) -> list[T]:
    """Await the calls concurrently and return their results.

    Raise the first failure only when all have ended, so that nothing still writes when the caller cleans up.
    """
    results = []
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results


async def _carry_out(timeline: Timeline, step: Step, without_images: set[int], workers: int) -> None:
    try:
        if isinstance(step, MergeLayers):
            await _merge(timeline, step, workers)
            books_of(timeline).failing.difference_update(step.sources)
        else:
            images = await write_images(timeline, step.key_start, step.key_end, step.lsn, step.source_bytes)
            await timeline.verify_and_replace(add=images)
    except (NeonError, OSError):
        if isinstance(step, MergeLayers):
            books_of(timeline).failing.add(step.sources[0])
        else:
            without_images.add(step.key_start)
        raise


def _plan(
    timeline: Timeline, books: Books, turn: contextlib.AbstractContextManager[Planner], without_images: frozenset[int]
) -> Plan:
    view, reads = timeline.layer_map.view, timeline.thread_reads
    with turn as planner:
        planned = planner.plan(
            threshold=timeline.conf.integer("compaction_threshold"),
            target_bytes=timeline.conf.integer("compaction_target_size"),
            fanout=timeline.conf.integer("compaction_fanout"),
            without_images=without_images,
            records_read=RecordsRead(view),
            read_lately=books.read_lately(view, reads.records_read.value),
            failing=books.failing,
        )
        if not planned.steps and timeline.branches and len(timeline.lineage()) % DEPTH_MAX == 0:
            lacking = [x for x in planner.layout if not x.image_lsn and x.key_start not in without_images]
            # uncut, however large: what lies above has this key range
            planned.steps.extend(CreateImages(x.key_start, x.key_end, timeline.ancestor_lsn, 0) for x in lacking)
    return planned


@contextlib.contextmanager
def _runner(environment: LayerEnvironment, size: int) -> Iterator[Callable[..., Awaitable[Any]]]:
    """Yield a function that runs the blocking calls of a merge: in a thread, or in a worker process if the merge is large."""
    if size < _OWN_PROCESS_BYTES:
        yield partial(run_to_end, environment.rewriters)
        return
    with _spare_worker.lent() as worker:
        yield partial(run_to_end, environment.rewriters, worker.call, give_up=worker.give_up)


async def _merge(timeline: Timeline, step: MergeLayers, workers: int = 1) -> None:
    """Merge the step's source layers. The output of all workers is verified once and replaces the sources at once."""
    started = time.monotonic()
    layer_map = timeline.layer_map
    sources = [layer_map.view.layers[name] for name in step.sources]
    try:
        async with local_copies(sources):
            directories = [(await layer.file()).directory for layer in sources if step.widths or workers > 1]
            blocks = [keys for one in directories for keys in zip(one.first_key, one.last_key, strict=True)]
            written = await _write_merged(timeline, sources, step, blocks, workers)
            await timeline.verify_and_replace(add=[layer_map.written(name, size) for name, size in written], remove=sources)
    except CorruptionError:
        for layer in sources:
            await layer.verify()  # what is damaged here is downloaded again, for the next attempt
        raise
    STORAGE_OPERATIONS.labels("compact").observe(time.monotonic() - started)
    log.info("timeline %s: compaction merged %d layers into %d", timeline, len(sources), len(written))


async def _write_merged(
    timeline: Timeline, sources: list[Layer], step: MergeLayers, blocks: list[tuple[int, int]], workers: int
) -> list[tuple[LayerName, int]]:
    layer_map, environment, edges = timeline.layer_map, timeline.layer_map.environment, step.edges
    if step.widths:
        edges = await run_to_end(environment.writers, step.grouped, max(2, timeline.conf.integer("compaction_fanout")), blocks)
    files = tuple((layer.path, layer.name) for layer in sources)
    work = merge.Merge(files, edges, layer_map.directory, layer_map.owner, environment.sync, environment.disk)
    size = sum(layer.file_size for layer in sources)
    workers = min(workers, size * _PARTS_OF_A_TARGET // max(1, timeline.conf.integer("compaction_target_size")))
    parts = work.divided(workers, (first for first, _ in blocks)) if workers > 1 else [work]
    try:
        with contextlib.ExitStack() as stack:
            runs = [(stack.enter_context(_runner(environment, size)), part) for part in parts]
            long = await _side_by_side(run(merge.all_long_histories, part) for run, part in runs)
            chosen = merge.worth_an_image(Rows.concatenate(long))
            images = await make_images(timeline, chosen, Lsn(step.sources[-1].lsn_end - 1))
            written = await _side_by_side(run(merge.carry_out, part, images) for run, part in runs)
    except BaseException:
        merge.clean_up(work)
        raise
    return [layer for layers in written for layer in layers]
