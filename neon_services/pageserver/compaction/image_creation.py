"""Writing image layers: all pages of a key range at one LSN.

Invariant: the new layers cover the range without gaps, because what an image layer's range does not contain counts as not
existing; and they appear in the layer map all at once. Pages that are beyond the end of their relation, or of dropped ones, are
left out where its size is known: nobody reads them, and so they leave the bucket with the older layers.
"""

import asyncio
import itertools
import logging
import time
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import numpy as np

from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import INVALID_LSN, Lsn, format_lsn
from neon_services.pageserver import keys
from neon_services.pageserver.compaction.bookkeeping import planner_of
from neon_services.pageserver.compaction.partitions import RELATIONS_END, Layout, Partition
from neon_services.pageserver.compaction.plan import Planner
from neon_services.pageserver.keys import SIZE_BLOCK, RelTag
from neon_services.pageserver.layers.block_packing import pack_blocks
from neon_services.pageserver.layers.image import ImageLayerWriter
from neon_services.pageserver.layers.layer import Layer, run_to_end
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import KEY_MIN, MissingKey, U64Array, split_key
from neon_services.pageserver.read.ancestry import keys_in_range
from neon_services.pageserver.read.reconstruct import RedoFailed
from neon_services.pageserver.read.thread_reads import are_pages
from neon_services.pageserver.timeline.metrics import STORAGE_OPERATIONS
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)

_KEYS_PER_READ = 500  # from 4 MiB on, numpy asks the kernel for huge pages
_BATCHES_AT_A_TIME = 8  # so that reading, compression and writing overlap
_PAGE_BYTES = 8192
_SHRUNK, _SHRUNK_MIN_BYTES = 2, 1 << 20  # an image is made anew when it is so many times larger than its live pages
_FSM_FORK, _VM_FORK = 1, 2
_BLOCK = np.uint64(0xFFFF_FFFF)


def partitions_of(timeline: Timeline) -> list[Partition]:
    """Compute a timeline's partitions from its layers and those of its ancestors. This is slow; threads may call it."""
    layout = None
    for level in reversed(timeline.lineage()):
        layout = Layout(((name, x.file_size) for name, x in level.layer_map.listing.items()), layout)
    return list(layout or ())


async def create_image_layers(timeline: Timeline) -> list[Layer]:
    """Flush, then write image layers of all keys at ``disk_consistent_lsn``.

    Return the new layers, which may still be uploading.
    """
    return await timeline.rewrite_layers(_image_everything)


async def _image_everything(timeline: Timeline) -> list[Layer]:
    lsn = await timeline.freeze_and_flush()
    created: list[Layer] = []
    try:
        for partition in await run_to_end(timeline.layer_map.environment.writers, partitions_of, timeline):
            if partition.image_lsn != lsn:
                created += await write_images(timeline, partition.key_start, partition.key_end, lsn, partition.size)
    except BaseException:
        remove_files(timeline, created)
        raise
    await timeline.verify_and_replace(add=created)
    return created


async def rewrite_shrunk(timeline: Timeline) -> None:
    """Write new images where most of the last one is pages of relations that were truncated or dropped since."""
    lsn = timeline.disk_consistent_lsn
    sizes = await timeline.relations.relation_sizes(lsn)
    for partition, live in await run_to_end(timeline.layer_map.environment.writers, _shrunk, planner_of(timeline), sizes, lsn):
        created = await write_images(timeline, partition.key_start, partition.key_end, lsn, partition.size)
        await timeline.verify_and_replace(add=created)
        log.info(
            "timeline %s: compaction replaced an image of %d bytes, of which %d pages are still live",
            timeline,
            partition.image_bytes,
            live,
        )


def _shrunk(turn: AbstractContextManager[Planner], sizes: Mapping[RelTag, int], lsn: Lsn) -> list[tuple[Partition, int]]:
    """Return the partitions whose image is mostly dead pages, each with its number of live pages.

    Partitions inside one relation are full, and are skipped.
    """
    firsts = ((keys.relation_block(tag, 0), blocks) for tag, blocks in sizes.items())
    extents = sorted((high << 64 | low, (high << 64 | low) + blocks) for (high, low), blocks in firsts)
    starts, found = [start for start, _ in extents], []
    with turn as planner:
        layout = planner.layout
        gaps = zip([KEY_MIN, *(end for _, end in extents)], [*starts, RELATIONS_END], strict=True)
        numbers = {n for start, end in gaps for n in range(layout.number(start), layout.number(end - 1) + 1)}
        for partition in map(layout.partition, sorted(numbers)):
            near = extents[max(0, bisect_right(starts, partition.key_start) - 1) : bisect_left(starts, partition.key_end)]
            live = sum(max(0, min(end, partition.key_end) - max(start, partition.key_start)) for start, end in near)
            has_old_image = INVALID_LSN < partition.image_lsn < lsn
            if has_old_image and partition.image_bytes > _SHRUNK * live * _PAGE_BYTES + _SHRUNK_MIN_BYTES:
                found.append((partition, live))
    return found


