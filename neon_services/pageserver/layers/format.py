"""The layer file: immutable, sorted, columnar, every byte under a checksum.

::

    header     128 B   magic, version, kind, ids, key range, LSN range, CRC32C
    data       blocks of concatenated value bytes, each stored raw or as one zstd frame
    index      blocks of up to 4096 rows: the columns key_hi u64, key_lo u64, lsn u64, block u32, offset u32, length u32,
               kind u8, one after the other, as one zstd frame; rows are in (key, lsn, ingest) order over the whole file
    directory  one zstd frame: per data block stored and raw length and CRC32C (u32 each), per index block the same and
               its row count, then first key and last key of each index block (u64 halves)
    footer     64 B    magic, counts, place and CRC32C of the directory, length of the file, CRC32C

All integers are little-endian. Checksums are over the stored bytes and start from the block's number, so a block that is read
from the wrong place fails too. A value is (block, offset, length); rows may share one. Data blocks follow the order of the
first row that uses them, except where a merge has copied them, so the history of one key lies together. Readers depend on no
block size.

Invariant: the file appears under its name only when whole and synced.
"""

import contextlib
import shutil
import struct
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import zstandard
from crc32c import crc32c

from neon_services.ground.disk import REAL_DISK, Disk, write_behind
from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.block_packing import StoredBlocks, pack_blocks
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.values import IndexArray, U8Array, U32Array, U64Array, in_key_order, split_key

FORMAT_VERSION = 1
INDEX_BLOCK_ROWS = 4096
#: A read that misses the cache decompresses one in each layer: 20 µs, where the most rows take 110. Fewer compress worse.
_WRITTEN_BLOCK_ROWS = 512
DELTA_BLOCK_BYTES = 8 * 1024  # a random read decompresses one in each layer; 32 KiB would compress 5 to 25 % better
IMAGE_BLOCK_BYTES = 8 * 1024  # a page of its own: a random page read decompresses nothing else
_SLRU_FIELD1, _SLRU_BLOCK_FACTOR = 1, 8  # SLRUs are read whole, and larger blocks decompress twice as fast
_BLOCKS_AT_A_TIME = 256  # malloc reuses buffers of this size; larger ones cost a page fault for every 4 KiB
_TEMP_SUFFIX = ".___temp"

HEADER_MAGIC = b"NEONLYR1"
FOOTER_MAGIC = b"1RYLNOEN"
_HEADER = struct.Struct("<8sHBxBB2x16s16sQQQQQQ28x")
_FOOTER = struct.Struct("<8sQQIIIIIQ8x")
HEADER_SIZE = _HEADER.size + 4
FOOTER_SIZE = _FOOTER.size + 4
assert (HEADER_SIZE, FOOTER_SIZE) == (128, 64)

#: Columns of an index block, in order.
COLUMNS: tuple[tuple[str, type[Any]], ...] = (
    ("key_hi", np.uint64),
    ("key_lo", np.uint64),
    ("lsn", np.uint64),
    ("block", np.uint32),
    ("offset", np.uint32),
    ("length", np.uint32),
    ("kind", np.uint8),
)
ROW_BYTES = sum(np.dtype(kind).itemsize for _, kind in COLUMNS)


def pack_header(name: LayerName, owner: LayerOwner) -> bytes:
    """The header with its checksum."""
    packed = _HEADER.pack(
        HEADER_MAGIC,
        FORMAT_VERSION,
        2 if name.is_image else 1,
        owner.shard.number,
        owner.shard.count,
        owner.shard.tenant_id.raw,
        owner.timeline_id.raw,
        *split_key(name.key_start),
        *split_key(name.key_end),
        name.lsn_start,
        name.lsn_end,
    )
    return packed + crc32c(packed).to_bytes(4, "little")


