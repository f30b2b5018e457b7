"""A layer file as threads in C see it (``LayerSlot`` and ``LayerFile`` in neon_native/pageserver)."""

import ctypes

from neon_services.pageserver.layers.published import Published, fields
from neon_services.pageserver.layers.reader import LayerFile

_NO_DESCRIPTOR = (1 << 64) - 1


class _Slot(ctypes.Structure):
    _fields_ = fields("file visited records")


class _BlockTable(ctypes.Structure):
    _fields_ = fields("count offset stored raw crc")


class _File(ctypes.Structure):
    _fields_ = (
        *fields("number descriptor slot"),
        ("data", _BlockTable),
        ("index", _BlockTable),
        *fields("first_keys last_keys"),
    )


class SharedFile:
    """A layer's file for threads in C, which read it only between ``open`` and ``close``."""

    def __init__(self) -> None:
        self._slot = _Slot()
        self._file = Published(self._slot, "file")
        self.address = ctypes.addressof(self._slot)
        self.has_descriptor = False

    @property
    def is_open(self) -> bool:
        return self._file.owner is not None

    @property
    def records_read(self) -> int:
        """Return how many WAL records threads have taken from this layer."""
        return int(self._slot.records)

    def open(self, file: LayerFile, *, with_descriptor: bool = True) -> None:
        """Let threads read a file. Raises CorruptionError when it is gone, or OSError.

        Without a descriptor they ask for each block that is not in their cache.
        """
        opened, directory = file.opened() if with_descriptor else None, file.directory
        data = (directory.data_offset, directory.data_stored, directory.data_raw, directory.data_crc)
        index = (directory.index_offset, directory.index_stored, directory.index_raw, directory.index_crc)
        structure = _File(
            file.number,
            _NO_DESCRIPTOR if opened is None else opened.number,
            self.address,
            *(_BlockTable(len(table[0]), *(column.ctypes.data for column in table)) for table in (data, index)),
            directory.first_keys.ctypes.data,
            directory.last_keys.ctypes.data,
        )
        self._file.set(ctypes.addressof(structure), (structure, opened, directory))
        self.has_descriptor = with_descriptor

    def close(self) -> None:
        """Stop new reads by threads. The descriptor is closed when the reads in progress have ended."""
        if self.is_open:
            self._file.set(0)
            self.has_descriptor = False

    def was_read(self) -> bool:
        """Whether a thread has read the layer since the last call."""
        visited, self._slot.visited = self._slot.visited, 0
        return bool(visited)
