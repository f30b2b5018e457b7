"""The index by which threads search an in-memory layer (neon_native/pageserver/memory_index.h)."""

import ctypes
import weakref
from collections.abc import Sequence
from ctypes import c_uint64, c_void_p

import numpy as np

from neon_services.ground.errors import invariant
from neon_services.ground.libraries import bind_native
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.published import fields
from neon_services.pageserver.layers.values import U8Array

ROW_BYTES = 24  #: the memory for each row, when about every second row has a new key


class _Columns(ctypes.Structure):
    _fields_ = fields("key_hi key_lo lsn kind position length segments")


_library = bind_native(
    memory_index_new=(c_void_p, c_uint64),
    memory_index_free=(None, c_void_p),
    memory_index_extend=(None, c_void_p, c_void_p, c_uint64),
)


class MemoryIndex:
    """The C index of an in-memory layer. It refers to the layer's arrays and copies none of them."""

    def __init__(self, start_lsn: Lsn) -> None:
        self.address: int = _library().memory_index_new(start_lsn)
        if not self.address:
            raise MemoryError("no memory for the index of an in-memory layer")
        weakref.finalize(self, _library().memory_index_free, self.address).atexit = False
        self._arrays: Sequence[np.ndarray] = ()  # threads read these until the next ones are in place
        self._segments = np.empty(0, np.uint64)

    def extend(self, columns: Sequence[np.ndarray], segments: Sequence[U8Array], rows: int) -> None:
        """Index the rows up to this number. ``columns`` are in the order of ``MemoryColumns``."""
        if len(segments) != len(self._segments):
            self._segments = np.array([segment.ctypes.data for segment in segments], np.uint64)
        invariant(all(len(column) >= rows for column in columns), "the columns have all rows that threads may read")
        arrays = (*columns, self._segments)
        _library().memory_index_extend(self.address, ctypes.byref(_Columns(*(x.ctypes.data for x in arrays))), rows)
        self._arrays = arrays