def check_header(data: bytes, name: LayerName, timeline_id: TimelineId, where: str) -> None:
    """Raise CorruptionError unless these bytes are the header of the layer that the file's name claims."""
    if len(data) != HEADER_SIZE or crc32c(data[:-4]) != int.from_bytes(data[-4:], "little"):
        raise corrupt(where, "the header fails its checksum")
    magic, version, kind, _, _, _, timeline, k1, k2, k3, k4, lsn_start, lsn_end = _HEADER.unpack(data[:-4])
    if magic != HEADER_MAGIC or version != FORMAT_VERSION:
        raise corrupt(where, f"not a layer file of format version {FORMAT_VERSION}")
    inside = LayerName(k1 << 64 | k2, k3 << 64 | k4, Lsn(lsn_start), Lsn(lsn_end), kind == 2)
    if inside != name or timeline != timeline_id.raw:
        raise corrupt(where, f"the header is that of layer {inside} of timeline {timeline.hex()}")


class Footer:
    """The fixed end of the file."""

    __slots__ = ("data_blocks", "directory_crc", "directory_offset", "directory_stored", "file_size", "index_blocks", "rows")

    def __init__(self, data: bytes, actual_size: int, where: str) -> None:
        if len(data) != FOOTER_SIZE or crc32c(data[:-4]) != int.from_bytes(data[-4:], "little"):
            raise corrupt(where, "the footer fails its checksum (is the file truncated?)")
        (magic, self.rows, self.directory_offset, self.directory_stored, self.directory_crc, self.data_blocks,
         self.index_blocks, _, self.file_size) = _FOOTER.unpack(data[:-4])  # fmt: skip
        if magic != FOOTER_MAGIC or self.file_size != actual_size:
            raise corrupt(where, f"the footer says {self.file_size} bytes, the file has {actual_size}")


class Directory:
    """The positions of a layer file's blocks, as arrays, and the key fences of its index blocks."""

    def __init__(self, raw: bytes, footer: Footer, where: str) -> None:
        n, m = footer.data_blocks, footer.index_blocks
        if len(raw) != 12 * n + 16 * m + 32 * m:
            raise corrupt(where, "the directory has the wrong size")
        table = np.frombuffer(raw, np.uint32, 3 * n + 4 * m)
        self.data_stored, self.data_raw, self.data_crc = table[: 3 * n].reshape(3, n)
        self.index_stored, self.index_raw, self.index_crc, self.index_rows = table[3 * n :].reshape(4, m)
        self.data_offset = _starts(self.data_stored, HEADER_SIZE)
        self.index_offset = _starts(self.index_stored, HEADER_SIZE + int(self.data_stored.sum(dtype=np.uint64)))
        fences = np.frombuffer(raw, np.uint64, 4 * m, offset=table.nbytes).reshape(4, m)
        self.first_keys, self.last_keys = in_key_order(*fences[:2]), in_key_order(*fences[2:])  # to search for many keys
        self._fences = fences

    @cached_property
    def first_key(self) -> list[int]:
        """Return the first key of each index block as an integer. Reads in C do not need this."""
        return [hi << 64 | lo for hi, lo in self._fences[:2].T.tolist()]

    @cached_property
    def last_key(self) -> list[int]:
        return [hi << 64 | lo for hi, lo in self._fences[2:].T.tolist()]

    @classmethod
    def unpack(cls, stored: bytes, footer: Footer, where: str) -> "Directory":
        """Parse the directory from its bytes in the file. Raises CorruptionError."""
        if len(stored) != footer.directory_stored or crc32c(stored) != footer.directory_crc:
            raise corrupt(where, "the directory fails its checksum")
        return cls(zstandard.ZstdDecompressor().decompress(stored), footer, where)


def _starts(lengths: U32Array, base: int) -> U64Array:
    starts = np.full(len(lengths), base, np.uint64)
    starts[1:] += np.cumsum(lengths[:-1], dtype=np.uint64)
    return starts


def unfinished_path(path: Path) -> Path:
    """Return the temporary path that a layer file has until it is complete."""
    return path.with_name(path.name + _TEMP_SUFFIX)


