"""Which records of a batch are of which kind, in columns.

Most records change pages, are images of pages, or end a transaction and say nothing but when. Who handles WAL finds those here
and handles them in bulk; only the others are worth a look one by one (see meaning.py).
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
_FPI_FOR_HINT, FPI = 0xA0, 0xB0
_MORE_THAN_PAGES = np.zeros(256, bool)
_MORE_THAN_PAGES[[XLOG, XACT, SMGR, CLOG, DBASE, MULTIXACT, RELMAP, STANDBY, COMMIT_TS, REPLORIGIN, LOGICAL_MESSAGE]] = True
_MAIN_WITH_DATABASE = 20  # time, flags, database and its tablespace
_PREPARED_AT = 16  # of the time in the state file
_PLAIN_MAIN_AT = 26  # header and a short main data header: neither origin nor top-level xid


def are_about_more_than_pages(records: np.ndarray) -> BoolArray:
    """Records of the resource managers that change more than the pages which a record names."""
    return _MORE_THAN_PAGES.take(records["rmid"])


def are_page_images(records: np.ndarray) -> BoolArray:
    """Records that are full-page images and nothing else."""
    opcode = records["info"] & np.uint8(0xF0)
    return (records["rmid"] == XLOG) & ((opcode == FPI) | (opcode == _FPI_FOR_HINT)) & (records["main_len"] == 0)


def are_shutdown_checkpoints(records: np.ndarray) -> BoolArray:
    """Records that say exactly where the counters stand."""
    return (records["rmid"] == XLOG) & (records["info"] & np.uint8(0xF0) == CHECKPOINT_SHUTDOWN)


def are_database_copies(records: np.ndarray) -> BoolArray:
    """Records that make a database by copying files, so that their effect depends on all records before."""
    return (records["rmid"] == DBASE) & (records["info"] & np.uint8(0xF0) == DBASE_CREATE_FILE_COPY)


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
