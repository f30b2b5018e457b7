"""TimescaleDB's hypertables in a copy.

Its catalog is an extension's rows, which a copy leaves out, and masked rows may belong to other chunks. So each hypertable is
made again, without the source's chunks, and its rows enter through it.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from neon_services.compute.jobs.copying.archive import Entry
from neon_services.compute.sessions import Session, column

_SCHEMA = "SELECT extnamespace::regnamespace::text FROM pg_extension WHERE extname = 'timescaledb'"
_OF_USERS = """
(SELECT id, format('%%I.%%I', schema_name, table_name) AS name FROM _timescaledb_catalog.hypertable
    WHERE schema_name <> '_timescaledb_internal') h
"""
_CHUNKS = f"""
SELECT c.oid, nspname, relname, h.name FROM {_OF_USERS} JOIN pg_inherits ON inhparent = h.name::regclass
JOIN pg_class c ON c.oid = inhrelid JOIN pg_namespace n ON n.oid = relnamespace
"""
_DIMENSIONS = f"""
SELECT h.name, concat_ws(';',
    format('SELECT %%s.%%s(%%L, %%L, number_partitions => %%L, chunk_time_interval => %%L::int8, %%s => %%L%%s)',
        %(schema)s::text, CASE WHEN is_first THEN 'create_hypertable' ELSE 'add_dimension' END,
        h.name, column_name, num_slices, interval_length,
        CASE WHEN is_first THEN 'time_partitioning_func' ELSE 'partitioning_func' END,
        quote_ident(partitioning_func_schema) || '.' || quote_ident(partitioning_func),
        CASE WHEN is_first THEN ', create_default_indexes => false' END),
    CASE WHEN integer_now_func IS NOT NULL THEN format('SELECT %%s.set_integer_now_func(%%L, %%L)', %(schema)s::text, h.name,
        format('%%I.%%I', integer_now_func_schema, integer_now_func)) END)
FROM {_OF_USERS} JOIN (
    SELECT *, id = min(id) OVER (PARTITION BY hypertable_id) AS is_first FROM _timescaledb_catalog.dimension
) d ON hypertable_id = h.id ORDER BY d.id
"""


@dataclass(frozen=True, slots=True)
class Hypertables:
    """The hypertables of one database. Their names are quoted as pg_dump quotes them."""

    dimensions: list[tuple[str, str]] = field(default_factory=list)  #: a hypertable, and SQL that gives it its next dimension
    chunks: frozenset[int] = frozenset()
    of_chunk: dict[tuple[str, str], str] = field(default_factory=dict)  #: by the chunk's schema and name

    def adapt(self, entries: Iterable[Entry]) -> Iterator[Entry]:
        """Leave out what TimescaleDB makes by itself, and let constraints reach the chunks."""
        left_out, names = set[int](), {name for name, _ in self.dimensions}
        only = re.compile(rf"(?m)^ALTER TABLE ONLY (?=({'|'.join(map(re.escape, names))})\s)")
        for entry in entries:
            is_chunk = entry.kind == "TABLE" and entry.oid in self.chunks
            is_blocker = entry.kind == "TRIGGER" and entry.name.endswith(" ts_insert_blocker")
            if is_chunk or entry.needs & left_out or (names and is_blocker):
                left_out.add(entry.id)
            else:
                yield replace(entry, create=only.sub("ALTER TABLE ", entry.create)) if names and entry.follows_data else entry


async def read_hypertables(admin: Session) -> Hypertables:
    if not (schemas := await column(admin, _SCHEMA)):
        return Hypertables()
    parameters = {"schema": schemas[0]}
    chunks = await (await admin.execute(_CHUNKS, parameters)).fetchall()
    return Hypertables(
        await (await admin.execute(_DIMENSIONS, parameters)).fetchall(),
        frozenset(oid for oid, *_ in chunks),
        {(schema, table): name for _, schema, table, name in chunks},
    )
