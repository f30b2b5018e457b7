"""What a WAL record says about other things than pages. record_columns.py parses the frequent ones in bulk.

The pageserver's ingest carries out what ``meaning_of`` gives; safekeepers send what ``metadata_of`` gives to pageservers that
receive interpreted WAL. Layouts are Postgres's, little-endian; what differs between majors is in ground/postgres_majors.py.

Invariant: nothing that is returned names a tablespace whose oid does not fit into a key (``TABLESPACE_MAX``). No page of such a
tablespace is kept, and its keys would be those of another one.
"""

from collections.abc import Callable
from typing import NamedTuple

from neon_services.ground.postgres_majors import postgres_major
from neon_services.protocols import interpreted_metadata as md
from neon_services.protocols.aux_files import message_path
from neon_services.protocols.page_keys import TABLESPACE_MAX, RelTag
from neon_services.protocols.slru_pages import SLRU_PAGES_PER_SEGMENT
from neon_services.wal import xact
from neon_services.wal.raw_record import Record
from neon_services.wal.record_kinds import (
    CHECKPOINT_SHUTDOWN,
    CLOG,
    COMMIT_TS,
    DBASE,
    DBASE_CREATE_FILE_COPY,
    LOGICAL_MESSAGE,
    MULTIXACT,
    MULTIXACT_CREATE,
    RELMAP,
    REPLORIGIN,
    SMGR,
    STANDBY,
    XACT,
    XLOG,
)

_CHECKPOINT_ONLINE, _NEXT_OID, _PARAMETER_CHANGE, _END_OF_RECOVERY = 0x10, 0x30, 0x60, 0x90
_LOGICAL_DECODING_CHANGE = 0xF0
_SMGR_CREATE, _SMGR_TRUNCATE = 0x10, 0x20
_CLOG_ZERO_PAGE, _CLOG_TRUNCATE = 0x00, 0x10
_COMMIT_TS_ZERO_PAGE, _COMMIT_TS_TRUNCATE = 0x00, 0x10
_DBASE_CREATE_WAL_LOG, _DBASE_DROP = 0x10, 0x20
_MULTIXACT_ZERO_OFFSETS_PAGE, _MULTIXACT_ZERO_MEMBERS_PAGE, _MULTIXACT_TRUNCATE = 0x00, 0x10, 0x30
_RELMAP_UPDATE = 0x00
_RUNNING_XACTS = 0x10
_REPLORIGIN_SET, _REPLORIGIN_DROP = 0x00, 0x10
_LOGICAL_MESSAGE = 0x00
_XACT_ENDS = {
    xact.COMMIT: md.Commit,
    xact.ABORT: md.Abort,
    xact.COMMIT_PREPARED: md.CommitPrepared,
    xact.ABORT_PREPARED: md.AbortPrepared,
}


class Checkpoint(NamedTuple):
    """A checkpoint was made; ``checkpoint`` is Postgres's CheckPoint struct."""

    is_shutdown: bool
    checkpoint: bytes


class NextOid(NamedTuple):
    """Oids below this one may be in use."""

    next_oid: int


class SettingsChange(NamedTuple):
    """A change of the server's settings from this record on. A field that is None is unchanged."""

    wal_level: int | None  #: None in majors whose checkpoints do not have it
    track_commit_timestamp: bool | None
    parameters: bytes = b""  #: xl_parameter_change, for ``ControlFile.with_parameters``
    logical_decoding: bool | None = None


class DatabaseCreateEmpty(NamedTuple):
    """The directory of a database was made; all that goes into it is in records of its own."""

    db: int
    spc: int


class CommitTsZeroPage(NamedTuple):
    """A page of commit timestamps begins."""

    page: int


class CommitTsTruncate(NamedTuple):
    """Commit timestamps before ``page`` are gone."""

    page: int
    oldest_xid: int


#: What interpreted WAL has no metadata records for.
_Unsent = Checkpoint | NextOid | SettingsChange | DatabaseCreateEmpty | CommitTsZeroPage | CommitTsTruncate
Meaning = md.MetadataRecord | _Unsent


