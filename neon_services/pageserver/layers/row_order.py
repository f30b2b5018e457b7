"""Sorting and deduplication of rows in C, without the GIL (neon_native/pageserver/row_order.c)."""

from ctypes import c_bool, c_int64, c_size_t, c_void_p

import numpy as np

from neon_services.ground.libraries import bind_native
from neon_services.pageserver.layers.values import IndexArray, U64Array

_library = bind_native(
    neon_number_pairs=(c_int64, c_void_p, c_void_p, c_size_t, c_void_p, c_void_p),
    neon_order_rows=(c_bool, c_void_p, c_void_p, c_void_p, c_size_t, c_void_p),
)


def _for_c(*columns: np.ndarray) -> list[U64Array]:
    if len({len(column) for column in columns}) != 1:
        raise ValueError("columns of different lengths")
    return [np.ascontiguousarray(column, np.uint64) for column in columns]


def order_rows(key_hi: U64Array, key_lo: U64Array, lsn: U64Array) -> IndexArray:
    """The row numbers in (key, LSN) order. The sort is stable."""
    columns, order = _for_c(key_hi, key_lo, lsn), np.empty(len(lsn), np.int64)
    if not _library().neon_order_rows(*(column.ctypes.data for column in columns), len(order), order.ctypes.data):
        raise MemoryError(f"no memory to sort {len(order)} rows")
    return order


def number_pairs(left: np.ndarray, right: np.ndarray) -> tuple[IndexArray, IndexArray]:
    """The first row of each distinct pair, ascending, and for every row the place of its pair among those."""
    columns, (number, first) = _for_c(left, right), np.empty((2, len(left)), np.int64)
    found = _library().neon_number_pairs(*(x.ctypes.data for x in columns), len(left), number.ctypes.data, first.ctypes.data)
    if found < 0:
        raise MemoryError(f"no memory to compare {len(left)} rows")
    return first[:found], number