async def write_images(timeline: Timeline, key_start: int, key_end: int, lsn: Lsn, source_bytes: int) -> list[Layer]:
    """Write image layers of a key range, each of about ``compaction_target_size``; readers do not see them yet.

    ``source_bytes``, the size of the layers that they are made from, says how well the pages can be compressed.

    A key whose history cannot be rebuilt stops the work, except pages of free space and visibility maps, which become zero
    pages: both are hints that Postgres repairs by itself.
    """
    started = time.monotonic()
    key_hi, key_lo = await keys_in_range(timeline, split_key(key_start), split_key(key_end), lsn)
    # Below the cutoff, garbage collection may have removed a relation's size, which can be in another partition.
    if lsn >= timeline.retention.cutoff_lsn or (timeline.ancestor is not None and lsn == timeline.ancestor_lsn):
        exists = await _existing(timeline, key_hi, key_lo, lsn)
        key_hi, key_lo = key_hi[exists], key_lo[exists]
    size = min(len(key_hi) * _PAGE_BYTES, source_bytes)
    parts = max(1, min(len(key_hi), round(size / timeline.conf.integer("compaction_target_size"))))
    cuts = [len(key_hi) * number // parts for number in range(parts + 1)]
    edges = [key_start, *(int(key_hi[cut]) << 64 | int(key_lo[cut]) for cut in cuts[1:-1]), key_end]
    created: list[Layer] = []
    try:
        for (first, last), (start, end) in zip(itertools.pairwise(cuts), itertools.pairwise(edges), strict=True):
            name = LayerName.image(start, end, lsn)
            if timeline.layer_map.get(name) is None:  # two layers of one name would share a file, which either may evict
                created.append(await _write_one(timeline, name, key_hi[first:last], key_lo[first:last]))
    except BaseException:
        remove_files(timeline, created)
        raise
    STORAGE_OPERATIONS.labels("create images").observe(time.monotonic() - started)
    if names := " ".join(map(str, created)):
        log.info(
            "timeline %s: wrote images %s with the cutoff at %s", timeline, names, format_lsn(timeline.retention.cutoff_lsn)
        )
    return created


def remove_files(timeline: Timeline, layers: list[Layer]) -> None:
    """Delete the local files of new layers that will not be used."""
    for layer in layers:
        timeline.layer_map.environment.disk.unlink(layer.path)


async def _existing(timeline: Timeline, key_hi: U64Array, key_lo: U64Array, lsn: Lsn) -> np.ndarray:
    """Return a mask that is false for the keys of pages beyond the end of their relation."""
    block = key_lo & _BLOCK
    is_block = keys.of_relations(key_hi, key_lo)
    fork_hi, fork_lo = key_hi[is_block], key_lo[is_block] | _BLOCK
    first = np.ones(len(fork_hi), bool)  # of its fork: keys are sorted
    first[1:] = (fork_hi[1:] != fork_hi[:-1]) | (fork_lo[1:] != fork_lo[:-1])
    number = np.cumsum(first) - 1
    sizes = await timeline.values_at(fork_hi[first], fork_lo[first], lsn)
    blocks = np.zeros(len(sizes), np.uint64)
    for fork, size in enumerate(sizes):
        if isinstance(size, bytes):
            blocks[fork] = int.from_bytes(size, "little")
        elif not isinstance(size, MissingKey):
            raise size
    exists = np.ones(len(key_hi), bool)
    exists[is_block] = (block[is_block] < blocks[number]) | (block[is_block] == SIZE_BLOCK)
    return exists


async def _write_one(timeline: Timeline, name: LayerName, key_hi: U64Array, key_lo: U64Array) -> Layer:
    layer_map = timeline.layer_map
    environment = layer_map.environment
    writer = ImageLayerWriter(layer_map.directory, name, timeline.owner, sync=environment.sync, disk=environment.disk)
    threads = environment.writers
    batches: deque[asyncio.Task[Callable[[], None]]] = deque()
    reading = asyncio.Lock()  # several batches would take all redo helpers from the tenant's queries
    try:
        for first in range(0, len(key_hi), _KEYS_PER_READ):
            some = slice(first, first + _KEYS_PER_READ)
            batches.append(asyncio.create_task(_prepare(timeline, writer, key_hi[some], key_lo[some], reading)))
            if len(batches) == _BATCHES_AT_A_TIME:
                await run_to_end(threads, await batches.popleft())
        while batches:
            await run_to_end(threads, await batches.popleft())
        size = await run_to_end(threads, writer.finish)
    except BaseException:
        writer.abandon()
        raise
    finally:
        for batch in batches:
            batch.cancel()
        await asyncio.gather(*batches, return_exceptions=True)  # there are none, or another error is on its way
    return layer_map.written(name, size)


async def _prepare(
    timeline: Timeline, writer: ImageLayerWriter, hi: U64Array, lo: U64Array, reading: asyncio.Lock
) -> Callable[[], None]:
    """Read the values of some keys, and return the blocking call that adds them to the layer."""
    lsn = writer.name.lsn_start
    if are_pages(hi, lo).all():
        pages, stored = np.empty((len(hi), _PAGE_BYTES), np.uint8), np.zeros(len(hi), np.uint32)
        left = await timeline.thread_reads.read_pages(hi, lo, lsn, pages, remember=False, stored=stored)
        if not len(left):
            threads = timeline.layer_map.environment.writers
            blocks = await run_to_end(threads, pack_blocks, pages.data, np.full(len(hi), _PAGE_BYTES), stored)
            return partial(writer.add_stored, hi, lo, blocks)
    async with reading:
        values = await timeline.values_at(hi, lo, lsn)
    values = [_usable(value, *key) for value, *key in zip(values, hi.tolist(), lo.tolist(), strict=True)]
    present = np.array([value is not None for value in values], bool)
    return partial(writer.add, hi[present], lo[present], [value for value in values if value is not None])


def _usable(value: Any, key_hi: int, key_lo: int) -> bytes | None:
    if isinstance(value, bytes):
        return value
    if isinstance(value, MissingKey):
        return None
    fork = key_lo >> 32 & 0xFF
    if isinstance(value, RedoFailed) and key_hi >> 56 == 0 and fork in (_FSM_FORK, _VM_FORK):
        return bytes(_PAGE_BYTES)
    assert isinstance(value, NeonError)
    raise value
