"""The undo as a file of SQL, and its conflicts as of a read-only compute of the present."""

import json
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator

import psycopg

from neon_services.compute.jobs.history.past import Objection
from neon_services.compute.jobs.history.undo.changes import changes_of, image_columns
from neon_services.compute.jobs.history.undo.conflicts import REFERRED, Decision
from neon_services.compute.jobs.history.undo.images import Images
from neon_services.compute.jobs.history.undo.outcome import SIDES, Outcome, Rows, count_changes, summary
from neon_services.compute.jobs.history.undo.plan import Fields, Plan
from neon_services.compute.jobs.history.undo.step import PLAN, SEARCH_PATH, SETTINGS, Step, creation, storing
from neon_services.compute.jobs.history.undo.target import Target
from neon_services.compute.jobs.history.undo.text import block, comment, literal, tsquery_text
from neon_services.protocols.row_history import Report

BYTES_MAX = 40 << 20
_ROWS_AT_ONCE, _PRINTED_MAX = 1000, 1000
_BEGIN = f"""BEGIN
PERFORM pg_catalog.set_config('search_path', {SEARCH_PATH}, true);
PERFORM set_config(name, '0', true) FROM pg_settings WHERE name = 'transaction_timeout';
END"""
_REFUSAL = f"""FOR found IN SELECT (ARRAY[{{tables}}])[t] AS label, reason, count(*) FROM undo_plan WHERE action = 'skip'
    GROUP BY t, reason ORDER BY reason LIKE '{REFERRED.format("%")}', t LOOP
  RAISE 'nothing was undone: % rows of % %', found.count, found.label, CASE WHEN found.reason LIKE '{REFERRED.format("%")}'
      THEN 'would have changed other rows too' ELSE 'have changed since' END
    USING DETAIL = format('For each of them, %s.', found.reason),
      HINT = 'Ask for the undo again, which lists them, or leave them out with --skip-conflicts.';
END LOOP;"""
_PRINTING = """FOR found IN SELECT reason, {values} FROM {rows} JOIN (SELECT n, reason FROM undo_plan
    WHERE t = {number} AND action = 'skip' ORDER BY n LIMIT {limit}) skipped ON skipped.n = u.n ORDER BY u.n LOOP
  RAISE NOTICE 'skipped a row of %, because %: old %, mistaken %, present %',
    {label}, found.reason, found.old, found.mistaken, found.present;
END LOOP;"""
_TOTALS = """SELECT count(*) FILTER (WHERE action NOT IN ('skip', 'none')) AS undone,
  count(*) FILTER (WHERE action = 'skip') AS skipped, count(*) FILTER (WHERE action = 'none') AS earlier
INTO found FROM undo_plan;
RAISE NOTICE 'rows undone: %, skipped for conflicts: %, already undone: %', found.undone, found.skipped, found.earlier;"""


