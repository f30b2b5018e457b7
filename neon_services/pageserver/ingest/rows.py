"""Collects the rows that one batch of WAL makes, to be handed to the timeline as one ValueBatch.

Invariant: rows of one LSN keep the order in which they were put, which decides between values of one key (a fresh zero page
comes before the record that changes it). The decoded records are the front of the batch's data, so a row of a record is
three numbers and no copy.
"""

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.keys import Halves
from neon_services.pageserver.layers.gather import gather
from neon_services.pageserver.layers.in_memory import KEPT_BYTES_MIN
from neon_services.pageserver.layers.native_records import ZERO_PAGE
from neon_services.pageserver.layers.row_order import number_pairs
from neon_services.pageserver.layers.values import IMAGE, TOMBSTONE, U8Array, U32Array, U64Array, ValueBatch

_NO_U64: U64Array = np.empty(0, np.uint64)
_USED_MIN = 0.7  # else the open layer gets only the bytes that rows name: not the other parts of a batch, nor full-page records


class RowBuilder:
    """Rows in the order of ``put...`` calls."""

    def __init__(self, blob: bytes) -> None:
        self._data: list[bytes] = [blob]
        self._size = len(blob)
        self._columns: list[tuple[U64Array, U64Array, U64Array, U8Array, U64Array, U32Array]] = []
        self._small: list[tuple[int, int, int, int, int, int]] = []
        self._zero_page_at: int | None = None
        self._needs_sorting = False

    def __len__(self) -> int:
        return len(self._small) + sum(len(columns[0]) for columns in self._columns)

    def add_data(self, content: bytes) -> int:
        """Append bytes that rows will refer to, and return their offset."""
        offset = self._size
        self._data.append(content)
        self._size += len(content)
        return offset

    def put(self, key: Halves, lsn: Lsn, kind: int, content: bytes) -> None:
        """Add a row with a value of the given kind."""
        self._small.append((key[0], key[1], lsn, kind, self.add_data(content), len(content)))

    def put_image(self, key: Halves, lsn: Lsn, content: bytes) -> None:
        """Add a row with a complete value."""
        self.put(key, lsn, IMAGE, content)

    def put_tombstone(self, key: Halves, lsn: Lsn) -> None:
        """Add a row that deletes the key from this LSN on."""
        self._small.append((key[0], key[1], lsn, TOMBSTONE, 0, 0))

    def put_columns(
        self, hi: U64Array, lo: U64Array, lsn: U64Array, kind: U8Array | int, offset: U64Array, length: U32Array | int
    ) -> None:
        """Add many rows, given as columns."""
        self._flush_small()
        count = len(hi)
        kinds = np.full(count, kind, np.uint8) if isinstance(kind, int) else kind
        lengths = np.full(count, length, np.uint32) if isinstance(length, int) else length
        self._columns.append((hi, lo, lsn, kinds, offset, lengths))

    def put_versions(self, key: Halves, lsn: U64Array, values: np.ndarray) -> None:
        """Complete values of one key, one row of ``values`` for each LSN."""
        count, size = len(lsn), values.nbytes // len(lsn)
        at = self.add_data(values.tobytes())
        hi, lo = (np.full(count, half, np.uint64) for half in key)
        self.put_columns(hi, lo, lsn, IMAGE, np.arange(at, at + count * size, size, dtype=np.uint64), size)

    def put_zero_pages(self, hi: U64Array, lo: U64Array, lsn: U64Array) -> None:
        """Add rows with pages of zeros, which all share the same bytes."""
        self.put_columns(hi, lo, lsn, IMAGE, np.full(len(hi), self._zero_page(), np.uint64), len(ZERO_PAGE))

    def put_zero_page(self, key: Halves, lsn: Lsn) -> None:
        """Add a row with a page of zeros."""
        self._small.append((key[0], key[1], lsn, IMAGE, self._zero_page(), len(ZERO_PAGE)))

    def sort_at_finish(self) -> None:
        """Allow a key's rows to come far out of LSN order, for which the open layer's index would need quadratic time."""
        self._needs_sorting = True

    def _zero_page(self) -> int:
        if self._zero_page_at is None:
            self._zero_page_at = self.add_data(ZERO_PAGE)
        return self._zero_page_at

    def _flush_small(self) -> None:
        if not self._small:
            return
        hi, lo, lsn, kind, offset, length = zip(*self._small, strict=True)
        self._columns.append(
            (
                np.array(hi, np.uint64),
                np.array(lo, np.uint64),
                np.array(lsn, np.uint64),
                np.array(kind, np.uint8),
                np.array(offset, np.uint64),
                np.array(length, np.uint32),
            )
        )
        self._small = []

    def finish(self) -> ValueBatch:
        """Return all collected rows as one batch."""
        self._flush_small()
        if not self._columns:
            return ValueBatch(_NO_U64, _NO_U64, _NO_U64, np.empty(0, np.uint8), _NO_U64, np.empty(0, np.uint32), b"")
        hi, lo, lsn, kind, offset, length = (np.concatenate(column) for column in zip(*self._columns, strict=True))
        if self._needs_sorting:
            order = np.argsort(lsn, kind="stable")
            hi, lo, lsn, kind, offset, length = (column.take(order) for column in (hi, lo, lsn, kind, offset, length))
        blob, tail = self._data[0], b"".join(self._data[1:])
        if length.sum(dtype=np.uint64) >= self._size * _USED_MIN:
            return ValueBatch(
                hi, lo, lsn, kind, offset, length, *((blob, tail) if len(blob) >= KEPT_BYTES_MIN else (blob + tail,))
            )
        if len(tail) >= KEPT_BYTES_MIN and (offset >= len(blob)).all():  # full-page records alone
            return ValueBatch(hi, lo, lsn, kind, offset - np.uint64(len(blob)), length, tail)
        used, value = number_pairs(offset, length)
        buffers, in_tail = [np.frombuffer(part, np.uint8) for part in (blob, tail)], offset[used] >= len(blob)
        data = gather(buffers, in_tail.astype(np.int64), offset[used] - in_tail * np.uint64(len(blob)), length[used])
        starts = np.cumsum(length[used], dtype=np.uint64) - length[used]
        return ValueBatch(hi, lo, lsn, kind, starts[value], length, data)
