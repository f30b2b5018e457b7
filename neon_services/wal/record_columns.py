"""The contents of the frequent records that are about more than pages, parsed for a whole batch at once.

A backend writes such a record in a few microseconds, which is less than Python needs to parse one (meaning.py, xact.py).
Each result is a table in WAL order, whose column ``lsn`` is the end of the record.

Invariant: no read leaves the main data of its record. A record that is cut off raises CorruptionError.
"""

from typing import NamedTuple

import numpy as np

from neon_services.ground.postgres_majors import postgres_major
from neon_services.wal import xact
from neon_services.wal.raw_record import Record
from neon_services.wal.record_kinds import (
    LOGICAL_MESSAGE,
    MULTIXACT,
    MULTIXACT_CREATE,
    STANDBY,
    STANDBY_LOCK,
    XACT,
    BoolArray,
    I64Array,
    are_of_kind,
)
from neon_services.wal.records import WalBatch

_MESSAGE_HEADER = 24
#: Stands for any table without rows. Most batches are small and lack most kinds, and each numpy call costs microseconds.
NO_ROWS = np.empty(0, [("lsn", "<u8")])


def table(**columns: np.ndarray) -> np.ndarray:
    """Return a structured array with these columns."""
    made = np.empty(len(columns["lsn"]), [(name, column.dtype) for name, column in columns.items()])
    for name, column in columns.items():
        made[name] = column
    return made


def merged(*tables: np.ndarray) -> np.ndarray:
    """Merge tables with the same columns by LSN. At one LSN, the rows of an earlier table come first."""
    tables = tuple(rows for rows in tables if len(rows)) or tables[:1]
    if len(tables) == 1:
        return tables[0]
    whole = np.concatenate([rows.view(f"V{rows.itemsize}") for rows in tables]).view(tables[0].dtype)  # a faster copy
    return whole.take(np.argsort(whole["lsn"], kind="stable"))


class _Cursors:
    """A position in the main data of each of several records."""

    def __init__(self, batch: WalBatch, chosen: BoolArray, pg_major: int) -> None:
        self._batch, self._rows, self._pg_major = batch, np.flatnonzero(chosen), pg_major
        self.records = batch.records.take(self._rows)
        self.lsn = self.records["end_lsn"]
        self.raw_at = self.records["blob_off"].astype(np.int64) + 8
        self.at = self.raw_at + self.records["main_off"]
        self.end = self.at + self.records["main_len"]

    def peek(self, at: I64Array, dtype: str) -> np.ndarray:
        """Return the numbers at these places of the blob, which need not be aligned."""
        if not len(at):
            return np.empty(0, dtype)
        blob = self._batch.blob
        return np.ndarray(len(blob) - np.dtype(dtype).itemsize + 1, dtype, blob, strides=(1,))[at]

    def skip(self, size: I64Array | int) -> I64Array:
        """Move on by so many bytes, and return the positions before."""
        before, self.at = self.at, self.at + size
        if (beyond := self.at > self.end).any():
            raise Record.of(self._batch, int(self._rows[beyond.argmax()]), self._pg_major).damaged("is too short")
        return before

    def read(self, dtype: str, present: BoolArray | None = None) -> np.ndarray:
        """Return the next field of each record, or 0 where it is not ``present``."""
        size = np.dtype(dtype).itemsize
        if present is None:
            return self.peek(self.skip(size), dtype)
        values = np.zeros(len(present), dtype)
        if present.any():
            values[present] = self.peek(self.skip(present * size)[present], dtype)
        return values

    def skip_list(self, item_size: int, present: BoolArray | None = None) -> tuple[I64Array, I64Array]:
        """Move over a count and so many items. Return the counts and the positions of the first items."""
        if present is not None and not present.any():
            return np.zeros(len(present), np.int64), self.at
        counts = self.read("<u4", present).astype(np.int64)
        return counts, self.skip(counts * item_size)

    def items(self, item_size: int, present: BoolArray | None = None) -> tuple[I64Array, I64Array, I64Array]:
        """Move over a list. Return each item's record, its number in the list, and its position."""
        counts, first = self.skip_list(item_size, present)
        if not counts.any():
            return counts[:0], counts[:0], counts[:0]
        owner = np.repeat(np.arange(len(counts)), counts)
        number = np.arange(len(owner)) - (np.cumsum(counts) - counts)[owner]
        return owner, number, first[owner] + number * item_size


class XactEnds(NamedTuple):
    """The commits and aborts of a batch, also those of prepared transactions."""

    #: A row for each transaction and subtransaction: ``xid``, ``committed``, the record's ``time``, and the ``stamp`` and
    #: ``origin`` that Postgres keeps as its commit timestamp.
    xids: np.ndarray
    origins: np.ndarray  #: ``origin`` and ``remote_lsn`` of those that were replicated
    finished: BoolArray  #: for each record of the batch, whether it is an end that says no more than these tables


