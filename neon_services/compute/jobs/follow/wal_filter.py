"""Checks a source's WAL before the safekeepers get it, and puts it on WAL timeline 1.

All WAL of a cluster is on that timeline, and a stock Postgres that restores a backup would refuse any other. Only whole records
pass: after a crash, the source gives up a record of which it has sent a part.
"""

import struct
from dataclasses import dataclass

import numpy as np

from neon_services.compute.jobs.follow.hosts import START_AGAIN
from neon_services.ground.lsn import TLI, XLOG_BLCKSZ, Lsn, format_lsn, skip_page_header
from neon_services.wal.decoder import WalDecoder
from neon_services.wal.framing import record_crc
from neon_services.wal.record_kinds import TABLESPACE, XLOG, are_database_copies, are_shutdown_checkpoints
from neon_services.wal.records import WalBatch

_FIRST_CUSTOM_RMID = 128
_CREATE_TABLESPACE, _PARAMETER_CHANGE = 0x00, 0x60
_NAME_TIMELINES = (0x00, 0x10, 0x90)  # both checkpoints, and the end of recovery
_TIMELINES, _TIMELINES_AT = struct.pack("<II", TLI, TLI), 8  # in their main data: this one, and the one before
_WAL_LEVEL_AT, _TEMPLATE_AT, _CRC_AT, _PAGE_TIMELINE_AT = 20, 8, 20, 4
_U32 = struct.Struct("<I")


@dataclass(frozen=True, slots=True)
class Passed:
    """WAL that continues what has passed before."""

    start_lsn: Lsn
    wal: bytes
    refusal: str = ""  #: why nothing may follow it
    #: For each copy of a database's files, the end of the record before it, and the template's OID.
    file_copies: tuple[tuple[int, int], ...] = ()

    def until(self, lsn: int, refusal: str) -> "Passed":
        return Passed(self.start_lsn, self.wal[: max(0, lsn - self.start_lsn)], refusal)


class WalFilter:
    """Filters one stream, which begins at a record or at a page."""

    def __init__(self, start_lsn: Lsn, major: int) -> None:
        self._decoder = WalDecoder(start_lsn, major)
        self._start_lsn, self._held = start_lsn, bytearray()
        self.first_record_lsn: Lsn | None = None  #: what lies before is the rest of a record, and may have its timeline
        self.ends_with_shutdown = False

    @property
    def received_lsn(self) -> Lsn:
        return self._decoder.position

    def feed(self, wal: bytes) -> Passed:
        """Check the next bytes of WAL, and return those that may pass. Raises WalDecodeError."""
        batch = self._decoder.feed(wal)
        records, (refused, refusal) = batch.records, _first_refused(batch)
        self._held += wal
        end_lsn = batch.next_lsn if not refusal else int(records["end_lsn"][refused - 1]) if refused else self._start_lsn
        if len(records):
            self.first_record_lsn = self.first_record_lsn or Lsn(int(records["start_lsn"][0]))
            self.ends_with_shutdown = bool(are_shutdown_checkpoints(records[-1:])[0])
        for row in np.flatnonzero((records["rmid"] == XLOG) & np.isin(records["info"] & 0xF0, _NAME_TIMELINES)).tolist():
            self._move_record(batch, row)
        # A switch of segments passes with all its padding, in which no stream could resume.
        size = max(0, end_lsn - self._start_lsn) if end_lsn <= self.received_lsn else 0
        self._move_pages(size)
        passed = Passed(self._start_lsn, bytes(self._held[:size]), refusal, _file_copies(batch, self._start_lsn, end_lsn))
        del self._held[:size]
        self._start_lsn = Lsn(self._start_lsn + size)
        return passed

    def _move_record(self, batch: WalBatch, row: int) -> None:
        found = batch.records[row]
        begin, at = int(found["blob_off"]) + 8, int(found["main_off"]) + _TIMELINES_AT
        record = bytearray(batch.blob[begin : begin + int(found["tot_len"])])
        record[at : at + len(_TIMELINES)] = _TIMELINES
        _U32.pack_into(record, _CRC_AT, record_crc(bytes(record)))
        lsn = int(found["start_lsn"])
        while record:
            lsn = skip_page_header(lsn)
            part = record[: XLOG_BLCKSZ - lsn % XLOG_BLCKSZ]
            self._held[lsn - self._start_lsn : lsn - self._start_lsn + len(part)] = part
            lsn, record = lsn + len(part), record[len(part) :]

    def _move_pages(self, size: int) -> None:
        held = np.frombuffer(self._held, np.uint8)
        pages = np.arange(-self._start_lsn % XLOG_BLCKSZ, size, XLOG_BLCKSZ)
        pages = pages[held[pages + 1] != 0]  # after a switch of segments they have no header
        held[pages[:, None] + (_PAGE_TIMELINE_AT + np.arange(4))] = np.frombuffer(_U32.pack(TLI), np.uint8)


def _main_word(batch: WalBatch, row: int, at: int) -> int:
    return int(
        _U32.unpack_from(batch.blob, int(batch.records["blob_off"][row]) + 8 + int(batch.records["main_off"][row]) + at)[0]
    )


def _file_copies(batch: WalBatch, start_lsn: int, end_lsn: int) -> tuple[tuple[int, int], ...]:
    records = batch.records
    are_copies = are_database_copies(records) & (records["end_lsn"] <= end_lsn)
    return tuple(
        (int(records["end_lsn"][row - 1]) if row else start_lsn, _main_word(batch, row, _TEMPLATE_AT))
        for row in np.flatnonzero(are_copies).tolist()
    )


def _first_refused(batch: WalBatch) -> tuple[int, str]:
    records = batch.records
    rmid, opcode = records["rmid"], records["info"] & 0xF0
    suspects = (rmid >= _FIRST_CUSTOM_RMID) | ((rmid == TABLESPACE) & (opcode == _CREATE_TABLESPACE))
    for row in np.flatnonzero(suspects | ((rmid == XLOG) & (opcode == _PARAMETER_CHANGE))).tolist():
        if rmid[row] == TABLESPACE:
            cause, fix = "created a tablespace, which a project cannot have", "drop the tablespace"
        elif rmid[row] != XLOG:
            cause, fix = f"written WAL of the custom resource manager {rmid[row]}", "stop using its extension"
        elif _main_word(batch, row, _WAL_LEVEL_AT) == 0:
            cause, fix = "run with wal_level = minimal, so its WAL lacks changes", "raise wal_level"
        else:
            continue
        lsn = format_lsn(int(records["start_lsn"][row]))
        return row, f"at {lsn} the source has {cause}. {START_AGAIN} after you {fix}, or use logical replication"
    return 0, ""
