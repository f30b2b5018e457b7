"""Functional WAL records: changes to pages of SLRUs, which need no Postgres to apply, as Neon stores them.

Layout: Neon's bincode-BE ``NeonWalRecord``: u32 tag, then the fields, all big-endian; a list or option as bincode writes it.
These pages carry no LSN; a clog page that a commit has touched is 8200 bytes: the page and the commit time (i64 big-endian,
microseconds since 2000-01-01), which dates history that has no clock (timestamps.py).
"""

import struct

import numpy as np

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.gather import gather
from neon_services.pageserver.layers.values import IndexArray, U32Array
from neon_services.protocols.page_keys import PAGE_SIZE
from neon_services.protocols.slru_pages import (
    CLOG_XIDS_PER_PAGE,
    COMMIT_TS_ENTRY_SIZE,
    COMMIT_TS_XIDS_PER_PAGE,
    MULTIXACT_GROUP_SIZE,
    MULTIXACT_MEMBERS_PER_GROUP,
    MULTIXACT_MEMBERS_PER_PAGE,
    XID_ABORTED,
    XID_COMMITTED,
)

CLOG_SET_COMMITTED, CLOG_SET_ABORTED, MULTIXACT_OFFSET_CREATE, MULTIXACT_MEMBERS_CREATE = 2, 3, 4, 5
COMMIT_TS_SET, MULTIXACT_OFFSETS_SET, MULTIXACT_WIDE_OFFSETS_SET = 7, 8, 9  # ours; 6 is Neon's for small files
_OFFSET_SIZES = {MULTIXACT_OFFSET_CREATE: 4, MULTIXACT_OFFSETS_SET: 4, MULTIXACT_WIDE_OFFSETS_SET: 8}
ZERO_PAGE = bytes(PAGE_SIZE)
#: Records one after another, and their lengths. Each encoder makes one record of each run of rows, which begin at ``starts``.
Encoded = tuple[bytes, U32Array]


def clog_set(starts: IndexArray, xids: np.ndarray, committed: np.ndarray, times_us: np.ndarray) -> Encoded:
    """Mark transactions of one clog page as committed, with the time, or as aborted."""
    tags = np.where(committed[starts], CLOG_SET_COMMITTED, CLOG_SET_ABORTED)
    heads = _packed((">u4", tags), (">u8", _counts(starts, xids)))
    return _joined(starts, heads, xids.astype(">u4"), times_us[starts].astype(">i8"), committed[starts])


def commit_ts_set(starts: IndexArray, xids: np.ndarray, times_us: np.ndarray, origins: np.ndarray) -> Encoded:
    """Set when, and from which replication origin, transactions of one page committed."""
    tags = np.full(len(starts), COMMIT_TS_SET)
    heads = _packed((">u4", tags), (">i8", times_us[starts]), (">u2", origins[starts]), (">u8", _counts(starts, xids)))
    return _joined(starts, heads, xids.astype(">u4"))


def multixact_offsets_set(starts: IndexArray, multixacts: np.ndarray, offsets: np.ndarray) -> Encoded:
    """Set where a multixact's members begin. A run of two also sets that for the next one, which is on the same page."""
    tags = np.where(_counts(starts, offsets) == 1, MULTIXACT_OFFSET_CREATE, MULTIXACT_OFFSETS_SET)
    if offsets.itemsize == 8:
        tags[:] = MULTIXACT_WIDE_OFFSETS_SET
    return _joined(starts, _packed((">u4", tags), (">u4", multixacts[starts])), offsets.astype(f">u{offsets.itemsize}"))


def multixact_members_create(starts: IndexArray, offsets: np.ndarray, xids: np.ndarray, statuses: np.ndarray) -> Encoded:
    """Set consecutive members of one page. Of a wide offset, only its place on the page is stored."""
    tags = np.full(len(starts), MULTIXACT_MEMBERS_CREATE)
    firsts = offsets[starts] % MULTIXACT_MEMBERS_PER_PAGE if offsets.itemsize == 8 else offsets[starts]
    heads = _packed((">u4", tags), (">u4", firsts), (">u8", _counts(starts, xids)))
    return _joined(starts, heads, _packed((">u4", xids), (">u4", statuses)))


def _counts(starts: IndexArray, items: np.ndarray) -> IndexArray:
    return np.append(starts[1:], len(items)) - starts


def _packed(*fields: tuple[str, np.ndarray]) -> np.ndarray:
    packed = np.empty(len(fields[0][1]), [(str(number), dtype) for number, (dtype, _) in enumerate(fields)])
    for number, (_, column) in enumerate(fields):
        packed[str(number)] = column
    return packed


def _joined(
    starts: IndexArray, heads: np.ndarray, items: np.ndarray, tails: np.ndarray | None = None, has_tail: np.ndarray | int = 0
) -> Encoded:
    """Make each record of its head, its run of items and, if it has one, its tail."""
    each = np.arange(len(starts))
    parts: list[tuple[np.ndarray, IndexArray, np.ndarray | int]] = [(heads, each, 1), (items, starts, _counts(starts, items))]
    if tails is not None:
        parts.append((tails, each, has_tail))
    offsets, lengths = np.empty((len(starts), len(parts)), np.uint64), np.empty((len(starts), len(parts)), np.uint32)
    for number, (values, first, count) in enumerate(parts):
        offsets[:, number], lengths[:, number] = first * values.itemsize, count * values.itemsize
    buffers = [values.view(np.uint8) for values, _, _ in parts]
    data = gather(buffers, np.tile(np.arange(len(parts)), len(starts)), offsets.ravel(), lengths.ravel())
    return data.tobytes(), lengths @ np.ones(len(parts), np.uint32)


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
        elif size := _OFFSET_SIZES.get(tag):
            is_pair = tag == MULTIXACT_OFFSETS_SET or (size == 8 and len(record) > 16)
            codes = ("Q" if size == 8 else "I") * (1 + is_pair)
            multixact, *offsets = struct.unpack_from(f">I{codes}", record, 4)
            struct.pack_into(f"<{codes}", changed, multixact * size % PAGE_SIZE, *offsets)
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