def xact_ends(batch: WalBatch, pg_major: int) -> XactEnds:
    """Parse the commits and aborts; xact.py describes their layout."""
    chosen = are_of_kind(batch.records, XACT, xact.COMMIT, xact.ABORT, xact.COMMIT_PREPARED, xact.ABORT_PREPARED)
    cursors = _Cursors(batch, chosen, pg_major)
    lsn, info = cursors.lsn, cursors.records["info"]
    opcode = info & xact.OPCODE_MASK
    committed = (opcode == xact.COMMIT) | (opcode == xact.COMMIT_PREPARED)
    time = cursors.read("<i8")
    xinfo = cursors.read("<u4", info & xact.HAS_INFO != 0)
    cursors.read("<u8", xinfo & xact.HAS_DATABASE != 0)
    owner, _, subxid_at = cursors.items(4, xinfo & xact.SUBXACTS != 0)
    relations, _ = cursors.skip_list(12, xinfo & xact.RELATIONS != 0)
    cursors.skip_list(postgres_major(pg_major).dropped_statistics_size, xinfo & xact.DROPPED_STATS != 0)
    cursors.skip_list(16, committed & (xinfo & xact.INVALS != 0))
    prepared_xid = cursors.read("<u4", xinfo & xact.TWOPHASE != 0)
    has_origin = xinfo & xact.ORIGIN != 0
    cursors.at = np.maximum(cursors.at, cursors.end - 16)  # the origin is last, behind a gid of any length
    remote_lsn, remote_time = cursors.read("<u8", has_origin), cursors.read("<i8", has_origin)
    names_origin = cursors.peek(cursors.raw_at + xact.RECORD_HEADER, "u1") == xact.BLOCK_ID_ORIGIN
    origin = cursors.peek(cursors.raw_at + xact.RECORD_HEADER + 1, "<u2") * names_origin

    xid = np.where(prepared_xid, prepared_xid, cursors.records["xid"])
    stamp = np.where(remote_time, remote_time, time)
    tops = table(lsn=lsn, xid=xid, committed=committed, time=time, stamp=stamp, origin=origin)
    subs = tops.take(owner)
    subs["xid"] = cursors.peek(subxid_at, "<u4")
    xids = merged(tops, subs)
    finished = chosen.copy()
    finished[chosen] = (relations == 0) & ((opcode == xact.COMMIT) | (opcode == xact.ABORT))
    origins = table(lsn=lsn[has_origin], origin=origin[has_origin], remote_lsn=remote_lsn[has_origin])
    return XactEnds(xids if xids["xid"].all() else xids.compress(xids["xid"] != 0), origins, finished)


class Multixacts(NamedTuple):
    """The multixacts that a batch creates."""

    created: np.ndarray  #: ``multixact``, and the ``offset`` and ``end`` of its members
    members: np.ndarray  #: ``offset``, ``xid`` and ``status``


def multixacts(batch: WalBatch, pg_major: int) -> Multixacts:
    """Parse the XLOG_MULTIXACT_CREATE_ID records. Offsets have the major's width, at which they wrap around."""
    if not (chosen := are_of_kind(batch.records, MULTIXACT, MULTIXACT_CREATE)).any():
        return Multixacts(NO_ROWS, NO_ROWS)
    cursors = _Cursors(batch, chosen, pg_major)
    size = postgres_major(pg_major).multixact_offset_size
    multixact = cursors.read("<u4")
    cursors.skip(size - 4)  # padding
    offset = cursors.read(f"<u{size}")
    owner, number, at = cursors.items(8)
    end = offset + np.bincount(owner, minlength=len(offset)).astype(offset.dtype)
    xid, status = cursors.peek(at, "<u4"), cursors.peek(at + 4, "<u4")
    return Multixacts(
        table(lsn=cursors.lsn, multixact=multixact, offset=offset, end=end),
        table(lsn=cursors.lsn[owner], offset=offset[owner] + number.astype(offset.dtype), xid=xid, status=status),
    )


def standby_entries(batch: WalBatch, pg_major: int) -> np.ndarray:
    """Return the exclusive locks and the assigned subtransactions, with the columns of ``open_transactions.ENTRY``."""
    are_locks, assign = are_of_kind(batch.records, STANDBY, STANDBY_LOCK), are_of_kind(batch.records, XACT, xact.ASSIGNMENT)
    if not (are_locks | assign).any():
        return NO_ROWS
    cursors = _Cursors(batch, are_locks, pg_major)
    owner, _, at = cursors.items(12)
    xid, database, relation = (cursors.peek(at + field, "<u4") for field in (0, 4, 8))
    locks = table(lsn=cursors.lsn[owner], xid=xid, number=database, relation=relation)
    cursors = _Cursors(batch, assign, pg_major)
    top = cursors.read("<u4")
    owner, _, at = cursors.items(4)
    no_relation = np.zeros(len(at), "<u4")
    return merged(locks, table(lsn=cursors.lsn[owner], xid=top[owner], number=cursors.peek(at, "<u4"), relation=no_relation))


def are_messages_of_sessions(batch: WalBatch, pg_major: int) -> BoolArray:
    """Logical messages that name a database. Only those without one can be our library's (aux_files.py)."""
    chosen = (batch.records["rmid"] == LOGICAL_MESSAGE) & (batch.records["main_len"] >= _MESSAGE_HEADER)
    if chosen.any():
        chosen[chosen] = _Cursors(batch, chosen, pg_major).read("<u4") != 0
    return chosen
