"""The data that no masked copy can have: large objects, and the user's rows in extensions' tables.

Invariant: a copy goes on without them only if a rule names their table. No wildcard does.
"""

from collections.abc import Iterable, Sequence

from psycopg import sql

from neon_services.compute.jobs.copying.clients import CopyRefused
from neon_services.compute.sessions import Server, exists
from neon_services.protocols.branch_copy import Rule

ALL_ROWS = "all_rows"  #: the column by which a rule names such a table

#: Each table with the condition for the user's rows. TimescaleDB's catalog is made again (hypertables.py), and an empty
#: large object with such a comment is the record of an undo.
_TABLES = """
SELECT nspname, relname, coalesce(extcondition[array_position(extconfig, c.oid)], '')
FROM pg_extension JOIN pg_class c ON c.oid = ANY(extconfig) JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind = 'r' AND extname <> 'timescaledb'
"""
_LARGE_OBJECTS = """FROM pg_largeobject_metadata m
WHERE EXISTS (SELECT FROM pg_largeobject WHERE loid = m.oid)
    OR coalesce(obj_description(m.oid, 'pg_largeobject'), '') !~ '^neon undo '"""


async def check_omissions(server: Server, databases: Iterable[str], rules: Sequence[Rule]) -> list[Rule]:
    """Return the rules that are about other data. Raises CopyRefused."""
    has_rows: dict[tuple[str, ...], bool] = {}
    for database in databases:
        async with await server.connect(database) as admin:
            has_rows[database, "pg_catalog", "pg_largeobject", ALL_ROWS] = await exists(admin, _LARGE_OBJECTS)
            for schema, table, condition in await (await admin.execute(_TABLES)).fetchall():
                query = sql.SQL("SELECT FROM (SELECT FROM ONLY {} {}\n) t LIMIT 1")
                found = await admin.execute(query.format(sql.Identifier(schema, table), sql.SQL(condition)))
                has_rows[database, schema, table, ALL_ROWS] = found.rowcount > 0
    accepted = {rule.path for rule in rules if (rule.masking_function or "").strip().upper() == "NULL"}
    if lost := sorted(".".join(path[:3]) for path, has in has_rows.items() if has and path not in accepted):
        raise CopyRefused(
            f"a masked copy cannot have the rows of {', '.join(lost)}: to leave them out, give each table a rule with "
            f'"column_name": "{ALL_ROWS}" and "masking_function": "NULL"'
        )
    return [rule for rule in rules if rule.path not in has_rows]
