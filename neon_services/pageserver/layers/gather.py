"""Copying many small values out of large buffers in one C call, without holding up Python's other threads."""

from collections.abc import Sequence
from ctypes import c_bool, c_size_t, c_void_p

import numpy as np

from neon_services.ground.libraries import bind_native
from neon_services.pageserver.layers.values import IndexArray, U8Array, U32Array, U64Array

_BUFFER_DTYPE = np.dtype([("address", np.uint64), ("size", np.uint64)])
_library = bind_native(neon_gather_from=(c_bool, c_void_p, c_size_t, c_void_p, c_void_p, c_void_p, c_size_t, c_void_p))


class Buffers:
    """A set of buffers that is prepared once for many calls of ``gather``."""

    def __init__(self, buffers: Sequence[U8Array]) -> None:
        self._buffers = tuple(buffers)  # keeps the addresses valid
        self._places = np.array([(item.ctypes.data, len(item)) for item in buffers], _BUFFER_DTYPE)

    def gather(self, buffer: np.ndarray, offset: U64Array, length: U32Array) -> U8Array:
        """Return the given pieces of the buffers, concatenated, like the module's function ``gather``."""
        if not len(buffer) == len(offset) == len(length):
            raise ValueError("columns of different lengths")
        length = np.ascontiguousarray(length, np.uint32)
        columns = np.ascontiguousarray(buffer, np.uint64), np.ascontiguousarray(offset, np.uint64), length
        out = np.empty(int(length.sum(dtype=np.uint64)), np.uint8)
        pieces = (column.ctypes.data for column in columns)
        if not _library().neon_gather_from(self._places.ctypes.data, len(self._places), *pieces, len(length), out.ctypes.data):
            raise IndexError("a value leaves the buffer that it is in")
        return out


def gather(buffers: Sequence[U8Array], buffer: IndexArray, offset: U64Array, length: U32Array) -> U8Array:
    """The pieces ``buffers[buffer[i]][offset[i]:offset[i] + length[i]]``, one after another.

    Raises IndexError when a piece leaves its buffer: what is copied comes from indexes, and they may be wrong.
    """
    return Buffers(buffers).gather(buffer, offset, length)
