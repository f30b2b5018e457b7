"""Holds the layers that a read began with, and loads whatever its calls into C report as missing.

C never waits for the bucket. It names the layers that are not open and the blocks that it cannot read; they are fetched here,
by range and all at once, and the call is repeated. A block of a local file that fails its checksum comes the same way, which
makes its layer fall back to the bucket's copy.

Invariants: the read sees the layers and the ancestors of the moment when it began, whatever is compacted, collected or detached
meanwhile. It keeps what it was given until it ends, so it gets further with each call however small the cache is.
"""

import asyncio
import ctypes
import itertools
from collections.abc import Awaitable
from typing import Protocol

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.format import corrupt
from neon_services.pageserver.layers.layer import BY_SLOT
from neon_services.pageserver.layers.published import fields
from neon_services.pageserver.read import ancestry
from neon_services.pageserver.read.published_view import PublishedView

_BLOCK_DTYPE = np.dtype([("slot", np.uint64), ("kind", np.uint32), ("number", np.uint32), ("stored", np.uint64)])
_DATA_BLOCK, _INDEX_BLOCK, _DIRECTORY = range(3)
_LACKING_MAX = 4096


class _Snapshot(ctypes.Structure):
    _fields_ = fields("views levels has_more needs_more")


class _Supply(ctypes.Structure):
    _fields_ = fields("given given_count lacking lacking_room lacking_count")


class _Call(ctypes.Structure):
    _fields_ = (("snapshot", _Snapshot), ("supply", _Supply), *fields("no_helper"))


class Level(ancestry.Readable, Protocol):
    """A timeline, or one of its ancestors."""

    @property
    def ancestor(self) -> "Level | None": ...

    @property
    def last_record_lsn(self) -> Lsn: ...

    def view_for_threads(self) -> PublishedView: ...


class PinnedRead:
    """Owns the memory behind ``call``, the ``Call`` of reader.h. One call of C at a time may use it."""

    def __init__(self, timeline: Level, unpublished: PublishedView | None = None) -> None:
        """Prepare a read of the timeline. ``unpublished`` replaces the timeline's own layers: see probes.py."""
        self.is_verification = unpublished is not None
        self._views: list[PublishedView] = []
        self._behind: tuple[Level, Lsn] | None = None  # the next ancestor, and the branch point that it has not reached yet
        self._given: dict[tuple[int, int, int], int] = {}  # addresses by slot, kind and number
        self._contents: list[np.ndarray] = []
        self._lacking = np.empty(_LACKING_MAX, _BLOCK_DTYPE)
        self.call = _Call(supply=_Supply(lacking=self._lacking.ctypes.data, lacking_room=_LACKING_MAX))
        self._pin(timeline, unpublished)

    def _pin(self, level: Level, view: PublishedView | None = None) -> None:
        self._views.append(view or level.view_for_threads())
        while (ancestor := level.ancestor) is not None and ancestor.last_record_lsn >= level.ancestor_lsn:
            level = ancestor
            self._views.append(level.view_for_threads())
        self._behind = None if ancestor is None else (ancestor, level.ancestor_lsn)
        self._addresses = (ctypes.c_uint64 * len(self._views))(*(view.address for view in self._views))
        self.call.snapshot = _Snapshot(ctypes.addressof(self._addresses), len(self._views), self._behind is not None)

    async def supply(self) -> bool:
        """Get what the last call lacked; False when that was nothing. Raises the errors of layers, and LsnTimeout."""
        if self.call.snapshot.needs_more and self._behind is not None:
            await ancestry.reaches(*self._behind)
            self._pin(self._behind[0])
            return True
        asked = [block[:3] for block in self._lacking[: self.call.supply.lacking_count].tolist()]
        order = {block[0]: n for n, block in enumerate(asked)}  # not by address, so that a simulation can be repeated
        lacking = sorted(set(asked), key=lambda block: (order[block[0]], block))
        if not lacking:
            return False
        new = [block for block in lacking if block not in self._given]
        if not new:
            raise corrupt(str(BY_SLOT[lacking[0][0]].path), f"block {lacking[0][2]} has the right checksum, but is malformed")
        # Data blocks wait until all searches have ended, so that neighbours come with one request.
        new = [block for block in new if block[1] != _DATA_BLOCK] or new
        jobs: list[Awaitable[object]] = [
            BY_SLOT[slot].open_for_threads() if kind == _DIRECTORY else self._fetch(slot, kind, [x[2] for x in blocks])
            for (slot, kind), blocks in itertools.groupby(new, lambda block: block[:2])
        ]
        for outcome in await asyncio.gather(*jobs, return_exceptions=True) if len(jobs) > 1 else [await jobs[0]]:
            if isinstance(outcome, BaseException):
                raise outcome
        self._table = np.array([(*block, address) for block, address in sorted(self._given.items())], _BLOCK_DTYPE)
        self.call.supply.given, self.call.supply.given_count = self._table.ctypes.data, len(self._table)
        return True

    async def _fetch(self, slot: int, kind: int, numbers: list[int]) -> None:
        layer = BY_SLOT[slot]
        blocks = await layer.stored_blocks(kind, numbers)
        self._contents.append(content := np.frombuffer(b"".join(blocks), np.uint8))
        addresses = itertools.accumulate(map(len, blocks), initial=content.ctypes.data)
        self._given.update(zip(((slot, kind, number) for number in numbers), addresses, strict=False))
        if layer.resident:  # threads may have had too many descriptors, and have one to spare now
            await layer.open_for_threads()
