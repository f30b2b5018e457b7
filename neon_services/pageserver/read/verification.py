"""Verifies a change of a timeline's layers before it is published, by reading the timeline with and without it.

It knows only which layers come and go. It must share no logic with compaction's planner, its writers or garbage collection,
or it would share their bugs: so it finds keys, relation sizes and retained LSNs by itself.

| change | verified for all keys | for a sample |
|---|---|---|
| new deltas | the same rows, at all LSNs | the rows' bytes; the pages that got an image |
| new images | what was readable at a retained LSN still is | the same pages |
| removed layers | reads at retained LSNs visit the same files, and so get the same bytes | |
| a detach | reads at retained LSNs end in the timeline's own images | |
"""

import asyncio
import random
from collections.abc import Iterable, Iterator, Sequence, Set
from typing import Protocol

import numpy as np

from neon_services.ground.errors import VerificationFailed
from neon_services.ground.lsn import INVALID_LSN, Lsn, format_lsn
from neon_services.pageserver import keys
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.layer import Layer, run_to_end
from neon_services.pageserver.layers.layer_map import Draft, LayerView
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import (
    KEY_MAX,
    KEY_MIN,
    IndexArray,
    U64Array,
    format_key,
    in_key_order,
    split_key,
    unique_keys,
    without_repeats,
)
from neon_services.pageserver.read.ancestry import Readable
from neon_services.pageserver.read.probes import Snapshot
from neon_services.pageserver.read.reconstruct import RedoFailed
from neon_services.pageserver.read.thread_reads import Source, are_pages

SAMPLE_EVERY = 128  #: one of this many keys is compared byte by byte
_SAMPLE_MIN, _SAMPLE_MAX = 4, 256  # for each new layer
_SHORTCUTS_TIMEOUT_S = 30.0  # in a flush, which must not wait for the bucket
_ROUTES_AT_A_TIME = 1 << 16

KeyRange = tuple[int, int]


class Verified(Source, Protocol):
    """The interface that ``Verification`` needs of a timeline."""

    def branch_points(self) -> list[Lsn]: ...


