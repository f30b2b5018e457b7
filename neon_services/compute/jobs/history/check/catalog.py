"""What the migration check needs of a database's catalogs at one moment."""

from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from neon_services.compute.jobs.history.check.planner import Node
from neon_services.compute.jobs.history.check.texts import names_in
from neon_services.compute.sessions import Session, column

_RELATIONS = """
SELECT json_build_object('oid', c.oid::bigint, 'schema', nspname, 'name', relname, 'kind', relkind, 'rows', reltuples,
  'label', CASE nspname WHEN 'public' THEN quote_ident(relname) ELSE format('%I.%I', nspname, relname) END,
  'file', coalesce(pg_relation_filenode(c.oid), 0)::bigint,
  'table', coalesce((SELECT indrelid FROM pg_index WHERE indexrelid = c.oid), c.oid)::bigint,
  'columns', array(SELECT CASE WHEN NOT attisdropped THEN json_build_array(attname,
      attgenerated = '' AND (attnotnull OR (SELECT typnotnull FROM pg_type WHERE oid = atttypid) OR (relkind = 'p' AND EXISTS (
        SELECT FROM pg_partition_tree(c.oid) JOIN pg_attribute p ON (p.attrelid, p.attname) = (relid, a.attname)
        WHERE p.attnotnull))),
      atthasdef OR attidentity <> '',
      EXISTS (SELECT FROM pg_statistic WHERE (starelid, staattnum) = (attrelid, attnum))) END
    FROM pg_attribute a WHERE attrelid = c.oid AND attnum > 0 AND relkind NOT IN ('i', 'I', 'S') ORDER BY attnum),
  'rules', array(SELECT 'the constraint ' || conname FROM pg_constraint WHERE conrelid = c.oid AND contype <> 'n'
    UNION ALL SELECT 'the policy ' || polname FROM pg_policy WHERE polrelid = c.oid
    UNION ALL SELECT 'row security' WHERE relrowsecurity),
  'partitions', (SELECT count(*) FROM pg_inherits WHERE inhparent = c.oid AND relkind = 'p'), 'is_populated', relispopulated,
  'has_insert_trigger', EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgtype & 7 = 7 AND tgenabled IN ('O', 'A')))
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE c.oid >= 16384 AND relpersistence <> 't' AND nspname <> 'pg_toast' AND relkind <> 'c'
"""
_ROUTINES = """
SELECT json_build_array(proname, CASE WHEN lanname IN ('sql', 'plpgsql') THEN prosrc ELSE '' END,
  array(SELECT DISTINCT relname FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid WHERE tgfoid = p.oid ORDER BY 1))
FROM pg_proc p JOIN pg_language l ON l.oid = prolang
WHERE p.oid >= 16384 AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'e'))
"""
_LABELS = """SELECT unnest(ARRAY[t.oid, typarray]), array_agg(enumlabel::text) FROM pg_enum JOIN pg_type t ON t.oid = enumtypid
GROUP BY t.oid, typarray"""
_SETTINGS = "SELECT unnest(setconfig) || ' ' || setdatabase || ' ' || setrole FROM pg_db_role_setting"
# pg_table_size() would also open the forks, each of which may cost a request to the pageserver.
_SIZES = """SELECT oid, coalesce(pg_relation_size(oid), 0) + coalesce(pg_relation_size(nullif(reltoastrelid, 0)), 0)
FROM pg_class WHERE oid = ANY (%s::oid[]) AND relpersistence = 'p'"""


class Column(msgspec.Struct, frozen=True, array_like=True):
    name: str
    is_required: bool
    has_default: bool
    has_statistics: bool


class Relation(msgspec.Struct, frozen=True):
    oid: int
    schema: str
    name: str
    label: str
    kind: str  #: as in pg_class
    rows: float  #: an estimate, or -1
    file: int
    table: int  #: that of an index, or else its own OID
    columns: tuple[Column | None, ...]  #: None for a dropped one
    has_insert_trigger: bool  #: a trigger can change the row before it is inserted
    rules: tuple[str, ...]  #: its constraints and policies, in words
    partitions: int
    is_populated: bool


class Routine(msgspec.Struct, frozen=True, array_like=True):
    name: str
    body: str
    trigger_tables: tuple[str, ...]


class Type(NamedTuple):
    name: str
    category: str  #: Postgres's, in which the types convert into each other; but types that it does not know have one each


@dataclass(frozen=True, slots=True)
class Catalog:
    session: Session
    by_oid: dict[int, Relation]
    by_name: dict[tuple[str, str], Relation]
    routines: list[Routine]  #: without those of extensions
    labels: dict[int, set[str]]  #: of each enum, and of its array
    databases: set[str]
    settings: set[str]  #: of roles and databases

    @classmethod
    async def read(cls, session: Session) -> "Catalog":
        """Read the catalogs in a superuser's session."""
        relations = msgspec.convert(await column(session, _RELATIONS), list[Relation])
        return cls(
            session,
            {one.oid: one for one in relations},
            {(one.schema, one.name): one for one in relations},
            msgspec.convert(await column(session, _ROUTINES), list[Routine]),
            {oid: set(labels) for oid, labels in await (await session.execute(_LABELS)).fetchall()},
            set(await column(session, "SELECT datname FROM pg_database")),
            set(await column(session, _SETTINGS)),
        )

    def of(self, node: Node) -> Relation | None:
        """Return the table that a node of a plan reads or writes."""
        return self.by_name.get((node.get("Schema", ""), node.get("Relation Name", "")))

    def may_fill(self, table: Relation, name: str) -> bool:
        """Return whether a trigger may give a column its value. That of an extension, or in another language, may."""
        bodies = [one.body for one in self.routines if table.name in one.trigger_tables]
        return table.has_insert_trigger and not (bodies and all(body and name not in names_in(body) for body in bodies))

    async def sizes(self, oids: set[int]) -> dict[int, int]:
        rows = await (await self.session.execute(_SIZES, [list(oids)])).fetchall()
        return dict.fromkeys(oids, 0) | {row[0]: row[1] for row in rows}

    async def types(self) -> dict[int, Type]:
        query = "SELECT oid, format_type(oid, NULL), coalesce(nullif(typcategory::text, 'U'), typname) FROM pg_type"
        return {row[0]: Type(*row[1:]) for row in await (await self.session.execute(query)).fetchall()}
