"""What a logical follower remembers of its source, to find the tables whose rows have changed without replication.

The comment of the subscription keeps it, so that it outlives the compute and goes with the subscription.
"""

import hashlib

import msgspec
from psycopg import sql

from neon_services.compute.jobs.follow.publication import TABLES, Schema
from neon_services.compute.sessions import execute
from neon_services.protocols.follow import SUBSCRIPTION
from neon_services.source.sessions import Session, column, rows

_SHAPES = f"""
SELECT c.oid::text, name, relfilenode::int8, coalesce(md5(string_agg(a.xmin::text, ',' ORDER BY attnum)), ''),
    coalesce(json_object_agg(attname, attnum) FILTER (WHERE attnum > 0), '{{}}'),
    coalesce(max(attnum) FILTER (WHERE atthasmissing), 0)
FROM pg_class c JOIN ({TABLES}) t ON c.oid = name::regclass
LEFT JOIN pg_attribute a ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
GROUP BY c.oid, name
"""
_MEMORY = "SELECT obj_description(oid, 'pg_subscription') FROM pg_subscription WHERE subname = %s"


class Shape(msgspec.Struct, array_like=True):
    """Of a table at the source."""

    file: int
    columns_written: str  #: changes whenever DDL touches a column
    columns: dict[str, int]
    last_filled: int  #: the last column that was added with a value for the existing rows

    def has_other_rows_than(self, old: "Shape") -> bool:
        """The same DDL here would not make the same rows, or none is called for. TRUNCATE touches no column."""
        is_rewritten = self.file != old.file and self.columns_written != old.columns_written
        is_replaced = any(old.columns.get(name, number) != number for name, number in self.columns.items())
        return is_rewritten or is_replaced or self.last_filled > max(old.columns.values(), default=0)


class Memory(msgspec.Struct):
    shapes: dict[str, Shape] = {}  #: by OID
    respelled: list[str] | None = None  #: pairs of definitions that the first dump and restore has made different
    attempt: int = 0
    stuck_lsn: int = -1  #: the subscription has failed to get past it

    def accepting(self, theirs: Schema, ours: Schema) -> Schema:
        """Our schema, with the source's text for those."""
        pairs = {
            name: hashlib.sha256(f"{text}\0{theirs[name]}".encode()).hexdigest()[:16]
            for name, text in ours.items()
            if name.startswith(("view ", "policy ")) and theirs.get(name, text) != text
        }
        if self.respelled is None:
            self.respelled = sorted(pairs.values())
        return {**ours, **{name: theirs[name] for name, pair in pairs.items() if pair in self.respelled}}

    async def note_shapes(self, source: Session) -> list[str]:
        """The tables that have to be copied again."""
        found = {oid: (name, Shape(*shape)) for oid, name, *shape in await rows(source, _SHAPES)}
        old, self.shapes = self.shapes, {oid: shape for oid, (_, shape) in found.items()}
        return [name for oid, (name, shape) in found.items() if oid in old and shape.has_other_rows_than(old[oid])]


async def recall(here: Session) -> Memory:
    return msgspec.json.decode((await column(here, _MEMORY, SUBSCRIPTION))[0] or "{}", type=Memory)


async def remember(here: Session, memory: Memory) -> None:
    if memory != await recall(here):
        await execute(here, "COMMENT ON SUBSCRIPTION {} IS {}", SUBSCRIPTION, sql.Literal(msgspec.json.encode(memory).decode()))