def meaning_of(record: Record) -> Meaning | None:
    """Return what the record says about things other than pages, or None if it says nothing. Raises CorruptionError."""
    parse = _PARSERS.get(record.rmid)
    return None if parse is None else parse(record)


def metadata_of(record: Record) -> md.MetadataRecord | None:
    """Return the record's metadata as Neon sends it. Records of the XLOG resource manager go to the pageserver unparsed."""
    if record.rmid == XLOG:
        return md.XlogRaw(record.opcode, record.end_lsn, record.main)
    meaning = meaning_of(record)
    return None if isinstance(meaning, _Unsent) else meaning


def _xlog(record: Record) -> Meaning | None:
    if record.opcode in (CHECKPOINT_SHUTDOWN, _CHECKPOINT_ONLINE):
        return Checkpoint(record.opcode == CHECKPOINT_SHUTDOWN, record.main)
    if record.opcode == _NEXT_OID:
        return NextOid(*record.unpack("I"))
    has_wal_level = postgres_major(record.pg_major).checkpoint_has_wal_level
    if record.opcode == _PARAMETER_CHANGE:  # five limits come first
        wal_level, _, track_commit_timestamp = record.unpack("I??", 20)
        return SettingsChange(wal_level if has_wal_level else None, bool(track_commit_timestamp), record.main)
    if record.opcode == _END_OF_RECOVERY and has_wal_level:  # the time and two WAL timelines come first
        return SettingsChange(record.unpack("I", 16)[0], None)
    if record.opcode == _LOGICAL_DECODING_CHANGE:
        return SettingsChange(None, None, logical_decoding=bool(record.unpack("?")[0]))
    return None


def _xact(record: Record) -> Meaning | None:
    if record.opcode == xact.PREPARE:
        return md.Prepare(record.xid, record.main)
    made = _XACT_ENDS.get(record.opcode)
    if made is None:
        return None
    parsed = xact.parse_xact(record.info, record.main, record.pg_major)
    return made(
        parsed.twophase_xid or record.xid,
        record.opcode,
        parsed.time_us,
        parsed.xinfo,
        parsed.db,
        parsed.spc,
        parsed.subxacts,
        tuple(relation for relation in parsed.relations if relation[0] <= TABLESPACE_MAX),
        parsed.origin_lsn,
        xact.record_origin(record.raw),
        record.xid,
        record.end_lsn,
        parsed.origin_time_us,
    )


def _smgr(record: Record) -> Meaning | None:
    if record.opcode == _SMGR_CREATE:
        spc, db, rel, fork = record.unpack("IIIi")
        if not 0 <= fork <= 3:
            raise record.damaged(f"creates relation fork {fork}")
        return md.SmgrCreate(RelTag(spc, db, rel, fork)) if spc <= TABLESPACE_MAX else None
    if record.opcode == _SMGR_TRUNCATE:
        truncate = md.SmgrTruncate(*record.unpack("IIIII"))
        return truncate if truncate.spc <= TABLESPACE_MAX else None
    return None


def _page_number(record: Record) -> tuple[int, int]:
    """The SLRU page number at the front of a record, and its size."""
    size = postgres_major(record.pg_major).slru_page_number_size
    (page,) = record.unpack("Q" if size == 8 else "I")
    if page // SLRU_PAGES_PER_SEGMENT > 0xFFFF_FFFF:
        raise record.damaged(f"names the SLRU page {page}, for which there is no key")
    return page, size


def _clog(record: Record) -> Meaning | None:
    page, size = _page_number(record)
    if record.opcode == _CLOG_ZERO_PAGE:
        return md.ClogZeroPage(*divmod(page, SLRU_PAGES_PER_SEGMENT))
    return md.ClogTruncate(page, *record.unpack("II", size)) if record.opcode == _CLOG_TRUNCATE else None


def _commit_ts(record: Record) -> Meaning | None:
    page, size = _page_number(record)
    if record.opcode == _COMMIT_TS_ZERO_PAGE:
        return CommitTsZeroPage(page)
    return CommitTsTruncate(page, *record.unpack("I", size)) if record.opcode == _COMMIT_TS_TRUNCATE else None


