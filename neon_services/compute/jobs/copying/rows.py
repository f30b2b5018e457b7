"""Masks the rows inside the source, and pipes the result into the target.

Invariants: the target receives only what the rules return. No message of a statement that has read rows is passed on.
"""

import asyncio
import os
import re
import secrets
from collections import defaultdict
from collections.abc import Mapping, Sequence

import psycopg
from psycopg import sql

from neon_services.compute.jobs.copying.clients import Clients, CopyRefused, condition_name
from neon_services.compute.jobs.copying.functions import KEY_SETTING, definitions
from neon_services.compute.jobs.copying.omissions import check_omissions
from neon_services.compute.jobs.copying.routines import IS_HARMLESS
from neon_services.compute.jobs.copying.rules import Column, Path, assign_rules, digests
from neon_services.compute.sessions import Server, Session, column, execute
from neon_services.protocols.branch_copy import ANY, COLUMNS_BYTES_MAX, Rule

_COPIED = """
WITH RECURSIVE copied AS (
    SELECT c.oid, nspname, relname, relkind FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relkind IN ('r', 'p', 'S') AND nspname !~ '^pg_' AND nspname <> 'information_schema'
        AND (current_database(), nspname, relname) <> ('postgres', 'public', 'health_check')
        AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e'))
"""
_COLUMNS = f"""{_COPIED}, lineage(child, ancestor, distance) AS (
    SELECT oid, oid, 0 FROM copied WHERE relkind <> 'S'
    UNION SELECT child, inhparent, distance + 1 FROM lineage JOIN pg_inherits ON inhrelid = ancestor
), part(whole, type, place) AS (
    SELECT oid, oid, '' FROM pg_type WHERE oid IN (SELECT atttypid FROM pg_attribute JOIN copied ON oid = attrelid)
    UNION SELECT whole, inside.type, place || inside.step FROM part JOIN pg_type y ON y.oid = part.type, LATERAL (
        SELECT atttypid, '.' || attnum FROM pg_attribute WHERE attrelid = y.typrelid AND attnum > 0 AND NOT attisdropped
        UNION SELECT greatest(y.typelem, y.typbasetype), '' WHERE y.typelem <> 0 OR y.typbasetype <> 0) inside(type, step)
), shape AS (SELECT whole, string_agg(DISTINCT place, ' ' ORDER BY place) AS parts FROM part GROUP BY 1)
SELECT t.nspname, t.relname, a.attname, a.attgenerated <> '', t.relkind = 'r',
    json_agg(json_build_array(p.nspname, p.relname, distance, concat_ws(' ', ancestor, same.attnum, same.attgenerated, parts)))
FROM lineage JOIN copied t ON t.oid = child JOIN copied p ON p.oid = ancestor
JOIN pg_attribute a ON a.attrelid = child AND a.attnum > 0 AND NOT a.attisdropped
JOIN pg_attribute same ON same.attrelid = ancestor AND same.attname = a.attname JOIN shape ON whole = same.atttypid
GROUP BY 1, 2, 3, 4, 5
"""
# Rows enter through the root, because a masked key may belong to another partition.
_TABLES = f"""{_COPIED}
SELECT nspname, relname, coalesce(pg_partition_root(oid), oid::regclass)::text, getdatabaseencoding() FROM copied
WHERE relkind = 'r' AND pg_relation_size(oid) > 0 ORDER BY 1, 2
"""
# A use that is no column of a copied table, as by a view, a domain, a rule or a function, has NULL for the table.
_SEQUENCES = f"""{_COPIED}, feeds(sequence, relation, number) AS (
    SELECT objid, refobjid, refobjsubid FROM pg_depend WHERE classid = 'pg_class'::regclass AND refclassid = classid
    UNION SELECT refobjid, adrelid, adnum FROM pg_depend JOIN pg_attrdef d ON (d.tableoid, d.oid) = (classid, objid)
    UNION SELECT refobjid, 0, 0 FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND classid <> 'pg_attrdef'::regclass)
SELECT s.oid::regclass::text, s.nspname, s.relname,
    json_agg(json_build_array(t.nspname, t.relname, attname)) FILTER (WHERE sequence IS NOT NULL)
FROM copied s LEFT JOIN feeds ON sequence = s.oid LEFT JOIN copied t ON t.oid = relation
LEFT JOIN pg_attribute ON (attrelid, attnum) = (relation, number) WHERE s.relkind = 'S' GROUP BY 1, 2, 3
"""
_POSITION = "last_value"  # the column by which a rule names a sequence
# Rules may call them, and so does the planner for index expressions. None lends its caller any right.
_CLOSED_ROUTINES = f"""
SELECT p.oid::regprocedure::text FROM pg_proc p JOIN pg_language l ON l.oid = prolang
WHERE p.oid >= 16384 AND proacl IS NOT NULL AND lanpltrusted AND NOT prosecdef OR {IS_HARMLESS}
"""
# As in pg_dump, whatever the database has set: values are written in forms that are read back exactly.
_READING = "-c default_transaction_read_only=on -c datestyle=ISO -c intervalstyle=postgres -c extra_float_digits=3"


