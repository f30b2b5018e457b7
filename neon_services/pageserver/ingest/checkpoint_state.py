"""The checkpoint value: what a compute that starts at an LSN must know (next xid, next oid, ...), kept up to date from WAL.

Layout: Postgres's CheckPoint struct, as the timeline's major has it. Some fields mean something else
than in Postgres: ``redo`` is the end of the record after a shutdown checkpoint and 0 after an online one;
``newestCommitTsXid`` follows ``nextXid``. Commit timestamps are kept exactly when ``oldestCommitTsXid`` is not 0.

Invariant: no counter is lower than in a Postgres that has recovered the same WAL, and ``nextXid`` is the same. A primary that
skipped xids would skip SLRU pages without a record, and its replicas would take those xids for open transactions. Releases
before 0.4.0 rounded it up to a multiple of 1024, except after a shutdown checkpoint.
"""

import struct

import numpy as np

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.layers.values import run_starts
from neon_services.wal.control_data import CHECKPOINT_SIZE, WIDE_CHECKPOINT_SIZE, CheckPoint

FIRST_NORMAL_XID = 3
XID, MULTIXACT, MULTIXACT_OFFSET = range(3)  #: the counters that ``advance`` moves
# In memory the struct is always the wide one.
_REDO, _WAL_LEVEL, _LOGICAL_DECODING, _NEXT_XID, _NEXT_OID, _NEXT_MULTI, _NEXT_MULTI_OFFSET = 0, 20, 24, 32, 40, 44, 48
_OLDEST_XID, _OLDEST_XID_DB, _OLDEST_MULTI, _OLDEST_MULTI_DB, _OLDEST_ACTIVE_XID = 56, 60, 64, 68, 88
_OLDEST_COMMIT_TS_XID, _NEWEST_COMMIT_TS_XID = 80, 84
#: Which of its words each stored struct has. The narrow one lacks the offset's high half, so that the offset wraps around.
_STORED_WORDS = {CHECKPOINT_SIZE: np.r_[0:6, 8:13, 14:18, 7, 18:24], WIDE_CHECKPOINT_SIZE: np.r_[0:24]}
_U32, _U64 = struct.Struct("<I"), struct.Struct("<Q")
_MASK32 = 0xFFFF_FFFF


