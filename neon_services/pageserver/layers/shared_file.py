"""A layer file as threads in C see it (``LayerSlot`` and ``LayerFile`` in neon_native/pageserver)."""

import ctypes

from neon_services.pageserver.layers.published import Published, fields
from neon_services.pageserver.layers.reader import LayerFile


class _Slot(ctypes.Structure):
    _fields_ = fields("file visited records")


class SharedFile:
    """Threads read the layer only between ``open`` and ``close``."""

    def __init__(self) -> None:
        self._slot = _Slot()
        self._file = Published(self._slot, "file")
        self.address = ctypes.addressof(self._slot)

    @property
    def is_open(self) -> bool:
        return self._file.owner is not None

    @property
    def records_read(self) -> int:
        """How many WAL records threads have taken from this layer."""
        return int(self._slot.records)

    def open(self, file: LayerFile) -> None:
        """Let threads read a local file. Raises CorruptionError when it is gone, or OSError."""
        opened, directory = file.opened(), file.directory
        data = (directory.data_offset, directory.data_stored, directory.data_raw, directory.data_crc)
        index = (directory.index_offset, directory.index_stored, directory.index_raw, directory.index_crc)
        values = [file.number, opened.number, file.name.is_image]
        for table in (data, index):
            values += [len(table[0]), *(column.ctypes.data for column in table)]
        values += [directory.first_keys.ctypes.data, directory.last_keys.ctypes.data]
        structure = (ctypes.c_uint64 * len(values))(*values)
        self._file.set(ctypes.addressof(structure), (structure, opened, directory))

    def close(self) -> None:
        """The descriptor is closed when the reads under way have ended."""
        if self.is_open:
            self._file.set(0)

    def was_read(self) -> bool:
        """Whether a thread has read the layer since the last call."""
        visited, self._slot.visited = self._slot.visited, 0
        return bool(visited)
