"""Reads from the catalog how a table's values are converted to text and back, and which constraints its rows must meet."""

from typing import TypeVar

import msgspec

from neon_services.compute.jobs.history.past import Past, Table
from neon_services.compute.sessions import column

T = TypeVar("T")

#: These travel as another type. The output of XML omits its declaration, and that of the others depends on the search path.
NAMING_TYPES = [
    f"reg{name}" for name in ["class", "collation", "config", "dictionary", "oper", "operator", "proc", "procedure", "type"]
]
_CARRIERS = {"xml": "text"} | dict.fromkeys(NAMING_TYPES, "oid")
_CARRIERS |= {f"{name}[]": f"{carrier}[]" for name, carrier in _CARRIERS.items()}
_COLLATE = "coalesce((SELECT ' COLLATE ' || oid::regcollation FROM pg_collation WHERE oid = {} AND collname <> 'default'), '')"
_NUMBERS = """array(SELECT refobjsubid FROM pg_depend WHERE (classid, objid) = ('pg_class'::regclass, indexrelid)
  AND refobjid = indrelid)"""
_OPERATORS = """array(SELECT format('OPERATOR(%%s.%%s)', oprnamespace::regnamespace, oprname)
  FROM unnest({}) WITH ORDINALITY k(oid, i) JOIN pg_operator USING (oid) ORDER BY i)"""
_NAMES = """array(SELECT attname::text FROM unnest({}) WITH ORDINALITY k(n, i), pg_attribute
  WHERE (attrelid, attnum) = ({}, n) ORDER BY i)"""
_ATTRIBUTES = f"""
WITH RECURSIVE own AS (SELECT * FROM pg_attribute WHERE attrelid = %s::oid AND attnum > 0 AND NOT attisdropped),
levels(number, oid) AS (SELECT attnum, atttypid FROM own
  UNION ALL SELECT number, typbasetype FROM levels JOIN pg_type USING (oid) WHERE typtype = 'd'),
used(number, oid) AS (SELECT number, oid FROM levels UNION SELECT number, part FROM used JOIN pg_type t USING (oid), LATERAL (
  VALUES (typelem), (typbasetype) UNION SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid
  UNION SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid)) parts(part))
SELECT json_build_object('number', attnum, 'name', attname, 'type', format_type(atttypid, atttypmod), 'modifier', atttypmod,
  'base', (SELECT format_type(oid, -1) FROM levels JOIN pg_type USING (oid) WHERE number = attnum AND typtype <> 'd'),
  'collation', {_COLLATE.format("attcollation")},
  'parts', array(SELECT format_type(oid, NULL) FROM used WHERE number = attnum),
  'has_binary_form', (SELECT bool_and(typsend <> 0 AND typreceive <> 0 AND typname NOT IN ('int2vector', 'oidvector'))
    FROM used JOIN pg_type USING (oid) WHERE number = attnum),
  'is_required', attnotnull OR EXISTS (SELECT FROM levels JOIN pg_type USING (oid) WHERE number = attnum AND typnotnull),
  'checks', array(SELECT json_build_array(conname, pg_get_expr(conbin, 0))
    FROM levels JOIN pg_constraint ON contypid = levels.oid WHERE number = attnum AND contype = 'c'),
  'generated', CASE WHEN attgenerated <> '' THEN pg_get_expr(adbin, adrelid) END,
  'constant', CASE WHEN attgenerated = '' AND adbin::text !~ 'FUNCEXPR' THEN pg_get_expr(adbin, 0) END,
  'has_default', atthasdef OR attidentity <> '' OR (SELECT typdefault IS NOT NULL FROM pg_type WHERE oid = atttypid),
  'is_identity', attidentity = 'a')
FROM own LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum) ORDER BY attnum
"""
_EQUALITY = """array(SELECT amopopr FROM unnest(indclass) WITH ORDINALITY k(oid, i) JOIN pg_opclass USING (oid) JOIN pg_amop
  ON (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 3) ORDER BY i)"""