class CheckpointState:
    """A CheckPoint that follows WAL. ``dirty`` says that it changed since ``take``."""

    def __init__(self, value: bytes) -> None:
        if len(value) not in _STORED_WORDS:
            raise CorruptionError(f"the checkpoint value has {len(value)} bytes, which is the size in no major")
        self._bytes, self._stored = bytearray(WIDE_CHECKPOINT_SIZE), _STORED_WORDS[len(value)]
        np.frombuffer(self._bytes, "<u4")[self._stored] = np.frombuffer(value, "<u4")
        self.dirty = False

    def take(self) -> bytes:
        """Return the checkpoint's bytes, and clear ``dirty``."""
        self.dirty = False
        return np.frombuffer(self._bytes, "<u4").take(self._stored).tobytes()

    def _u32(self, offset: int) -> int:
        return _U32.unpack_from(self._bytes, offset)[0]

    def _set_u32(self, offset: int, value: int) -> None:
        if self._u32(offset) != value:
            _U32.pack_into(self._bytes, offset, value)
            self.dirty = True

    def _advance_u32(self, offset: int, value: int) -> bool:
        """Set a counter that wraps around, unless that would move it back. Return whether it was set."""
        ahead = (value - self._u32(offset) & _MASK32) < 0x8000_0000
        if ahead:
            self._set_u32(offset, value)
        return ahead

    @property
    def redo(self) -> Lsn:
        return Lsn(_U64.unpack_from(self._bytes, _REDO)[0])

    @property
    def next_xid(self) -> int:
        """The next full transaction id: epoch in the high half."""
        return _U64.unpack_from(self._bytes, _NEXT_XID)[0]

    @property
    def next_oid(self) -> int:
        return self._u32(_NEXT_OID)

    @property
    def next_multi(self) -> int:
        return self._u32(_NEXT_MULTI)

    @property
    def next_multi_offset(self) -> int:
        """It goes on counting where a narrow offset wraps around."""
        return _U64.unpack_from(self._bytes, _NEXT_MULTI_OFFSET)[0]

    @property
    def oldest_xid(self) -> int:
        return self._u32(_OLDEST_XID)

    @property
    def oldest_active_xid(self) -> int:
        return self._u32(_OLDEST_ACTIVE_XID)

    @property
    def oldest_commit_ts_xid(self) -> int:
        """The first transaction whose commit timestamp is known; 0 when none are kept."""
        return self._u32(_OLDEST_COMMIT_TS_XID)

    def full_xid(self, xid: int) -> int:
        """The 64-bit id of a transaction that is in the past (or at most 2^31 ahead) of the next one."""
        next_xid = self.next_xid
        epoch = next_xid >> 32
        if xid > next_xid & _MASK32 and (xid - next_xid & _MASK32) >= 0x8000_0000:
            epoch -= 1
        elif xid < next_xid & _MASK32 and (xid - next_xid & _MASK32) < 0x8000_0000:
            epoch += 1
        return max(epoch, 0) << 32 | xid

    def saw_xid(self, xid: int) -> None:
        """Advance the next xid past a transaction that has written a record."""
        current = self.next_xid
        if xid == 0 or (xid - current & _MASK32) >= 0x8000_0000:
            return
        following = max(xid + 1 & _MASK32, FIRST_NORMAL_XID)
        epoch = current >> 32
        if following < current & _MASK32:
            epoch += 1
        _U64.pack_into(self._bytes, _NEXT_XID, epoch << 32 | following)
        if self.oldest_commit_ts_xid:
            self._set_u32(_NEWEST_COMMIT_TS_XID, following)
        self.dirty = True

    def advance(self, rows: RowBuilder, seen: np.ndarray) -> None:
        """Advance the counters, and put the value at each LSN at which one of them moves.

        A row of ``seen`` has an ``lsn``, a ``counter`` and a ``value``: an xid in use, or the next multixact or offset,
        each as its low 32 bits.
        """
        if not len(seen):
            return
        next_xid, counter = self.next_xid, seen["counter"].astype(np.intp)
        current = np.array([next_xid & _MASK32, self.next_multi, self.next_multi_offset & _MASK32], np.uint32)
        steps = np.zeros((len(current), len(seen) + 1), np.int64)
        ahead = (seen["value"] - current[counter]).view(np.int32).astype(np.int64)
        steps[counter, np.arange(1, len(seen) + 1)] = ahead + (counter == XID)
        np.maximum.accumulate(steps, axis=1, out=steps)
        ends = np.append(run_starts(seen["lsn"]), len(seen))
        total = steps.sum(axis=0)[ends]
        moved = ends[1:][total[1:] > total[:-1]]
        if not len(moved):
            return
        steps = steps.take(moved, axis=1)
        following = (steps[XID] + next_xid).astype("<u8").view("<u4").reshape(-1, 2)
        np.maximum(following[:, 0], FIRST_NORMAL_XID, out=following[:, 0])
        values = np.tile(np.frombuffer(self._bytes, "<u4"), (len(moved), 1))
        values[:, _NEXT_XID // 4 : _NEXT_XID // 4 + 2] = following
        values[:, _NEXT_MULTI // 4] = steps[MULTIXACT] + self.next_multi
        values.view("<u8")[:, _NEXT_MULTI_OFFSET // 8] = steps[MULTIXACT_OFFSET] + self.next_multi_offset
        if self.oldest_commit_ts_xid:
            np.copyto(values[:, _NEWEST_COMMIT_TS_XID // 4], following[:, 0], where=steps[XID] > 0)
        self._bytes, self.dirty = bytearray(values[-1].tobytes()), False
        rows.put_versions(keys.CHECKPOINT, seen["lsn"][moved - 1], values.take(self._stored, axis=1))

    def saw_next_oid(self, next_oid: int) -> None:
        """Apply an XLOG_NEXTOID record."""
        self._set_u32(_NEXT_OID, next_oid)

    def saw_multixact_truncate(self, oldest_multi: int, oldest_multi_db: int) -> None:
        """Apply an XLOG_MULTIXACT_TRUNCATE_ID record."""
        self._set_u32(_OLDEST_MULTI, oldest_multi)
        self._set_u32(_OLDEST_MULTI_DB, oldest_multi_db)

    def saw_oldest_xid(self, oldest_xid: int, oldest_xid_db: int) -> None:
        """Apply the oldest xid of a checkpoint or CLOG_TRUNCATE record, if it is newer than the stored one."""
        if self._advance_u32(_OLDEST_XID, oldest_xid):
            self._set_u32(_OLDEST_XID_DB, oldest_xid_db)

    def track_commit_ts(self, *, on: bool) -> None:
        """Start to keep commit timestamps from the next transaction on, or stop keeping any."""
        xid = self.next_xid & _MASK32 if on else 0
        self._set_u32(_OLDEST_COMMIT_TS_XID, xid)
        self._set_u32(_NEWEST_COMMIT_TS_XID, xid)

    def saw_oldest_commit_ts_xid(self, xid: int) -> None:
        """Apply the oldest xid with a commit timestamp, from a checkpoint or COMMIT_TS_TRUNCATE record, if it is newer than the
        stored one.
        """
        oldest = self.oldest_commit_ts_xid
        if oldest and xid and (xid - oldest & _MASK32) < 0x8000_0000:
            self._set_u32(_OLDEST_COMMIT_TS_XID, xid)

    def saw_running_xacts(self, oldest_running_xid: int) -> None:
        """Apply an XLOG_RUNNING_XACTS record."""
        self._set_u32(_OLDEST_ACTIVE_XID, oldest_running_xid)

    def saw_wal_level(self, wal_level: int) -> None:
        """Apply the wal_level of an XLOG_PARAMETER_CHANGE or XLOG_END_OF_RECOVERY record, in majors whose checkpoints have that
        field.
        """
        self._set_u32(_WAL_LEVEL, wal_level)

    def saw_logical_decoding(self, *, on: bool) -> None:
        """Apply an XLOG_LOGICAL_DECODING_STATUS_CHANGE record."""
        self._set_u32(_LOGICAL_DECODING, on)

    def saw_checkpoint(self, payload: bytes, *, shutdown: bool, end_lsn: Lsn, oldest_prepared_xid: int | None) -> None:
        """Apply a checkpoint record.

        The counters of XLOG_CHECKPOINT_SHUTDOWN are exact, but those of XLOG_CHECKPOINT_ONLINE may be older than earlier
        records.
        """
        logged = CheckPoint.parse(payload)
        if shutdown:
            _U64.pack_into(self._bytes, _NEXT_XID, logged.next_full_xid)
            self._set_u32(_NEXT_OID, logged.next_oid)
            self._set_u32(_NEXT_MULTI, logged.next_multi)
            _U64.pack_into(self._bytes, _NEXT_MULTI_OFFSET, logged.next_multi_offset)
            self.saw_logical_decoding(on=bool(logged.logical_decoding))
            if self.oldest_commit_ts_xid:
                self._set_u32(_NEWEST_COMMIT_TS_XID, logged.next_full_xid & _MASK32)
        else:
            self.saw_xid(logged.next_full_xid - 1 & _MASK32)
            self._advance_u32(_NEXT_MULTI, logged.next_multi)
            if (ahead := logged.next_multi_offset - self.next_multi_offset & _MASK32) < 0x8000_0000:
                _U64.pack_into(self._bytes, _NEXT_MULTI_OFFSET, self.next_multi_offset + ahead)
        if self._advance_u32(_OLDEST_MULTI, logged.oldest_multi):
            self._set_u32(_OLDEST_MULTI_DB, logged.oldest_multi_db)
        self.saw_oldest_xid(logged.oldest_xid, logged.oldest_xid_db)
        self.saw_oldest_commit_ts_xid(logged.oldest_commit_ts_xid)
        active = logged.oldest_active_xid
        if shutdown and active == 0:
            active = self.next_xid & _MASK32
            if oldest_prepared_xid is not None and (oldest_prepared_xid - active & _MASK32) >= 0x8000_0000:
                active = oldest_prepared_xid
        self._set_u32(_OLDEST_ACTIVE_XID, active)
        _U64.pack_into(self._bytes, _REDO, end_lsn if shutdown else 0)
        self.dirty = True
