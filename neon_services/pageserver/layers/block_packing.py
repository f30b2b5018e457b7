"""Compression and checksums of many data blocks of a layer file in one C call (neon_native/pageserver/blocks.h)."""

from ctypes import c_bool, c_size_t, c_void_p
from dataclasses import dataclass

import numpy as np

from neon_services.ground.libraries import bind_native
from neon_services.pageserver.layers.values import U8Array, U32Array

_BLOCK_DTYPE = np.dtype([("stored", np.uint32), ("raw", np.uint32), ("crc", np.uint32)])
_library = bind_native(
    neon_pack_blocks=(c_size_t, c_void_p, c_void_p, c_size_t, c_bool, c_void_p),
    neon_checksum_blocks=(None, c_void_p, c_void_p, c_void_p, c_size_t),
)


@dataclass(frozen=True, slots=True)
class StoredBlocks:
    """Blocks as a file has them, one after another."""

    content: U8Array
    stored: U32Array
    raw: U32Array

    def directory(self, numbers: np.ndarray) -> U32Array:
        """Stored length, raw length and checksum of each block, if the blocks have these numbers."""
        assert len(numbers) == len(self.stored) and self.stored.sum(dtype=np.uint64) == len(self.content)
        table = np.column_stack((self.stored, self.raw, self.raw)).astype(np.uint32, order="C")
        seeds = np.ascontiguousarray(numbers, np.uint32)
        _library().neon_checksum_blocks(self.content.ctypes.data, table.ctypes.data, seeds.ctypes.data, len(table))
        return table


def pack_blocks(data: bytes | memoryview, lengths: np.ndarray, stored: U32Array | int = 0, fast: bool = False) -> StoredBlocks:
    """Compress consecutive blocks of these lengths. A block with a ``stored`` length is compressed already.

    ``fast`` trades size for speed where the blocks compress well anyway.
    """
    source = np.frombuffer(data, np.uint8)
    assert lengths.sum() == len(source) and (lengths >= stored).all()
    table, out = np.zeros(len(lengths), _BLOCK_DTYPE), np.empty_like(source)
    table["stored"], table["raw"] = stored, lengths
    used = _library().neon_pack_blocks(source.ctypes.data, table.ctypes.data, len(table), fast, out.ctypes.data)
    return StoredBlocks(out[:used], table["stored"], table["raw"])
