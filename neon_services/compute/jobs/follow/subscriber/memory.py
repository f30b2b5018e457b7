"""What a logical follower remembers: which tables are the source's, which were compared, and what it holds back.

The comment of the subscription keeps it, so that it outlives the compute and goes with the subscription.
"""

import time
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

from neon_services.compute.catalog.following import HeldBack
from neon_services.compute.jobs.follow.subscriber.publication import TABLES
from neon_services.source.sessions import Session, rows

#: A table's row type changes when it is renamed, and not by TRUNCATE. Each side computes generated columns by its functions.
_TABLES = f"""
SELECT name, c.oid::text, relpages::int8 * 8192, coalesce((SELECT concat_ws(',', r.oid, p.xmin) FROM pg_publication_rel r
        JOIN pg_publication p ON p.oid = prpubid WHERE prrelid = c.oid AND pubname = %s), ''),
    (SELECT xmin::text FROM pg_type WHERE oid = reltype) || CASE WHEN bool_or(attgenerated <> '') THEN (
        SELECT concat(',', sum(xmin::text::int8)) FROM pg_proc WHERE oid >= 16384 AND provolatile = 'i') ELSE '' END,
    relfilenode::int8, coalesce(md5(string_agg(a.xmin::text, ',' ORDER BY attnum)), ''),
    coalesce(json_object_agg(attname, attnum) FILTER (WHERE attnum > 0), '{{}}'),
    coalesce(max(attnum) FILTER (WHERE atthasmissing), 0)
FROM pg_class c JOIN ({TABLES}) t ON c.oid = t.oid
LEFT JOIN pg_attribute a ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
GROUP BY c.oid, name
"""


class Shape(msgspec.Struct, array_like=True):
    """Of a table on either side."""

    file: int
    columns_written: str  #: changes whenever DDL touches a column
    columns: dict[str, int]
    last_filled: int  #: the last column that was added with a value for the existing rows

    def has_other_rows_than(self, old: "Shape") -> bool:
        """The same DDL here would not make the same rows, or none is called for. TRUNCATE touches no column."""
        is_rewritten = self.file != old.file and self.columns_written != old.columns_written
        is_replaced = any(old.columns.get(name, number) != number for name, number in self.columns.items())
        return is_rewritten or is_replaced or self.last_filled > max(old.columns.values(), default=0)


@dataclass(frozen=True, slots=True)
class Table:
    oid: str
    size: int  #: an estimate, in bytes
    is_published: bool
    version: str  #: changes with DDL that could have made the two sides differ, even if it was undone since
    shape: Shape


async def read_tables(session: Session, publication: str) -> dict[str, Table]:
    return {
        name: Table(oid, size, bool(published), f"{oid} {published} {row_type} {shape[1]}", Shape(*shape))
        for name, oid, size, published, row_type, *shape in await rows(session, _TABLES, publication)
    }


class Memory(HeldBack, msgspec.Struct):
    shapes: dict[str, Shape] = {}  #: by the source's OID
    oids: dict[str, str] = {}  #: the source's, by name
    copies: dict[str, str] = {}  #: the OID here, by the source's
    roles: dict[str, str] = {}  #: names by the source's OID
    equivalent: list[str] = []  #: digests of pairs of definitions that differ only in their spelling
    equal: dict[str, str] = {}  #: tables that have passed a comparison, with their versions then
    different: list[str] = []  #: tables that have failed their last one
    compared_at: float = 0
    attempt: int = 0
    stuck_lsn: int = -1  #: the subscription has failed to get past it

    def note_source(self, theirs: Mapping[str, Table]) -> set[str]:
        """The tables whose rows DDL has changed, or that have taken the name of another: replication goes by name."""
        stale = {name for name, table in theirs.items() if self.oids.get(name, table.oid) != table.oid}
        stale |= {
            name for name, table in theirs.items() if table.shape.has_other_rows_than(self.shapes.get(table.oid, table.shape))
        }
        self.shapes = {table.oid: table.shape for table in theirs.values()}
        self.oids = {name: table.oid for name, table in theirs.items()}
        return stale

    def note_copies(self, theirs: Mapping[str, Table], ours: Mapping[str, Table]) -> set[str]:
        """While the schemas agree: the tables whose copy here is not the one that has received their rows."""
        old, self.copies = self.copies, {table.oid: ours[name].oid for name, table in theirs.items()}
        return {name for name, table in theirs.items() if old.get(table.oid, ours[name].oid) != ours[name].oid}

    def note_comparison(self, verdicts: Mapping[str, bool | None], versions: Mapping[str, str]) -> None:
        """``versions`` are those of all tables when it began."""
        self.equal = {
            name: version for name, version in versions.items() if verdicts.get(name, self.equal.get(name) == version)
        }
        failed = (name for name, verdict in verdicts.items() if verdict is False)
        self.different, self.compared_at = sorted({*self.different, *failed} - self.equal.keys()), time.time()
