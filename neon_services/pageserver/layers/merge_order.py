"""The rows of several delta layers in one order, a part at a time, however many rows one key has.

Of each layer some index blocks are in memory. What comes next in the order is sure up to the end of the one that ends first:
from there on that layer may have rows that have not been read. So all rows up to there are given, and its next blocks are read.
"""

from collections.abc import Iterator, Sequence

import numpy as np

from neon_services.pageserver.layers.format import LayerWriter
from neon_services.pageserver.layers.reader import LayerFile
from neon_services.pageserver.layers.rows import Rows, values_of
from neon_services.pageserver.layers.values import U8Array

_INDEX_ROWS = 1 << 19  #: the rows that are in memory at a time for all layers together, but at least one block of each
_COPIED_BYTES_MIN = 256 << 10
_FILLED = 0.9  #: the rest of a copied block is values of other rows
_BLOCK_SHIFT = np.uint64(32)
_OFFSET_MASK = np.uint64(0xFFFF_FFFF)


def _blocks_of(rows: Rows) -> tuple[np.ndarray, np.ndarray]:
    """The data blocks that these rows need, ascending, and for every row the place of its block among them."""
    block = rows.position >> _BLOCK_SHIFT
    is_first = np.ones(len(block), bool)  # of neighbours in one block
    is_first[1:] = block[1:] != block[:-1]
    first = np.flatnonzero(is_first)
    needed, place = np.unique(block[first], return_inverse=True)
    return needed, np.repeat(place, np.diff(first, append=len(block)))


