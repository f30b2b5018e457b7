"""One decoded record as an object, for the records that concern more than pages."""

import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.wal import xact
from neon_services.wal.record_kinds import XACT, I64Array
from neon_services.wal.records import WalBatch


class Record(NamedTuple):
    """One decoded record. ``raw`` is the whole XLogRecord, ``main`` its main data."""

    end_lsn: Lsn
    xid: int
    rmid: int
    info: int
    main: bytes
    raw: bytes
    pg_major: int

    @classmethod
    def of(cls, batch: WalBatch, row: int, pg_major: int) -> "Record":
        """The record of one row of a batch."""
        return next(cls.each(batch, [row], pg_major))

    @classmethod
    def each(cls, batch: WalBatch, rows: Sequence[int] | I64Array, pg_major: int) -> Iterator["Record"]:
        """Yield the records of these rows of a batch."""
        records, blob = batch.records.take(rows).tolist(), batch.blob
        for _, end_lsn, blob_off, tot_len, xid, main_off, main_len, _, _, rmid, info, _ in records:
            raw = blob[blob_off + 8 : blob_off + 8 + tot_len]
            yield cls(end_lsn, xid, rmid, info, raw[main_off : main_off + main_len], raw, pg_major)

    @property
    def opcode(self) -> int:
        """Return the record's operation code, without the flags beside it."""
        return self.info & (xact.OPCODE_MASK if self.rmid == XACT else 0xF0)

    def unpack(self, layout: str, offset: int = 0) -> tuple[int, ...]:
        """Fields of the main data, little-endian. Raises CorruptionError."""
        try:
            return struct.unpack_from("<" + layout, self.main, offset)
        except struct.error as error:
            raise self.damaged(f"is too short: {error}") from error

    def damaged(self, how: str) -> CorruptionError:
        """The error for a record that makes no sense."""
        return CorruptionError(
            f"the record of resource manager {self.rmid}, info {self.info:#x}, that ends at {format_lsn(self.end_lsn)} {how}"
        )
