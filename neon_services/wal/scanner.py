"""The record scanner of safekeepers: where does the last complete record end?

Invariant: `record_end_lsn` never passes `position`, and every record before it has a right CRC. The scanner knows nothing
of what is inside a record, so it serves every Postgres major.
"""

import ctypes
from ctypes import c_char_p, c_int, c_size_t, c_uint32, c_uint64, c_void_p

from neon_services.ground.libraries import declare, load_native, signatures
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn
from neon_services.wal.buffers import address_of
from neon_services.wal.records import STOP_NO_MEMORY, WalDecodeError, check_segment_size


class _Positions(ctypes.Structure):
    """The beginning of ``WalStream``."""

    _fields_ = (("position", c_uint64), ("record_end_lsn", c_uint64), ("record_start_lsn", c_uint64))


_FUNCTIONS = signatures(
    walscan_new=(c_void_p, c_uint64, c_uint32),
    walscan_free=(None, c_void_p),
    walscan_feed=(c_int, c_void_p, c_void_p, c_size_t),
    walscan_error=(c_char_p, c_void_p),
)


class WalScanner:
    """Follows record boundaries through a stream of WAL that arrives in any chunks.

    `start_lsn` is the start of a record, of a page or of a segment; at a page start the tail of an older record is skipped
    unverified. After an error the scanner is of no more use: make a new one at a known record end.
    """

    def __init__(self, start_lsn: int, *, segment_size: int = WAL_SEGMENT_SIZE) -> None:
        check_segment_size(segment_size)
        self._library = declare(load_native(), _FUNCTIONS)
        self._feed = self._library.walscan_feed
        #: The C structure, for C code that feeds it while Python waits.
        self.handle: int = self._library.walscan_new(start_lsn, segment_size)
        if not self.handle:
            raise MemoryError("no memory for a WAL scanner")
        self._positions = _Positions.from_address(self.handle)

    def feed(self, data: bytes | bytearray | memoryview) -> None:
        """Consume all of the chunk. Raises WalDecodeError (it names the LSN) on anything that is not valid WAL."""
        if status := self._feed(self.handle, address_of(data), len(data)):
            raise MemoryError(self.error) if status == STOP_NO_MEMORY else WalDecodeError(self.error, status)

    @property
    def error(self) -> str:
        """Return why the last chunk was refused."""
        return str(self._library.walscan_error(self.handle).decode())

    @property
    def position(self) -> Lsn:
        """Bytes consumed so far, as an LSN: the LSN of the next input byte."""
        return Lsn(self._positions.position)

    @property
    def record_end_lsn(self) -> Lsn:
        """End of the last complete record, 8-aligned; the start LSN before the first one.

        A record counts when its padding has been consumed too; XLOG_SWITCH counts when the rest of its segment has been, and
        ends where the next segment begins.
        """
        return Lsn(self._positions.record_end_lsn)

    @property
    def record_start_lsn(self) -> Lsn:
        """Start of the last complete record; 0 before the first one."""
        return Lsn(self._positions.record_start_lsn)

    def __del__(self) -> None:
        if handle := getattr(self, "handle", None):
            self._library.walscan_free(handle)