class MergedLayers:
    """Layers whose LSN ranges do not overlap, oldest first. Their data blocks are numbered through."""

    def __init__(self, files: Sequence[LayerFile]) -> None:
        self._files = files
        self._data_sizes = np.concatenate([np.empty(0, np.uint32), *(file.data_sizes for file in files)])
        self._first_block = np.cumsum([0, *(len(file.data_sizes) for file in files)])
        self._file_of_block = np.repeat(np.arange(len(files), dtype=np.int32), np.diff(self._first_block))
        block_rows = max((int(file.directory.index_rows.max(initial=1)) for file in files), default=1)
        self._blocks_at_a_time = max(1, _INDEX_ROWS // block_rows // max(1, len(files)))

    def rows(self, start: int, end: int) -> Iterator[Rows]:
        """The rows of the keys in ``[start, end)`` by key and LSN, some at a time."""
        readers = [_Reader(self, number, start, end) for number in range(len(self._files))]
        while True:
            for reader in readers:
                reader.fill()
            # the order of rows of one key is that of the layers
            unfinished = [(reader.rows.last_key, number) for number, reader in enumerate(readers) if reader.left]
            if not unfinished:
                break
            key, last = min(unfinished)
            yield Rows.concatenate([r.take(key, inclusive=number <= last) for number, r in enumerate(readers)]).sorted()
        rest = Rows.concatenate([Rows.none(), *(reader.rows for reader in readers)])
        if len(rest):
            yield rest.sorted()

    def read(self, file: int, numbers: range) -> Rows:
        """The rows of some index blocks of one layer."""
        rows = self._files[file].read_rows(numbers)
        rows.position += np.uint64(int(self._first_block[file]) << 32)
        return rows

    def next_blocks(self, blocks: range) -> tuple[range, range]:
        """The index blocks to read at once, and the others."""
        return blocks[: self._blocks_at_a_time], blocks[self._blocks_at_a_time :]

    def index_blocks(self, file: int, start: int, end: int) -> range:
        """Return the index blocks in which one layer has keys in ``[start, end)``."""
        return self._files[file].index_blocks(start, end)

    def with_values(self, rows: Rows, limit_bytes: int) -> Iterator[tuple[Rows, list[U8Array]]]:
        """Yield the rows in parts, each with the buffers that hold its values.

        A part's buffers have about ``limit_bytes`` at most.
        """
        needed, number = _blocks_of(rows)
        if len(rows) > 1 and int(self._data_sizes[needed].sum(dtype=np.uint64)) > limit_bytes:
            half = len(rows) // 2
            yield from self.with_values(rows.take(slice(0, half)), limit_bytes)
            yield from self.with_values(rows.take(slice(half, None)), limit_bytes)
            return
        starts = np.concatenate(([0], np.cumsum(self._data_sizes[needed], dtype=np.int64)))
        buffer = np.empty(starts[-1], np.uint8)
        for file, part, numbers in self._by_file(needed):
            file.unpack_data(numbers, buffer[starts[part.start] : starts[part.stop]])
        position = starts[number].astype(np.uint64) + (rows.position & _OFFSET_MASK)
        yield Rows(rows.key_hi, rows.key_lo, rows.lsn, rows.kind, position, rows.length), [buffer]

    def _by_file(self, blocks: np.ndarray) -> Iterator[tuple[LayerFile, slice, np.ndarray]]:
        """Yield each file that has some of these ascending blocks, with their slice of ``blocks`` and their numbers in that
        file.
        """
        blocks = blocks.astype(np.int64)
        edges = np.searchsorted(blocks, self._first_block).tolist()
        for file, first, last, base in zip(self._files, edges[:-1], edges[1:], self._first_block[:-1], strict=True):
            if first < last:
                yield file, slice(first, last), blocks[first:last] - base

    def runs_to_copy(self, rows: Rows) -> list[tuple[Rows, bool]]:
        """Split the rows into parts, and return each part with whether ``copy`` may take it.

        ``copy`` may take a long run of rows from one layer that fill their blocks, as a bulk load leaves them. Compressing them
        again would give much the same blocks.
        """
        file = self._file_of_block.take((rows.position >> _BLOCK_SHIFT).view(np.int64))
        edges = np.flatnonzero(np.diff(file, prepend=-1, append=-1))
        ends = np.concatenate(([0], np.cumsum(rows.length, dtype=np.int64)))
        parts, done = [], 0
        for run in np.flatnonzero(np.diff(ends[edges]) >= _COPIED_BYTES_MIN).tolist():
            first, last = edges[run : run + 2].tolist()
            some = rows.take(slice(first, last))
            distinct, _ = values_of(some)
            if some.length[distinct].sum() >= _FILLED * self._data_sizes[_blocks_of(some)[0]].sum():
                parts += [(rows.take(slice(done, first)), False), (rows.take(slice(first, last)), True)]
                done = last
        return [(part, whole) for part, whole in (*parts, (rows.take(slice(done, None)), False)) if len(part)]

    def copy(self, rows: Rows, writer: LayerWriter, limit_bytes: int) -> None:
        """Add rows of one layer to a new one, with their blocks as they are stored, about ``limit_bytes`` at a time."""
        needed, number = _blocks_of(rows)
        if len(rows) > 1 and int(self._data_sizes[needed].sum(dtype=np.uint64)) > limit_bytes:
            for half in (slice(0, len(rows) // 2), slice(len(rows) // 2, None)):
                self.copy(rows.take(half), writer, limit_bytes)
            return
        ((file, _, numbers),) = self._by_file(needed)
        places = (number, rows.position & _OFFSET_MASK, rows.length)
        writer.add_stored(rows.key_hi, rows.key_lo, rows.lsn, rows.kind, places, file.read_stored(numbers))


class _Reader:
    """The rows of one layer that have been read and not been given."""

    def __init__(self, layers: MergedLayers, number: int, start: int, end: int) -> None:
        self._layers, self._number = layers, number
        self._start, self._end = start, end
        self.left = layers.index_blocks(number, start, end)  #: index blocks that have not been read
        self.rows = Rows.none()

    def fill(self) -> None:
        """Read on if there is nothing left."""
        while self.left and not len(self.rows):
            blocks, self.left = self._layers.next_blocks(self.left)
            rows = self._layers.read(self._number, blocks)
            self.rows = rows.take(slice(rows.before(self._start), rows.before(self._end)))

    def take(self, key: int, *, inclusive: bool) -> Rows:
        """Give the rows up to this key."""
        count = self.rows.before(key, inclusive=inclusive)
        given, self.rows = self.rows.take(slice(0, count)), self.rows.take(slice(count, None))
        return given
