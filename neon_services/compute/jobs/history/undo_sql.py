"""The SQL that takes a transaction's rows back. Pure.

All changes are one statement, so foreign keys are checked at its end, in any order and also in cycles.
Invariant: the script changes exactly its own rows, each only if it still equals the later image, or else it changes nothing.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

from neon_services.compute.jobs.history.past import Column, Table, quoted
from neon_services.compute.jobs.history.user_types import NAMES, UserType
from neon_services.protocols.row_history import Row, RowChange

_ENABLE = {"O": "ENABLE", "A": "ENABLE ALWAYS"}
_COUNTS = (
    "SELECT relid, n_tup_ins AS added, n_tup_upd + n_tup_del AS changed"
    " FROM pg_stat_xact_user_tables WHERE schemaname !~ '^pg_temp'"
)
_CHECK = """DO $$ DECLARE step record; BEGIN
  FOR step IN SELECT * FROM undo_steps WHERE done <> due LOOP
    RAISE 'nothing was undone: % rows of % have changed since', step.due - step.done, step.name
      USING HINT = 'Ask for the undo again, which lists them.';
  END LOOP;
  IF NOT current_setting('track_counts')::bool THEN
    RAISE 'nothing was undone: track_counts is off, so changes to other rows would go unnoticed'
      USING HINT = 'Have a superuser turn it on for this role.';
  END IF;
  IF {} THEN
    RAISE 'nothing was undone: a foreign key or trigger would have changed other rows too'
      USING HINT = 'Ask for the undo again, which lists the conflicts that row security does not hide.';
  END IF;
