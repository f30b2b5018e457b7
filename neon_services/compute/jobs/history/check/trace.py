"""Reads from the WAL what the transactions of a migration have locked, rewritten, scanned and written.

postgres_ext/neon/ddl_trace.c writes a trace as a JSON array: the database, the start and the end in microseconds since 2000,
whether events are missing, and the events. An event is ``["statement", lock_timeout, start, text, is cut]``, to which the next
ones belong, ``["lock", OID, mode]``, ``["rewrite", OID, file]`` or ``["scan", OID, rows]``, with -1 for unknown rows.
"""

import json
import struct
from collections import Counter
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from neon_services.compute.jobs.history.commits import COUNTS, committed
from neon_services.compute.jobs.history.wal_reader import WalReader, main_data
from neon_services.compute.queries.literals import CUT, without_literals
from neon_services.protocols.row_history import Stretch
from neon_services.wal.record_kinds import LOGICAL_MESSAGE, STANDBY
from neon_services.wal.records import WalBatch

_MESSAGE, _PREFIX = struct.Struct("<I4xQQ"), b"neon-trace\0"
_STANDBY_LOCK, _LOCK = 0x00, struct.Struct("<4xIII")
_ROWS_MIN = 1000  # fewer are no backfill, however wide they are


@dataclass(slots=True)
class Step:
    """A statement that has taken a lock, or has rewritten or scanned a table."""

    text: str
    started_us: int
    has_lock_timeout: bool
    locks: dict[int, int] = field(default_factory=dict)  #: Postgres's number of the mode, by relation
    rewritten: dict[int, int] = field(default_factory=dict)  #: the new file, by relation
    scanned: dict[int, int] = field(default_factory=dict)  #: rows, by relation


@dataclass(slots=True)
class Traced:
    """A transaction."""

    xid: int
    ended_us: int
    started_us: int | None = None
    is_cut: bool = False
    steps: list[Step] = field(default_factory=list)
    written: Counter[int] = field(default_factory=Counter)  #: rows, by file


@dataclass(slots=True)
class Trace:
    transactions: list[Traced] = field(default_factory=list)
    other_databases: set[int] = field(default_factory=set)  #: in which transactions have taken strong locks
    exclusive: set[int] = field(default_factory=set)  #: the relations on which Postgres itself has logged a lock for DDL


def _steps(events: list[Any]) -> list[Step]:
    steps = list[Step]()
    for kind, *fields in events:
        if kind == "statement":
            timeout_ms, started_us, text, is_cut = fields
            clean = without_literals(text)
            steps.append(Step(clean + f" {CUT}" * (is_cut and not clean.endswith(CUT)), started_us, timeout_ms > 0))
        elif kind == "lock":
            steps[-1].locks[fields[0]] = fields[1]
        elif kind == "rewrite":
            steps[-1].rewritten[fields[0]] = fields[1]
        elif kind == "scan":  # the events of one scanning loop add up
            before = steps[-1].scanned.get(fields[0], 0)
            steps[-1].scanned[fields[0]] = -1 if -1 in (before, fields[1]) else before + fields[1]
    return steps


class _Listener(WalReader):
    """Collects the traces from the batches that are read for the commits, so that the WAL is read once."""

    def __init__(self, wal: WalReader, database: int, stretch: Stretch, trace: Trace) -> None:
        vars(self).update(vars(wal))
        self._database, self._stretch, self._trace = database, stretch, trace
        self.by_lsn: dict[int, Traced] = {}  # a search for the beginning of a transaction may read a record twice
        self.by_xid: dict[int, Traced] = {}
        self.locked: dict[int, set[int]] = {}  # by xid

    async def read(self, start: int, end: int) -> AsyncGenerator[WalBatch, None]:
        async for batch in super().read(start, end):
            records = batch.records
            is_lock = (records["rmid"] == STANDBY) & (records["info"] & 0xF0 == _STANDBY_LOCK) & (records["xid"] != 0)
            wanted = (is_lock | (records["rmid"] == LOGICAL_MESSAGE)) & (records["end_lsn"] > self._stretch.start)
            for row in np.flatnonzero(wanted).tolist():
                content, xid = main_data(batch, row), int(records["xid"][row])
                if is_lock[row] and (lock := _LOCK.unpack_from(content))[1] == self._database:
                    self.locked.setdefault(xid, set()).add(lock[2])
                elif not is_lock[row] and not _MESSAGE.unpack_from(content)[0] and content.startswith(_PREFIX, _MESSAGE.size):
                    self._add(int(records["start_lsn"][row]), xid, content[_MESSAGE.size + len(_PREFIX) :])
            yield batch

    def _add(self, lsn: int, xid: int, content: bytes) -> None:
        database, started_us, ended_us, is_cut, *events = json.loads(content.decode(errors="replace"))
        if database == self._database:
            self.by_xid[xid] = self.by_lsn[lsn] = Traced(xid, ended_us, started_us, is_cut, _steps(events))
        elif events:
            self._trace.other_databases.add(database)


async def read_trace(readers: list[tuple[WalReader, Stretch]], database: int, catalogs: set[int]) -> Trace:
    """Read these stretches. ``catalogs`` are the files of the system tables. Raises NoWal."""
    trace = Trace()
    for wal, stretch in readers:
        listener = _Listener(wal, database, stretch, trace)
        async for writes in committed(listener, database, stretch.start, stretch.end, detail="files"):
            rows, is_catalog = np.sum([writes[name] for name in COUNTS], axis=0), np.isin(writes["file"], list(catalogs))
            for xid in listener.locked.keys() & set(writes["xid"][is_catalog].tolist()):  # vacuum locks too, but writes none
                trace.exclusive |= listener.locked[xid]
            wanted = ~is_catalog & (rows > 0) & ((rows >= _ROWS_MIN) | np.isin(writes["xid"], list(listener.by_xid)))
            for (xid, lsn, time_us, file), count in zip(
                writes[wanted][["xid", "lsn", "time_us", "file"]].tolist(), rows[wanted].tolist(), strict=True
            ):
                one = listener.by_xid.get(xid) or listener.by_lsn.setdefault(lsn, Traced(xid, time_us))
                one.written[file] += count
        trace.transactions += listener.by_lsn.values()
    return trace
