"""Reading a layer file: checked, block by block, without stalling the event loop.

A read is first tried with ``RWF_NOWAIT``: what is in the page cache is taken inline, which costs less than handing it to a
thread; only what would wait for the disk goes to one. Every block is checked against its checksum before use.

Invariants: nothing that failed a check is ever returned or cached. There may be more layer files than descriptors: those of the
files read last are kept in a cache that all share, and a read holds on to its own until it has ended.
"""

import asyncio
import contextlib
import itertools
import os
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor
from pathlib import Path

import numpy as np
import zstandard
from crc32c import crc32c

from neon_services.ground import linux
from neon_services.ground.disk import REAL_DISK, Disk
from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.block_packing import StoredBlocks
from neon_services.pageserver.layers.block_values import VALUE_DTYPE, copy_values
from neon_services.pageserver.layers.format import (
    COLUMNS,
    FOOTER_SIZE,
    HEADER_SIZE,
    ROW_BYTES,
    Directory,
    Footer,
    check_header,
    corrupt,
)
from neon_services.pageserver.layers.hits import Hits
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.rows import Rows
from neon_services.pageserver.layers.values import (
    IS_BASE,
    IndexArray,
    U8Array,
    U32Array,
    U64Array,
    expand_ranges,
    in_key_order,
    keys_between,
    without_repeats,
)

_DATA, _INDEX = 0, 1  # as BlockKind in layer_file.h
_STORED_INDEX = 2  # in the cache
_NEWEST_BLOCKS = 4  # of a key's index blocks are looked through before the others
_FEW_BLOCKS = 8  # more of an index are scanned in a thread, and push nothing out of the cache
_SCANNED_BLOCKS = 128  # at a time; then other reads get that thread
_READ_BYTES_MAX = 1 << 20  # neighbouring blocks are read together up to this
_file_numbers = itertools.count()

IndexBlock = dict[str, np.ndarray]


class OpenFile:
    """An open file, closed when nobody refers to it any more."""

    def __init__(self, path: Path, disk: Disk) -> None:
        self._disk = disk
        try:
            self.number = disk.open(path, os.O_RDONLY)
        except FileNotFoundError:
            self.number = -1
            raise corrupt(str(path), "is gone") from None

    def __del__(self) -> None:
        if self.number >= 0:
            self._disk.close(self.number)


