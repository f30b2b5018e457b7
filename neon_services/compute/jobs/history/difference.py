"""How the rows of one table differ between two moments.

Invariant: the result equals the difference of the whole tables. Only the same file with the same columns is compared by pages.
Postgres sends a digest for each row, and then only the rows that differ.
"""

import asyncio
import math
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass, field

import numpy as np

from neon_services.compute.jobs.history.past import Objection, Past, Table, quoted
from neon_services.compute.sessions import column
from neon_services.protocols.row_history import ChangedTable, Row, RowChange

ROWS_MAX = 5_000_000  #: the most rows of one table that are compared
_BLOCKS_AT_ONCE, _ROWS_AT_ONCE = 2000, 500
_DIGEST = np.dtype([("block", ">u4"), ("item", ">u2"), ("row", "S12"), ("key", "S12")])
_ROW_DIGEST = """tidsend(t.ctid) || substr(sha256(textsend(ROW({row})::text)), 1, 12)
    || substr(sha256(textsend(ROW({key})::text)), 1, 12)"""
_SCAN = """
SELECT encode(string_agg(value, ''), 'hex') FROM unnest($1::bigint[], $2::bigint[]) run(first, next), LATERAL (
  SELECT {value}
  FROM ONLY {table} t WHERE t.ctid >= format('(%s,0)', run.first)::tid AND t.ctid < format('(%s,0)', run.next)::tid OFFSET 0
) found(value)
"""


class TooLarge(Objection):
    pass


def array(values: list[object]) -> str:
    """Return a Postgres array literal of numbers or TIDs."""
    return "{" + ",".join(f'"{value}"' for value in values) + "}"


@dataclass(slots=True)
class Side:
    past: Past
    table: Table | None
    columns: dict[str, str] = field(default_factory=dict)  #: SQL, by the name in the result

    async def size(self) -> int:
        """Return the table's size in pages."""
        query = "SELECT pg_relation_size(%s::oid) / 8192"
        return int((await column(self.past.admin, query, str(self.table.oid)))[0]) if self.table else 0

    async def scan(self, value: str, blocks: np.ndarray) -> bytes:
        """Join the bytes that the SQL ``value`` gives for each row ``t`` in these sorted blocks."""
        if self.table is None or not len(blocks):
            return b""
        gaps = np.diff(blocks) > 1
        runs = blocks[np.r_[True, gaps]].tolist(), (blocks[np.r_[gaps, True]] + 1).tolist()
        ((found,),) = await self.past.read(_SCAN.format(value=value, table=self.table.label), *map(array, runs))
        return bytes.fromhex(found or "")

    async def digests(
        self, blocks: np.ndarray | None, names: list[str], key: list[str], count: Callable[[int], None]
    ) -> np.ndarray:
        if self.table is None:
            return np.zeros(0, _DIGEST)
        size = await self.size()
        blocks = np.arange(size) if blocks is None else blocks[blocks < size].astype(np.int64)
        row, of_key = (", ".join(self.columns.get(name, "NULL::text") for name in some) for some in (names, key))
        digest, found = _ROW_DIGEST.format(row=row, key=of_key), bytearray()
        await self.past.read("SELECT set_config('enable_seqscan', 'off', false)")  # or each run could scan the table
        for at in range(0, len(blocks), _BLOCKS_AT_ONCE):
            some = blocks[at : at + _BLOCKS_AT_ONCE]
            found += await self.scan(digest, some)
            count(len(some))
            if len(found) > ROWS_MAX * _DIGEST.itemsize:
                raise TooLarge(f"that would take more than {ROWS_MAX:,} of its rows")
        return np.frombuffer(found, _DIGEST)

    async def rows(self, digests: np.ndarray) -> list[Row]:
        if self.table is None or not len(digests):
            return []
        tids = [f"({block},{item})" for block, item in digests[["block", "item"]].tolist()]
        columns = ", ".join(["t.ctid", *self.columns.values()])
        query = f"SELECT {columns} FROM ONLY {self.table.label} t WHERE t.ctid = ANY ($1::tid[])"
        found = {tid: dict(zip(self.columns, row, strict=True)) for tid, *row in await self.past.read(query, array([*tids]))}
        if len(found) < len(tids):
            raise Objection(f"the row security of {self.table.label} changes with time: name a role that it does not apply to")
        return [found[tid] for tid in tids]


