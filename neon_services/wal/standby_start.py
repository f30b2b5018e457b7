"""The start of a hot standby at any LSN X: records that are fabricated *before* X, and a control file that points to them.

The real record at X names the place of the one before it. So a replica gets a checkpoint, the running transactions with their
subtransactions and locks, and a no-op with the place and the length of that record. A standby that stays at X needs no no-op,
and takes no locks, which nothing would release. Invariant: none of these records ever enters a timeline or an archive.
"""

import struct
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.lsn import LONG_PAGE_HEADER, SHORT_PAGE_HEADER, TLI, XLOG_BLCKSZ, Lsn, format_lsn, page_header_size
from neon_services.wal.control_data import ControlFile, DBState
from neon_services.wal.first_checkpoint import FirstCheckpoint, segments_with
from neon_services.wal.framing import RECORD_HEADER_SIZE, build_record, place_record, record_end
from neon_services.wal.record_kinds import STANDBY, XACT, XLOG
from neon_services.wal.xact import ASSIGNMENT

_CHECKPOINT_SHUTDOWN, _CHECKPOINT_ONLINE, _NOOP = 0x00, 0x10, 0x20
_STANDBY_LOCK, _RUNNING_XACTS = 0x00, 0x10
_WAL_LEVEL_REPLICA = 1
_PAGE_BYTES = XLOG_BLCKSZ - SHORT_PAGE_HEADER
_LONGER = LONG_PAGE_HEADER - SHORT_PAGE_HEADER


@dataclass(frozen=True, slots=True)
class Running:
    """The open transactions. A standby has a fixed room for ``xids``; ``subxids`` go into pg_subtrans."""

    xids: Sequence[int]  #: oldest first
    latest_completed: int
    subxids: Mapping[int, np.ndarray] = field(default_factory=dict)  #: the subtransactions of each top-level transaction
    locks: Sequence[tuple[int, int, int]] = ()  #: xid, database, relation

    def records(self, next_xid: int) -> list[tuple[int, int, bytes]]:
        """Return the WAL records that describe the open transactions.

        The list of running xids comes first, because it resets what the standby knows of overflowed subtransactions.
        """
        xids, oldest = self.xids, next(iter(self.xids), next_xid)
        listed = struct.pack(f"<ii?3xIII{len(xids)}I", len(xids), 0, False, next_xid, oldest, self.latest_completed, *xids)
        records = [(STANDBY, _RUNNING_XACTS, listed)]
        for top, subxids in self.subxids.items():
            records.append((XACT, ASSIGNMENT, struct.pack("<Ii", top, len(subxids)) + subxids.astype("<u4").tobytes()))
        if self.locks:
            records.append((STANDBY, _STANDBY_LOCK, struct.pack("<i", len(self.locks)) + np.array(self.locks, "<u4").tobytes()))
        return records


def make_standby_start(
    control: bytes, base_lsn: Lsn, major: int, previous_lsn: Lsn | None = None, running: Running | Sequence[int] = ()
) -> FirstCheckpoint:
    """Fabricate the checkpoint from which a hot standby starts at ``base_lsn``.

    With ``previous_lsn`` the standby can replay from ``base_lsn`` on. A plain ``running`` lists the open xids, oldest first.
    """
    stored = ControlFile.parse(control)
    size, next_xid, now = stored.xlog_seg_size, stored.checkpoint.next_full_xid & 0xFFFF_FFFF, int(time.time())
    checkpoint = replace(stored.checkpoint, tli=TLI, prev_tli=TLI, time=now, oldest_active_xid=0)
    if not isinstance(running, Running) and previous_lsn is not None:
        running = Running(running, next_xid - 1 if next_xid > 3 else 0xFFFF_FFFF)
    if isinstance(running, Running):
        checkpoint = replace(checkpoint, oldest_active_xid=next(iter(running.xids), next_xid))
        records = [(XLOG, _CHECKPOINT_ONLINE, checkpoint.to_bytes())]
        if previous_lsn is None:
            records += replace(running, locks=()).records(next_xid)
        else:
            records += [*running.records(next_xid), (XLOG, _NOOP, _filler(previous_lsn, base_lsn, size))]
    else:  # after a shutdown checkpoint, only prepared transactions are open
        records = [(XLOG, _CHECKPOINT_SHUTDOWN, checkpoint.to_bytes())]
    return _start_at(replace(stored, checkpoint=checkpoint), records, base_lsn, major)