class LayerFile:
    """A layer file whose directory is in memory."""

    far = False  #: whether a read takes so long that its answer is kept in any case

    def __init__(
        self, path: Path, name: LayerName, directory: Directory, rows: int, cache: LruCache, descriptors: LruCache, disk: Disk
    ) -> None:
        self.path = path
        self.name = name
        self.rows = rows
        self._directory = directory
        self._cache = cache
        self._descriptors = descriptors
        self._disk = disk
        self.number = next(_file_numbers)  #: which no other file has had in this process
        self._decompressor = zstandard.ZstdDecompressor()

    def __del__(self) -> None:
        self._descriptors.drop(self.number)  # a file that has been removed takes disk space as long as it is open

    @classmethod
    def open(
        cls,
        path: Path,
        name: LayerName,
        timeline_id: TimelineId,
        cache: LruCache,
        descriptors: LruCache,
        disk: Disk = REAL_DISK,
    ) -> "LayerFile":
        """Check header, footer and directory (blocking). Raises CorruptionError naming the file, or OSError."""
        file = OpenFile(path, disk)
        where, size = str(path), disk.size(file.number)
        if size < HEADER_SIZE + FOOTER_SIZE:
            raise corrupt(where, f"only {size} bytes long")
        check_header(disk.pread(file.number, HEADER_SIZE, 0), name, timeline_id, where)
        footer = Footer(disk.pread(file.number, FOOTER_SIZE, size - FOOTER_SIZE), size, where)
        directory = Directory.unpack(disk.pread(file.number, footer.directory_stored, footer.directory_offset), footer, where)
        return cls(path, name, directory, footer.rows, cache, descriptors, disk)

    @property
    def directory(self) -> Directory:
        return self._directory

    def opened(self) -> OpenFile:
        """A descriptor of the file. Raises CorruptionError when it is gone, or OSError."""
        kept: OpenFile | None = self._descriptors.get(self.number)
        return kept or OpenFile(self.path, self._disk)

    # -- lookups

    async def find(self, key_hi: U64Array, key_lo: U64Array, floor: U64Array, ceiling: U64Array, threads: Executor) -> Hits:
        """Rows of the keys with ``floor <= lsn < ceiling`` (per key), in file order within a key.

        Of a key that fills many index blocks, rows in front of its last base may be missing.
        """
        names = in_key_order(key_hi, key_lo)
        first, last = self._directory.last_keys.searchsorted(names), self._directory.first_keys.searchsorted(names, "right")
        long = last - first > _NEWEST_BLOCKS
        if long.any():  # most reads want the newest version, and an image of that is behind the records
            hits = await self._find(key_hi, key_lo, floor, ceiling, np.maximum(first, last - _NEWEST_BLOCKS), last, threads)
            if np.isin(np.flatnonzero(long), hits.owner[IS_BASE[hits.kind]]).all():
                return hits
        return await self._find(key_hi, key_lo, floor, ceiling, first, last, threads)

    async def _find(
        self,
        key_hi: U64Array,
        key_lo: U64Array,
        floor: U64Array,
        ceiling: U64Array,
        first: IndexArray,
        last: IndexArray,
        threads: Executor,
    ) -> Hits:
        """Find rows like ``find``, searching for each key only the index blocks ``[first, last)``."""
        key, number = expand_ranges(first, last)  # which keys may be in which index blocks
        if not len(key):
            return Hits.none()
        order = np.argsort(number, kind="stable")
        numbers, begin = np.unique(number[order], return_index=True)
        parts: list[tuple[IndexArray, IndexArray, IndexBlock]] = []
        blocks = await self._index_blocks(numbers.tolist(), threads)
        for keys, block in zip(np.split(key[order], begin[1:]), blocks, strict=True):
            owner, row = _lookup(block, key_hi[keys], key_lo[keys])
            owner = keys[owner]
            lsn = block["lsn"][row]
            keep = (lsn >= floor[owner]) & (lsn < ceiling[owner])
            parts.append((owner[keep], row[keep], block))
        owner = np.concatenate([p[0] for p in parts])
        order = np.argsort(owner, kind="stable")  # blocks were visited in file order, which stays the order within a key

        def column(name: str) -> np.ndarray:
            return np.concatenate([block[name][row] for _, row, block in parts])[order]

        position = column("block").astype(np.uint64) << np.uint64(32) | column("offset")
        return Hits(owner[order], column("lsn"), column("kind"), position, column("length"))

    async def keys(
        self, start: tuple[int, int], end: tuple[int, int], floor: Lsn, ceiling: Lsn, threads: Executor
    ) -> tuple[U64Array, U64Array]:
        """Keys with ``start <= key < end`` that have rows with ``floor <= lsn < ceiling``; some may repeat."""
        first = bisect_left(self._directory.last_key, start[0] << 64 | start[1])
        last = bisect_left(self._directory.first_key, end[0] << 64 | end[1])
        his, los = [np.empty(0, np.uint64)], [np.empty(0, np.uint64)]
        for some in range(first, last, _SCANNED_BLOCKS):
            numbers = list(range(some, min(some + _SCANNED_BLOCKS, last)))
            if last - first <= _FEW_BLOCKS:
                hi, lo = self._keys_of(await self._index_blocks(numbers, threads), floor, ceiling)
            else:
                stored = await self.stored_blocks(_INDEX, numbers, threads) if self.far else None
                hi, lo = await asyncio.get_running_loop().run_in_executor(threads, self._scan, numbers, stored, floor, ceiling)
            his.append(hi)
            los.append(lo)
        hi, lo = np.concatenate(his), np.concatenate(los)
        inside = keys_between(hi, lo, start, end)
        return hi[inside], lo[inside]

    def _scan(
        self, numbers: list[int], stored: Sequence[bytes | memoryview] | None, floor: Lsn, ceiling: Lsn
    ) -> tuple[U64Array, U64Array]:
        """The keys of these index blocks, which are read unless they are given. Blocking."""
        blocks = self._stored_now(_INDEX, numbers) if stored is None else stored
        raw = self._unpack(_INDEX, numbers, blocks, zstandard.ZstdDecompressor())  # ours is the event loop's
        return self._keys_of([self._columns(*one) for one in zip(numbers, raw, strict=True)], floor, ceiling)

    def _keys_of(self, blocks: list[IndexBlock], floor: Lsn, ceiling: Lsn) -> tuple[U64Array, U64Array]:
        hi, lo, lsn = (np.concatenate([block[column] for block in blocks]) for column in ("key_hi", "key_lo", "lsn"))
        if floor > self.name.lsn_start or ceiling < self.name.lsn_end:
            inside = (lsn >= floor) & (lsn < ceiling)
            hi, lo = hi[inside], lo[inside]
        return without_repeats(hi, lo)

    async def fetch(self, position: U64Array, length: np.ndarray, threads: Executor) -> list[bytes]:
        """The bytes of rows that ``find`` named."""
        block = (position >> np.uint64(32)).astype(np.int64)
        numbers = np.unique(block).tolist()
        blocks = dict(zip(numbers, await self._data_blocks(numbers, threads), strict=True))
        offsets = (position & np.uint64(0xFFFF_FFFF)).tolist()
        return [
            blocks[number][offset : offset + size]
            for number, offset, size in zip(block.tolist(), offsets, length.tolist(), strict=True)
        ]

    async def verify(self, threads: Executor) -> None:
        """Read every block. Raises CorruptionError naming the first bad one."""
        for number in range(len(self._directory.index_offset)):
            await self._load(_INDEX, [number], threads)
        for number in range(len(self._directory.data_offset)):
            await self._load(_DATA, [number], threads)

    # -- blocking reads, for processes that rewrite layers

    @property
    def data_sizes(self) -> U32Array:
        """The length of each data block, uncompressed."""
        return self._directory.data_raw

    def index_blocks(self, start: int, end: int) -> range:
        """The numbers of the index blocks that may have keys in ``[start, end)``."""
        return range(bisect_left(self._directory.last_key, start), bisect_left(self._directory.first_key, end))

    def read_rows(self, numbers: range) -> Rows:
        """Return all rows of these index blocks.

        A position has the data block's number in its high half, and the offset in its low half.
        """
        blocks = [self._columns(*one) for one in zip(numbers, self._load_now(_INDEX, list(numbers)), strict=True)]
        if not blocks:
            return Rows.none()
        rows = {column: np.concatenate([block[column] for block in blocks]) for column in blocks[0]}
        position = rows["block"].astype(np.uint64) << np.uint64(32) | rows["offset"]
        return Rows(rows["key_hi"], rows["key_lo"], rows["lsn"], rows["kind"], position, rows["length"])

    def read_stored(self, numbers: np.ndarray) -> StoredBlocks:
        """Data blocks as they are stored, checked; ``numbers`` ascend."""
        file, (_, stored, raw, crc) = OpenFile(self.path, self._disk), self._places(_DATA)
        content = b"".join(self._disk.pread(file.number, size, start) for _, start, size in self._runs(_DATA, numbers.tolist()))
        blocks = StoredBlocks(np.frombuffer(content, np.uint8), stored[numbers], raw[numbers])
        if len(content) != blocks.stored.sum(dtype=np.uint64):
            raise corrupt(str(self.path), "ends inside a block")
        for number in numbers[blocks.directory(numbers)[:, 2] != crc[numbers]]:
            raise corrupt(str(self.path), f"data block {number} fails its checksum")
        return blocks

    def unpack_data(self, numbers: np.ndarray, out: U8Array) -> None:
        """Write the contents of data blocks to ``out``, one after another; ``numbers`` ascend."""
        blocks, values = self.read_stored(numbers), np.zeros(len(numbers), VALUE_DTYPE)
        assert blocks.raw.sum(dtype=np.uint64) == len(out)
        for field, base, sizes in (("block", blocks.content, blocks.stored), ("out", out, blocks.raw)):
            values[field] = np.cumsum(sizes, dtype=np.uint64) - sizes + np.uint64(base.ctypes.data)
        values["stored"], values["raw"], values["length"] = blocks.stored, blocks.raw, blocks.raw
        values["number"], values["crc"] = numbers, self._directory.data_crc[numbers]
        if (damaged := copy_values(values)) is not None:
            raise corrupt(str(self.path), f"data block {damaged} cannot be decompressed")

    def _load_now(self, kind: int, numbers: list[int]) -> list[bytes]:
        return self._unpack(kind, numbers, self._stored_now(kind, numbers))

    def _stored_now(self, kind: int, numbers: list[int]) -> list[memoryview]:
        answer: list[memoryview] = []
        file = OpenFile(self.path, self._disk)
        for group, start, size in self._runs(kind, numbers):
            answer += self._checked(kind, group, start, self._disk.pread(file.number, size, start))
        return answer

    # -- blocks

    async def _index_blocks(self, numbers: list[int], threads: Executor) -> list[IndexBlock]:
        found: dict[int, IndexBlock] = {}
        for number in numbers:
            cached = self._cache.get((self.number, _INDEX, number))
            if cached is not None:
                found[number] = cached
        missing = [number for number in numbers if number not in found]
        for number, raw in zip(missing, await self._load(_INDEX, missing, threads), strict=True):
            block = found[number] = self._columns(number, raw)
            self._cache.put((self.number, _INDEX, number), block, len(raw))
        return [found[number] for number in numbers]

    def _columns(self, number: int, raw: bytes) -> IndexBlock:
        rows = int(self._directory.index_rows[number])
        if len(raw) != rows * ROW_BYTES:
            raise corrupt(str(self.path), f"index block {number} has the wrong size")
        block: IndexBlock = {}
        at = 0
        for column, kind in COLUMNS:
            block[column] = np.frombuffer(raw, kind, rows, at)
            at += block[column].nbytes
        return block

    async def _data_blocks(self, numbers: list[int], threads: Executor) -> list[bytes]:
        found: dict[int, bytes] = {}
        for number in numbers:
            cached = self._cache.get((self.number, _DATA, number))
            if cached is not None:
                found[number] = cached
        missing = [number for number in numbers if number not in found]
        keep = self.far or not self.name.is_image  # a page of an image is the caller's to cache; a delta block serves many keys
        for number, raw in zip(missing, await self._load(_DATA, missing, threads), strict=True):
            found[number] = raw
            if keep:
                self._cache.put((self.number, _DATA, number), raw, len(raw))
        return [found[number] for number in numbers]

    async def _load(self, kind: int, numbers: list[int], threads: Executor) -> list[bytes]:
        """Read, check and decompress blocks; ``numbers`` ascend."""
        return self._unpack(kind, numbers, await self.stored_blocks(kind, numbers, threads))

    async def stored_blocks(self, kind: int, numbers: list[int], threads: Executor) -> list[bytes | memoryview]:
        """Blocks as they are stored, checked; ``numbers`` ascend."""
        keep = self.far and kind == _INDEX  # a scan of keys and the read of their values need the same ones
        found = {number: self._cache.get((self.number, _STORED_INDEX, number)) if keep else None for number in numbers}
        runs = list(self._runs(kind, [number for number in numbers if found[number] is None]))
        contents = await self._read_all([(start, size) for _, start, size in runs], threads)
        for (group, start, _), content in zip(runs, contents, strict=True):
            for number, block in zip(group, self._checked(kind, group, start, content), strict=True):
                found[number] = block
                if keep:
                    self._cache.put((self.number, _STORED_INDEX, number), bytes(block), len(block))
        return [block for block in found.values() if block is not None]

    def _keep_index(self, numbers: list[int], start: int, content: bytes) -> None:
        """Cache these index blocks of what was read from ``start`` on. A corrupt one is left to the read that needs it."""
        for number in numbers:
            with contextlib.suppress(CorruptionError):
                (block,) = self._checked(_INDEX, [number], start, content)
                self._cache.put((self.number, _STORED_INDEX, number), bytes(block), len(block))

    async def _read_all(self, places: list[tuple[int, int]], threads: Executor) -> list[bytes | bytearray]:
        """The bytes at these places, each a start and a length."""
        return [await self._read(start, size, threads) for start, size in places]

    def _places(self, kind: int) -> tuple[U64Array, U32Array, U32Array, U32Array]:
        """Offset, stored length, raw length and checksum of the blocks."""
        directory = self._directory
        if kind == _DATA:
            return directory.data_offset, directory.data_stored, directory.data_raw, directory.data_crc
        return directory.index_offset, directory.index_stored, directory.index_raw, directory.index_crc

    def _runs(self, kind: int, numbers: list[int]) -> Iterator[tuple[list[int], int, int]]:
        """Neighbouring blocks that are read together: their numbers, where they start, and how long they are."""
        offset, stored, _, _ = self._places(kind)
        for begin, end in _adjacent(numbers, stored):
            group = numbers[begin:end]
            start = int(offset[group[0]])
            yield group, start, int(offset[group[-1]]) + int(stored[group[-1]]) - start

    def _checked(self, kind: int, group: list[int], start: int, content: bytes | bytearray) -> list[memoryview]:
        """Cut what has been read from ``start`` on into these blocks, and check them."""
        offset, stored, _, crc = (column[group].tolist() for column in self._places(kind))
        data = memoryview(content)
        blocks = [data[at - start : at - start + size] for at, size in zip(offset, stored, strict=True)]
        for number, block, at, expected in zip(group, blocks, offset, crc, strict=True):
            if crc32c(block, number) != expected:
                what = "data" if kind == _DATA else "index"
                raise corrupt(str(self.path), f"{what} block {number} at byte {at} fails its checksum")
        return blocks

    def _unpack(
        self,
        kind: int,
        numbers: list[int],
        blocks: Sequence[bytes | memoryview],
        decompressor: zstandard.ZstdDecompressor | None = None,
    ) -> list[bytes]:
        """Decompress blocks that have been checked."""
        decompressor = decompressor or self._decompressor
        return [
            bytes(block) if kind == _DATA and len(block) == raw else decompressor.decompress(block, max_output_size=raw)
            for block, raw in zip(blocks, self._places(kind)[2][numbers].tolist(), strict=True)
        ]

    def _read_now(self, start: int, size: int) -> bytearray | None:
        """Return the bytes if they are in the OS page cache, else None."""
        buffer = bytearray(size)
        kept: OpenFile | None = self._descriptors.get(self.number)
        try:
            if kept is not None and self._disk.preadv(kept.number, [buffer], start, linux.RWF_NOWAIT) == size:
                return buffer
        except OSError:
            pass  # not in the page cache, or the file system cannot tell: a thread may wait for it
        return None

    async def _read(self, start: int, size: int, threads: Executor) -> bytearray:
        cached = self._read_now(start, size)
        if cached is not None:
            return cached
        buffer = bytearray(size)
        kept: OpenFile | None = self._descriptors.get(self.number)

        def read() -> OpenFile:
            file = kept or OpenFile(self.path, self._disk)
            view, done = memoryview(buffer), 0
            while done < size:
                count = self._disk.preadv(file.number, [view[done:]], start + done)
                if count == 0:
                    raise corrupt(str(self.path), f"ends at byte {start + done}, inside a block")
                done += count
            return file

        self._descriptors.put(self.number, await asyncio.get_running_loop().run_in_executor(threads, read))
        return buffer