END $$;"""
_ANY_OTHER_ROW = f"""(SELECT sum(added + changed) FROM ({_COUNTS}) present)
      > (SELECT sum(added + changed) FROM undo_start) + (SELECT sum(done) FROM undo_steps)"""
#: Triggers may write anywhere, so this watches only the tables that a foreign key's action can change.
_ANY_REFERRING_ROW = f"""EXISTS (SELECT FROM ({_COUNTS}) present
      LEFT JOIN undo_start USING (relid)
      WHERE present.changed - coalesce(undo_start.changed, 0)
          > (SELECT coalesce(sum(done), 0) FROM undo_steps WHERE name::regclass = relid AND verb <> 'INSERT')
        AND EXISTS (SELECT FROM pg_constraint JOIN undo_steps ON confrelid = name::regclass
          WHERE CASE verb WHEN 'DELETE' THEN confdeltype WHEN 'UPDATE' THEN confupdtype END IN ('c', 'n', 'd')
            AND (conrelid = relid OR conrelid IN (SELECT pg_partition_ancestors(relid)))))"""


def literal(text: str | None) -> str:
    """The same with any standard_conforming_strings. Control characters are escaped, for terminals and editors."""
    if text is None:
        return "NULL"
    if text.isprintable() and "\\" not in text:
        return "'" + text.replace("'", "''") + "'"
    escapes = {"\\": "\\\\", "'": "''", "\n": "\\n", "\r": "\\r", "\t": "\\t"}
    return "E'" + "".join(escapes.get(c) or (c if c.isprintable() else f"\\U{ord(c):08x}") for c in text) + "'"


def comment(text: str) -> str:
    return "-- " + "".join(char if char.isprintable() else " " for char in text)


@dataclass(slots=True)
class Target:
    """A table as it is now, and the rows to take back. In SQL it is ``t``, and each row ``u``, with two arrays of texts."""

    table: Table
    columns: dict[str, Column]  #: by their names in the rows
    key: list[str]
    rows: list[RowChange]
    is_dropped: bool = False
    lacks_schema: bool = False
    has_unpaired_updates: bool = False  #: some may show as a deleted and an inserted row
    late: int = 0  #: so many rows at the end are updated in a second step
    switches: list[tuple[str, str, str]] = field(default_factory=list)  #: its triggers and rules: kind, name, state
    types: dict[int, UserType] = field(default_factory=dict)

    def values(self, row: Row | None) -> list[str | None] | None:
        return None if row is None else [row[name] for name in self.columns]

    def value(self, image: str, name: str) -> str:
        return f"u.{image}[{list(self.columns).index(name) + 1}]::{self.columns[name].type}"

    def text(self, image: str = "") -> str:
        """Of an image, or of the table's row. Many types have no equality, and that of others ignores differences."""
        parts = (self.value(image, name) if image else f"t.{quoted(one.name)}" for name, one in self.columns.items())
        return f"ROW({', '.join(parts)})::text"

    def has_key(self, image: str) -> str:
        return " AND ".join(f"t.{quoted(self.columns[name].name)} = {self.value(image, name)}" for name in self.key)

    def located(self, rows: str) -> str:
        """A query of ``n`` and ``tid`` for the rows that still have their later image."""
        label, rows = self.table.label, f"(SELECT * FROM {rows} u WHERE after IS NOT NULL OFFSET 0) u"
        if self.key:
            return (
                f"SELECT u.n, t.ctid AS tid FROM {rows} JOIN ONLY {label} t ON {self.has_key('after')} AND {self.is_unchanged}"
            )
        return (
            f"SELECT n, tid FROM (SELECT u.n, {self.text('after')} AS image,"
            f"\n    row_number() OVER (PARTITION BY {self.text('after')})"
            f"\n    FROM {rows}) wanted NATURAL JOIN (SELECT t.ctid AS tid, {self.text()} AS image,"
            f"\n    row_number() OVER (PARTITION BY {self.text()}) FROM ONLY {label} t"
            f"\n    WHERE {self.text()} IN (SELECT {self.text('after')} FROM {rows})) present"
        )

    @property
    def is_unchanged(self) -> str:
        return f"{self.text()} = {self.text('after')}"

    @property
    def has_nothing_newer(self) -> str:
        """Deleting a row would also lose its values in columns that were added since."""
        newer = [
            f"t.{quoted(one.name)}" for one in self.table.columns if one not in self.columns.values() and not one.is_generated
        ]
        own = f"attrelid = {literal(self.table.label)}::regclass AND attnum > 0 AND NOT attisdropped"
        same_columns = f"(SELECT count(*) FROM pg_attribute WHERE {own}) = {len(self.table.columns)}"
        return same_columns + f" AND num_nonnulls({', '.join(newer)}) = 0" * bool(newer)

    @property
    def has_same_types(self) -> str:
        """After a change of a type, casts would silently round, truncate or mislabel values."""
        present = ", ".join(f"pg_typeof((NULL::{self.table.label}).{quoted(one.name)})" for one in self.columns.values())
        expected = ", ".join(literal(one.type) for one in self.columns.values())
        conditions = [f"ARRAY[{present}]::regtype[] = ARRAY[{expected}]::regtype[]"]
        for one in self.types.values():
            names = NAMES.format(f"{literal(one.label)}::regtype")
            conditions.append(f"{names} = ARRAY[{', '.join(map(literal, one.names))}]::text[]")
        return "\n    AND ".join(conditions)

    def steps(self, rows: str) -> Iterator[tuple[int, str]]:
        """How many rows each must change, and its SQL up to a last condition. This order frees unique values first."""
        label, stored = self.table.label, {name: quoted(one.name) for name, one in self.columns.items() if not one.is_generated}
        updates = [(row.before, row.after) for row in self.rows if row.before is not None and row.after is not None]
        changed = [name for name in stored if any(before[name] != after[name] for before, after in updates)]
        matches = f"\n    WHERE {self.has_key('after')} AND {self.is_unchanged}"
        if self.key:
            delete = f"DELETE FROM ONLY {label} t USING (SELECT * FROM {rows} WHERE before IS NULL OFFSET 0) u{matches}"
        else:
            delete = f"DELETE FROM ONLY {label} t WHERE ctid = ANY (ARRAY(SELECT tid FROM ({self.located(rows)}) located))"
        yield sum(row.before is None for row in self.rows), f"{delete}\n    AND {self.has_nothing_newer}"
        sets = ", ".join(f"{stored[name]} = {self.value('before', name)}" for name in changed)
        for count, side in ((len(updates) - self.late, "<="), (self.late, ">")):
            part = f" AND n {side} {len(self.rows) - self.late}" * bool(self.late)
            source = f"(SELECT * FROM {rows} WHERE before IS NOT NULL AND after IS NOT NULL{part} OFFSET 0) u"
            yield count * bool(changed), f"UPDATE ONLY {label} t SET {sets}\n    FROM {source}{matches}"
        names, values = (
            f" ({', '.join(stored.values())})" * bool(stored),
            ", ".join(self.value("before", name) for name in stored),
        )
        insert = f"INSERT INTO {label}{names} OVERRIDING SYSTEM VALUE\n    SELECT {values} FROM {rows} u WHERE after IS NULL"
        yield sum(row.after is None for row in self.rows), insert


