"""Counts the changes of an undo, and lists its conflicts with their old, mistaken and present values."""

import itertools
import json
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator

from neon_services.compute.jobs.history.past import Objection
from neon_services.compute.jobs.history.undo import doubts
from neon_services.compute.jobs.history.undo.changes import counting
from neon_services.compute.jobs.history.undo.conflicts import CHANGED
from neon_services.compute.jobs.history.undo.plan import Plan
from neon_services.compute.jobs.history.undo.record import Record
from neon_services.compute.jobs.history.undo.sequences import OF_COLUMN, is_behind, may_advance
from neon_services.compute.jobs.history.undo.target import Target
from neon_services.compute.jobs.history.undo.text import literal
from neon_services.protocols.row_history import Conflict, Report, RowChange, UndoneTable

Rows = list[tuple[str | None, ...]]
#: Runs a query that can use the targets' changes.
Ask = Callable[[str], Awaitable[Rows]]

#: The old, the mistaken and the present row of ``Target.looked_up``, and the test of whether each exists.
SIDES = {"u.o": "u.had", "u.m": "u.has", "t.p": "t.tid IS NOT NULL"}
_INTEGERS = ("smallint", "integer", "bigint")
_LISTED_BYTES = 8 << 20
_SUMMARY = """
SELECT t, action, reason, pg_catalog.to_json(clashes), count(*), pg_catalog.json_agg(n) FILTER (WHERE rank <= {limit})
FROM (SELECT *, row_number() OVER (ORDER BY t, n) AS rank FROM {plan} WHERE action = 'skip'
  UNION ALL SELECT *, NULL FROM {plan} WHERE action <> 'skip') u GROUP BY t, action, reason, clashes
"""


async def count_changes(plan: Plan, ask: Ask) -> None:
    """Count each table's changes, review the plan, and add doubts about newer columns and sequences. Raises Objection."""
    for target in plan.targets:
        inserted, updated, deleted, *of_fields = (int(text or 0) for text in (await ask(counting(target)))[0])
        columns = {name: count for name, count in zip(target.fields, of_fields, strict=True) if count}
        target.counts = UndoneTable(target.table.label, inserted, updated, deleted, columns)
    plan.review()
    for target in plan.targets:
        for (why,) in await ask(Record(target, plan.order).objection):
            raise Objection(why or "")
    deadline = time.monotonic() + doubts.SCANS_S
    for target in plan.targets:
        plan.doubts += await doubts.of_newer_columns(target, plan.present, deadline)
    plan.notes += plan.sequences.notes()
    for name in plan.sequences.restarted:
        if not await ask(f"SELECT WHERE {may_advance(name)}"):
            plan.doubts.append(f"this role may not advance sequence {name}, which will give the old keys again")
    for target in (one for one in plan.targets if one.counts.deleted and not one.is_dropped):
        tables = f"ARRAY[{', '.join(map(literal, (target.table.label, *target.table.ancestors)))}]"
        for one in (one for one in target.fields.values() if one.has_default and not one.constant and one.base in _INTEGERS):
            last = f"(SELECT max({target.value('u.o', one)}) FROM {target.changes} u WHERE had)"
            for (label,) in await ask(OF_COLUMN.format(tables=tables, name=literal(one.name))):
                if label and label not in plan.sequences.restarted:
                    for (key,) in await ask(f"SELECT {last} {is_behind(label, last)}"):
                        advice = f"to avoid that, first run SELECT setval({literal(label)}, {key})"
                        plan.doubts.append(f"sequence {label} is behind the rows that return, and will repeat keys ({advice})")
    plan.require_confirmation()


def summary(plan: str, limit: int) -> str:
    """Return a query for ``Outcome.add``, of a table like ``undo_plan``."""
    return _SUMMARY.format(plan=plan, limit=limit)