def _dbase(record: Record) -> Meaning | None:
    if record.opcode == DBASE_CREATE_FILE_COPY:
        create = md.DatabaseCreate(*record.unpack("IIII"))
        return create if max(create.spc, create.source_spc) <= TABLESPACE_MAX else None
    if record.opcode == _DBASE_CREATE_WAL_LOG:
        empty = DatabaseCreateEmpty(*record.unpack("II"))
        return empty if empty.spc <= TABLESPACE_MAX else None
    if record.opcode == _DBASE_DROP:
        db, count = record.unpack("II")
        spcs = record.unpack(f"{min(count, len(record.main))}I", 8)
        return md.DatabaseDrop(db, tuple(spc for spc in spcs if spc <= TABLESPACE_MAX))
    return None


def _multixact(record: Record) -> Meaning | None:
    if record.opcode in (_MULTIXACT_ZERO_OFFSETS_PAGE, _MULTIXACT_ZERO_MEMBERS_PAGE):
        kind = md.OFFSETS_KIND if record.opcode == _MULTIXACT_ZERO_OFFSETS_PAGE else md.MEMBERS_KIND
        return md.MultiXactZeroPage(kind, *divmod(_page_number(record)[0], SLRU_PAGES_PER_SEGMENT))
    size = postgres_major(record.pg_major).multixact_offset_size
    if record.opcode == MULTIXACT_CREATE:
        multixact, offset, count = record.unpack("I4xQI" if size == 8 else "III")
        flat = record.unpack(f"{2 * min(count, len(record.main))}I", 2 * size + 4)
        return md.MultiXactCreate(multixact, offset, count, tuple(zip(flat[::2], flat[1::2], strict=True)))
    if record.opcode != _MULTIXACT_TRUNCATE:
        return None
    if size == 8:  # nothing wraps around, so the record has only the ends of the ranges
        oldest_db, oldest_multixact, oldest_offset = record.unpack("IIQ")
        return md.MultiXactTruncate(oldest_db, 0, oldest_multixact, 0, oldest_offset)
    return md.MultiXactTruncate(*record.unpack("IIIII"))


def _relmap(record: Record) -> Meaning | None:
    if record.opcode != _RELMAP_UPDATE:
        return None
    db, spc, size = record.unpack("IIi")
    content = record.main[12:]
    if len(content) != size:
        raise record.damaged(f"has a relation map of {len(content)} bytes instead of {size}")
    return md.RelmapUpdate(db, spc, size, content) if spc <= TABLESPACE_MAX else None


def _standby(record: Record) -> Meaning | None:
    return md.RunningXacts(*record.unpack("I", 16)) if record.opcode == _RUNNING_XACTS else None


def _replorigin(record: Record) -> Meaning | None:
    if record.opcode == _REPLORIGIN_SET:
        return md.ReploriginSet(*record.unpack("QH"))
    return md.ReploriginDrop(*record.unpack("H")) if record.opcode == _REPLORIGIN_DROP else None


def _logical_message(record: Record) -> Meaning | None:
    if record.opcode != _LOGICAL_MESSAGE:
        return None
    database, _, prefix_size, message_size = record.unpack("IIQQ")
    path = message_path(database, record.main[24 : 24 + prefix_size].rstrip(b"\0"))
    if path is None:
        return None
    content = record.main[24 + prefix_size : 24 + prefix_size + message_size]
    if len(content) != message_size:
        raise record.damaged("has a truncated logical message")
    return md.LogicalMessagePut(path, content)


_PARSERS: dict[int, Callable[[Record], Meaning | None]] = {
    XLOG: _xlog,
    XACT: _xact,
    SMGR: _smgr,
    CLOG: _clog,
    DBASE: _dbase,
    MULTIXACT: _multixact,
    RELMAP: _relmap,
    STANDBY: _standby,
    COMMIT_TS: _commit_ts,
    REPLORIGIN: _replorigin,
    LOGICAL_MESSAGE: _logical_message,
}
