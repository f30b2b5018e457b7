"""The source's side of logical replication: what it must allow, what is published, and how its schema compares with ours."""

import re
from collections.abc import Iterable, Mapping
from typing import Literal

from psycopg import sql

from neon_services.compute.jobs.follow.follower import APPLICATION_NAME, some
from neon_services.ground.errors import NeonError
from neon_services.protocols.follow import TEXT_MAX
from neon_services.source.sessions import Session, column, rows

#: The user's relations, without those of extensions.
_RELATIONS = """
(SELECT c.*, c.oid::regclass::text AS name FROM pg_class c WHERE c.oid >= 16384 AND relpersistence <> 't' AND relkind <> 't'
    AND relnamespace NOT IN ('pg_toast'::regnamespace, 'information_schema'::regnamespace)
    AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')) AS c
"""
TABLES = f"SELECT name FROM {_RELATIONS} WHERE relkind = 'r' AND relpersistence = 'p'"
_PUBLISHED = "c.oid IN (SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = %s)"
_IDENTITY = """FROM pg_index WHERE indrelid = c.oid AND indisvalid AND indimmediate
    AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END"""
#: The first two would break writes at the source once it publishes the tables.
_REFUSALS = {
    "have no replica identity, so their updates would fail at the source: give each a primary key that is not deferrable, "
    "or REPLICA IDENTITY FULL": f"{TABLES} AND relreplident <> 'f' AND NOT EXISTS (SELECT {_IDENTITY})",
    "have a generated column in their replica identity, so their updates would fail at the source: choose another identity": (
        f"""{TABLES} AND current_setting('server_version_num')::int >= 180000 AND EXISTS (SELECT FROM pg_attribute
        WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped
            AND (relreplident = 'f' OR EXISTS (SELECT {_IDENTITY} AND attnum = ANY(indkey))))"""
    ),
    "belong to others, and only an owner may publish a table: grant their owners to the role": (
        f"{TABLES} AND NOT pg_has_role(relowner, 'USAGE')"
    ),
    "cannot be read in full: grant the role SELECT and USAGE of their schemas, and BYPASSRLS": (
        f"""SELECT name FROM {_RELATIONS} WHERE relkind IN ('r', 'p', 'S') AND NOT (has_table_privilege(oid, 'SELECT')
        AND has_schema_privilege(relnamespace, 'USAGE') AND NOT row_security_active(oid))"""
    ),
}
_WARNINGS = {
    "unlogged tables stay empty": f"SELECT name FROM {_RELATIONS} WHERE relkind = 'r' AND relpersistence = 'u'",
    "materialized views are as of the first copy, until you refresh them": f"SELECT name FROM {_RELATIONS} WHERE relkind = 'm'",
    "large objects are not copied": "SELECT count(*)::text FROM pg_largeobject_metadata HAVING count(*) > 0",
    "the rows of extensions' tables are not copied": "SELECT unnest(extconfig)::regclass::text FROM pg_extension",
}
_NOT_OF_EXTENSION = "{0}.oid >= 16384 AND NOT EXISTS (SELECT FROM pg_depend WHERE objid = {0}.oid AND deptype = 'e')"
_GRANTS = """(SELECT string_agg(format('%s:%s', grantee::regrole, privilege_type), ','
    ORDER BY grantee::regrole::text COLLATE "C", privilege_type COLLATE "C")
    FROM aclexplode(coalesce({0}, acldefault(({1})::"char", {2}))))"""
_SCHEMA = f"""
WITH c AS (SELECT * FROM {_RELATIONS})
SELECT 'relation ' || name, concat(relkind, relpersistence, relrowsecurity, relforcerowsecurity, pg_get_expr(relpartbound, oid))
    FROM c WHERE relkind NOT IN ('i', 'I')
UNION ALL SELECT 'the owner or a privilege of ' || name,
    concat(relowner::regrole, {_GRANTS.format("relacl", "CASE relkind WHEN 'S' THEN 's' ELSE 'r' END", "relowner")})
    FROM c WHERE relkind NOT IN ('i', 'I', 'c')
UNION ALL SELECT format('a privilege of column %s.%I', name, attname), {_GRANTS.format("attacl", "'c'", "relowner")}
    FROM c JOIN pg_attribute ON attrelid = c.oid WHERE cardinality(attacl) > 0 AND NOT attisdropped
UNION ALL SELECT 'view ' || name, concat(pg_get_viewdef(oid), reloptions) FROM c WHERE relkind IN ('v', 'm')
UNION ALL SELECT 'sequence ' || name, concat_ws(',', seqincrement, seqmin, seqmax, seqcycle)
    FROM c JOIN pg_sequence ON seqrelid = c.oid
UNION ALL SELECT format('column %s.%I', name, attname),
    concat(format_type(atttypid, atttypmod), attnotnull, attgenerated, attidentity, pg_get_expr(adbin, adrelid))
    FROM c JOIN pg_attribute ON attrelid = c.oid LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
    WHERE attnum > 0 AND NOT attisdropped AND relkind NOT IN ('i', 'I', 'S')
UNION ALL SELECT 'index ' || name, pg_get_indexdef(c.oid) FROM c JOIN pg_index ON indexrelid = c.oid WHERE indisvalid
UNION ALL SELECT format('constraint %I of %s', conname, name), pg_get_constraintdef(k.oid)
    FROM c JOIN pg_constraint k ON conrelid = c.oid WHERE contype IN ('c', 'f') AND conparentid = 0
UNION ALL SELECT format('trigger %I of %s', tgname, name), concat(tgenabled, tgtype, tgfoid::regproc, tgargs)
    FROM c JOIN pg_trigger ON tgrelid = c.oid WHERE NOT tgisinternal
UNION ALL SELECT format('policy %I of %s', polname, name), concat_ws(',', polcmd, polpermissive,
    ARRAY(SELECT r::regrole::text COLLATE "C" FROM unnest(polroles) r ORDER BY 1), pg_get_expr(polqual, c.oid), '/',
    pg_get_expr(polwithcheck, c.oid)) FROM c JOIN pg_policy ON polrelid = c.oid
UNION ALL SELECT 'type ' || enumtypid::regtype, string_agg(enumlabel, ',' ORDER BY enumsortorder)
    FROM pg_enum JOIN pg_type t ON t.oid = enumtypid WHERE {_NOT_OF_EXTENSION.format("t")} GROUP BY enumtypid
UNION ALL SELECT 'function ' || p.oid::regprocedure,
    concat(encode(sha256(convert_to(prosrc, 'UTF8')), 'hex'), prosecdef, {_GRANTS.format("proacl", "'f'", "proowner")})
    FROM pg_proc p WHERE {_NOT_OF_EXTENSION.format("p")} AND NOT starts_with(pronamespace::regnamespace::text, 'pg_temp')
"""
#: A dump moves casts and parentheses within an expression.
_SPELLING = re.compile(r"::[a-z ]+(\[\])?|[()\s]")
_SEQUENCES, _SEQUENCES_AT_ONCE = f"SELECT name FROM {_RELATIONS} WHERE relkind = 'S'", 200

