"""Image layers: the value of every key of a range at one LSN. A key of the range that is absent does not exist there."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from neon_services.ground.disk import REAL_DISK, Disk
from neon_services.pageserver.layers.block_packing import StoredBlocks
from neon_services.pageserver.layers.format import LayerWriter
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.values import IMAGE, U64Array


class ImageLayerWriter:
    """Writes one image layer file from values in key order; blocking."""

    def __init__(
        self, directory: Path, name: LayerName, owner: LayerOwner, *, sync: bool = True, disk: Disk = REAL_DISK
    ) -> None:
        assert name.is_image
        self.name = name
        self._writer = LayerWriter(directory, name, owner, sync=sync, disk=disk)

    def add(self, key_hi: U64Array, key_lo: U64Array, values: Sequence[bytes]) -> None:
        """Add values; keys ascend within and between calls."""
        count = len(values)
        lsn = np.full(count, self.name.lsn_start, np.uint64)
        kind = np.full(count, IMAGE, np.uint8)
        lengths = np.fromiter(map(len, values), np.uint32, count)
        self._writer.add(key_hi, key_lo, lsn, kind, np.arange(count), b"".join(values), lengths)

    def add_stored(self, key_hi: U64Array, key_lo: U64Array, blocks: StoredBlocks) -> None:
        """Add values that are already packed as one block each. Keys ascend within and between calls."""
        count = len(key_hi)
        lsn, kind = np.full(count, self.name.lsn_start, np.uint64), np.full(count, IMAGE, np.uint8)
        self._writer.add_stored(key_hi, key_lo, lsn, kind, (np.arange(count), np.zeros(count, np.uint32), blocks.raw), blocks)

    def finish(self) -> int:
        """Make the file durable under its final name, and return its size."""
        return self._writer.finish()

    def abandon(self) -> None:
        """Drop the unfinished file."""
        self._writer.abandon()
