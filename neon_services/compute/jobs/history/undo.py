"""Checks a transaction's rows against the present, and decides what the undo has."""

import json
from contextlib import suppress

import psycopg
from msgspec.structs import replace

from neon_services.compute.jobs.history.difference import Difference, array
from neon_services.compute.jobs.history.past import Objection, Past, quoted
from neon_services.compute.jobs.history.undo_sql import Target, script
from neon_services.protocols.row_history import Conflict, Order, Report

ROWS_MAX, BYTES_MAX = 250_000, 24 << 20
_ROWS = "(SELECT * FROM json_to_recordset($1::json) given(n int, before text[], after text[]))"
_SWITCHES = """
SELECT 'TRIGGER', tgname, tgenabled::text FROM pg_trigger
WHERE tgrelid = %(oid)s AND NOT tgisinternal AND tgenabled IN ('O', 'A')
UNION ALL SELECT 'RULE', rulename, ev_enabled::text FROM pg_rewrite WHERE ev_class = %(oid)s AND ev_enabled IN ('O', 'A')
"""
_NAMES = """array(SELECT attname::text FROM unnest({}) WITH ORDINALITY k(n, i), pg_attribute
  WHERE (attrelid, attnum) = ({}, n) ORDER BY i)"""
_FOREIGN_KEYS = f"""
SELECT DISTINCT conrelid::bigint, conrelid::regclass::text, {_NAMES.format("conkey", "conrelid")},
  confrelid::bigint, confrelid::regclass::text, {_NAMES.format("confkey", "confrelid")}
FROM pg_constraint WHERE contype = 'f' AND %s IN (conrelid, confrelid)
"""
_UNIQUE = f"""
SELECT indexrelid::regclass::text, {_NAMES.format("indkey[:indnkeyatts - 1]", "indrelid")} FROM pg_index
WHERE indrelid = %s AND indisunique AND indimmediate AND indexprs IS NULL AND indpred IS NULL
"""

Place = tuple[int, int]  #: of a target, and of a row in it


def _target(difference: Difference, present: Past) -> Target | str:
    """Or why there is none."""
    old, new = difference.before.table, difference.after.table
    if old is None:
        return "the transaction has created it"
    if difference.is_filtered:
        return "row security may hide half of a change: name a role that it does not apply to"
    if new is not None and [one.type for one in old.columns] != [one.type for one in new.columns]:
        return "the transaction has altered its columns"
    if list(difference.before.columns) != list(difference.after.columns or difference.before.columns):
        return "the transaction has altered its columns"
    key, then = difference.result.key, new or old
    if new is None:
        now = next((table for table in present.tables if table.label == old.label), None)
        if now is None:
            return Target(old, {one.name: replace(one, is_generated=False) for one in old.columns}, key, [], is_dropped=True)
        columns = {one.name: one for one in now.columns if one.name in difference.before.columns}
    elif (now := next((table for table in present.tables if table.oid == new.oid), None)) is None:
        return "it has been dropped since"
    else:
        names = {one.number: one.name for one in new.columns}
        columns = {names[one.number]: one for one in now.columns if one.number in names}
    # A cast to another length or precision would cut values silently.
    if any(
        (columns[one.name].type_oid, columns[one.name].modifier) != (one.type_oid, one.modifier)
        for one in then.columns
        if one.name in columns
    ):
        return "the type of a column has changed since"
    return Target(now, columns, key, []) if set(key) <= columns.keys() else "its key has been dropped since"


