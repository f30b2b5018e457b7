"""One decoded record as an object, for the records that concern more than pages."""

import struct
from typing import NamedTuple

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.wal import xact
from neon_services.wal.record_kinds import XACT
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
        record = batch.records[row]
        start = int(record["blob_off"]) + 8
        main = start + int(record["main_off"])
        return cls(
            end_lsn=Lsn(int(record["end_lsn"])),
            xid=int(record["xid"]),
            rmid=int(record["rmid"]),
            info=int(record["info"]),
            main=batch.blob[main : main + int(record["main_len"])],
            raw=batch.blob[start : start + int(record["tot_len"])],
            pg_major=pg_major,
        )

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
