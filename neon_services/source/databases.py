"""Visits each database of a source, to find what a copy of its files would leave behind or depend on."""

from collections.abc import Mapping

from neon_services.protocols.collations import IN_USE
from neon_services.protocols.follow import Collation
from neon_services.source.sessions import SourceError, column, connect, rows

_DATABASES = """
SELECT datname, datallowconn, datistemplate, datlocprovider::text,
    coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale', datcollate),
    datcollversion, pg_database_collation_actual_version(oid)
FROM pg_database d WHERE datname <> 'template0' AND datconnlimit <> -2 ORDER BY oid
"""
_COLLATIONS = f"""{IN_USE}
SELECT name, collprovider::text, coalesce(to_jsonb(c) ->> 'colllocale', to_jsonb(c) ->> 'colliculocale', collcollate),
    stored, actual FROM versions JOIN pg_collation c ON c.oid = coll WHERE coll <> 100
"""
#: A sequence goes with the unlogged table that owns it. A standby has no files of unlogged relations.
UNLOGGED = """
SELECT nspname || '.' || relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relpersistence = 'u' AND CASE relkind
    WHEN 'r' THEN %s OR pg_is_in_recovery() OR pg_relation_size(c.oid) > 0
    WHEN 'S' THEN NOT EXISTS (SELECT FROM pg_depend JOIN pg_class owner ON owner.oid = refobjid
        WHERE (classid, objid, refclassid) = (c.tableoid, c.oid, c.tableoid) AND owner.relpersistence = 'u') END
ORDER BY 1
"""


async def read_databases(login: Mapping[str, str], *, with_empty: bool) -> tuple[list[str], list[Collation]]:
    """Return the unlogged relations as DATABASE.SCHEMA.NAME, and the collations in use. Raises SourceError.

    DATABASE.* stands for the unknown relations of a database to which the role cannot log in.
    """
    async with connect(login) as session:
        databases = await rows(session, _DATABASES)
    unlogged, collations = list[str](), list[Collation]()
    for database, is_open, is_template, *default in databases:
        found = [("default", *default)]
        try:
            if is_open:
                async with connect({**login, "dbname": database}) as session:
                    unlogged += (f"{database}.{name}" for name in await column(session, UNLOGGED, with_empty))
                    found += await rows(session, _COLLATIONS)
            elif not is_template:
                unlogged.append(f"{database}.*")
        except SourceError:
            async with connect(login):  # this fails if the cause is the server's shutdown
                unlogged += [] if is_template else [f"{database}.*"]
        for name, provider, locale, stored, actual in found:
            # If the two differ, the source's indexes may have been built by either version.
            versions = sorted({stored or actual or "", actual or ""})
            collations += (Collation(f"{name} in {database}", provider, locale, version) for version in versions)
    return unlogged, collations