class _Conflicts:
    """Rows that cannot go back, by themselves or because a row that they need cannot."""

    def __init__(self, present: Past, targets: list[Target]) -> None:
        self._present, self._targets = present, targets
        self.reasons: dict[Place, str] = {}
        self._tids: dict[Place, str] = {}
        self._needs: list[tuple[Place, Place | None, str]] = []

    async def find(self) -> None:
        there = [(at, target) for at, target in enumerate(self._targets) if not target.is_dropped]
        for at, target in there:
            await self._locate(at, target)
            await self._find_newer_values(at, target)
            await self._find_exchanges(at, target)
        for at, target in there:
            for child, child_label, own, parent, parent_label, theirs in await (
                await self._present.admin.execute(_FOREIGN_KEYS, [target.table.oid])
            ).fetchall():
                with suppress(psycopg.errors.InsufficientPrivilege):  # the script's own checks remain
                    if parent == target.table.oid:
                        await self._find_children(at, theirs, child_label, own)
                    if child == target.table.oid and not any(t.oid == parent and t.ancestors for t in self._present.tables):
                        await self._find_parents(at, own, parent_label, theirs)
        while new := {
            row: why
            for row, needed, why in self._needs
            if row not in self.reasons and (needed is None or needed in self.reasons)
        }:
            self.reasons |= new

    async def _ask(self, target: Target, query: str) -> list[tuple[str | None, ...]]:
        rows = [
            {"n": n, "before": target.values(row.before), "after": target.values(row.after)}
            for n, row in enumerate(target.rows)
        ]
        return await self._present.read(query, json.dumps(rows))

    async def _locate(self, at: int, target: Target) -> None:
        self._tids |= {(at, int(n or 0)): tid or "" for n, tid in await self._ask(target, target.located(_ROWS))}
        for n, row in enumerate(target.rows):
            if row.after is not None and (at, n) not in self._tids:
                self.reasons[at, n] = "it has been changed or deleted since"
        if target.key:
            own = {tid: place for place, tid in self._tids.items() if place[0] == at}
            deleted = f"(SELECT * FROM {_ROWS} u WHERE after IS NULL OFFSET 0) u"
            query = f"SELECT u.n, t.ctid FROM {deleted} JOIN ONLY {target.table.label} t ON {target.has_key('before')}"
            for number, tid in await self._ask(target, query):
                self._needs.append(((at, int(number or 0)), own.get(tid or ""), "another row has its key now"))

    async def _find_newer_values(self, at: int, target: Target) -> None:
        inserted = {tid: n for (own, n), tid in self._tids.items() if own == at and target.rows[n].before is None}
        query = (
            f"SELECT ctid FROM ONLY {target.table.label} t WHERE ctid = ANY ($1::tid[]) AND NOT ({target.has_nothing_newer})"
        )
        for (tid,) in await self._present.read(query, array([*inserted])):
            self.reasons[at, inserted[tid or ""]] = "it has a value in a column that was added since"

    async def _find_exchanges(self, at: int, target: Target) -> None:
        """Postgres checks uniqueness row by row, so one UPDATE cannot pass values from one row to another."""
        updates = {n: (row.before, row.after) for n, row in enumerate(target.rows) if row.before and row.after}
        for index, columns in await (await self._present.admin.execute(_UNIQUE, [target.table.oid])).fetchall():
            names = [name for name, one in target.columns.items() if one.name in columns]
            holders = {tuple(after[name] for name in names): n for n, (_, after) in updates.items()}
            for n, (before, _) in updates.items() if len(names) == len(columns) else ():
                if None not in (values := tuple(before[name] for name in names)) and holders.get(values, n) != n:
                    self.reasons.setdefault((at, n), f"another of these rows has its old value: make {index} DEFERRABLE first")

    def _changing(self, at: int, columns: list[str]) -> dict[int, tuple[str | None, ...] | None]:
        """The rows whose undo changes these columns, with the values that they get."""
        target = self._targets[at]
        names = [name for column in columns for name, one in target.columns.items() if one.name == column]
        images = ([row and tuple(row[name] for name in names) for row in (one.before, one.after)] for one in target.rows)
        return {n: before or None for n, (before, after) in enumerate(images) if before != after}

    async def _find_children(self, at: int, columns: list[str], label: str, theirs: list[str]) -> None:
        """A cascade would take them along."""
        leaving = {self._tids[at, n]: (at, n) for n in self._changing(at, columns) if (at, n) in self._tids}
        following = {
            (str(target.table.oid), self._tids.get((other, n))): (other, n)
            for other, target in enumerate(self._targets)
            if label in (target.table.label, *target.table.ancestors)
            for n in self._changing(other, theirs)
        }
        joins = " AND ".join(f"p.{quoted(one)} = c.{quoted(other)}" for one, other in zip(columns, theirs, strict=True))
        query = f"SELECT p.ctid, c.tableoid, c.ctid FROM ONLY {self._targets[at].table.label} p JOIN {label} c ON {joins}"
        for parent, oid, tid in (
            await self._present.read(f"{query} WHERE p.ctid = ANY ($1::tid[])", array([*leaving])) if leaving else ()
        ):
            self._needs.append((leaving[parent or ""], following.get((oid or "", tid)), f"a row of {label} refers to it now"))

    async def _find_parents(self, at: int, columns: list[str], label: str, theirs: list[str]) -> None:
        target = self._targets[at]
        names = [name for column in columns for name, one in target.columns.items() if one.name == column]
        wanted = {n: values for n, values in self._changing(at, columns).items() if values and None not in values}
        if not wanted or len(names) < len(columns):
            return
        returning = {
            values: (other, n)
            for other, parent in enumerate(self._targets)
            if label in (parent.table.label, *parent.table.ancestors)
            for n, values in self._changing(other, theirs).items()
        }
        joins = " AND ".join(
            f"p.{quoted(other)} = {target.value('before', name)}" for name, other in zip(names, theirs, strict=True)
        )
        rows = f"(SELECT * FROM {_ROWS} u WHERE before IS NOT NULL OFFSET 0) u"
        there = {int(n or 0) for (n,) in await self._ask(target, f"SELECT u.n FROM {rows} JOIN {label} p ON {joins}")}
        for n, values in wanted.items():
            if values in returning or n not in there:
                self._needs.append(((at, n), returning.get(values), f"the row of {label} that it referred to does not return"))