class Outcome:
    def __init__(self, plan: Plan) -> None:
        self._plan, self._targets = plan, {one.number: one for one in plan.targets}
        self._listed: dict[int, dict[int, tuple[str, list[str]]]] = defaultdict(dict)
        self._reasons: dict[int, set[str | None]] = defaultdict(set)
        self._clashes: dict[int, Counter[str]] = defaultdict(Counter)

    @property
    def conflicts(self) -> int:
        return sum(one.counts.skipped for one in self._targets.values())

    @property
    def undone(self) -> int:
        return sum(one.counts.undone for one in self._targets.values())

    @property
    def progress(self) -> str:
        counts = [one.counts for one in self._targets.values()]
        return f"{sum(one.undone + one.already_undone for one in counts):,} of {sum(one.total for one in counts):,} rows"

    def add(self, rows: Rows) -> None:
        for t, action, reason, clashes, rows_text, listed in rows:
            target, count = self._targets[int(t or 0)], int(rows_text or 0)
            if action == "none":
                target.counts.already_undone += count
            elif action != "skip":
                target.counts.undone += count
            else:
                columns = json.loads(clashes or "[]") if reason == CHANGED else []
                target.counts.skipped += count
                self._reasons[target.number].add(reason)
                self._clashes[target.number].update(dict.fromkeys(columns, count))
                self._listed[target.number] |= dict.fromkeys(json.loads(listed or "[]"), (reason or "", columns))

    async def fill(self, report: Report, ask: Ask) -> None:
        report.undo, report.conflict_count, report.conflicts = [one.counts for one in self._plan.targets], self.conflicts, []
        for number, listed in sorted(self._listed.items()):
            report.conflicts += await self._conflicts(self._targets[number], ask) if listed else []
            self._plan.notes += self._advice(self._targets[number])
            self._plan.notes += self._advice_on_other_tables(self._targets[number])

    def _advice_on_other_tables(self, target: Target) -> Iterator[str]:
        others = [one for one in self._targets.values() if one is not target and one.counts.undone]
        written = [one.table.label for one in others if one.counts.inserted or one.counts.updated]
        if written and target.counts.deleted and self._reasons[target.number] - {CHANGED}:
            yield (
                f"if the skipped rows of {target.table.label} were moved to {', '.join(written[:5])}, they may now be in"
                " neither place, because the undo recognizes only exact copies: the conflicts have their values"
            )
        if written and target.rules.switches and not self._plan.order.fire_triggers:
            yield f"what the triggers of {target.table.label} wrote to other tables is undone, also for its skipped rows"

    def _advice(self, target: Target) -> list[str]:
        """Return advice about columns that often conflict.

        A column that a trigger sets at every update, such as a time, conflicts in every row that was written since.
        """
        clashes = self._clashes[target.number]
        most = max(clashes.values(), default=0)
        has_trigger = any(one.on_update for one in target.rules.switches)
        frequent = [
            one.name for one in target.updated if clashes[one.name] == most and (has_trigger or "timestamp" in one.base)
        ]
        others = [one.name for one in target.updated if clashes[one.name] < most]
        if not frequent or not others:
            return []
        options = " ".join(f"--except-column {name}" for name in frequent)
        return [
            f"{most:,} rows of {target.table.label} have a later change of {', '.join(frequent)}:"
            f" to keep that and still restore {', '.join(others)}, use {options}"
        ]

    async def _conflicts(self, target: Target, ask: Ask) -> list[Conflict]:
        listed, names, found = self._listed[target.number], list(target.fields), []
        sides = ", ".join(
            f"({at}, {is_there}{''.join(f', {target.value(start, one)}::{one.carrier}' for one in target.fields.values())})"
            for at, (start, is_there) in enumerate(SIDES.items())
        )
        rows = (
            f"SELECT u.n, v.* FROM {target.looked_up(target.changes)}, LATERAL (VALUES {sides}) v(side, is_there)"
            f" WHERE u.n = ANY ('{{{','.join(map(str, listed))}}}')"
        )
        sized = f"SELECT *, sum(length(ROW(u.*)::text)) OVER (ORDER BY n) AS size FROM ({rows}) u"
        fitting = await ask(f"SELECT * FROM ({sized}) u WHERE size <= {_LISTED_BYTES // len(self._listed)} ORDER BY n, side")
        for n, own in itertools.groupby(fitting, lambda row: row[0]):
            old, mistaken, present = (dict(zip(names, row[3:-1], strict=True)) if row[2] == "t" else None for row in own)
            reason, columns = listed[int(n or 0)]
            found.append(Conflict(target.table.label, reason, RowChange(old, mistaken), present, columns))
        return found