class DamagedLayer(CorruptionError):
    """A layer file is damaged; ``what`` is the damage alone."""

    def __init__(self, where: str, what: str) -> None:
        super().__init__(where, what)  # as they are: processes that rewrite layers pickle it
        self.where = where
        self.what = what

    def __str__(self) -> str:
        return f"layer file {self.where}: {self.what}. Without a good copy on disk or in the bucket, take one from a backup"


def corrupt(where: str, what: str) -> DamagedLayer:
    """The error for a damaged layer file, with the repair."""
    return DamagedLayer(where, what)


class LayerWriter:
    """Writes one layer file. Rows come in final order, in as many calls of ``add`` as the caller likes; blocking."""

    def __init__(
        self, directory: Path, name: LayerName, owner: LayerOwner, *, sync: bool = True, disk: Disk = REAL_DISK
    ) -> None:
        self.name = name
        self.path = directory / name.local(owner.generation)
        self._temp = unfinished_path(self.path)
        self._sync = sync
        self._disk = disk
        disk.mkdir(directory)  # somebody may have emptied the disk, and what was on it is in the bucket
        self._file = disk.create(self._temp)
        self._compressor = zstandard.ZstdCompressor(level=1)
        self._target = IMAGE_BLOCK_BYTES if name.is_image else DELTA_BLOCK_BYTES
        self._block_rows = min(INDEX_BLOCK_ROWS, _WRITTEN_BLOCK_ROWS)
        self._blocks = [np.empty((0, 3), np.uint32)]  # stored, raw, crc
        self._block_count = 0
        self._index_blocks = disk.spool(directory)  # they come after the data; compressed, a row has some 10 bytes
        self._index: list[tuple[int, int, int, int]] = []  # stored, raw, crc, rows
        self._fences: list[tuple[int, int, int, int]] = []  # first key and last key, in halves
        self._columns: dict[str, list[Any]] = {column: [] for column, _ in COLUMNS}  # of the rows not in an index block
        self._waiting = 0
        self.rows = 0
        self._file.write(pack_header(name, owner))

    def add(
        self,
        key_hi: U64Array,
        key_lo: U64Array,
        lsn: U64Array,
        kind: U8Array,
        value: IndexArray,
        data: bytes | memoryview,
        lengths: U32Array,
    ) -> None:
        """Add rows. ``data`` holds values of these lengths one after another; ``value[i]`` is the number of row i's value."""
        edges = np.concatenate(([0], np.cumsum(lengths, dtype=np.int64)))
        self.add_from(key_hi, key_lo, lsn, kind, value, lambda x: memoryview(data)[edges[x.start] : edges[x.stop]], lengths)

    def add_from(
        self,
        key_hi: U64Array,
        key_lo: U64Array,
        lsn: U64Array,
        kind: U8Array,
        value: IndexArray,
        read: Callable[[slice], memoryview],
        lengths: U32Array,
    ) -> None:
        """Add rows like ``add``, but get their values from ``read``, one range at a time."""
        ends = np.cumsum(lengths, dtype=np.int64)
        starts = ends - lengths
        weights = np.array(lengths, np.int64)
        weights[value[np.asarray(key_hi) >> np.uint64(56) == _SLRU_FIELD1]] //= _SLRU_BLOCK_FACTOR
        begins_block = np.diff((np.cumsum(weights) - weights) // self._target, prepend=-1) != 0
        is_page = weights == IMAGE_BLOCK_BYTES  # alone in its block, it goes into later image layers without being unpacked
        begins_block[np.searchsorted(starts, starts[is_page])] = True
        first, number = np.flatnonzero(begins_block), np.cumsum(begins_block) - 1
        places = number + self._block_count, starts - starts[first].take(number), lengths
        self._add_rows(key_hi, key_lo, lsn, kind, *(np.take(column, value) for column in places))
        sizes, edges = np.diff(starts[first], append=ends[-1:]), np.append(first, len(lengths))
        for begin in range(0, len(first), _BLOCKS_AT_A_TIME):
            end = min(begin + _BLOCKS_AT_A_TIME, len(first))
            self._add_blocks(pack_blocks(read(slice(edges[begin], edges[end])), sizes[begin:end], 0, not self.name.is_image))

    def add_stored(
        self,
        key_hi: U64Array,
        key_lo: U64Array,
        lsn: U64Array,
        kind: U8Array,
        places: tuple[np.ndarray, np.ndarray, np.ndarray],
        blocks: StoredBlocks,
    ) -> None:
        """Add rows whose values are in these blocks. ``places`` are the number of the block there, offset and length."""
        block, offset, length = places
        self._add_rows(key_hi, key_lo, lsn, kind, block + self._block_count, offset, length)
        self._add_blocks(blocks)

    def _add_blocks(self, blocks: StoredBlocks) -> None:
        first, self._block_count = self._block_count, self._block_count + len(blocks.stored)
        self._blocks.append(blocks.directory(np.arange(first, self._block_count)))
        self._file.write(blocks.content.data)
        if self._sync:
            size = self._file.tell()
            write_behind(self._disk, self._file.fileno(), size - len(blocks.content), size)

    def _add_rows(self, key_hi: U64Array, key_lo: U64Array, lsn: U64Array, kind: U8Array, *places: np.ndarray) -> None:
        for (column, dtype), values in zip(COLUMNS, (key_hi, key_lo, lsn, *places, kind), strict=True):
            self._columns[column].append(np.asarray(values).astype(dtype, copy=False))
        self.rows += len(lsn)
        self._waiting += len(lsn)
        if self._waiting >= INDEX_BLOCK_ROWS:
            self._write_index_blocks(self._waiting // self._block_rows * self._block_rows)

    def _write_index_blocks(self, rows: int) -> None:
        """Put so many of the waiting rows into blocks of their own."""
        columns = {c: np.concatenate(self._columns[c]).astype(t, copy=False) for c, t in COLUMNS}
        for begin in range(0, rows, self._block_rows):
            end = min(begin + self._block_rows, rows)
            raw = b"".join(columns[c][begin:end].data for c, _ in COLUMNS)
            stored = self._compressor.compress(raw)
            self._index.append((len(stored), len(raw), crc32c(stored, len(self._index)), end - begin))
            hi, lo = columns["key_hi"], columns["key_lo"]
            self._fences.append((int(hi[begin]), int(lo[begin]), int(hi[end - 1]), int(lo[end - 1])))
            self._index_blocks.write(stored)
        self._columns = {c: [values[rows:].copy()] for c, values in columns.items()}
        self._waiting -= rows

    def finish(self) -> int:
        """Write index, directory and footer; sync; rename. Returns the size of the file."""
        if self._waiting:
            self._write_index_blocks(self._waiting)
        with self._index_blocks:
            self._index_blocks.seek(0)
            shutil.copyfileobj(self._index_blocks, self._file)
        raw = np.concatenate(self._blocks).T.tobytes() + np.array(self._index, np.uint32).T.tobytes()
        raw += np.array(self._fences, np.uint64).T.tobytes()
        offset = self._file.tell()
        directory = self._compressor.compress(raw)
        self._file.write(directory)
        size = self._file.tell() + FOOTER_SIZE
        footer = _FOOTER.pack(
            FOOTER_MAGIC, self.rows, offset, len(directory), crc32c(directory), self._block_count, len(self._index), 0, size
        )
        self._file.write(footer + crc32c(footer).to_bytes(4, "little"))
        self._file.flush()
        if self._sync:
            self._disk.fsync(self._file.fileno())
        self._file.close()
        self._disk.rename(self._temp, self.path)
        if self._sync:
            self._disk.sync_directory(self.path.parent)
        return size

    def abandon(self) -> None:
        """Drop the unfinished file."""
        for file in (self._index_blocks, self._file):
            with contextlib.suppress(OSError):  # closing writes what is buffered; on a full disk that fails again
                file.close()
        self._disk.unlink(self._temp)