class Verification:
    """Verifies one change of a timeline's layers. Its methods raise VerificationFailed, and the errors of reads."""

    def __init__(self, timeline: Verified, draft: Draft, flushed: InMemoryLayer | None = None) -> None:
        self._timeline, self._flushed, self._threads = timeline, flushed, timeline.layer_map.environment.writers
        self._draft, in_memory = draft, timeline.in_memory_layers()
        self._before = Snapshot(timeline, draft.base, in_memory)
        self._after = Snapshot(timeline, draft.view, [layer for layer in in_memory if layer is not flushed])
        self._cutoff_lsn = max(timeline.retention.cutoff_lsn, timeline.ancestor_lsn)
        held = (*timeline.retention.leased_lsns(), *timeline.branch_points())
        self._boundaries = {self._cutoff_lsn, timeline.last_record_lsn, *(x for x in held if x >= timeline.ancestor_lsn)}

    def _retained_from(self, lsn: Lsn) -> list[Lsn]:
        """The boundaries at or above an LSN, and that LSN if it can be read itself; ascending."""
        return sorted({max(lsn, self._cutoff_lsn), *(x for x in self._boundaries if x >= lsn)})

    async def of_change(self, add: Sequence[Layer], remove: Sequence[Layer]) -> None:
        count = len(self._draft.base.layers) + len(add) - len(remove)
        for names in (self._draft.view.layers, self._draft.listing):
            if len(names) != count or any(x.name not in names for x in add) or any(x.name in names for x in remove):
                raise VerificationFailed(f"the new layer map has {len(names)} layers, which are not the expected {count}")
        if deltas := [layer for layer in add if not layer.name.is_image]:
            await self._of_deltas(deltas, remove)
        elif remove:
            await self._of_removal([layer.name for layer in remove])
        for layer in add:
            if layer.name.is_image:
                await self._of_image(layer.name)
            layer.close()

    # -- deltas

    async def _of_deltas(self, add: Sequence[Layer], remove: Sequence[Layer]) -> None:
        """Verify a change of delta layers on the keys of the new layers.

        The count of rows shows whether the old layers had any other key.
        """
        names, found = [layer.name for layer in (*add, *remove)], 0
        floor, lsn = min(x.lsn_start for x in names), Lsn(max(x.lsn_end for x in names) - 1)
        for layer in add:
            hi, lo = without_repeats(*await layer.keys(split_key(KEY_MIN), split_key(KEY_MAX), floor, Lsn(lsn + 1)))
            with_bytes = np.zeros(len(hi), bool)
            with_bytes[_sample(len(hi), lsn)] = True
            old, new = [await side.deltas(hi, lo, floor, lsn, with_bytes) for side in (self._before, self._after)]
            _refuse(hi, lo, (old["digest"] != new["digest"]) | (old["rows"] > new["rows"]), lsn, "would have another history")
            found += int(old["rows"].sum())
            imaged = np.flatnonzero(new["shortcuts"])
            some = imaged[_sample(len(imaged), lsn, at_least=1)]
            async with asyncio.timeout(None if remove else _SHORTCUTS_TIMEOUT_S):
                await self._compare_values(hi[some], lo[some], self._retained_from(lsn)[0])
        hidden = (x for layer in add for x in self._before.files.overlapping(layer.name) if not x.name.is_image)
        expected = len(self._flushed or ()) + sum([(await x.file()).rows for x in dict.fromkeys((*remove, *hidden))])
        if found != expected:
            raise VerificationFailed(f"only {found} of {expected} rows up to {format_lsn(lsn)} are found in the new layers")

    # -- images

    async def _of_image(self, name: LayerName) -> None:
        at, retained = name.lsn_start, self._retained_from(name.lsn_start)
        hi, lo = await self._keys_below(name)
        some = _sample(len(hi), at)
        await self._compare_values(hi[some], lo[some], retained[0])
        omitted = ~await self._after.readable(hi, lo, at)
        omitted[omitted] = await self._before.readable(hi[omitted], lo[omitted], at)
        hi, lo = hi[omitted], lo[omitted]
        for lsn in retained if len(hi) else ():
            lost = await self._are_live(hi, lo, lsn)
            lost[lost] = ~await self._after.readable(hi[lost], lo[lost], lsn)
            lost[lost] = await self._before.readable(hi[lost], lo[lost], lsn)
            _refuse(hi, lo, lost, lsn, "would be lost")

    async def _keys_below(self, image: LayerName) -> tuple[U64Array, U64Array]:
        """Return the keys of all layers that this image hides, down to the older images."""
        found, ranges = [(np.empty(0, np.uint64),) * 2], [(image.key_start, image.key_end)]
        level: Readable = self._timeline
        files, in_memory, end = self._before.files, list[InMemoryLayer](), image.lsn_end
        while ranges:
            found += [x.scan(split_key(a), split_key(b), INVALID_LSN, end) for x in in_memory for a, b in ranges]
            area = LayerName.delta(ranges[0][0], ranges[-1][1], INVALID_LSN, end)
            for layer in sorted(files.overlapping(area), key=lambda x: (-min(x.name.lsn_end, end), not x.name.is_image)):
                for start, stop in _within(ranges, layer.name.key_start, layer.name.key_end):
                    found.append(await layer.keys(split_key(start), split_key(stop), INVALID_LSN, end))
                if layer.name.is_image:
                    ranges = _within(ranges, KEY_MIN, layer.name.key_start) + _within(ranges, layer.name.key_end, KEY_MAX)
            if level.ancestor is None:
                break
            level, end = level.ancestor, min(end, Lsn(level.ancestor_lsn + 1))
            files, in_memory = level.layer_map.view, level.in_memory_layers()
        return unique_keys(*map(np.concatenate, zip(*found, strict=True)))

    async def _are_live(self, hi: U64Array, lo: U64Array, lsn: Lsn) -> np.ndarray:
        """Return a mask of the live keys, which are all keys except pages beyond the end of their relation."""
        live, last = ~are_pages(hi, lo), np.uint64(keys.SIZE_BLOCK)
        pages = np.flatnonzero(~live)
        _, first, fork = np.unique(in_key_order(hi[pages], lo[pages] | last), return_index=True, return_inverse=True)
        sizes = await self._before.values(hi[pages[first]], lo[pages[first]] | last, lsn)
        blocks = np.array([int.from_bytes(size, "little") if isinstance(size, bytes) else 0 for size in sizes], np.uint64)
        live[pages] = lo[pages] & last < blocks[fork]
        return live

    async def _compare_values(self, hi: U64Array, lo: U64Array, lsn: Lsn) -> None:
        pairs = zip(await self._before.values(hi, lo, lsn), await self._after.values(hi, lo, lsn), strict=True)
        # image creation replaces a map's page that cannot be rebuilt
        differs = np.array([a != b and bytes in (type(a), type(b)) and not isinstance(a, RedoFailed) for a, b in pairs], bool)
        if differs.any():
            _refuse(hi, lo, differs & await self._are_live(hi, lo, lsn), lsn, "would have another value")

    # -- the layers that reads visit

    async def _of_removal(self, names: Sequence[LayerName]) -> None:
        """Verify that no retained read needs the removed layers.

        A read that needs a layer above the cutoff also needs it at that layer's first LSN, or at the cutoff.
        """
        lsns = {lsn for name in names for lsn in self._retained_from(name.lsn_start)}
        before, after = (Snapshot(self._timeline, side.files) for side in (self._before, self._after))
        for hi, lo, at in await self._distinct_reads({(name.key_start, name.key_end) for name in names}, lsns):
            differs = (await before.routes(hi, lo, at))[0] != (await after.routes(hi, lo, at))[0]
            _refuse(hi, lo, differs, Lsn(int(at[differs.argmax()])), "needs a layer that would be removed")

    async def of_detach(self) -> None:
        alone = Snapshot(self._timeline, self._after.files)
        for hi, lo, at in await self._distinct_reads([(KEY_MIN, KEY_MAX)], self._boundaries):
            _, has_image = await alone.routes(hi, lo, at)
            _refuse(hi, lo, ~has_image, Lsn(int(at[has_image.argmin()])), "still needs the ancestor")

    async def _distinct_reads(self, ranges: Iterable[KeyRange], lsns: Set[Lsn]) -> Iterator[tuple[U64Array, ...]]:
        """Batches of keys with LSNs. All keys between two edges of layers take the same route, so one stands for them."""
        edges = await run_to_end(self._threads, _edges, self._before.files, ranges, max(lsns))
        at, step = np.array(sorted(lsns), np.uint64), max(1, _ROUTES_AT_A_TIME // len(lsns))
        batches = (edges[first : first + step] for first in range(0, len(edges), step))
        return ((*some.repeat(len(at), axis=0).T, np.tile(at, len(some))) for some in batches)


def _edges(files: LayerView, ranges: Iterable[KeyRange], lsn: Lsn) -> U64Array:
    edges = set[int]()
    for start, end in ranges:
        names = (layer.name for layer in files.overlapping(LayerName.delta(start, end, INVALID_LSN, Lsn(lsn + 1))))
        edges.update([start], (key for name in names for key in (name.key_start, name.key_end) if start < key < end))
    return np.array([split_key(key) for key in sorted(edges)], np.uint64)


def _within(ranges: Iterable[KeyRange], start: int, end: int) -> list[KeyRange]:
    return [(max(a, start), min(b, end)) for a, b in ranges if max(a, start) < min(b, end)]


def _sample(count: int, seed: int, at_least: int = _SAMPLE_MIN) -> IndexArray:
    """Return a sorted sample of indexes.

    A repeated step draws the same sample, so a retry cannot get a wrong result through.
    """
    size = min(count, _SAMPLE_MAX, max(at_least, count // SAMPLE_EVERY))
    return np.array(sorted(random.Random(seed).sample(range(count), size)), np.int64)


def _refuse(hi: U64Array, lo: U64Array, is_wrong: np.ndarray, lsn: Lsn, what: str) -> None:
    if len(wrong := np.flatnonzero(is_wrong)):
        high, low = int(hi[wrong[0]]), int(lo[wrong[0]])
        subject = f"key {format_key(high << 64 | low)}"
        if are_pages(hi[wrong], lo[wrong])[0]:
            tag = keys.relation_of(high, low)
            subject = (
                f"block {low & keys.SIZE_BLOCK} of relation {tag.spc}/{tag.db}/{tag.rel}{keys.FORK_SUFFIXES[tag.fork & 3]}"
            )
        raise VerificationFailed(f"{subject} at {format_lsn(lsn)} {what}")
