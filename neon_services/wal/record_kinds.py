"""Which records of a batch are of which kind, in columns.

Most records change pages, are images of pages, end a transaction or create a multixact. Code that handles WAL finds those here
and handles them in bulk (record_columns.py); only the others are worth a look one by one (meaning.py).
"""

import numpy as np
import numpy.typing as npt

from neon_services.wal import xact
from neon_services.wal.records import WalBatch

I64Array = npt.NDArray[np.int64]
BoolArray = npt.NDArray[np.bool_]

#: Resource managers by their numbers; NEON is the one that Neon's own builds of Postgres add.
XLOG, XACT, SMGR, CLOG, DBASE, TABLESPACE, MULTIXACT, RELMAP, STANDBY, HEAP2, HEAP = range(11)
COMMIT_TS, REPLORIGIN, LOGICAL_MESSAGE, NEON = 18, 19, 21, 134
CHECKPOINT_SHUTDOWN = DBASE_CREATE_FILE_COPY = 0x00
MULTIXACT_CREATE, STANDBY_LOCK, _STANDBY_INVALIDATIONS = 0x20, 0x00, 0x20
_FPI_FOR_HINT, FPI = 0xA0, 0xB0
_MORE_THAN_PAGES = np.zeros(256, bool)
_MORE_THAN_PAGES[[XLOG, XACT, SMGR, CLOG, DBASE, MULTIXACT, RELMAP, STANDBY, COMMIT_TS, REPLORIGIN, LOGICAL_MESSAGE]] = True
_MAIN_WITH_DATABASE = 20  # time, flags, database and its tablespace
_PREPARED_AT = 16  # of the time in the state file
_PLAIN_MAIN_AT = 26  # header and a short main data header: neither origin nor top-level xid


def are_about_more_than_pages(records: np.ndarray) -> BoolArray:
    """Records of the resource managers that change more than the pages which a record names."""
    return _MORE_THAN_PAGES.take(records["rmid"])


def are_of_kind(records: np.ndarray, rmid: int, *opcodes: int) -> BoolArray:
    """Records of one resource manager that have one of these operation codes."""
    wanted = np.zeros(256, bool)
    wanted[list(opcodes)] = True
    return (records["rmid"] == rmid) & wanted.take(records["info"] & np.uint8(xact.OPCODE_MASK if rmid == XACT else 0xF0))


def are_invalidations(records: np.ndarray) -> BoolArray:
    """Records that only invalidate the caches of a standby or of logical decoding."""
    return are_of_kind(records, XACT, xact.INVALIDATIONS) | are_of_kind(records, STANDBY, _STANDBY_INVALIDATIONS)


def are_multixacts_or_for_standbys(records: np.ndarray) -> BoolArray:
    """Records that create a multixact, or tell a standby of exclusive locks or subtransactions."""
    for_standbys = are_of_kind(records, STANDBY, STANDBY_LOCK) | are_of_kind(records, XACT, xact.ASSIGNMENT)
    return for_standbys | are_of_kind(records, MULTIXACT, MULTIXACT_CREATE)


def are_page_images(records: np.ndarray) -> BoolArray:
    """Records that are full-page images and nothing else."""
    return are_of_kind(records, XLOG, FPI, _FPI_FOR_HINT) & (records["main_len"] == 0)


def are_shutdown_checkpoints(records: np.ndarray) -> BoolArray:
    """Records that say exactly where the counters stand."""
    return are_of_kind(records, XLOG, CHECKPOINT_SHUTDOWN)


def are_database_copies(records: np.ndarray) -> BoolArray:
    """Records that make a database by copying files, so that their effect depends on all records before."""
    return are_of_kind(records, DBASE, DBASE_CREATE_FILE_COPY)


def are_plain_xact_ends(records: np.ndarray) -> BoolArray:
    """Commits and aborts that carry nothing but their time."""
    opcode = records["info"] & np.uint8(xact.OPCODE_MASK | xact.HAS_INFO)
    ends = (records["rmid"] == XACT) & ((opcode == xact.COMMIT) | (opcode == xact.ABORT))
    return ends & (records["main_off"] == _PLAIN_MAIN_AT) & (records["main_len"] == 8)


def are_xact_ends_with_database(batch: WalBatch) -> BoolArray:
    """Commits and aborts that carry their time and their database, as all do with ``wal_level = logical``."""
    records = batch.records
    opcode = records["info"] & np.uint8(xact.OPCODE_MASK | xact.HAS_INFO)
    found = (records["rmid"] == XACT) & ((opcode == xact.COMMIT | xact.HAS_INFO) | (opcode == xact.ABORT | xact.HAS_INFO))
    found &= (records["main_off"] == _PLAIN_MAIN_AT) & (records["main_len"] == _MAIN_WITH_DATABASE)
    rows = np.flatnonzero(found)
    at = records["blob_off"][rows].astype(np.int64) + 8 + _PLAIN_MAIN_AT + 8
    xinfo = np.frombuffer(batch.blob, np.uint8)[at[:, None] + np.arange(4)].view("<u4").ravel()
    found[rows] = xinfo == xact.HAS_DATABASE
    return found


def times_of_plain_xact_ends(batch: WalBatch, rows: I64Array) -> I64Array:
    """Return when these transactions ended or were prepared, in microseconds since 2000-01-01."""
    records = batch.records[rows]
    at = records["blob_off"].astype(np.int64) + 8 + records["main_off"] + _time_offsets(records)
    blob = np.frombuffer(batch.blob, np.uint8)
    return blob[at[:, None] + np.arange(8)].view("<i8").ravel()


def are_dated(records: np.ndarray) -> BoolArray:
    """Commits, aborts and prepares: the records that say when they were written."""
    is_dated = (records["rmid"] == XACT) & (records["info"] & np.uint8(xact.OPCODE_MASK) <= xact.ABORT_PREPARED)
    return is_dated & (records["main_len"] >= _time_offsets(records) + 8)


def _time_offsets(records: np.ndarray) -> I64Array:
    return np.where(records["info"] & np.uint8(xact.OPCODE_MASK) == xact.PREPARE, _PREPARED_AT, 0)
