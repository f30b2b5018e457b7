"""The rows of a transaction that cannot go back, judged by the present.

A row that has moved shows as deleted and inserted. Undoing one half would lose or double it, so its conflict spreads to both.
"""

import json
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress

import psycopg

from neon_services.compute.jobs.history.difference import array
from neon_services.compute.jobs.history.past import Past, quoted
from neon_services.compute.jobs.history.undo_sql import Target

_ROWS = "(SELECT * FROM json_to_recordset($1::json) given(n int, before text[], after text[]))"
_NAMES = """array(SELECT attname::text FROM unnest({}) WITH ORDINALITY k(n, i), pg_attribute
  WHERE (attrelid, attnum) = ({}, n) ORDER BY i)"""
_FOREIGN_KEYS = f"""
SELECT DISTINCT conrelid::bigint, conrelid::regclass::text, {_NAMES.format("conkey", "conrelid")},
  confrelid::bigint, confrelid::regclass::text, {_NAMES.format("confkey", "confrelid")}
FROM pg_constraint WHERE contype = 'f' AND %s IN (conrelid, confrelid)
"""
_UNIQUE = """
SELECT indexrelid::regclass::text, array(SELECT pg_get_indexdef(indexrelid, n, false) FROM generate_series(1, indnkeyatts) n),
  coalesce(pg_get_expr(indpred, indrelid), 'true'), indimmediate,
  array(SELECT format('OPERATOR(%%s.%%s)', oprnamespace::regnamespace, oprname)
    FROM pg_constraint, unnest(conexclop) WITH ORDINALITY k(oid, i) JOIN pg_operator USING (oid)
    WHERE conindid = indexrelid AND conrelid = indrelid ORDER BY i)
FROM pg_index WHERE indrelid = %s AND (indisunique AND NOT indisprimary OR indisexclusion)
"""

Place = tuple[int, int]  #: of a target, and of a row in it


class Conflicts:
    """Rows that cannot go back, by themselves or because a row that they need cannot."""

    def __init__(self, present: Past, targets: list[Target]) -> None:
        self._present, self._targets = present, targets
        self.reasons: dict[Place, str] = {}
        self.notes: list[str] = []
        self.late: set[Place] = set()  #: updates that need a unique value which another update frees
        self._tids: dict[Place, str] = {}
        self._handed: list[tuple[Place, Place, str]] = []  # a late row, the row that has its value, and the index
        self._needs: list[tuple[Place, Place | None, str]] = []

    async def find(self, lost_from: str) -> None:
        """``lost_from``: a table whose deleted rows the undo does not bring back."""
        there = [(at, target) for at, target in enumerate(self._targets) if not target.is_dropped]
        for at, target in there:
            await self._locate(at, target)
            await self._find_newer_values(at, target)
            for unique in await (await self._present.admin.execute(_UNIQUE, [target.table.oid])).fetchall():
                try:
                    await self._find_holders(at, target, *unique)
                except psycopg.ProgrammingError as error:  # as for an index of a newer column
                    self.notes.append(f"{unique[0]} is checked only when the SQL runs: {error.diag.message_primary}")
        for at, target in there:
            for child, child_label, own, parent, parent_label, theirs in await (
                await self._present.admin.execute(_FOREIGN_KEYS, [target.table.oid])
            ).fetchall():
                with suppress(psycopg.errors.InsufficientPrivilege):  # the script's own checks remain
                    if parent == target.table.oid:
                        await self._find_children(at, theirs, child_label, own)
                    if child == target.table.oid and not any(t.oid == parent and t.ancestors for t in self._present.tables):
                        await self._find_parents(at, own, parent_label, theirs)
        for row, holder, index in self._handed:
            if holder in self.late:
                self.reasons.setdefault(row, f"another of these rows has its old value: make {index} DEFERRABLE first")
        if lost_from:
            why = f"it may be the only copy of a row of {lost_from}: to delete it anyway, name the tables to undo"
            self._needs += (((at, n), None, why) for at, one in there for n, row in enumerate(one.rows) if row.before is None)
        while True:
            needy = ((row, why) for row, needed, why in self._needs if needed is None or needed in self.reasons)
            if not (new := {row: why for row, why in (*self._halves(), *self._copies(), *needy) if row not in self.reasons}):
                return
            self.reasons |= new

    def _halves(self) -> Iterator[tuple[Place, str]]:
        """Nothing tells which old and new row belong together if the key or partition has changed, or if there is no key."""
        families, stuck = defaultdict(list), {at for at, _ in self.reasons}
        for at, target in enumerate(self._targets):
            families[(target.table.label, *target.table.ancestors)[-1]].append(at)
        for label, members in families.items():
            rows = (
                [] if stuck.isdisjoint(members) else [(at, *one) for at in members for one in enumerate(self._targets[at].rows)]
            )
            left, entered = {at for at, _, row in rows if row.after is None}, {at for at, _, row in rows if row.before is None}
            if left and entered and (len(left | entered) > 1 or self._targets[min(left)].has_unpaired_updates):
                why = f"no stable key pairs the old and new rows of {label}, and another of them has a conflict"
                yield from (((at, n), why) for at, n, _ in rows)

    def _copies(self) -> Iterator[tuple[Place, str]]:
        """Inserted rows that equal a deleted one in the columns of the same name. An archive may have a key of its own."""
        lost = defaultdict(list)
        for at, n in self.reasons:
            if (row := self._targets[at].rows[n]).after is None and row.before:
                lost[at].append(row.before)
        for origin, images in lost.items():
            why = f"it is a copy of a row of {self._targets[origin].table.label} that does not return"
            for at, target in enumerate(self._targets):
                names = [name for name in target.columns if name in images[0] and name not in target.key] or target.key
                if names and set(names) <= images[0].keys():
                    values = {tuple(map(image.get, names)) for image in images}
                    for n, row in enumerate(target.rows):
                        if row.before is None and row.after and tuple(map(row.after.get, names)) in values:
                            yield (at, n), why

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

    async def _find_holders(
        self, at: int, target: Target, index: str, parts: list[str], condition: str, is_immediate: bool, excluded: list[str]
    ) -> None:
        """Postgres checks uniqueness row by row, so the row that has an old value now must give it up in an earlier step.

        ``excluded``: the operators of an exclusion constraint.
        """
        operators = enumerate(excluded or ["="] * len(parts))
        clash = " AND ".join(f"present.k{number} {operator} wanted.k{number}" for number, operator in operators)
        old = ", ".join(f"{target.value('before', name)} AS {quoted(one.name)}" for name, one in target.columns.items())
        keys = ", ".join(f"{part} AS k{number}" for number, part in enumerate(parts))
        query = (
            f"SELECT u.n, present.tid FROM (SELECT * FROM {_ROWS} u WHERE before IS NOT NULL OFFSET 0) u,"
            f" LATERAL (SELECT {keys} FROM (SELECT {old}) t WHERE {condition}) wanted"
            f" JOIN (SELECT ctid AS tid, {keys} FROM ONLY {target.table.label} WHERE {condition}) present ON {clash}"
        )
        own = {tid: place for place, tid in self._tids.items() if place[0] == at}
        for number, tid in await self._ask(target, query):
            if (row := (at, int(number or 0))) != (holder := own.get(tid or "")):
                self._needs.append((row, holder, f"another row has {'a clashing' if excluded else 'its'} value of {index} now"))
                if is_immediate and holder and target.rows[row[1]].after and target.rows[holder[1]].before:
                    self.late.add(row)
                    self._handed.append((row, holder, index))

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
