"""A gzip stream in which long runs of zeros cost next to nothing: most of a basebackup is an empty WAL segment.

The stream has one member, because some readers stop after the first.
"""

import asyncio
import functools
import struct
from collections.abc import AsyncIterator

from isal import isal_zlib as zlib  # five times as fast as the standard library

ZEROS = bytes(256 * 1024)  #: pass this very object, and it is neither compressed nor checksummed again
_BATCH_BYTES = 1 << 20
_HEADER = b"\x1f\x8b\x08\0\0\0\0\0\x04\x03"


def _deflater() -> "zlib.Compress":
    return zlib.compressobj(1, wbits=-15)


@functools.cache
def _deflated_zeros() -> bytes:
    deflater = _deflater()
    return deflater.compress(ZEROS) + deflater.flush(zlib.Z_FULL_FLUSH)


@functools.cache
def _crc_map() -> tuple[int, list[int]]:
    """The CRC after ZEROS is an affine function of the one before: its value for 0, and what each bit changes."""
    constant = zlib.crc32(ZEROS)
    return constant, [zlib.crc32(ZEROS, 1 << bit) ^ constant for bit in range(32)]


class GzipStream:
    """A gzip compressor with the interface of ``zlib.compressobj``."""

    def __init__(self) -> None:
        self._deflater = _deflater()
        self._header = _HEADER
        self._crc = self._size = 0

    def compress(self, data: bytes) -> bytes:
        """The next bytes of the stream."""
        header, self._header = self._header, b""
        self._size += len(data)
        if data is not ZEROS:
            self._crc = zlib.crc32(data, self._crc)
            return header + self._deflater.compress(data)
        crc, changes = _crc_map()
        for bit, change in enumerate(changes):
            crc ^= change * (self._crc >> bit & 1)
        self._crc = crc
        # after a full flush the deflater refers to nothing that it has seen, so other blocks can go in between
        return header + self._deflater.flush(zlib.Z_FULL_FLUSH) + _deflated_zeros()

    def flush(self) -> bytes:
        """The end of the stream."""
        return self._header + self._deflater.flush() + struct.pack("<II", self._crc, self._size & 0xFFFF_FFFF)


async def compressed(parts: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """The parts as a gzip stream. A thread compresses one batch while the event loop reads the next."""
    stream, loop = GzipStream(), asyncio.get_running_loop()

    def pack(batch: list[bytes]) -> bytes:
        return b"".join(map(stream.compress, batch))

    packing: asyncio.Future[bytes] | None = None
    batch, size = [], 0
    async for part in parts:
        batch.append(part)
        size += 0 if part is ZEROS else len(part)
        if size >= _BATCH_BYTES:
            packed = await packing if packing else b""
            packing, batch, size = loop.run_in_executor(None, pack, batch), [], 0
            yield packed
    yield await packing if packing else b""
    yield pack(batch) + stream.flush()