async def add_undo(report: Report, differences: list[Difference], present: Past, order: Order) -> None:
    """Raises Objection."""
    targets, notes, rows, size = [], report.notes or [], 0, 0
    for difference in differences:
        if isinstance(target := _target(difference, present), str):
            notes.append(f"{difference.table.label} is not undone, because {target}")
            continue
        rows += difference.count
        target.rows, own = await difference.rows(difference.count if rows <= ROWS_MAX else 0, BYTES_MAX - size)
        size += own
        if len(target.rows) < difference.count:
            raise Objection(
                f"an undo has at most {ROWS_MAX:,} rows and {BYTES_MAX >> 20} MB: name fewer tables, or restore the branch"
            )
        if target.is_dropped:
            notes.append(f"{target.table.label} returns with its rows only: no keys, defaults, indexes, policies or grants")
        else:
            target.switches = await (await present.admin.execute(_SWITCHES, {"oid": target.table.oid})).fetchall()
        if not target.key and difference.result.deleted and not target.is_dropped:
            notes.append(f"{target.table.label} has no key, so a second run would insert its rows again")
        if len(target.table.columns) > len(target.columns):
            notes.append(f"{target.table.label} has newer columns, in which a row that returns gets the default")
        targets.append(target)
    conflicts = _Conflicts(present, targets)
    await conflicts.find()
    listed = sorted(conflicts.reasons.items())[: order.limit]
    report.conflicts = [Conflict(targets[at].table.label, why, targets[at].rows[n]) for (at, n), why in listed]
    report.conflict_count, report.notes = len(conflicts.reasons), notes
    if conflicts.reasons and not order.skip_conflicts:
        return
    for at, target in enumerate(targets):
        target.rows = [row for n, row in enumerate(target.rows) if (at, n) not in conflicts.reasons]
    skipped = [f"Rows that are left out for conflicts: {len(conflicts.reasons)}."] * bool(conflicts.reasons)
    title = f"Undoes the rows of transaction {order.xid} in database {order.database}, and no DDL."
    report.sql = script(
        title, notes + skipped, [target for target in targets if target.rows], fire_triggers=order.fire_triggers
    )