def _data(target: Target, name: str) -> Iterator[str]:
    def image(row: Row | None) -> str:
        values = target.values(row)
        return "NULL" if values is None else f"ARRAY[{', '.join(map(literal, values))}]" if values else "'{}'"

    yield "\n" + comment(f"{target.table.label} ({', '.join(one.name for one in target.columns.values())})")
    if target.is_dropped:
        columns = ", ".join(f"{quoted(one.name)} {one.type}" for one in target.columns.values())
        if target.lacks_schema:
            yield f"CREATE SCHEMA IF NOT EXISTS {quoted(target.table.schema)};"
        yield f"CREATE TABLE {target.table.label} ({columns});"
    yield f"CREATE TEMP TABLE {name} (n int, before text[], after text[]) ON COMMIT DROP;"
    lines = [f"  ({n}, {image(row.before)}, {image(row.after)})" for n, row in enumerate(target.rows, 1)]
    for at in range(0, len(lines), 1000):
        yield f"INSERT INTO {name} VALUES\n" + ",\n".join(lines[at : at + 1000]) + ";"
    yield f"ANALYZE {name};"


def script(title: str, notes: list[str], targets: list[Target], *, fire_triggers: bool) -> str:
    named = {f"undo_{number}": target for number, target in enumerate(targets, 1)}
    steps = [
        (target.table.label, due, f"{sql}\n    AND {target.has_same_types}")
        for name, target in named.items()
        for due, sql in target.steps(name)
        if due
    ]
    if not steps:
        return ""
    lines = [comment(text) for text in (title, *notes)]
    lines += ["BEGIN;", "SET LOCAL client_encoding = 'UTF8'; SET LOCAL extra_float_digits = 3; SET LOCAL lock_timeout = '10s';"]
    lines += (line for name, target in named.items() for line in _data(target, name))
    # A rule would forbid the statement.
    switches = [(t.table.label, *one) for t in targets for one in t.switches if one[0] == "RULE" or not fire_triggers]
    lines += ["\n-- The rows above include what these have done." if switches else ""]
    lines += (f"ALTER TABLE {label} DISABLE {kind} {quoted(name)};" for label, kind, name, _ in switches)
    lines += [f"CREATE TEMP TABLE undo_start ON COMMIT DROP AS {_COUNTS};"]
    lines += ["CREATE TEMP TABLE undo_steps (name text, verb text, due bigint, done bigint) ON COMMIT DROP;"]
    lines += ["WITH step_0 AS (SELECT),"]
    chain = (
        f"  step_{n + 1} AS ({step[2]}\n    AND (SELECT count(*) FROM step_{n}) >= 0 RETURNING 1)"
        for n, step in enumerate(steps)
    )
    counts = (
        f"  ({literal(label)}, '{sql.split()[0]}', {due}, (SELECT count(*) FROM step_{n}))"
        for n, (label, due, sql) in enumerate(steps, 1)
    )
    lines += [",\n".join(chain), "INSERT INTO undo_steps VALUES", ",\n".join(counts) + ";", "SET CONSTRAINTS ALL IMMEDIATE;"]
    lines += [_CHECK.format(_ANY_REFERRING_ROW if fire_triggers else _ANY_OTHER_ROW)]
    lines += (f"ALTER TABLE {label} {_ENABLE[state]} {kind} {quoted(name)};" for label, kind, name, state in switches)
    return "\n".join([*lines, "COMMIT;", ""])
