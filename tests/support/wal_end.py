"""Finds the end of the WAL in files, as a check of what a safekeeper has stored."""

import contextlib
from collections.abc import Callable

from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn
from neon_services.wal.records import WalDecodeError
from neon_services.wal.scanner import WalScanner

READ_SIZE = 256 * 1024


def find_end_of_wal(read: Callable[[Lsn, int], bytes], start_lsn: int, *, segment_size: int = WAL_SEGMENT_SIZE) -> Lsn:
    """The end of the last valid record at or after `start_lsn`, which is a record start, or a page or segment start.

    `read(lsn, n)` returns up to n bytes of WAL from lsn on, and b"" where there is no more. WAL ends at a record of length 0,
    a page of zeros, a page of another position (a recycled file), a record with a wrong CRC or anything else that is not
    WAL: whatever follows the last valid record was never acknowledged. Returns `start_lsn` when no record follows it.
    """
    scanner = WalScanner(start_lsn, segment_size=segment_size)
    with contextlib.suppress(WalDecodeError):
        while data := read(scanner.position, READ_SIZE - scanner.position % READ_SIZE):
            scanner.feed(data)
    return scanner.record_end_lsn
