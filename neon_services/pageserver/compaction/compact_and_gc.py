"""Carrying out what plan.py says, and forgetting history that nobody may read any more.

Invariants: every read that is allowed gives the same bytes before and after any step. A layer is removed only when no read at
or above the cutoff, at a lease, at a branch point or under way looks into it: that is asked of the same code that readers use.
"""

import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any

from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.catalogs.timestamps import commit_times_us
from neon_services.pageserver.compaction.image_creation import partitions_of, rewrite_shrunk, write_images
from neon_services.pageserver.compaction.plan import CreateImages, MergeLayers, Step, plan
from neon_services.pageserver.compaction.wal_retention import needed_wal
from neon_services.pageserver.compaction.worker import SpareWorker
from neon_services.pageserver.layers import merge
from neon_services.pageserver.layers.layer import Layer, LayerEnvironment, local_copies, run_to_end
from neon_services.pageserver.timeline.metrics import STORAGE_OPERATIONS
from neon_services.pageserver.timeline.page_images import make_images
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)

_OWN_PROCESS_BYTES = 8 << 20  # starting a process costs more than merging less
_spare_worker = SpareWorker()


async def maintain(timeline: Timeline, without_images: set[int] | None = None) -> bool:
    """Carry out the next step; False when there is nothing to do.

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
    kept += [branch.ancestor_lsn for branch in timeline.branches]
    view, cutoff = timeline.layer_map.view, timeline.retention.cutoff_lsn
    removed = await run_to_end(timeline.layer_map.environment.writers, view.unreachable, cutoff, kept)
    if removed:
        timeline.replace_layers(remove=removed)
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
    """The oldest LSN that must stay readable, by bytes of WAL and by time."""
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
    threads = timeline.layer_map.environment.writers
    step = await run_to_end(threads, _plan, timeline, frozenset(without_images))
    if step is None:
        return False
    if isinstance(step, CreateImages):
        try:
            created = await write_images(timeline, step.key_start, step.key_end, step.lsn, step.source_bytes)
        except (NeonError, OSError):
            without_images.add(step.key_start)
            raise
        timeline.replace_layers(add=created)
    else:
        await _merge(timeline, step)
    return True


def _plan(timeline: Timeline, without_images: frozenset[int]) -> Step | None:
    inherited = [] if timeline.ancestor is None else partitions_of(timeline.ancestor)
    return plan(
        [(name, layer.file_size) for name, layer in timeline.layer_map.view.layers.items()],
        inherited,
        threshold=timeline.conf.integer("compaction_threshold"),
        target_bytes=timeline.conf.integer("compaction_target_size"),
        without_images=without_images,
        records_read={name: layer.shared.records_read for name, layer in timeline.layer_map.view.layers.items()},
    )


@contextlib.contextmanager
def _runner(environment: LayerEnvironment, size: int) -> Iterator[Callable[..., Awaitable[Any]]]:
    """Carries out the blocking calls of a merge of so many bytes."""
    if size < _OWN_PROCESS_BYTES:
        yield partial(run_to_end, environment.rewriters)
        return
    with _spare_worker.lent(environment.precedence) as worker:
        yield partial(run_to_end, environment.rewriters, worker.call, give_up=worker.give_up)


async def _merge(timeline: Timeline, step: MergeLayers) -> None:
    started = time.monotonic()
    layer_map = timeline.layer_map
    environment = layer_map.environment
    sources = [layer_map.view.layers[name] for name in step.sources]
    work = merge.Merge(
        tuple((layer.path, layer.name) for layer in sources),
        step.edges,
        layer_map.directory,
        layer_map.owner,
        environment.sync,
        environment.disk,
    )
    size = sum(layer.file_size for layer in sources)
    try:
        async with local_copies(sources):
            with _runner(environment, size) as run:
                long = await run(merge.find_long_histories, work)
                images = await make_images(timeline, long, Lsn(step.sources[-1].lsn_end - 1))
                written = await run(merge.carry_out, work, images)
    except BaseException as error:
        merge.clean_up(work)
        if isinstance(error, CorruptionError):
            for layer in sources:
                await layer.verify()  # what is damaged here is downloaded again, for the next attempt
        raise
    timeline.replace_layers(add=[layer_map.written(name, size) for name, size in written], remove=sources)
    STORAGE_OPERATIONS.labels("compact").observe(time.monotonic() - started)
    log.info("timeline %s: compaction merged %d layers into %d", timeline, len(sources), len(written))