def _without(these: np.ndarray, others: np.ndarray) -> np.ndarray:
    """Return the multiset difference of ``these`` and ``others``, in the order of ``these``."""
    order, theirs = np.argsort(these["row"], kind="stable"), np.sort(others["row"])
    ours = these["row"][order]
    matches = np.searchsorted(theirs, ours, "right") - np.searchsorted(theirs, ours)
    return these[np.sort(order[np.arange(len(ours)) - np.searchsorted(ours, ours) >= matches])]


class Difference:
    """The difference in one table's rows between two moments. A side's table is None if it did not exist then."""

    def __init__(self, before: Side, after: Side, common: Container[int]) -> None:
        """Prepare the comparison. ``common`` has the numbers that mean the same column on both sides."""
        self.before, self.after = before, after
        self.gap = ""  #: why changed rows may be missing
        self.most_updated = self.most_deleted = self.most_rekeyed = math.inf  #: upper bounds, taken from the WAL
        self.has_new_keys = False  #: an undo has seen a row whose key an update has changed
        self.lost_keys = 0  #: if ``has_new_keys``, the number of rows that are gone or have another key
        self.is_measured = False
        self.has_one_file = False  #: both sides have the same file and columns, so a row changes only with its page
        self.blocks: np.ndarray | None = None  #: the blocks that can differ, or None if that is unknown
        self.foreign = np.zeros(0, np.int64)  #: the row versions to ignore, each as block << 16 | item
        renamed = {one.number: one.name for one in after.table.columns if one.number in common} if after.table else {}
        keys = []
        for side in (before, after):
            if side.table is not None:
                names = {one.number: renamed.get(one.number, one.name) for one in side.table.columns}
                if len(set(names.values())) < len(names):  # a column has got the name of a dropped one
                    names = {one.number: one.name for one in side.table.columns}
                side.columns = {names[one.number]: f"t.{quoted(one.name)}" for one in side.table.columns}
                keys.append([names[number] for number in side.table.key])
                self.table = side.table
        self.result = ChangedTable(self.table.label, key=keys[0] if keys[0] == keys[-1] else [])
        self._changes: list[tuple[np.ndarray, np.ndarray]] = []

    @property
    def count(self) -> int:
        return self.result.inserted + self.result.updated + self.result.deleted

    def own(self, versions: np.ndarray) -> np.ndarray:
        """Leave out the row versions that other transactions have written."""
        if not len(self.foreign):
            return versions
        return versions[~np.isin(versions["block"].astype(np.int64) << 16 | versions["item"], self.foreign)]

    async def compare(self, progress: Callable[[str], None]) -> None:
        """Compare the rows of both sides, and fill in the result. Raises TooLarge, psycopg.Error."""
        self.is_measured = True
        result, names = self.result, list(self.after.columns | self.before.columns)

        def count(pages: int) -> None:
            result.pages_read += pages
            progress(f"comparing {result.table}: {result.pages_read:,} pages")

        sides = (side.digests(self.blocks, names, result.key, count) for side in (self.before, self.after))
        old, new = await asyncio.gather(*sides, return_exceptions=True)
        if isinstance(old, BaseException):
            raise old
        if isinstance(new, BaseException):
            raise new
        old, new = self.own(old), self.own(new)
        old, new = _without(old, new), _without(new, old)
        _, was, became = np.intersect1d(old["key"], new["key"] if result.key else new["key"][:0], return_indices=True)
        order, none = np.argsort(was), old[:0]
        self._changes = [(old[was[order]], new[became[order]]), (np.delete(old, was), none), (none, np.delete(new, became))]
        result.updated, result.deleted, result.inserted = len(was), len(old) - len(was), len(new) - len(was)

    def _batches(self, most: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        for old, new in self._changes:
            at, count = 0, min(most, max(len(old), len(new)))
            while at < count:
                end = min(count, at + min(at + 8, _ROWS_AT_ONCE))  # few at first, in case they are large
                yield old[at:end], new[at:end]
                at = end
            most -= count

    async def rows(self, most: int, most_bytes: int) -> tuple[list[RowChange], int]:
        """Return the first changed rows that fit the limits, and their approximate size."""
        found, size = list[RowChange](), 0
        for old, new in self._batches(most):
            before, after = await asyncio.gather(self.before.rows(old), self.after.rows(new))
            for at in range(max(len(old), len(new))):
                change = RowChange(before[at] if before else None, after[at] if after else None)
                own = sum(len(value or "") + 4 for row in (change.before, change.after) for value in (row or {}).values()) + 24
                if size + own > most_bytes:
                    return found, size
                found.append(change)
                size += own
        return found, size