_UNIQUES = f"""
SELECT json_build_object('label', indexrelid::regclass::text, 'is_exclusion', indisexclusion, 'is_immediate', indimmediate,
  'nulls_clash', indnullsnotdistinct, 'condition', coalesce(pg_get_expr(indpred, indrelid), 'true'),
  'parts', array(SELECT '(' || pg_get_indexdef(indexrelid, n, false) || ')' || {_COLLATE.format("indcollation[n - 1]")}
    FROM generate_series(1, indnkeyatts) n),
  'operators', {_OPERATORS.format(f"coalesce(conexclop, {_EQUALITY})")},
  'key', CASE WHEN indisunique AND NOT indisexclusion AND indisvalid AND indpred IS NULL AND indexprs IS NULL
    AND NOT EXISTS (SELECT FROM unnest(indkey::int2[], indcollation::oid[]) k(n, own), pg_attribute
      WHERE (attrelid, attnum) = (indrelid, n) AND attcollation <> own)
    THEN indkey[0:indnkeyatts - 1] ELSE '{{}}' END,
  'numbers', array_remove(indkey::int2[]::int[] || {_NUMBERS}, 0))
FROM pg_index LEFT JOIN pg_constraint ON (conindid, conrelid) = (indexrelid, indrelid) AND conexclop IS NOT NULL
WHERE indrelid = %s::oid AND indisready AND (indisunique OR indisexclusion)
  AND concat(indexprs, indpred) !~ ':varattno 0 ' ORDER BY indexrelid
"""
# Postgres tests a constraint that is not valid at every update, so that one counts as being about all columns.
# An expression of the whole row, whose column has the number 0, is left to Postgres here and above.
_CHECKS = """
WITH own(oid) AS (SELECT %s::oid)
SELECT json_build_array(conname, pg_get_expr(conbin, conrelid), CASE WHEN convalidated THEN conkey END)
FROM own JOIN pg_constraint ON conrelid = own.oid WHERE contype = 'c' AND conbin::text !~ ':varattno 0 '
UNION ALL SELECT json_build_array('of its partition', bound, NULL) FROM own, pg_get_partition_constraintdef(oid) bound
WHERE bound IS NOT NULL
"""
_END = """(SELECT json_build_object('label', oid::regclass::text, 'is_partitioned', relkind = 'p', 'names', {names},
  'is_lockable', has_table_privilege(reader, oid, 'UPDATE, DELETE, TRUNCATE'),
  'is_readable', has_table_privilege(reader, oid, 'SELECT') AND has_schema_privilege(reader, relnamespace, 'USAGE')
    AND (NOT relrowsecurity OR NOT relforcerowsecurity AND pg_has_role(reader, relowner, 'USAGE')))
  FROM pg_class WHERE oid = {table})"""
_FOREIGN_KEYS = f"""
WITH own(oid, reader) AS (SELECT %s::oid, %s::name),
family(oid) AS (SELECT oid FROM own UNION SELECT relid FROM own, pg_partition_ancestors(oid))
SELECT json_build_object('child', {_END.format(table="conrelid", names=_NAMES.format("conkey", "conrelid"))},
  'parent', {_END.format(table="confrelid", names=_NAMES.format("confkey", "confrelid"))},
  'operators', {_OPERATORS.format("conpfeqop")}, 'parent_operators', {_OPERATORS.format("conppeqop")},
  'collations', array(SELECT CASE WHEN p.attcollation <> c.attcollation THEN {_COLLATE.format("p.attcollation")} ELSE '' END
    FROM unnest(confkey, conkey) WITH ORDINALITY k(parent, child, i), pg_attribute p, pg_attribute c
    WHERE (p.attrelid, p.attnum, c.attrelid, c.attnum) = (confrelid, parent, conrelid, child) ORDER BY i),
  'acts_on_update', confupdtype <> 'a', 'acts_on_delete', confdeltype <> 'a', 'is_full', confmatchtype = 'f')
FROM own, pg_constraint WHERE contype = 'f' AND conparentid = 0 AND (conrelid IN (TABLE family) OR confrelid IN (TABLE family))
"""
_REFUSED = """
SELECT json_build_array(pubname, pubupdate, pubdelete) FROM pg_class c, pg_publication p
WHERE c.oid = %s::oid AND relreplident <> 'f' AND pg_get_replica_identity_index(c.oid) IS NULL AND EXISTS (
  SELECT FROM pg_get_publication_tables(pubname::text) WHERE relid = c.oid OR relid IN (SELECT pg_partition_ancestors(c.oid)))
"""
_SWITCHES = """
WITH own(oid) AS (SELECT %s::oid)
SELECT json_build_array('TRIGGER', tgname, tgenabled, tgtype & 4 > 0, tgtype & 16 > 0, tgtype & 8 > 0)
FROM own JOIN pg_trigger ON tgrelid = own.oid WHERE NOT tgisinternal AND tgenabled <> 'D'
UNION ALL SELECT json_build_array('RULE', rulename, ev_enabled, ev_type = '3', ev_type = '2', ev_type = '4')
FROM own JOIN pg_rewrite ON ev_class = own.oid WHERE ev_enabled <> 'D'
"""


