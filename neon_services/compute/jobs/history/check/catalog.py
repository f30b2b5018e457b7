"""What the migration check needs of a database's catalogs at one moment."""

from dataclasses import dataclass

import msgspec

from neon_services.compute.jobs.history.check.planner import Node
from neon_services.compute.sessions import Session, column

_RELATIONS = """
SELECT json_build_object('oid', c.oid::bigint, 'schema', nspname, 'name', relname, 'kind', relkind, 'rows', reltuples,
  'label', CASE nspname WHEN 'public' THEN quote_ident(relname) ELSE format('%I.%I', nspname, relname) END,
  'file', coalesce(pg_relation_filenode(c.oid), 0)::bigint,
  'table', coalesce((SELECT indrelid FROM pg_index WHERE indexrelid = c.oid), c.oid)::bigint,
  'columns', array(SELECT CASE WHEN NOT attisdropped THEN json_build_array(attname, attnotnull AND attgenerated = '',
      EXISTS (SELECT FROM pg_statistic WHERE (starelid, staattnum) = (attrelid, attnum))) END
    FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND relkind NOT IN ('i', 'I', 'S') ORDER BY attnum),
  'has_insert_trigger', EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgtype & 7 = 7 AND tgenabled IN ('O', 'A')))
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE c.oid >= 16384 AND relpersistence <> 't' AND nspname <> 'pg_toast' AND relkind <> 'c'
"""
# pg_table_size() would also open the forks, each of which may cost a request to the pageserver.
_SIZES = """SELECT oid, coalesce(pg_relation_size(oid), 0) + coalesce(pg_relation_size(nullif(reltoastrelid, 0)), 0)
FROM pg_class WHERE oid = ANY (%s::oid[]) AND relpersistence = 'p'"""


class Column(msgspec.Struct, frozen=True, array_like=True):
    name: str
    is_required: bool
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


@dataclass(frozen=True, slots=True)
class Catalog:
    session: Session
    by_oid: dict[int, Relation]
    by_name: dict[tuple[str, str], Relation]

    @classmethod
    async def read(cls, session: Session) -> "Catalog":
        """Read the catalogs in a superuser's session."""
        relations = msgspec.convert(await column(session, _RELATIONS), list[Relation])
        return cls(session, {one.oid: one for one in relations}, {(one.schema, one.name): one for one in relations})

    def of(self, node: Node) -> Relation | None:
        """Return the table that a node of a plan reads or writes."""
        return self.by_name.get((node.get("Schema", ""), node.get("Relation Name", "")))

    async def sizes(self, oids: set[int]) -> dict[int, int]:
        rows = await (await self.session.execute(_SIZES, [list(oids)])).fetchall()
        return dict.fromkeys(oids, 0) | {row[0]: row[1] for row in rows}

    async def type_names(self) -> dict[int, str]:
        rows = await (await self.session.execute("SELECT oid, format_type(oid, NULL) FROM pg_type")).fetchall()
        return {row[0]: row[1] for row in rows}