async def columns_of(server: Server, database: str) -> list[Column]:
    async with await server.connect(database) as admin:
        found = await (await admin.execute(_COLUMNS)).fetchall()
        sequences = await (await admin.execute(_SEQUENCES)).fetchall()
    return [Column((database, schema, name, _POSITION), {}, is_stored=False) for _, schema, name, _ in sequences] + [
        Column(
            (database, schema, table, name),
            {(database, s, t, name): distance for s, t, distance, _ in lineage if distance},
            generated,
            stored,
            {(database, s, t, name): identity for s, t, _, identity in lineage},
        )
        for schema, table, name, generated, stored, lineage in found
    ]


class Rows:
    """Masks and copies the rows of all databases, with one masking key."""

    def __init__(self, source: Clients, target: Clients, rules: Sequence[Rule], approved_columns: str | None = None) -> None:
        #: Digests of the columns that the wildcards may keep: those that were approved, or else those that exist now.
        self.covered_columns = approved_columns
        self._source, self._target, self._rules = source, target, rules
        self._options = f"{_READING} -c {KEY_SETTING}={secrets.token_hex(16)}"
        self._expressions: dict[Path, dict[str, sql.Composable]] = defaultdict(dict)  # by table and column
        self._hidden: set[Path] = set()  # columns that are masked, in their own table or in a descendant

    async def prepare(self, admin: Session, databases: Mapping[str, Sequence[str]]) -> None:
        """Check the rules. This alters the source, so its schema must have been read. Raises CopyRefused.

        ``databases``: the settings of each.
        """
        self._rules = await check_omissions(self._source.server, databases, self._rules)
        masked = {rule.path: rule for rule in self._rules if not rule.keep}
        columns = [column for database in databases for column in await columns_of(self._source.server, database)]
        assigned = assign_rules(self._rules, columns, self.covered_columns)
        if self.covered_columns is None and any(ANY in rule.path for rule in self._rules):
            self.covered_columns = digests(columns)
            if len(self.covered_columns) > COLUMNS_BYTES_MAX:
                self.covered_columns = None  # too many for the control plane's log, so each refresh needs the rules again
        for path, rule in assigned.items():
            self._expressions[path[:3]][path[3]] = sql.Identifier(path[3]) if rule.keep else _expression(rule)
        for one in columns:
            if one.path in masked or (one.path in assigned and not assigned[one.path].keep):
                self._hidden |= {one.path, *one.inherits}
        # The temporary role gets only some of the settings, and no timeouts.
        await admin.execute("DELETE FROM pg_db_role_setting; UPDATE pg_database SET datconnlimit = -1 WHERE datconnlimit >= 0")
        await self._source.create_role(admin)
        for database in databases:
            await execute(admin, "GRANT CONNECT ON DATABASE {} TO {}", database, self._source.role)
            rules = [rule for rule in masked.values() if rule.database_name == database]
            async with await self._source.server.connect(database) as inside:
                await self._source.give_settings(inside, databases[database])
                await inside.execute("UPDATE pg_event_trigger SET evtenabled = 'D'")
                for routine in await column(inside, _CLOSED_ROUTINES):
                    await execute(inside, "GRANT EXECUTE ON ROUTINE {} TO {}", sql.SQL(routine), self._source.role)
                if rules:
                    await inside.execute(definitions().encode())
                    async with await self._source.connect(database) as reader:
                        for rule in rules:
                            await _check_expression(reader, rule)

    async def copy(self, database: str, loader: Session, roots: Mapping[tuple[str, str], str]) -> None:
        """Fill a database's tables and set its sequences. Chunks' rows enter through their ``roots``. Raises CopyRefused."""
        async with await self._source.server.connect(database) as admin:
            for schema, table, root, encoding in await (await admin.execute(_TABLES)).fetchall():
                await self._copy_table((database, schema, table), roots.get((schema, table), root), encoding)
            for name, schema, sequence, fed in await (await admin.execute(_SEQUENCES)).fetchall():
                if self._keeps((database, schema, sequence, _POSITION), [(database, *column) for column in fed or ()]):
                    (state,) = await (await admin.execute(f"SELECT last_value, is_called FROM {name}".encode())).fetchall()
                    await loader.execute("SELECT pg_catalog.setval(%s, %s, %s)", (name, *state))

    def _keeps(self, sequence: Path, fed: list[Path]) -> bool:
        """Return whether a sequence's value is copied.

        A sequence holds a value of the columns that it feeds, and may feed any if some or all of its uses are unknown.
        """
        own = next((rule for rule in self._rules if rule.path == sequence), None)
        return own.keep if own is not None else bool(fed) and all(all(use) and use not in self._hidden for use in fed)

    async def _copy_table(self, table: Path, root: str, encoding: str) -> None:
        columns, comma = self._expressions[table], sql.SQL(", ")
        query = sql.SQL("SELECT {} FROM ONLY {}").format(comma.join(columns.values()), sql.Identifier(*table[1:])).as_string()
        names = f"({comma.join(map(sql.Identifier, columns)).as_string()})" if columns else ""
        read, load = f"COPY ({query}) TO STDOUT ENCODING '{encoding}'", f"COPY {root} {names} FROM STDIN ENCODING '{encoding}'"
        outlet, inlet = os.pipe()
        try:
            reader = await self._source.psql(table[0], read, options=self._options, stdout=inlet)
            loader = await self._target.psql(table[0], load, stdin=outlet)
        finally:
            os.close(outlet)
            os.close(inlet)
        (_, of_reader), (_, of_loader) = await asyncio.gather(reader.communicate(), loader.communicate())
        name = ".".join(table)
        if reader.returncode and (_sqlstate(of_reader) or not loader.returncode):
            raise CopyRefused(
                f"masking {name} failed with {condition_name(_sqlstate(of_reader))}; the message is withheld because it can "
                "quote a row: make the table's rules work for all of its values"
            )
        if loader.returncode:
            blamed = (c for c in columns if f", column {c}: ".encode() in of_loader or f"NAME:  {c}\n".encode() in of_loader)
            raise CopyRefused(
                f"the masked values do not fit {name}{next((f'.{column}' for column in blamed), '')}: "
                f"{condition_name(_sqlstate(of_loader))}: make the rules satisfy its types, constraints and partitions"
            )


def _sqlstate(complaint: bytes) -> str | None:
    found = re.match(rb"(?:ERROR|FATAL):  (\w{5}):", complaint)
    return found[1].decode() if found else None


def _expression(rule: Rule) -> sql.Composable:
    return sql.Literal(rule.masking_value) if rule.masking_function is None else sql.SQL(f"({rule.masking_function}\n)")


async def _check_expression(reader: Session, rule: Rule) -> None:
    """Check a rule's expression without running it.

    PREPARE reads no row, WHERE takes no aggregate or set, and the binary protocol takes no second statement.
    """
    statement = sql.SQL("PREPARE rule AS SELECT FROM {} WHERE {} IS NULL")
    try:
        await reader.execute(statement.format(sql.Identifier(*rule.path[1:3]), _expression(rule)), binary=True)
    except psycopg.Error as error:
        reason = condition_name(error.sqlstate) if error.diag.context else error.diag.message_primary
        raise CopyRefused(
            f"the masking_function of {'.'.join(rule.path)} is invalid: {reason}: write one SQL expression over the row"
        ) from None
    await reader.execute("DEALLOCATE rule")
