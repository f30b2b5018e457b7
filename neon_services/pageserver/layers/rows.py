"""Rows on their way into a delta layer: columns whose bytes are still in the buffers that they came from.

Invariant: rows of one key at one LSN keep the order in which they were ingested, so every sort is stable.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from functools import partial
from typing import Any

import numpy as np

from neon_services.pageserver.layers.format import LayerWriter
from neon_services.pageserver.layers.gather import Buffers
from neon_services.pageserver.layers.row_order import number_pairs, order_rows
from neon_services.pageserver.layers.values import IS_BASE, IndexArray, U8Array, U32Array, U64Array, split_key

_ROWS_PER_PASS = 65536
_BUFFER_SHIFT = np.uint64(32)
_OFFSET_MASK = np.uint64(0xFFFF_FFFF)

#: A page with more records than this after its last image gets a new image where its history is written anyway.
RECORDS_PER_IMAGE = 64
#: So many pages at most get one in one layer: their images are in memory together.
IMAGES_MAX = 8192
_BULK_PAGES, _BULK_FACTOR = 1024, 8
# Each row gets its own copy of a smaller value, or the records of a visibility map page would lie in all blocks of its table.
_SHARED_BYTES_MIN = 256


@dataclass(slots=True)
class Rows:
    """Columns of equal length; ``position`` is the number of the buffer in the high half and the offset in the low half."""

    key_hi: U64Array
    key_lo: U64Array
    lsn: U64Array
    kind: U8Array
    position: U64Array
    length: U32Array

    def __len__(self) -> int:
        return len(self.lsn)

    @classmethod
    def none(cls) -> "Rows":
        """Return an empty set of rows."""
        u64 = np.empty(0, np.uint64)
        return cls(u64, u64, u64, np.empty(0, np.uint8), u64, np.empty(0, np.uint32))

    def take(self, rows: Any) -> "Rows":
        """Some of the rows, by number, mask or slice."""
        return Rows(*(getattr(self, column.name)[rows] for column in fields(self)))

    def before(self, key: int, *, inclusive: bool = False) -> int:
        """Return how many of these sorted rows have a key below ``key``, or with ``inclusive`` up to ``key``."""
        high, low = (np.uint64(half) for half in split_key(key))
        first, last = np.searchsorted(self.key_hi, high, "left"), np.searchsorted(self.key_hi, high, "right")
        return int(first + np.searchsorted(self.key_lo[first:last], low, "right" if inclusive else "left"))

    @property
    def last_key(self) -> int:
        """The key of the last row."""
        return int(self.key_hi[-1]) << 64 | int(self.key_lo[-1])

    def sorted(self) -> "Rows":
        """Return the rows in (key, lsn) order. The sort is stable."""
        order = order_rows(self.key_hi, self.key_lo, self.lsn)
        return Rows(*(getattr(self, column.name).take(order) for column in fields(self)))  # twice as fast as indexing

    @classmethod
    def concatenate(cls, parts: Sequence["Rows"]) -> "Rows":
        """Return the rows of all parts, in the order of the parts."""
        return cls(*(np.concatenate([getattr(part, column.name) for part in parts]) for column in fields(cls)))

    def long_histories(self, at_most: int = IMAGES_MAX) -> "Rows":
        """Return the last row of each key that has more than ``RECORDS_PER_IMAGE`` records after its last base.

        The rows must be sorted. If there are too many such keys, they come from a bulk change, after which compaction writes
        image layers. Then only the longest histories count.
        """
        last, start = self.histories()
        long = np.flatnonzero(last - start > RECORDS_PER_IMAGE)
        return self.take(last[long][longest((last - start)[long], at_most, min(at_most, _BULK_PAGES))])

    def histories(self) -> tuple[IndexArray, IndexArray]:
        """Return, for each key of these sorted rows, the index of its last row, and the index of its last base or else its
        first row.
        """
        first = np.ones(len(self), bool)
        first[1:] = (self.key_hi[1:] != self.key_hi[:-1]) | (self.key_lo[1:] != self.key_lo[:-1])
        last = np.flatnonzero(np.roll(first, -1))
        starts = np.flatnonzero(first | IS_BASE.take(self.kind))
        return last, starts[np.searchsorted(starts, last, "right") - 1]


def longest(records: IndexArray, at_most: int, bulk: int) -> IndexArray:
    """Return the ascending indexes of the long histories that get an image. More than ``bulk`` histories mean a bulk change."""
    long = np.flatnonzero(records > (_BULK_FACTOR * RECORDS_PER_IMAGE if len(records) > bulk else 0))
    if len(long) > at_most:
        long = np.sort(long[np.argpartition(-records[long], at_most)[:at_most]])
    return long


def values_of(rows: Rows) -> tuple[np.ndarray, np.ndarray]:
    """The rows whose values are written, and for each row the number of its value among those."""
    large, holder = np.flatnonzero(rows.length >= _SHARED_BYTES_MIN), np.arange(len(rows))
    first, number = number_pairs(rows.position[large], rows.length[large])
    if len(first) == len(large):
        return holder, holder
    holder[large] = large[first][number]
    is_written = holder == np.arange(len(rows))
    return np.flatnonzero(is_written), (np.cumsum(is_written) - 1).take(holder)


def write_rows(writer: LayerWriter, rows: Rows, buffers: Sequence[U8Array], give_way: Callable[[], None] | None = None) -> None:
    """Add sorted rows to a layer file, with their bytes out of the buffers; blocking.

    A large value that rows share is written once per pass of 65,536 rows, at the place of the first row that uses it.
    ``give_way`` is called every few megabytes.
    """

    source = Buffers(buffers)

    def read(position: U64Array, lengths: U32Array, some: slice) -> memoryview:
        if give_way is not None:
            give_way()
        return source.gather(position[some] >> _BUFFER_SHIFT, position[some] & _OFFSET_MASK, lengths[some]).data

    for begin in range(0, len(rows), _ROWS_PER_PASS):
        part = rows.take(slice(begin, begin + _ROWS_PER_PASS))
        used, value = values_of(part)
        position, lengths = part.position.take(used), part.length.take(used)
        writer.add_from(part.key_hi, part.key_lo, part.lsn, part.kind, value, partial(read, position, lengths), lengths)
