"""Which tables differ between two moments, and what else has changed."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence

import numpy as np
import psycopg

from neon_services.compute.jobs.history.commits import PARTIAL, page_numbers, summed
from neon_services.compute.jobs.history.difference import Difference, Side, TooLarge
from neon_services.compute.jobs.history.listing import STATISTICS
from neon_services.compute.jobs.history.past import Objection, Past, Progress, Table

DDL_NOTE = "DDL: "
_ROW_SECURITY = "row security may hide half of a change: name a role that it does not apply to"
_OBJECTS = {
    "pg_attrdef": "defaults",
    "pg_constraint": "constraints",
    "pg_enum": "enum labels",
    "pg_index": "indexes",
    "pg_inherits": "partitions",
    "pg_largeobject": "large objects",
    "pg_largeobject_metadata": "large objects",
    "pg_namespace": "schemas",
    "pg_policy": "policies",
    "pg_proc": "functions",
    "pg_rewrite": "views",
    "pg_sequence": "sequences",
    "pg_trigger": "triggers",
}


class Pages:
    """The pages on which the visible rows can differ."""

    def __init__(self) -> None:
        self.are_known = True
        self.updated, self.deleted, self.rekeyed = Counter[int](), Counter[int](), Counter[int]()  #: rows, by file
        self.foreign: dict[int, list[int]] = defaultdict(list)  #: by file, for ``Difference.foreign``
        self._found = [np.zeros(0, np.uint64)]

    def add(self, writes: np.ndarray) -> None:
        self.are_known &= not (writes["block"] == PARTIAL).any()
        for file, updated, deleted, rekeyed in summed(writes, "file")[["file", "updated", "deleted", "rekeyed"]].tolist():
            self.updated[file] += updated
            self.deleted[file] += deleted
            self.rekeyed[file] += rekeyed
        self._found.append(np.unique(page_numbers(writes)))

    def of(self, table: Table) -> np.ndarray:
        if len(self._found) > 1:
            self._found = [np.unique(np.concatenate(self._found))]
        first, end = np.searchsorted(self._found[0], np.array([table.file << 32, table.file << 32 | PARTIAL], np.uint64))
        return self._found[0][first:end].astype(np.uint32)


def _pairs(before: Past, after: Past, shared: set[int]) -> Iterator[tuple[Table | None, Table | None, bool]]:
    """Pair the tables of two moments by OID and the rest by name, and yield with each pair whether it is one table."""
    left = {table.oid: table for table in after.tables if not table.is_system}
    gone = {}
    for table in (table for table in before.tables if not table.is_system):
        if table.oid in left and table.oid in shared:
            yield table, left.pop(table.oid), True
        else:
            gone[table.label] = table
    yield from ((gone.pop(table.label, None), table, False) for table in left.values())
    yield from ((table, None, False) for table in gone.values())


def _ddl(old: Table | None, new: Table | None, is_same: bool) -> Iterator[str]:
    if old is None or new is None or not is_same:
        yield "was created" if old is None else "was dropped" if new is None else "is another table of the same name"
        return
    if old.label != new.label:
        yield f"was renamed from {old.label}"
    if changed := sorted({one.name for one in set(old.columns) ^ set(new.columns)}):
        yield f"has added, dropped or altered columns: {', '.join(changed)}"
    elif old.file != new.file:
        yield "was truncated or rewritten"


def require_tables(names: Sequence[str], tables: Collection[Table]) -> None:
    """Raise Objection if a name matches none of the tables."""
    for name in names:
        if not any(table.is_among([name]) for table in tables):
            raise Objection(f"there was no table {name} then: check the name and the database")


def candidates(
    before: Past, after: Past, fork: Past | None, pages: Pages, names: Sequence[str]
) -> tuple[list[Difference], list[str]]:
    """Return the tables that may differ, and notes.

    After a ``fork``, branches give the same numbers to different objects.
    """
    found, notes, unlogged = [], list[str](), []
    shared = {table.oid: (table.file, table.shape) for table in (fork or before).tables}
    for old, new, is_same in _pairs(before, after, set(shared)):
        if not any(table and table.is_among(names) for table in (old, new)):
            continue
        difference = Difference(Side(before, old), Side(after, new), dict(shared[old.oid][1]) if old and is_same else ())
        table = difference.table
        notes += (f"{DDL_NOTE}{table.label} {text}" for text in _ddl(old, new, is_same))
        if old and new and is_same and (old.file, old.shape) == (new.file, new.shape) == shared[old.oid]:
            difference.has_one_file = True
            if pages.are_known:
                difference.blocks, difference.most_rekeyed = pages.of(table), pages.rekeyed[table.file]
                difference.most_updated, difference.most_deleted = pages.updated[table.file], pages.deleted[table.file]
                difference.foreign = np.array(pages.foreign[table.file], np.int64)
        if any(table and not table.is_logged for table in (old, new)):
            unlogged.append(table.label)
        elif difference.blocks is None or len(difference.blocks):
            found.append(difference)
    if catalogs := {t.name for t in after.tables if t.is_system and t.name not in STATISTICS and len(pages.of(t))}:
        kinds = sorted({_OBJECTS[name] for name in catalogs & _OBJECTS.keys()} or catalogs)
        notes.append(f"{DDL_NOTE}system catalogs have changed ({', '.join(kinds)}): see the schema diff")
    if not pages.are_known:
        notes.append("whole tables were compared, because the WAL in between is too long or not retained")
    if unlogged:
        notes.append(f"unlogged tables have no history: {', '.join(sorted(unlogged)[:20])}")
    return sorted(found, key=lambda difference: difference.table.label), notes


def _not_compared(difference: Difference, error: Exception) -> list[str]:
    difference.gap = "it was not compared"
    return [f"{difference.table.label} was not compared: {str(error).partition(chr(10))[0]}"]


async def probe(difference: Difference) -> None:
    """Record a gap in the difference unless the role can read the whole table."""
    for past, table in ((side.past, side.table) for side in (difference.before, difference.after) if side.table):
        try:
            if await past.read(f"SELECT 1 WHERE row_security_active({table.oid}::oid)"):
                difference.gap = _ROW_SECURITY
            await past.read(f"SELECT ctid, * FROM ONLY {table.label} LIMIT 0")
        except psycopg.ProgrammingError as error:
            _not_compared(difference, error)


async def measure(difference: Difference, progress: Progress) -> list[str]:
    """Count its rows, after ``probe``. Returns notes."""
    try:
        await difference.compare(progress)
    except (TooLarge, psycopg.ProgrammingError, psycopg.DataError, psycopg.InternalError) as error:
        return _not_compared(difference, error)
    hidden = f"{difference.table.label} has row security, so rows may be missing, or only seem new or deleted"
    return [hidden] * (difference.gap == _ROW_SECURITY)
