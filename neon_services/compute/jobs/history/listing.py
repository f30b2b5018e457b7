"""The largest transactions of a period."""

from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime, timedelta

import numpy as np

from neon_services.compute.jobs.history.commits import COUNTS, DROPPED, PARTIAL, WRITE
from neon_services.compute.jobs.history.past import Objection, Past, Table
from neon_services.compute.sessions import column
from neon_services.protocols.row_history import Order, Transaction, WrittenTable, transaction_id

#: ANALYZE writes these, which is no DDL.
STATISTICS = ("pg_statistic", "pg_statistic_ext_data")
_LOOKUPS_MAX = 10
_POSTGRES_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)
_REPLACED_WEIGHT = 1 << 40  # their rows are not known, and they are the likeliest mistakes

Files = dict[int, Table | None]  #: None: an index, a TOAST table or the like


async def files_of(past: Past) -> Files:
    others = await column(past.admin, "SELECT pg_relation_filenode(oid) FROM pg_class WHERE pg_relation_filenode(oid) > 0")
    return dict.fromkeys(others) | {table.file: table for table in past.tables if table.name not in STATISTICS}


class Listing:
    """A listing of transactions.

    WAL names only files, so those that are gone by the end of the period get their table's name from a compute of their own
    time.
    """

    def __init__(self, order: Order, files: Files, files_at: Callable[[int], Awaitable[Files]]) -> None:
        self._order, self._files, self._files_at = order, files | {0: None}, files_at
        self._lookups = 0
        self.notes: list[str] = []

    async def largest(self, commits: AsyncIterator[np.ndarray]) -> list[Transaction]:
        best = np.zeros(0, WRITE)
        async for writes in commits:
            await self._name_files(writes)
            best = np.concatenate([best, writes])
            best = best[np.isin(best["lsn"], self._ranked(best))]
        if self._order.tables and self.notes and not len(best):  # an empty list would say that nobody has written
            raise Objection(self.notes[0])
        for name in self._order.tables if not self.notes else ():
            if not any(table and table.is_among([name]) for table in self._files.values()):
                raise Objection(f"there was no table {name} in that period: check the name and the database")
        return [self._describe(best[best["lsn"] == lsn]) for lsn in self._ranked(best)]

    async def _name_files(self, writes: np.ndarray) -> None:
        while len(unknown := writes[~np.isin(writes["file"], list(self._files))]):
            if self._lookups == _LOOKUPS_MAX:
                effect = "earlier transactions may be missing" if self._order.tables else "some have only their files' numbers"
                self.notes = [f"many tables were dropped or rewritten in this period, so {effect}: choose a shorter period"]
                return
            self._lookups += 1
            own = unknown[unknown["lsn"] == unknown["lsn"][-1]]  # the latest are the likeliest to be wanted
            dropped = own[own["block"] == DROPPED]
            # a file that neither moment has was made and dropped within the transaction
            files, lsn = (dropped["file"], own["lsn"][0]) if len(dropped) else (own["file"], own["end_lsn"][0])
            self._files = dict.fromkeys(files.tolist()) | await self._files_at(int(lsn)) | self._files

    def _ranked(self, writes: np.ndarray) -> np.ndarray:
        """Return the LSNs of the commits, largest and then latest first."""
        files, names = self._files, self._order.tables
        own = np.isin(
            writes["file"], [f for f, table in files.items() if table and not table.is_system and table.is_among(names)]
        )
        system = np.isin(writes["file"], [f for f, table in files.items() if table and table.is_system]) & (not names)
        unknown = ~np.isin(writes["file"], list(files)) & (not names)
        weights = sum(writes[name] for name in COUNTS) * (own | unknown) + own * (writes["block"] == DROPPED) * _REPLACED_WEIGHT
        lsns, of = np.unique(writes["lsn"][own | system | unknown], return_inverse=True)
        sums = np.bincount(of, weights[own | system | unknown], len(lsns))
        return lsns[np.argsort(sums, kind="stable")[::-1][: self._order.limit]]

    def _describe(self, writes: np.ndarray) -> Transaction:
        tables, ddl = dict[str, WrittenTable](), False
        for file, block, inserted, updated, deleted in writes[["file", "block", *COUNTS]].tolist():
            table = self._files.get(file)
            ddl |= table is not None and table.is_system
            if (table is not None and not table.is_system) or (file not in self._files and block != DROPPED):
                label = table.label if table else f"file {file}"
                one = tables.setdefault(label, WrittenTable(label))
                one.inserted, one.updated, one.deleted = one.inserted + inserted, one.updated + updated, one.deleted + deleted
                one.replaced |= block == DROPPED
        xid, lsn, time_us = writes[["xid", "lsn", "time_us"]][0].tolist()
        return Transaction(
            id=transaction_id(xid, self._order.moment_at(lsn)),
            xid=xid,
            committed_at=_POSTGRES_EPOCH + timedelta(microseconds=time_us),
            rows=sum(one.inserted + one.updated + one.deleted for one in tables.values()),
            tables=[tables[label] for label in sorted(tables)],
            ddl=ddl,
            partial=bool((writes["block"] == PARTIAL).any()),
        )
