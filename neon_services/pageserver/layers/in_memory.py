"""The open (or frozen) in-memory layer: append-only columns with an index that is made when somebody looks.

Invariant: rows are only ever added, at LSNs not below ``start_lsn``; once frozen (``end_lsn`` set) nothing changes, so a thread
may read it. Appending costs a few array copies whatever the number of rows; sorting happens at the first lookup.

The index is a small set of runs, each sorted by key hash and keeping arrival order among equal hashes; runs of similar size are
merged, so that n rows cost O(n log n) in all and a lookup visits O(log n) runs. The newest rows are a tail that is searched
as it is while it is short.
"""

import mmap

import numpy as np

from neon_services.ground.errors import invariant
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.hits import Hits
from neon_services.pageserver.layers.memory_index import ROW_BYTES, MemoryIndex
from neon_services.pageserver.layers.rows import Rows
from neon_services.pageserver.layers.values import (
    IndexArray,
    U8Array,
    U32Array,
    U64Array,
    ValueBatch,
    expand_ranges,
    key_hash,
    keys_between,
)

_TAIL_ROWS_MAX = 2048  # a longer tail is sorted into a run before a lookup
_TAIL_KEYS_MAX = 8  # more keys than this are not searched row by row in the tail
_MANY_ROWS = 1 << 16  # then copying the columns would hold up ingest, whereas capacity takes no memory until it is used
_ROW_BYTES = 57  # 41 of the columns, 16 of the index
KEPT_BYTES_MIN = 1 << 19  #: immutable data of this size becomes a segment without a copy
_SEGMENT_BYTES_MIN = 1 << 20
_SEGMENT_BYTES_MAX = 16 << 20
_SEGMENT_SHIFT = np.uint64(32)
_SEGMENT_MASK = np.uint64(0xFFFF_FFFF)


def _room(rows: int, dtype: np.dtype) -> np.ndarray:
    """Allocate an array, a large one with mmap. numpy would ask for huge pages, and the first write to a huge page can stall
    the event loop for milliseconds.
    """
    if rows <= _MANY_ROWS:
        return np.empty(rows, dtype)
    return np.frombuffer(mmap.mmap(-1, rows * dtype.itemsize, mmap.MAP_PRIVATE), dtype)


class _Columns:
    """Growing arrays; the first ``n`` rows are valid."""

    def __init__(self, capacity: int = 1024) -> None:
        self.n = 0
        self.key_hi = np.empty(capacity, np.uint64)
        self.key_lo = np.empty(capacity, np.uint64)
        self.lsn = np.empty(capacity, np.uint64)
        self.kind = np.empty(capacity, np.uint8)
        self.position = np.empty(capacity, np.uint64)
        self.length = np.empty(capacity, np.uint32)

    def reserve(self, rows: int) -> None:
        capacity = len(self.lsn)
        if self.n + rows <= capacity:
            return
        while capacity < self.n + rows:
            capacity *= 2 if capacity < _MANY_ROWS else 8
        for name in ("key_hi", "key_lo", "lsn", "kind", "position", "length"):
            old = getattr(self, name)
            new = _room(capacity, old.dtype)
            new[: self.n] = old[: self.n]
            setattr(self, name, new)


