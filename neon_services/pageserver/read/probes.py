"""The production reader on a set of layers of the caller's choice, such as a compaction's unpublished result.

Invariant: nothing here uses or fills the caches of ordinary reads, whose pages would hide what the layers say.
"""

from collections.abc import Sequence
from ctypes import byref, c_size_t, c_uint64, c_void_p
from functools import partial
from typing import Any

import numpy as np

from neon_services.ground.errors import NeonError
from neon_services.ground.libraries import bind_native
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.layer_map import LayerView
from neon_services.pageserver.layers.published import fields
from neon_services.pageserver.layers.values import U64Array
from neon_services.pageserver.read.ancestry import inherited
from neon_services.pageserver.read.pinned_read import PinnedRead
from neon_services.pageserver.read.published_view import FileTable, PublishedView
from neon_services.pageserver.read.thread_reads import Source

_PROBE_DTYPE = np.dtype(fields("key_hi key_lo lsn inherited with_bytes status rows digest shortcuts"))
_TO_BASE, _ALL_DELTAS, _LAYERS_ONLY = range(3)
_DONE = 1
_PROBES_AT_A_TIME = 4096  # bounds the blocks that a call keeps, and the time for which it has a thread

_library = bind_native(timeline_probe=(None, c_void_p, c_void_p, c_void_p, c_size_t, c_uint64, c_uint64))


class Snapshot:
    """A timeline as it would read with these layers of its own. Keys come as columns, best in ascending order."""

    def __init__(self, timeline: Source, files: LayerView, in_memory: Sequence[InMemoryLayer] = ()) -> None:
        self._timeline, self.files = timeline, files
        self._view = PublishedView(
            FileTable(files), in_memory, timeline.retention, None, timeline.ancestor_lsn, len(timeline.eras)
        )

    async def values(self, key_hi: U64Array, key_lo: U64Array, lsn: Lsn) -> list[Any]:
        """Return the value of each key as bytes, MissingKey or RedoFailed."""
        return await self._timeline.thread_reads.values(key_hi, key_lo, lsn, PinnedRead(self._timeline, self._view))

    async def readable(self, key_hi: U64Array, key_lo: U64Array, lsn: Lsn) -> np.ndarray:
        """Return a mask of the keys that have a complete history. This reads only index blocks."""
        probes = await self._probe(_TO_BASE, INVALID_LSN, key_hi=key_hi, key_lo=key_lo, lsn=lsn, inherited=inherited(key_hi))
        return np.asarray(probes["status"] == _DONE)

    async def deltas(self, key_hi: U64Array, key_lo: U64Array, floor: Lsn, lsn: Lsn, with_bytes: np.ndarray) -> np.ndarray:
        """Return, for each key, a ``Probe`` (see probe.h) of all its rows in deltas and in memory from ``floor`` to ``lsn``."""
        return await self._probe(_ALL_DELTAS, floor, key_hi=key_hi, key_lo=key_lo, lsn=lsn, with_bytes=with_bytes)

    async def routes(self, key_hi: U64Array, key_lo: U64Array, lsns: U64Array) -> tuple[np.ndarray, np.ndarray]:
        """Return, for each read, a digest of this timeline's layers that it may visit, and whether the last is an image.

        This opens no file.
        """
        probes = await self._probe(_LAYERS_ONLY, INVALID_LSN, key_hi=key_hi, key_lo=key_lo, lsn=lsns)
        return probes["digest"], probes["status"] == _DONE

    async def _probe(self, extent: int, floor: Lsn, **columns: Any) -> np.ndarray:
        reads, probes = self._timeline.thread_reads, np.zeros(len(columns["key_hi"]), _PROBE_DTYPE)
        for name, column in columns.items():
            probes[name] = column

        def call(pinned: PinnedRead, some: np.ndarray) -> None:
            _library().timeline_probe(reads.address_for(pinned), byref(pinned.call), some.ctypes.data, len(some), extent, floor)

        for first in range(0, len(probes), _PROBES_AT_A_TIME):
            pinned, some = PinnedRead(self._timeline, self._view), probes[first : first + _PROBES_AT_A_TIME]
            await reads.attempt(pinned, partial(call, pinned, some), some)
        if not probes["status"].all():
            raise NeonError(f"no memory to search the layers of timeline {self._timeline}")
        return probes