class Attribute(msgspec.Struct, frozen=True):
    number: int
    name: str
    type: str
    modifier: int
    base: str  #: the type without its domains and its length, a cast to which would hide an index
    collation: str  #: a COLLATE clause, or empty
    parts: tuple[str, ...]  #: all types that occur inside the column's type
    has_binary_form: bool
    is_required: bool
    checks: tuple[tuple[str, str], ...]  #: the name and expression of each check of its domains
    generated: str | None  #: the expression
    constant: str | None  #: the column's default, if that is a constant
    has_default: bool
    is_identity: bool  #: GENERATED ALWAYS

    @property
    def rounding(self) -> str:
        """Return a type that rounds as the column does, and has no constraints."""
        return self.type if self.modifier >= 0 else self.base

    @property
    def carrier(self) -> str:
        """Return the type in which the column's images travel."""
        return _CARRIERS.get(self.base, self.base) if self.has_binary_form else "text"


class Unique(msgspec.Struct):
    """A unique index or an exclusion constraint."""

    label: str
    is_exclusion: bool
    is_immediate: bool
    nulls_clash: bool
    condition: str
    parts: list[str]
    operators: list[str]
    key: list[int]  #: the index's columns, if they can identify a row
    numbers: list[int]  #: the numbers of all columns that the index uses
    is_gone: bool = False  #: the index was the key at the mistake and has been dropped, so several rows can now have one value


class Check(msgspec.Struct, array_like=True):
    name: str
    expression: str
    numbers: list[int] | None  #: None: all columns


class End(msgspec.Struct, frozen=True):
    """One side of a foreign key."""

    label: str
    is_partitioned: bool
    names: tuple[str, ...]
    is_readable: bool
    is_lockable: bool

    @property
    def relation(self) -> str:
        return self.label if self.is_partitioned else f"ONLY {self.label}"


class ForeignKey(msgspec.Struct, frozen=True):
    child: End
    parent: End
    operators: tuple[str, ...]
    parent_operators: tuple[str, ...]
    collations: tuple[str, ...]  #: the parent's COLLATE clauses, where the child has another collation
    acts_on_update: bool  #: its ON UPDATE action is another one than NO ACTION
    acts_on_delete: bool
    is_full: bool  #: MATCH FULL


class Switch(msgspec.Struct, array_like=True):
    """A trigger or rule that is enabled."""

    kind: str
    name: str
    firing: str  #: the session_replication_role under which it fires: O for the origin, R for replicas, A for always
    on_insert: bool
    on_update: bool
    on_delete: bool


class Publication(msgspec.Struct, array_like=True):
    """A publication of a table that lacks a replica identity. Postgres refuses the changes that it would publish."""

    name: str
    on_update: bool
    on_delete: bool


class Rules(msgspec.Struct):
    uniques: list[Unique] = []
    checks: list[Check] = []
    foreign_keys: list[ForeignKey] = []
    switches: list[Switch] = []
    publications: list[Publication] = []


async def _read(past: Past, kind: type[T], query: str, table: Table, *more: str) -> list[T]:
    return [msgspec.convert(one, kind) for one in await column(past.admin, query, str(table.oid), *more)]


async def attributes_of(past: Past, table: Table) -> list[Attribute]:
    return await _read(past, Attribute, _ATTRIBUTES, table)


async def uniques_of(past: Past, table: Table) -> list[Unique]:
    return await _read(past, Unique, _UNIQUES, table)


async def rules_of(past: Past, table: Table, role: str) -> Rules:
    """Read a table's constraints.

    Foreign keys to tables that the role cannot read whole are left to Postgres, which checks them when the undo runs.
    """
    keys = await _read(past, ForeignKey, _FOREIGN_KEYS, table, role)
    return Rules(
        await uniques_of(past, table),
        await _read(past, Check, _CHECKS, table),
        [key for key in keys if key.child.is_readable and key.parent.is_readable],
        await _read(past, Switch, _SWITCHES, table),
        await _read(past, Publication, _REFUSED, table),
    )
