"""Copying many small values out of large buffers in one C call, without holding up Python's other threads."""

from collections.abc import Sequence
from ctypes import c_size_t, c_void_p

import numpy as np

from neon_services.ground.libraries import bind_waldec
from neon_services.pageserver.layers.values import IndexArray, U8Array, U32Array, U64Array

_library = bind_waldec(neon_gather=(None, c_void_p, c_void_p, c_size_t, c_void_p))


def gather(buffers: Sequence[U8Array], buffer: IndexArray, offset: U64Array, length: U32Array) -> U8Array:
    """The pieces ``buffers[buffer[i]][offset[i]:offset[i] + length[i]]``, one after another.

    Raises IndexError when a piece leaves its buffer: what is copied comes from indexes, and they may be wrong.
    """
    count = len(length)
    out = np.empty(int(length.sum(dtype=np.uint64)), np.uint8)
    if not count:
        return out
    sizes = np.array([len(item) for item in buffers], np.uint64)
    starts = np.array([item.ctypes.data for item in buffers], np.uint64)
    offset = offset.astype(np.uint64, copy=False)
    if ((offset > sizes[buffer]) | (length > sizes[buffer] - offset)).any():
        raise IndexError("a value leaves the buffer that it is in")
    address = np.ascontiguousarray(starts[buffer] + offset)
    length = np.ascontiguousarray(length, np.uint32)
    _library().neon_gather(address.ctypes.data, length.ctypes.data, count, out.ctypes.data)
    return out
