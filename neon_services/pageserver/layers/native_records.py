"""Functional WAL records: changes to pages of SLRUs, which need no Postgres to apply, as Neon stores them.

Layout: Neon's bincode-BE ``NeonWalRecord``: u32 tag, then the fields, all big-endian; a list or option as bincode writes it.
These pages carry no LSN; a clog page that a commit has touched is 8200 bytes: the page and the commit time (i64 big-endian,
microseconds since 2000-01-01), which dates history that has no clock (timestamps.py).
"""

import struct
from collections.abc import Sequence

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn
from neon_services.protocols.page_keys import PAGE_SIZE
from neon_services.protocols.slru_pages import (
    CLOG_XIDS_PER_PAGE,
    COMMIT_TS_ENTRY_SIZE,
    COMMIT_TS_XIDS_PER_PAGE,
    MULTIXACT_GROUP_SIZE,
    MULTIXACT_MEMBERS_PER_GROUP,
    MULTIXACT_MEMBERS_PER_PAGE,
    MULTIXACT_OFFSETS_PER_PAGE,
    XID_ABORTED,
    XID_COMMITTED,
)

CLOG_SET_COMMITTED, CLOG_SET_ABORTED, MULTIXACT_OFFSET_CREATE, MULTIXACT_MEMBERS_CREATE = 2, 3, 4, 5
COMMIT_TS_SET, MULTIXACT_OFFSETS_SET = 7, 8  # ours; 6 is Neon's for small files
ZERO_PAGE = bytes(PAGE_SIZE)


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


def apply(page: bytes | None, record: bytes, lsn: Lsn, key: int) -> bytes:
    """Apply a record to its page; nothing depends on where and when. Raises CorruptionError without a page or for nonsense."""
    try:
        (tag,) = struct.unpack_from(">I", record)
        if page is None:
            raise CorruptionError(f"functional record {tag} has no page to be applied to")
        if tag in (CLOG_SET_COMMITTED, CLOG_SET_ABORTED):
            return _apply_clog(page, record, tag)
        changed = bytearray(page[:PAGE_SIZE])
        if tag == COMMIT_TS_SET:
            _apply_commit_ts(changed, record)
        elif tag == MULTIXACT_OFFSET_CREATE:
            multixact, offset = struct.unpack_from(">II", record, 4)
            struct.pack_into("<I", changed, multixact % MULTIXACT_OFFSETS_PER_PAGE * 4, offset)
        elif tag == MULTIXACT_OFFSETS_SET:
            multixact, offset, end = struct.unpack_from(">III", record, 4)
            struct.pack_into("<II", changed, multixact % MULTIXACT_OFFSETS_PER_PAGE * 4, offset, end)
        elif tag == MULTIXACT_MEMBERS_CREATE:
            _apply_members(changed, record)
        else:
            raise CorruptionError(f"functional record {tag} is unknown")
        return bytes(changed)
    except (struct.error, IndexError) as error:
        raise CorruptionError(f"functional record {record[:16].hex()} is malformed: {error}") from error


def _apply_clog(page: bytes, record: bytes, tag: int) -> bytes:
    (count,) = struct.unpack_from(">Q", record, 4)
    if count > CLOG_XIDS_PER_PAGE:
        raise CorruptionError(f"a clog record of {count} transactions")
    changed, status = bytearray(page), XID_COMMITTED if tag == CLOG_SET_COMMITTED else XID_ABORTED
    for xid in struct.unpack_from(f">{count}I", record, 12):
        at, shift = xid % CLOG_XIDS_PER_PAGE // 4, 2 * (xid % 4)
        changed[at] = changed[at] & ~(3 << shift) | status << shift
    if tag == CLOG_SET_COMMITTED:
        changed[PAGE_SIZE:] = record[12 + 4 * count : 20 + 4 * count]
    return bytes(changed)


def _apply_commit_ts(changed: bytearray, record: bytes) -> None:
    timestamp_us, origin, count = struct.unpack_from(">qHQ", record, 4)
    if count > COMMIT_TS_XIDS_PER_PAGE:
        raise CorruptionError(f"a record of {count} commit timestamps on one page")
    for xid in struct.unpack_from(f">{count}I", record, 22):
        struct.pack_into("<qH", changed, xid % COMMIT_TS_XIDS_PER_PAGE * COMMIT_TS_ENTRY_SIZE, timestamp_us, origin)


def _apply_members(changed: bytearray, record: bytes) -> None:
    offset, count = struct.unpack_from(">IQ", record, 4)
    if count > MULTIXACT_MEMBERS_PER_PAGE:
        raise CorruptionError(f"a multixact record of {count} members on one page")
    for number in range(count):
        xid, status = struct.unpack_from(">II", record, 16 + 8 * number)
        member = (offset + number) % MULTIXACT_MEMBERS_PER_PAGE
        base = member // MULTIXACT_MEMBERS_PER_GROUP * MULTIXACT_GROUP_SIZE
        changed[base + member % MULTIXACT_MEMBERS_PER_GROUP] = status
        struct.pack_into("<I", changed, base + 4 + 4 * (member % MULTIXACT_MEMBERS_PER_GROUP), xid)
