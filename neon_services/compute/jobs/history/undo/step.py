"""The SQL that locks the rows of some changes, decides on them, and applies those without a conflict.

The changes are one statement, so foreign keys are checked at its end, in any order and also in cycles.
Invariant: a step changes exactly the rows that it has decided on, or else it fails and changes nothing.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from neon_services.compute.jobs.history.past import quoted
from neon_services.compute.jobs.history.undo.catalog import Switch
from neon_services.compute.jobs.history.undo.changes import changes_of
from neon_services.compute.jobs.history.undo.conflicts import Decision
from neon_services.compute.jobs.history.undo.target import Target, all_of
from neon_services.compute.jobs.history.undo.text import block, literal
from neon_services.compute.jobs.history.undo.user_types import NAMES

#: Whatever the database, the role or the client has set. Owners' event triggers are off, because the undo's DDL is no change.
SETTINGS = {
    "client_encoding": "UTF8",
    "standard_conforming_strings": "on",
    "array_nulls": "on",
    "quote_all_identifiers": "off",
    "xmloption": "content",
    "datestyle": "ISO",
    "intervalstyle": "postgres",
    "extra_float_digits": "3",
    "lc_monetary": "C",
    "statement_timeout": "0",
    "lock_timeout": "10s",
    "idle_in_transaction_session_timeout": "0",
    "synchronous_commit": "on",
    "client_min_messages": "notice",
    "jit": "off",
    # A million rows nearly fill these, so a larger undo needs little more memory.
    "work_mem": "16MB",
    "hash_mem_multiplier": "1",
    "maintenance_work_mem": "16MB",
    **dict.fromkeys(("enable_hashjoin", "enable_indexscan", "enable_seqscan", "enable_tidscan"), "on"),
    "neon.event_triggers": "off",
}
#: Users' triggers and checks need the session's search path, but Postgres's names must come first.
SEARCH_PATH = "pg_catalog.concat_ws(', ', 'pg_catalog, pg_temp', nullif(pg_catalog.current_setting('search_path'), ''))"
ROW_SECURITY_ADVICE = "Run ALTER ROLE CURRENT_USER BYPASSRLS as this role, or use a role to which row security does not apply."
PLAN = "undo_plan (t int, n bigint, tid tid, action text, reason text, clashes text[])"
_ENABLE = {"O": "ENABLE", "R": "ENABLE REPLICA", "A": "ENABLE ALWAYS"}
_ROW_LOCKS_MAX = 10_000  # more would likely deadlock with the application, so the table is locked instead
_WAITS_MS, _ATTEMPTS_BY_ROWS, _BATCH_WAITS_MS = (250, 250, 500, 500, 1000, 2000, 4000, 10_000), 3, (300, 300)
#: Postgres aborts the transaction that finds a deadlock, and each looks for one after it has waited for a second. So the undo
#: waits long only for its first lock, and gives up on the others before then.
_LOCKING = """deadline := NULL;
  FOREACH busy IN ARRAY tables LOOP
    EXECUTE 'LOCK ' || busy || ' IN EXCLUSIVE MODE';
    deadline := coalesce(deadline, clock_timestamp() + least(700, waits[attempt]) * interval '1 ms');
    PERFORM set_config('lock_timeout', greatest(1, 1000 * extract(epoch FROM deadline - clock_timestamp()))::int::text, true);
  END LOOP;
  busy := NULL;
  PERFORM set_config('lock_timeout', (waits[attempt] / 4)::text, true);"""
#: The next attempt begins with the table that was busy. If all were locked, a writer who waits for one of them may hold a row
#: that the check of a foreign key needs.
_ESCALATION = """IF busy IS NOT NULL THEN tables := pg_catalog.array_prepend(busy, pg_catalog.array_remove(tables, busy));
  ELSIF deadline IS NOT NULL THEN tables := pg_catalog.array_cat({neighbours}, tables); END IF;
  IF attempt = {by_rows} THEN tables := pg_catalog.array_cat(tables, {own}); END IF;"""
_COUNTS = """(SELECT pg_catalog.jsonb_object_agg(relid, ARRAY[n_tup_ins, n_tup_upd + n_tup_del]) FROM pg_stat_xact_user_tables
      WHERE schemaname !~ '^pg_temp' AND n_tup_ins + n_tup_upd + n_tup_del > 0)"""
_WRITTEN = f"""(SELECT key::oid AS relid, (value ->> 0)::bigint - coalesce((counts -> key ->> 0)::bigint, 0) AS added,
      (value ->> 1)::bigint - coalesce((counts -> key ->> 1)::bigint, 0) AS changed FROM jsonb_each({_COUNTS})) written"""
_ANY_OTHER_ROW = f"(SELECT sum(added + changed) FROM {_WRITTEN}) > done"
#: Triggers may write anywhere, so this watches only the tables that a foreign key's action can change.
_ANY_REFERRING_ROW = """EXISTS (WITH steps AS (SELECT (ARRAY[{tables}]::regclass[])[t]::oid AS own, action, count(*)
        FROM undo_plan WHERE action ~ 'delete|update' GROUP BY t, action)
      SELECT FROM {written} WHERE changed > (SELECT coalesce(sum(count), 0) FROM steps WHERE own = relid)
        AND EXISTS (SELECT FROM pg_constraint JOIN steps ON confrelid = own
          WHERE CASE action WHEN 'delete' THEN confdeltype ELSE confupdtype END IN ('c', 'n', 'd')
            AND (conrelid = relid OR conrelid IN (SELECT pg_partition_ancestors(relid::regclass)))))"""
_BODY = """DECLARE waits int[] := '{{{waits}}}'; counts jsonb; done bigint; more bigint;
tables text[] := {tables}; busy text; deadline timestamptz; BEGIN
IF NOT current_setting('track_counts')::bool THEN
  RAISE 'nothing was undone: track_counts is off, so changes to other rows would go unnoticed'
    USING HINT = 'Have a superuser turn it on for this role.';
