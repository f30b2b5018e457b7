"""The encodings of functional records one at a time, against which the tests compare the encoders of whole batches."""

import struct
from collections.abc import Sequence

CLOG_SET_COMMITTED, CLOG_SET_ABORTED, MULTIXACT_OFFSET_CREATE, MULTIXACT_MEMBERS_CREATE = 2, 3, 4, 5
COMMIT_TS_SET, MULTIXACT_OFFSETS_SET = 7, 8


def clog_set_committed(xids: Sequence[int], timestamp_us: int) -> bytes:
    """Mark transactions of one clog page as committed."""
    return struct.pack(f">IQ{len(xids)}Iq", CLOG_SET_COMMITTED, len(xids), *xids, timestamp_us)


def clog_set_aborted(xids: Sequence[int]) -> bytes:
    """Mark transactions of one clog page as aborted."""
    return struct.pack(f">IQ{len(xids)}I", CLOG_SET_ABORTED, len(xids), *xids)


def commit_ts_set(xids: Sequence[int], timestamp_us: int, origin: int) -> bytes:
    """Set when, and from which replication origin, transactions of one page committed."""
    return struct.pack(f">IqHQ{len(xids)}I", COMMIT_TS_SET, timestamp_us, origin, len(xids), *xids)


def multixact_offset_create(multixact: int, offset: int) -> bytes:
    """Set where a multixact's members begin."""
    return struct.pack(">III", MULTIXACT_OFFSET_CREATE, multixact, offset)


def multixact_offsets_set(multixact: int, offset: int, end: int) -> bytes:
    """Set where a multixact's members begin, and those of the next one, which is on the same page."""
    return struct.pack(">IIII", MULTIXACT_OFFSETS_SET, multixact, offset, end)


def multixact_members_create(offset: int, members: Sequence[tuple[int, int]]) -> bytes:
    """Set the (xid, status) members from an offset on; all on one page."""
    flat = [value for member in members for value in member]
    return struct.pack(f">IIQ{len(flat)}I", MULTIXACT_MEMBERS_CREATE, offset, len(members), *flat)