class Script:
    def __init__(self, plan: Plan) -> None:
        self._plan, self._size = plan, 0
        self._rows: dict[int, Rows] = defaultdict(list)  # by target: the run, the side and the fields
        self._parameters: list[str] = []

    async def add(self, target: Target, fields: Fields, run: int, found: AsyncIterator[Images]) -> None:
        """Read a table's row images as text, and add them to the script. Raises Objection."""
        queries = [at for at, one in enumerate(fields.values()) if one.base == "tsquery"]
        async for images in found:
            columns = [
                f"encode(tsquerysend({value}), 'hex')" if one.base == "tsquery" else value
                for name, one in fields.items()
                for value in [images.value(name, one)]
            ]
            for at in range(0, len(images.versions), _ROWS_AT_ONCE):  # few, in case they are large
                some = Images(images.name, images.side, images.versions[at : at + _ROWS_AT_ONCE])
                try:
                    rows = await images.side.past.read(some.query(columns))
                except (psycopg.errors.UntranslatableCharacter, psycopg.errors.CharacterNotInRepertoire) as error:
                    raise Objection(
                        f"{target.table.label} has damaged text, or text that a UTF-8 file cannot carry"
                        f" ({error.diag.message_primary}): use --apply, or name the other tables"
                    ) from None
                for row in rows:
                    texts = list(row)
                    for place in queries:
                        texts[place] = (sent := texts[place]) and tsquery_text(bytes.fromhex(sent))
                    self._rows[target.number].append((str(run), images.name, *texts))
                    self._size += sum(len(text or "") + 4 for text in texts) + 18
                if self._size > BYTES_MAX:
                    raise Objection(
                        f"the SQL would have more than {BYTES_MAX >> 20} MB: use --try and --apply, which have no limit"
                    )

    async def _ask(self, query: str, tables: str = "") -> Rows:
        """Run a query with the images as parameters, because a read-only compute has no temporary tables."""
        parts = []
        for at, target in enumerate(self._plan.targets, 1):
            # A string would become a JSON string, instead of being read as JSON.
            names = {f"c{one.number}": one for one in target.fields.values()}
            given = "".join(f", {n} {'text' if one.base in ('json', 'jsonb') else one.carrier}" for n, one in names.items())
            typed = "".join(f", {n}::{one.carrier}{one.collation} AS {n}" for n, one in names.items())
            parts.append(
                f"{target.images} AS (SELECT run, side{typed} FROM json_to_recordset(${at}) u(run int, side text{given}))"
            )
            parts.append(f"{target.changes} AS MATERIALIZED ({changes_of(target)})")
        if len(self._parameters) != len(self._plan.targets):
            self._parameters = [self._as_json(one) for one in self._plan.targets]
        whole = f"WITH RECURSIVE {', '.join(filter(None, [*parts, tables]))} {query}"
        return await self._plan.present.read(whole, *self._parameters)

    def _as_json(self, target: Target) -> str:
        names = ["run", "side", *(f"c{one.number}" for one in target.fields.values())]
        return json.dumps([dict(zip(names, row, strict=True)) for row in self._rows[target.number]], ensure_ascii=False)

    async def finish(self, report: Report) -> None:
        plan, order = self._plan, self._plan.order
        settings = (
            f"set_config('{name}', '{value}', false)" for name, value in (SETTINGS | {"enable_nestloop": "off"}).items()
        )
        await plan.present.read(f"SELECT {', '.join(settings)}, set_config('search_path', {SEARCH_PATH}, false)")
        await plan.present.read("RESET timezone")  # a check may depend on it, and the file runs with the role's
        if (encoding := plan.present.admin.info.parameter_status("server_encoding") or "").startswith("EUC"):
            plan.doubts.append(f"some characters of {encoding} change in a UTF-8 file (to avoid that, use --apply)")
        await count_changes(plan, self._ask)
        outcome, step = Outcome(plan), None
        if plan.targets:
            decision = Decision(plan.targets, {one.number: one.changes for one in plan.targets}, plan.lost_from, order)
            outcome.add(await self._ask(summary("decided", order.limit), decision.tables()))
            step = Step(decision, order.skip_conflicts, order.fire_triggers, plan.reversing(decision.sources))
        await outcome.fill(report, self._ask)
        if order.skip_conflicts or not outcome.conflicts:
            has_work = outcome.undone or (plan.sequences.restarted and not outcome.conflicts)
            report.sql = "\n".join(self._lines(step)) + "\n" if has_work else ""

    def _lines(self, step: Step | None) -> Iterator[str]:
        plan = self._plan
        yield from map(
            comment,
            [
                f"Undoes the rows of {plan.order.subject} in database {plan.order.database}, and no DDL.",
                *dict.fromkeys(plan.notes),
            ],
        )
        yield "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;"
        yield from (f"SET LOCAL {name} = '{value}';" for name, value in SETTINGS.items())
        yield block(_BEGIN)
        for target in plan.targets:
            yield from self._data(target)
        if step is not None:
            yield "\n-- The rest compares these rows with the present ones, under locks, and restores them."
            for target in plan.targets:
                yield from storing(target, "ON COMMIT DROP")
            yield f"CREATE TEMP TABLE {PLAN} ON COMMIT DROP;"
            yield step.sql()
            yield block("\n".join(["DECLARE found record; BEGIN", *self._verdict(), _TOTALS, "END"]))
        yield from filter(None, [plan.sequences.sql(), "COMMIT;"])

    def _data(self, target: Target) -> Iterator[str]:
        fields = list(target.fields.values())
        yield "\n" + comment(f"{target.table.label} (transaction, side, {', '.join(one.name for one in fields)})")
        yield from creation(target)
        yield f"CREATE TEMP TABLE {target.images} ({image_columns(target)}) ON COMMIT DROP;"
        key = [2 + fields.index(one) for one in target.key_fields]
        # For the reader, the images of a row stand together.
        rows = sorted(self._rows[target.number], key=lambda row: [(len(row[at] or ""), row[at]) for at in key])
        for at in range(0, len(rows), _ROWS_AT_ONCE):
            lines = (f"  ({row[0]}, {', '.join(map(literal, row[1:]))})" for row in rows[at : at + _ROWS_AT_ONCE])
            yield f"INSERT INTO {target.images} VALUES\n" + ",\n".join(lines) + ";"

    def _verdict(self) -> Iterator[str]:
        targets = self._plan.targets
        if not self._plan.order.skip_conflicts:
            labels = {one.number: literal(one.table.label) for one in targets}
            yield _REFUSAL.format(tables=", ".join(labels.get(number, "NULL") for number in range(1, max(labels) + 1)))
            return
        for target in targets:
            fields = target.fields.values()
            values = (
                f"CASE WHEN {is_there} THEN ROW({', '.join(target.value(start, one) for one in fields)})::text"
                f" ELSE 'none' END AS {name}"
                for name, (start, is_there) in zip(("old", "mistaken", "present"), SIDES.items(), strict=True)
            )
            rows, label = target.looked_up(target.changes), literal(target.table.label)
            yield _PRINTING.format(values=", ".join(values), number=target.number, limit=_PRINTED_MAX, rows=rows, label=label)