def make_recovery_start(control: bytes, base_lsn: Lsn, major: int, previous_lsn: Lsn) -> FirstCheckpoint:
    """Fabricate the checkpoint from which a base backup recovers.

    No record lists the open transactions, so a hot standby would wait for the next real record that does.
    """
    stored = ControlFile.parse(control)
    oldest_active = stored.checkpoint.oldest_active_xid or stored.checkpoint.next_full_xid & 0xFFFF_FFFF
    checkpoint = replace(stored.checkpoint, tli=TLI, prev_tli=TLI, oldest_active_xid=oldest_active)
    filler = _filler(previous_lsn, base_lsn, stored.xlog_seg_size)
    records = [(XLOG, _CHECKPOINT_ONLINE, checkpoint.to_bytes()), (XLOG, _NOOP, filler)]
    return _start_at(replace(stored, checkpoint=checkpoint), records, base_lsn, major)


def _start_at(stored: ControlFile, records: list[tuple[int, int, bytes]], base_lsn: Lsn, major: int) -> FirstCheckpoint:
    """Lay out records that end at ``base_lsn``. The first is the checkpoint of ``stored``."""
    size, checkpoint = stored.xlog_seg_size, stored.checkpoint
    lengths = [-(-len(build_record(*record, prev_lsn=0)) // 8) * 8 for record in records]
    first = _lsn_of(_position(base_lsn, size) - sum(lengths), size)
    checkpoint = replace(checkpoint, redo=first)
    records[0] = (*records[0][:2], checkpoint.to_bytes())

    writes, before, start = [], 0, first
    for record, length in zip(records, lengths, strict=True):
        content = build_record(*record, prev_lsn=before)
        writes += place_record(start, content, pg_major=major, system_identifier=stored.system_identifier, segment_size=size)
        before, start = start, _lsn_of(_position(start, size) + length, size)
    changed = replace(
        stored,
        state=DBState.SHUTDOWNED_IN_RECOVERY,
        time=checkpoint.time,
        checkpoint_lsn=first,
        checkpoint=checkpoint,
        min_recovery_point=record_end(before, lengths[-1], size),
        min_recovery_point_tli=TLI,
        wal_level=max(stored.wal_level, _WAL_LEVEL_REPLICA),  # that of an import is until its first start
    )
    return FirstCheckpoint(first, changed, segments_with(writes, first, stored.system_identifier, size, major), b"")


def _filler(start_lsn: Lsn, end_lsn: Lsn, segment_size: int) -> bytes:
    """The main data of a record that takes exactly this place."""
    body = _position(end_lsn, segment_size) - _position(start_lsn, segment_size) - RECORD_HEADER_SIZE
    if body < 0 or body % 8:
        raise ProtocolViolation(f"no record can begin at {format_lsn(start_lsn)} and end at {format_lsn(end_lsn)}")
    return bytes(body and body - (2 if body <= 256 else 5))  # without its own header


def _segment_bytes(segment_size: int) -> int:
    return segment_size // XLOG_BLCKSZ * _PAGE_BYTES - _LONGER


def _position(lsn: int, segment_size: int) -> int:
    """Return how many bytes of records come before an LSN, not counting page headers."""
    page, offset = divmod(lsn % segment_size, XLOG_BLCKSZ)
    within = max(0, offset - page_header_size(lsn - offset, segment_size))
    return lsn // segment_size * _segment_bytes(segment_size) + (page and page * _PAGE_BYTES - _LONGER) + within


def _lsn_of(position: int, segment_size: int) -> Lsn:
    """Return the LSN at which a record begins after ``position`` bytes of records."""
    segment, rest = divmod(position, _segment_bytes(segment_size))
    page, offset = divmod(rest + _LONGER, _PAGE_BYTES)
    return Lsn(segment * segment_size + page * XLOG_BLCKSZ + SHORT_PAGE_HEADER + offset)