END IF;
{first}
FOR attempt IN 1..pg_catalog.cardinality(waits) LOOP BEGIN
  PERFORM set_config('lock_timeout', waits[attempt]::text, true);
  {locks}
  -- The planner cannot estimate the steps of the decision, and a nested loop over two of them would take hours.
  SET LOCAL enable_nestloop = off;
  INSERT INTO undo_plan WITH RECURSIVE {decision}
  TABLE decided;
  SET LOCAL enable_nestloop = on;
  IF {may_apply} THEN
    counts := {counts};
    done := 0;
    {statements}
    SET CONSTRAINTS ALL IMMEDIATE;
    IF done <> (SELECT count(*) FROM undo_plan WHERE action NOT IN ('skip', 'none')) THEN
      RAISE serialization_failure USING MESSAGE = 'nothing was undone: a trigger or policy has refused some of the rows';
    END IF;
    IF {has_spread} THEN
      RAISE 'nothing was undone: a foreign key or trigger would have changed other rows too'
        USING HINT = 'Run the undo as a role that can read all tables that refer to these.';
    END IF;
    {recording}
  END IF;
  {last}
  EXIT;
EXCEPTION WHEN lock_not_available OR deadlock_detected OR serialization_failure
    OR unique_violation OR exclusion_violation OR foreign_key_violation THEN
  -- The application can take a value or delete a parent until the table is locked.
  IF attempt = pg_catalog.cardinality(waits) OR attempt > {by_rows} AND SQLSTATE NOT IN ('55P03', '40P01') THEN RAISE; END IF;
  {escalation}
END; END LOOP;
END"""
#: The dropped table may not have had what ALTER DEFAULT PRIVILEGES gives to a new one.
_REVOKE_DEFAULT_GRANTS = """DECLARE reader text; BEGIN
FOR reader IN SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::pg_catalog.regrole::text END
    FROM pg_catalog.pg_class c, pg_catalog.aclexplode(relacl) WHERE c.oid = {table}::pg_catalog.regclass AND grantee <> relowner