def _adjacent(numbers: list[int], stored: np.ndarray) -> list[tuple[int, int]]:
    """Split into runs of consecutive blocks of bounded size."""
    runs: list[tuple[int, int]] = []
    begin, size = 0, 0
    for place, (number, length) in enumerate(zip(numbers, stored[numbers].tolist(), strict=True)):
        if place > begin and (number != numbers[place - 1] + 1 or size > _READ_BYTES_MAX):
            runs.append((begin, place))
            begin, size = place, 0
        size += length
    if numbers:
        runs.append((begin, len(numbers)))
    return runs


def _lookup(block: IndexBlock, key_hi: U64Array, key_lo: U64Array) -> tuple[IndexArray, IndexArray]:
    """(number of the key, row) of all rows of the keys in one index block, in row order within a key."""
    hi, lo = block["key_hi"], block["key_lo"]
    first = np.zeros(len(key_hi), np.int64)
    last = np.zeros(len(key_hi), np.int64)
    for value in np.unique(key_hi):  # hardly ever more than one: it changes with tablespace, database and 2^24 relations
        begin, end = np.searchsorted(hi, value, "left"), np.searchsorted(hi, value, "right")
        same = key_hi == value
        part = lo[begin:end]
        first[same] = begin + np.searchsorted(part, key_lo[same], "left")
        last[same] = begin + np.searchsorted(part, key_lo[same], "right")
    return expand_ranges(first, last)