class InMemoryLayer:
    """Values of one LSN range that are not in a file yet."""

    is_image = False

    def __init__(self, start_lsn: Lsn) -> None:
        self.start_lsn = start_lsn
        self.end_lsn: Lsn | None = None  #: exclusive; None while open
        self._columns = _Columns()
        self._segments: list[U8Array] = []
        self._filling = -1  # the segment that small batches are copied into
        self._used = 0  # its bytes in use
        self._runs: list[tuple[U64Array, IndexArray]] = []
        self._indexed = 0  # rows below are in runs
        self._thread_index: MemoryIndex | None = None
        self.data_bytes = 0

    def __len__(self) -> int:
        return self._columns.n

    @property
    def size(self) -> int:
        """Bytes this layer would take in a file, roughly."""
        return self.data_bytes + 40 * self._columns.n

    @property
    def memory_bytes(self) -> int:
        """Bytes of memory that it takes: the data, the columns and the indexes."""
        return self.data_bytes + (_ROW_BYTES + (ROW_BYTES if self._thread_index else 0)) * self._columns.n

    # -- writing (event loop only)

    def append(self, batch: ValueBatch) -> None:
        """Add rows. The batch's arrays and mutable data are copied: the producer may reuse its buffers."""
        invariant(self.end_lsn is None, "a frozen layer takes no more rows")
        rows = len(batch)
        if rows == 0:
            return
        invariant(int(batch.lsn.min()) >= self.start_lsn, "a value below the start of the open layer")
        columns = self._columns
        columns.reserve(rows)
        new = slice(columns.n, columns.n + rows)
        columns.key_hi[new] = batch.key_hi
        columns.key_lo[new] = batch.key_lo
        columns.lsn[new] = batch.lsn
        columns.kind[new] = batch.kind
        columns.length[new] = batch.length
        offset = batch.offset.astype(np.uint64, copy=False)
        columns.position[new] = offset + self._store(batch.data)
        if batch.tail:
            in_tail = np.flatnonzero(offset >= len(batch.data))
            columns.position[new][in_tail] = offset[in_tail] - np.uint64(len(batch.data)) + self._store(batch.tail)
        columns.n += rows
        if self._thread_index is not None:
            self._extend(self._thread_index)

    def index_for_threads(self) -> MemoryIndex:
        """Return the index by which threads search this layer. From the first call on, ``append`` keeps it up to date."""
        if self._thread_index is None:
            self._thread_index = MemoryIndex(self.start_lsn)
            self._extend(self._thread_index)
        return self._thread_index

    def _extend(self, index: MemoryIndex) -> None:
        c = self._columns
        index.extend((c.key_hi, c.key_lo, c.lsn, c.kind, c.position, c.length), self._segments, c.n)

    def _store(self, data: bytes | bytearray | memoryview | U8Array) -> np.uint64:
        """Put the data into a segment, and return its position, which has the segment number in the high half."""
        size = len(data)
        if size >= KEPT_BYTES_MIN and isinstance(data, bytes):
            self._segments.append(np.frombuffer(data, np.uint8))
            self.data_bytes += size
            return np.uint64(len(self._segments) - 1 << 32)
        if self._filling < 0 or len(self._segments[self._filling]) - self._used < size:
            grown = min(max(2 * self._used, _SEGMENT_BYTES_MIN), _SEGMENT_BYTES_MAX)
            self._segments.append(np.empty(max(size, grown), np.uint8))
            self._filling, self._used = len(self._segments) - 1, 0
        position = np.uint64(self._filling << 32 | self._used)
        if size:
            self._segments[self._filling][self._used : self._used + size] = np.frombuffer(data, np.uint8)
        self._used += size
        self.data_bytes += size
        return position

    def freeze(self, end_lsn: Lsn) -> None:
        """Close the layer to further rows. It then covers ``[start_lsn, end_lsn)``."""
        assert self.end_lsn is None and end_lsn > self.start_lsn
        self.end_lsn = end_lsn

    # -- reading

    def find(self, key_hi: U64Array, key_lo: U64Array, floor: U64Array, ceiling: U64Array) -> Hits:
        """Rows of the keys with ``floor <= lsn < ceiling`` (per key), in ingest order within a key."""
        columns = self._columns
        wanted = key_hash(key_hi, key_lo)
        if columns.n - self._indexed > _TAIL_ROWS_MAX or len(wanted) > _TAIL_KEYS_MAX:
            self._index_tail()
        owners: list[IndexArray] = []
        rows: list[IndexArray] = []
        for run_hash, run_row in self._runs:
            first = np.searchsorted(run_hash, wanted, "left")
            last = np.searchsorted(run_hash, wanted, "right")
            if not np.array_equal(first, last):
                owner, place = expand_ranges(first, last)
                owners.append(owner)
                rows.append(run_row[place])
        if columns.n > self._indexed:
            tail = self._tail_hashes()
            for number, value in enumerate(wanted):
                found = np.flatnonzero(tail == value)
                if len(found):
                    owners.append(np.full(len(found), number))
                    rows.append(found + self._indexed)
        if not rows:
            return Hits.none()
        owner, row = np.concatenate(owners), np.concatenate(rows)
        lsn = columns.lsn[row]
        keep = (lsn >= floor[owner]) & (lsn < ceiling[owner])
        keep &= (columns.key_lo[row] == key_lo[owner]) & (columns.key_hi[row] == key_hi[owner])
        if not keep.all():
            owner, row, lsn = owner[keep], row[keep], lsn[keep]
        # of one key there may be a million rows, which mostly are in order
        if len(key_hi) > 1 or (lsn[1:] < lsn[:-1]).any() or (row[1:] < row[:-1]).any():
            order = np.lexsort((row, lsn, owner))
            owner, row, lsn = owner[order], row[order], lsn[order]
        return Hits(owner, lsn, columns.kind[row], columns.position[row], columns.length[row])

    def scan(self, start: tuple[int, int], end: tuple[int, int], floor: Lsn, ceiling: Lsn) -> tuple[U64Array, U64Array]:
        """The distinct keys (unordered halves) with ``start <= key < end`` that have rows with ``floor <= lsn < ceiling``."""
        columns, n = self._columns, self._columns.n
        hi, lo = columns.key_hi[:n], columns.key_lo[:n]
        inside = keys_between(hi, lo, start, end) & (columns.lsn[:n] >= floor) & (columns.lsn[:n] < ceiling)
        return hi[inside], lo[inside]

    async def fetch(self, position: U64Array, length: U32Array) -> list[bytes]:
        """The bytes of rows that ``find`` named."""
        segments = self._segments
        return [
            segments[place >> 32][(at := place & 0xFFFF_FFFF) : at + size].tobytes()
            for place, size in zip(position.tolist(), length.tolist(), strict=True)
        ]

    def sorted_rows(self) -> Rows:
        """Return all rows in (key, lsn, ingest) order. Their bytes are in ``segments``."""
        c, n = self._columns, self._columns.n
        return Rows(c.key_hi[:n], c.key_lo[:n], c.lsn[:n], c.kind[:n], c.position[:n], c.length[:n]).sorted()

    @property
    def segments(self) -> list[U8Array]:
        """The buffers that hold the rows' bytes."""
        return self._segments

    def _tail_hashes(self) -> U64Array:
        tail = slice(self._indexed, self._columns.n)
        return key_hash(self._columns.key_hi[tail], self._columns.key_lo[tail])

    def _index_tail(self) -> None:
        columns = self._columns
        if columns.n == self._indexed:
            return
        tail = self._tail_hashes()
        order = np.argsort(tail, kind="stable")
        self._runs.append((tail[order], order + self._indexed))
        self._indexed = columns.n
        while len(self._runs) > 1 and len(self._runs[-2][0]) <= 2 * len(self._runs[-1][0]):
            (older_hash, older_row), (newer_hash, newer_row) = self._runs[-2:]
            merged_hash = np.concatenate((older_hash, newer_hash))
            order = np.argsort(merged_hash, kind="stable")  # two sorted runs: a merge
            self._runs[-2:] = [(merged_hash[order], np.concatenate((older_row, newer_row))[order])]