LOOP EXECUTE 'REVOKE ALL ON ' || {table} || ' FROM ' || reader; END LOOP;
END"""


def storing(target: Target, option: str) -> Iterator[str]:
    """Yield the statements that store the changes of a table whose images are loaded."""
    yield f"ANALYZE {target.images} ({', '.join(['run', 'side', *(f'c{one.number}' for one in target.key_fields)])});"
    yield f"CREATE TEMP TABLE {target.changes} {option} AS {changes_of(target, is_stored=True)};"
    yield f"CREATE UNIQUE INDEX ON {target.changes} (n); ANALYZE {target.changes} (n, had, has);"


def creation(target: Target) -> Iterator[str]:
    if target.lacks_schema:
        yield f"CREATE SCHEMA IF NOT EXISTS {quoted(target.table.schema)};"
    if target.is_dropped:
        columns = ", ".join(f"{quoted(one.name)} {one.type}{one.collation}" for one in target.attributes)
        yield f"CREATE TABLE {target.table.label} ({columns});"
        yield block(_REVOKE_DEFAULT_GRANTS.format(table=literal(target.table.label)))
        if target.table.has_row_security:  # without its policies, that hides all rows from all but the owner
            yield f"ALTER TABLE {target.table.label} ENABLE ROW LEVEL SECURITY;"


def switches_of(target: Target, *, fire_triggers: bool) -> list[Switch]:
    """Return the triggers and rules that the undo disables.

    The images include their effects, and a rule would forbid the statement.
    """
    counts = target.counts
    return [
        one
        for one in target.rules.switches
        if (one.on_insert and counts.deleted) or (one.on_update and counts.updated) or (one.on_delete and counts.inserted)
        if one.kind == "RULE" or not fire_triggers
    ]


@dataclass(frozen=True, slots=True)
class Step:
    """One step of an undo, which fills the empty table ``undo_plan``.

    Unless the step ``may_skip``, a single conflict there means that it has applied nothing.
    """

    decision: Decision
    may_skip: bool
    fire_triggers: bool
    reversals: list[str]  #: the PL/pgSQL that updates the records of the undos that this one takes back
    is_batch: bool = False  #: a step of a batch gives up soon if another session holds a lock

    def sql(self) -> str:
        targets = self.decision.targets
        switches = [(t.table.label, one) for t in targets for one in switches_of(t, fire_triggers=self.fire_triggers)]
        labels = {one.number: literal(one.table.label) for one in targets}
        tables = ", ".join(labels.get(number, "NULL") for number in range(1, max(labels) + 1))
        disabling = (f"ALTER TABLE ONLY {label} DISABLE {one.kind} {quoted(one.name)};" for label, one in switches)
        enabling = (f"ALTER TABLE ONLY {label} {_ENABLE[one.firing]} {one.kind} {quoted(one.name)};" for label, one in switches)
        records = [self.decision.records[one.number] for one in sorted(targets, key=lambda one: one.first_oid)]
        own = [f"ONLY {one.table.label}" for one in targets]
        locked = [name for one, name in zip(targets, own, strict=True) if self._locks_table(one)]
        neighbours = sorted({end.relation for end in self.decision.neighbours if end.is_lockable})
        body = _BODY.format(
            tables=_array(neighbours + locked if locked and self.is_batch else locked),
            escalation=_ESCALATION.format(neighbours=_array(neighbours), own=_array(own), by_rows=_ATTEMPTS_BY_ROWS),
            waits=",".join(map(str, _BATCH_WAITS_MS if self.is_batch else _WAITS_MS)),
            by_rows=_ATTEMPTS_BY_ROWS,
            first="\n".join([*(one.check for one in records), *(line for one in targets for line in self._pin(one))]),
            recording="\n    ".join([*(one.writing for one in records), *self.reversals]),
            locks="\n  ".join([_LOCKING, *(line for one in targets for line in self._row_locks(one)), *disabling]),
            decision=self.decision.tables(),
            may_apply="true" if self.may_skip else "NOT EXISTS (SELECT FROM undo_plan WHERE action = 'skip')",
            counts=_COUNTS,
            statements="\n    ".join(self._statements()),
            has_spread=_ANY_REFERRING_ROW.format(tables=tables, written=_WRITTEN) if self.fire_triggers else _ANY_OTHER_ROW,
            last="\n  ".join(enabling),
        )
        return block(body)

    def _locks_table(self, target: Target) -> bool:
        if switches_of(target, fire_triggers=self.fire_triggers) or (target.key is None and target.counts.inserted):
            return True
        if target.key is not None and target.key.is_gone:
            return True
        whole = (one for one in self.decision.targets if self.decision.sources[one.number] == one.changes)
        return (
            target.counts.inserted + target.counts.updated > 0
            and sum(one.counts.inserted + one.counts.updated for one in whole) > _ROW_LOCKS_MAX
        )

    def _pin(self, target: Target) -> Iterator[str]:
        """Yield the SQL that locks the table and checks that its columns are unchanged.

        After a change of a type, casts would silently round, truncate or mislabel values.
        """
        label = target.table.label
        # Autovacuum yields only after a second. Writers do not queue behind this lock meanwhile, as they would behind the next.
        yield f"LOCK ONLY {label} IN {'SHARE UPDATE' if self._locks_table(target) else 'ROW'} EXCLUSIVE MODE;"
        own = f"FROM pg_attribute WHERE attrelid = {literal(label)}::regclass AND attnum > 0 AND NOT attisdropped"
        expected = ", ".join(f"({literal(one.name)}, {literal(one.type)}, {one.modifier})" for one in target.attributes)
        conditions = [f"(SELECT count(*) {own}) = {len(target.attributes)}"]
        if expected:
            conditions.append(
                f"NOT EXISTS (SELECT name, type::regtype::oid, modifier FROM (VALUES {expected}) v(name, type, modifier)"
                f" EXCEPT SELECT attname::text, atttypid, atttypmod {own})"
            )
        for one in target.types.values():
            names = NAMES.format(f"{literal(one.label)}::regtype")
            conditions.append(f"{names} = {_array(one.names)}")
        problem, hint = literal(f"nothing was undone: row security may hide rows of {label}"), literal(ROW_SECURITY_ADVICE)
        yield f"IF row_security_active({literal(label)}::text) THEN RAISE USING MESSAGE = {problem}, HINT = {hint}; END IF;"
        problem = literal(f"nothing was undone: the columns of {label} have changed since")
        yield f"IF NOT {all_of(conditions)} THEN\n  RAISE USING MESSAGE = {problem}, HINT = 'Ask for the undo again.';\nEND IF;"

    def _row_locks(self, target: Target) -> Iterator[str]:
        source = self.decision.sources[target.number]
        if (target.counts.inserted or target.counts.updated) and not self._locks_table(target):
            mode = "UPDATE" if target.number in self.decision.is_referred else "NO KEY UPDATE"
            row = f"SELECT FROM {target.present} t WHERE {target.has_key('t.p', 'u.m')} FOR {mode}"
            yield f"PERFORM FROM {source} u, LATERAL ({row}) t WHERE u.has;"

    def _statements(self) -> Iterator[str]:
        """Yield the statements that apply the changes, in an order that frees unique values first."""
        targets = self.decision.targets
        # If a publication forbids a statement, all its rows are conflicts, but Postgres would refuse it even without rows.
        deletable = [one for one in targets if not any(publication.on_delete for publication in one.rules.publications)]
        updatable = [one for one in targets if not any(publication.on_update for publication in one.rules.publications)]
        deletes = [_delete(one) for one in deletable if one.counts.inserted]
        others = [_update(one, action) for one in updatable for action in ("update", "late update") if _settable(one)]
        others += (_insert(one) for one in targets if one.counts.deleted)
        for parts in filter(None, [deletes, others] if self.decision.deletes_first else [deletes + others]):
            chain = (
                f"step_{at + 1} AS ({part}\n        AND (SELECT count(*) FROM step_{at}) >= 0 RETURNING 1)"
                for at, part in enumerate(parts)
            )
            total = " + ".join(f"(SELECT count(*) FROM step_{at + 1})" for at in range(len(parts)))
            yield (
                ",\n      ".join(["WITH step_0 AS (SELECT)", *chain]) + f"\n    SELECT {total} INTO more; done := done + more;"
            )


def _array(texts: list[str]) -> str:
    return f"ARRAY[{', '.join(map(literal, texts))}]::text[]"


def _due(target: Target, action: str) -> str:
    """Return the subquery of a table's due changes, in TID order so that each page is written once.

    The planner keeps that order, because undo_plan has no statistics.
    """
    plan = f"SELECT n, tid FROM undo_plan WHERE t = {target.number} AND action = '{action}' ORDER BY tid, n OFFSET 0"
    return f"(SELECT p.tid, u.* FROM ({plan}) p, LATERAL (SELECT * FROM {target.changes} WHERE n = p.n OFFSET 0) u OFFSET 0) u"


def _settable(target: Target) -> list[str]:
    return [
        f"{name} = CASE WHEN {target.restores(one)} THEN {target.value('u.o', one)}::{one.base} ELSE t.{name} END"
        for one in target.updated
        if not one.is_identity
        for name in [quoted(one.name)]
    ]


def _delete(target: Target) -> str:
    return f"DELETE FROM ONLY {target.table.label} t USING {_due(target, 'delete')}\n        WHERE t.ctid = u.tid"


def _update(target: Target, action: str) -> str:
    values = ", ".join(_settable(target))
    return f"UPDATE ONLY {target.table.label} t SET {values}\n        FROM {_due(target, action)} WHERE t.ctid = u.tid"


def _insert(target: Target) -> str:
    stored = [one for one in target.fields.values() if not one.generated]
    names = f" ({', '.join(quoted(one.name) for one in stored)})" * bool(stored)
    values = ", ".join(f"{target.value('u.o', one)}::{one.base}" for one in stored)
    return (
        f"INSERT INTO {target.table.label}{names} OVERRIDING SYSTEM VALUE\n"
        f"        SELECT {values} FROM {_due(target, 'insert')} WHERE true"
    )