Schema = Mapping[str, str]


async def check_publisher(session: Session) -> list[str]:
    """The warnings. Raises NeonError for whatever would fail later, here or at the source."""
    if await column(session, "SELECT 1 WHERE current_setting('wal_level') <> 'logical'"):
        raise NeonError("logical replication needs wal_level = logical at the source: set it there, and restart it")
    if await column(session, "SELECT 1 WHERE NOT has_database_privilege(current_database(), 'CREATE')"):
        raise NeonError("the role may not create a publication: grant it CREATE on the database")
    if refusal := await would_be_synchronous(session) or await unpublishable(session):
        raise NeonError(refusal)
    return await left_out(session)


async def would_be_synchronous(session: Session) -> str:
    (names,) = await column(session, "SHOW synchronous_standby_names")
    if not {"*", APPLICATION_NAME} & set(re.findall(r"[\w*]+", names.lower())):
        return ""
    return "synchronous_standby_names would make the source's commits wait for this cluster: name its own standbys there"


async def unpublishable(session: Session) -> str:
    for text, query in _REFUSALS.items():
        if names := sorted(await column(session, query)):
            return f"{some(names)} {text}"
    return ""


async def left_out(session: Session) -> list[str]:
    found = {text: sorted(await column(session, query)) for text, query in _WARNINGS.items()}
    return [f"{text}: {some(names)}"[:TEXT_MAX] for text, names in found.items() if names]


async def endangered(session: Session, publication: str) -> list[str]:
    """Published tables whose updates fail at the source."""
    found = [await column(session, f"{query} AND {_PUBLISHED}", publication) for query in list(_REFUSALS.values())[:2]]
    return sorted(set().union(*found))


async def read_tables(session: Session, publication: str) -> dict[str, bool]:
    """With whether each is published."""
    published = set(await column(session, f"{TABLES} AND {_PUBLISHED}", publication))
    return {name: name in published for name in await column(session, TABLES)}


async def alter(session: Session, publication: str, action: Literal["ADD", "DROP"], tables: Iterable[str]) -> None:
    for table in tables:  # one at a time, so that no lock is held while another is waited for
        parts = sql.Identifier(publication), sql.SQL(action), sql.SQL(table)
        await session.execute(sql.SQL("ALTER PUBLICATION {} {} TABLE ONLY {}").format(*parts))


async def read_schema(session: Session) -> Schema:
    await session.execute("SET intervalstyle = postgres; SET bytea_output = hex; SET quote_all_identifiers = off")
    await session.execute("SET datestyle = ISO; SET timezone = UTC")
    return {name: _SPELLING.sub("", definition or "") for name, definition in await rows(session, _SCHEMA)}


def drift(theirs: Schema, ours: Schema) -> list[str]:
    """What differs, relations first. Every compute has a table for its health check."""
    found = {name: "is new" if name not in ours else "has changed" for name in theirs if theirs[name] != ours.get(name)}
    found |= {name: "is gone" for name in ours if name not in theirs and "public.health_check" not in name}
    # A relation that is new or gone stands for its parts.
    relations = [name for name, text in found.items() if name.startswith("relation ") and text != "has changed"]
    whole = tuple(name.removeprefix("relation") for name in relations)
    found = {name: text for name, text in found.items() if name.startswith("relation ") or not name.endswith(whole)}
    return [f"{name} {found[name]}" for name in sorted(found, key=lambda name: (not name.startswith("relation"), name))]


async def read_sequences(session: Session) -> dict[str, tuple[int, bool]]:
    """The arguments of setval(), by sequence."""
    names, found = await column(session, _SEQUENCES), dict[str, tuple[int, bool]]()
    for first in range(0, len(names), _SEQUENCES_AT_ONCE):
        numbered = enumerate(names[first : first + _SEQUENCES_AT_ONCE], first)
        query = " UNION ALL ".join(f"SELECT {number}, last_value, is_called FROM {name}" for number, name in numbered)
        found |= {names[number]: (value, is_called) for number, value, is_called in await rows(session, query)}
    return found
