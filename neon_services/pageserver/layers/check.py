"""Checks a whole layer file, on local disk or in the bucket, and says what is lost with each damage.

Unlike a read it does not stop at the first bad block, and it needs no local copy: the bytes come
in pieces from wherever they are.

Invariant: when nothing is reported, every byte of the file is as it was written, and it is the file that its name claims.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import numpy as np
import zstandard
from crc32c import crc32c

from neon_services.ground.disk import Disk
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.format import (
    COLUMNS,
    FOOTER_SIZE,
    HEADER_SIZE,
    ROW_BYTES,
    DamagedLayer,
    Directory,
    Footer,
    check_header,
    corrupt,
)
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.values import U32Array, U64Array

_READ_BYTES = 1 << 20  # checked in one go, while nothing else runs: a fraction of a millisecond

#: Gives the bytes ``[start, end)`` of the file, fewer where it ends.
Read = Callable[[int, int], Awaitable[bytes]]


@dataclass(frozen=True, slots=True)
class Damage:
    """Something in a layer file cannot be read, and with it the keys and LSNs that ``lost`` covers."""

    what: str
    lost: LayerName


async def find_damage(read: Read, name: LayerName, timeline_id: TimelineId, file_size: int) -> list[Damage]:
    """Return all corruption in a layer file whose size, according to the index, is ``file_size``.

    Raises what ``read`` raises.
    """
    try:
        directory = await _read_directory(read, name, timeline_id, file_size)
    except DamagedLayer as error:
        return [Damage(error.what, name)]
    damage: list[Damage] = []
    bad_data: set[int] = set()
    hull = _Hull(name, directory)
    async for numbers, good, _ in _checked(read, directory.data_offset, directory.data_stored, directory.data_crc):
        bad_data.update(numbers[~good].tolist())
    offset, stored = directory.index_offset, directory.index_stored
    async for numbers, good, content in _checked(read, offset, stored, directory.index_crc):
        for number in numbers[~good].tolist():
            keys = directory.first_key[number], directory.last_key[number] + 1
            lost = LayerName(*keys, name.lsn_start, name.lsn_end, name.is_image)
            damage.append(Damage(f"index block {number} at byte {offset[number]} fails its checksum", lost))
        for number in numbers[good].tolist() if bad_data else ():
            at = int(offset[number] - offset[numbers[0]])
            hull.add(content[at : at + int(stored[number])], number, bad_data)
    for number in sorted(bad_data):
        what = f"data block {number} at byte {int(directory.data_offset[number])} fails its checksum"
        damage.append(Damage(what, hull.of(number)))
    return damage


def find_local_damage(disk: Disk, path: Path, name: LayerName, timeline_id: TimelineId) -> list[Damage]:
    """Return all corruption in a local layer file. This call blocks. Raises OSError."""

    async def read(start: int, end: int) -> bytes:
        return disk.pread(descriptor, end - start, start)

    descriptor = disk.open(path, 0)
    try:
        find_damage(read, name, timeline_id, disk.size(descriptor)).send(None)
    except StopIteration as ended:
        return cast(list[Damage], ended.value)
    finally:
        disk.close(descriptor)
    raise AssertionError("a check waits for nothing but its reads")


async def read_local(disk: Disk, threads: Executor | None, path: Path, start: int, end: int) -> bytes:
    """Read a range of a local file, in ``threads`` or else in the event loop's default threads. Raises OSError."""

    def read() -> bytes:
        descriptor = disk.open(path, 0)
        try:
            return disk.pread(descriptor, end - start, start)
        finally:
            disk.close(descriptor)

    return await asyncio.get_running_loop().run_in_executor(threads, read)


async def _read_directory(read: Read, name: LayerName, timeline_id: TimelineId, file_size: int) -> Directory:
    where = str(name)
    check_header(await read(0, HEADER_SIZE), name, timeline_id, where)
    tail = await read(file_size - FOOTER_SIZE, file_size + 1)
    if len(tail) != FOOTER_SIZE:
        longer = "longer" if len(tail) > FOOTER_SIZE else "shorter"
        raise corrupt(where, f"it is {longer} than the {file_size} bytes that the index says")
    footer = Footer(tail, file_size, where)
    stored = await read(footer.directory_offset, footer.directory_offset + footer.directory_stored)
    return Directory.unpack(stored, footer, where)


async def _checked(
    read: Read, offset: U64Array, stored: U32Array, crc: U32Array
) -> AsyncIterator[tuple[np.ndarray, np.ndarray, bytes]]:
    """Consecutive blocks, one read at a time: their numbers, which of them are intact, and their bytes."""
    ends, first = offset + stored, 0
    while first < len(offset):
        last = max(first + 1, int(np.searchsorted(ends, offset[first] + np.uint64(_READ_BYTES), "right")))
        start, end, numbers = int(offset[first]), int(ends[last - 1]), np.arange(first, last)
        content = await read(start, end)
        is_whole = ends[numbers] <= start + len(content)
        yield numbers, is_whole & (_checksums(content, stored[numbers], numbers) == crc[numbers]), content
        first = last


def _checksums(content: bytes, stored: U32Array, numbers: np.ndarray) -> U32Array:
    """Compute the blocks' checksums without our C library, which the scrubber's host may not have."""
    edges = [0, *np.cumsum(stored).tolist()]
    pieces = map(content.__getitem__, map(slice, edges, edges[1:]))
    return np.fromiter(map(crc32c, pieces, numbers.tolist()), np.uint32, len(numbers))


class _Hull:
    """The range of keys and LSNs whose values are in each data block, as far as the index blocks tell."""

    def __init__(self, name: LayerName, directory: Directory) -> None:
        self._name = name
        self._directory = directory
        self._rows: dict[int, list[tuple[int, int, int, int]]] = {}  # first key, last key, first LSN, last LSN

    def add(self, stored: bytes, number: int, wanted: set[int]) -> None:
        """Look for rows of the wanted data blocks in an index block."""
        raw = zstandard.ZstdDecompressor().decompress(stored, max_output_size=int(self._directory.index_raw[number]))
        rows, columns, at = len(raw) // ROW_BYTES, {}, 0
        for column, kind in COLUMNS:
            columns[column] = np.frombuffer(raw, kind, rows, at)
            at += columns[column].nbytes
        for block in np.intersect1d(columns["block"], np.array(sorted(wanted))).tolist():
            mine = np.flatnonzero(columns["block"] == block)
            lsn: U64Array = columns["lsn"][mine]
            first, last = (int(columns["key_hi"][row]) << 64 | int(columns["key_lo"][row]) for row in (mine[0], mine[-1]))
            self._rows.setdefault(block, []).append((first, last, int(lsn.min()), int(lsn.max())))

    def of(self, block: int) -> LayerName:
        """Return the key and LSN range of a data block's rows, or the whole layer's if no rows are known.

        Rows of corrupt index blocks are left out, because those are reported anyway.
        """
        if block not in self._rows:
            return self._name
        first, last, oldest, newest = zip(*self._rows[block], strict=True)
        return LayerName(min(first), max(last) + 1, Lsn(min(oldest)), Lsn(max(newest) + 1), self._name.is_image)
