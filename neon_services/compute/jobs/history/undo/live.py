"""Applies an undo in a session of the branch's primary. The images get there by COPY, so their size does not matter here."""

import asyncio
import graphlib
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE

import psycopg

from neon_services.compute.jobs.history.past import Objection, Past, tables_of
from neon_services.compute.jobs.history.undo.changes import image_columns
from neon_services.compute.jobs.history.undo.conflicts import CHANGED, Decision, families_with_moves
from neon_services.compute.jobs.history.undo.images import PREPARING, Images
from neon_services.compute.jobs.history.undo.outcome import Outcome, count_changes, summary
from neon_services.compute.jobs.history.undo.plan import Fields, Plan
from neon_services.compute.jobs.history.undo.step import PLAN, SEARCH_PATH, SETTINGS, Step, creation, storing, switches_of
from neon_services.compute.jobs.history.undo.target import Target
from neon_services.compute.sessions import Session, column
from neon_services.protocols.row_history import LIVE_PORT, Order, Report

_SESSION = SETTINGS | {
    "default_transaction_read_only": "off",
    "default_transaction_isolation": "read committed",
    "idle_session_timeout": "0",
    "transaction_timeout": "0",
    "client_connection_check_interval": "1s",  # a job that is cancelled leaves no statement running
    "bytea_output": "hex",
}
_UNCONVERTED = "SET client_encoding = SQL_ASCII"  # not every character survives a conversion
_CHUNK_BYTES = 1 << 18
_SORTED_PAGES_MAX = 1000  # in a larger table, a sorted list of conflicts is not worth the time
_FIRST_BATCH_ROWS, _FEW_ROWS, _BATCH_S, _PATIENCE_S = 500, 50, 0.25, 60.0
_BATCH_LIMIT_S = 0.7  # later rows may cost far more than those by which a batch was sized
_CONTENTION = ("55P03", "40P01", "40001", "23505", "23P01", "23503")
_TALLY = "SELECT t, action, NULL, NULL, count(*), NULL FROM undo_plan GROUP BY t, action"
_KEEP_SKIPPED = """DELETE FROM undo_skipped WHERE (t, n) IN (SELECT t, n FROM undo_plan);
WITH moved AS (DELETE FROM undo_plan WHERE action = 'skip' RETURNING *) INSERT INTO undo_skipped TABLE moved"""


async def connect(directory: Path, order: Order, stack: AsyncExitStack) -> Past:
    """The present, in an open transaction, which keeps the endpoint from being suspended. Raises Objection."""
    assert order.live is not None
    where = {"host": str(directory), "port": str(LIVE_PORT), "dbname": order.database, "user": order.role}
    try:
        session = await Session.connect(
            psycopg.conninfo.make_conninfo("", **where, password=order.live.password, application_name="undo"),
            client_encoding="utf8",
            options="-c statement_timeout=0 -c neon.event_triggers=off",
            autocommit=True,
            prepare_threshold=None,
        )
    except psycopg.OperationalError as error:
        raise Objection(f"role {order.role} cannot log in: {str(error).rpartition('FATAL:')[2].strip()}") from None
    stack.push_async_callback(session.close)
    settings = "SELECT pg_catalog.set_config(name, %s, false) FROM pg_catalog.pg_settings WHERE lower(name) = %s"
    await session.cursor().executemany(settings, [(value, name) for name, value in _SESSION.items()])
    await session.execute("BEGIN; SET LOCAL search_path = pg_catalog, pg_temp")
    try:  # the backend of a cancelled job needs up to a second to end
        await session.execute("SET LOCAL lock_timeout = '3s'")
        name = f"undo {order.xid} {sorted(order.commits)} {order.stretches[0].start} {sorted(order.tables)}"
        await session.execute("SELECT pg_advisory_lock(hashtextextended(%s, 0))", [name])
        await session.execute(f"SET LOCAL lock_timeout = '{SETTINGS['lock_timeout']}'")
    except psycopg.errors.LockNotAvailable:
        raise Objection("this undo is being applied already, by another job: wait for that one, or cancel it") from None
    (database,) = await column(session, "SELECT oid FROM pg_database WHERE datname = current_database()")
    return Past(session, session, database, await tables_of(session))


@dataclass(frozen=True, slots=True)
class _Span:
    """The changes of a target after ``start``, up to ``end``."""

    target: Target
    start: int
    end: int


def _waiting(target: Target) -> str:
    """A query of the skipped rows that may only have lacked a row of another batch, or that other rows may need."""
    return f"SELECT n FROM undo_skipped WHERE t = {target.number} AND ({target.may_pair_strangers} OR reason <> '{CHANGED}')"


def _ancestors(target: Target, targets: list[Target]) -> list[Target]:
    """The target itself, and those that it refers to by any chain of foreign keys."""
    found = {target.number: target}
    for _ in targets:
        ends = [key.parent for one in found.values() for key in one.rules.foreign_keys if one.at(key.child)]
        if not (new := {one.number: one for one in targets if one.number not in found and any(map(one.at, ends))}):
            break
        found |= new
    return list(found.values())


class Live:
    def __init__(self, plan: Plan, programs: Path, progress: Callable[[str], None]) -> None:
        self._plan, self._psql, self._progress = plan, programs / "psql", progress
        self._session = plan.present.admin
        # Such a database can have any bytes, which pass only if nothing converts them.
        self._encoding = "SQL_ASCII" if self._session.info.parameter_status("server_encoding") == "SQL_ASCII" else "UTF8"

    async def _run(self, statements: str) -> None:
        await self._session.execute(statements.encode())

    async def add(self, target: Target, fields: Fields, run: int, found: AsyncIterator[Images]) -> None:
        if target.runs == 1:
            await self._run(f"CREATE TEMP TABLE {target.images} ({image_columns(target)})")
        await self._run(_UNCONVERTED)
        copying: asyncio.Task[None] | None = None
        try:
            async for images in found:  # the next pages are searched while these rows are copied
                values = [str(run), f"'{images.name}'::text", *(images.value(name, one) for name, one in fields.items())]
                if copying is not None:
                    await copying
                copying = asyncio.create_task(self._copy(images.side.past, images.query(values), target.images))
        finally:
            try:
                if copying is not None:
                    await copying
            except psycopg.errors.CharacterNotInRepertoire as error:
                raise Objection(
                    f"nothing was undone, because {target.table.label} has damaged text ({error.diag.message_primary}):"
                    " name the other tables"
                ) from None
        await self._run("SET client_encoding = UTF8")

    async def _copy(self, source: Past, query: str, table: str) -> None:
        """By psql, because a driver would hand each row to Python."""
        arguments = [
            "-Xqw",
            "--set=ON_ERROR_STOP=1",
            "--dbname",
            f"{source.login} client_encoding=UTF8",
            "--file=-",
        ]
        psql = await asyncio.create_subprocess_exec(self._psql, *arguments, stdin=PIPE, stdout=PIPE, stderr=PIPE, env={})
        assert psql.stdin is not None and psql.stdout is not None and psql.stderr is not None
        psql.stdin.write(f"{PREPARING} \\g /dev/null\n{_UNCONVERTED} \\; COPY ({query}) TO STDOUT (FORMAT binary)".encode())
        psql.stdin.close()
        async with self._session.cursor().copy(f"COPY {table} FROM STDIN (FORMAT binary)".encode()) as copy:
            while chunk := await psql.stdout.read(_CHUNK_BYTES):
                await copy.write(chunk)
            complaint = await psql.stderr.read(1000)
            if await psql.wait():
                raise Objection(
                    f"nothing was undone, because the old rows cannot be read: {complaint.decode(errors='replace')}"
                )

    async def finish(self, report: Report) -> None:
        """Raises Objection, psycopg.Error."""
        plan, order, ask = self._plan, self._plan.order, self._plan.present.read
        assert order.live is not None
        for target in plan.targets:
            self._progress(f"pairing the rows of {target.table.label}")
            in_order = order.live.in_batches or target.pages < _SORTED_PAGES_MAX
            await self._run("\n".join([*storing(target, "", in_order=in_order), f"TRUNCATE {target.images}"]))
        await count_changes(plan, ask)
        await self._run(f"CREATE TEMP TABLE {PLAN}; CREATE TEMP TABLE undo_skipped (LIKE undo_plan); COMMIT")
        await self._run(f"SELECT set_config('search_path', {SEARCH_PATH}, false); SET client_encoding = {self._encoding}")
        outcome = Outcome(plan)
        try:
            is_applied = await (self._in_batches(outcome) if order.live.in_batches else self._at_once(outcome))
        except psycopg.Error as error:
            raise Objection(_explained(error, outcome.undone)) from None
        outcome.add(await ask(summary("undo_skipped", order.limit)))
        await outcome.fill(report, ask)
        report.applied_to = order.live.branch if is_applied else None

    async def _step(self, sources: dict[int, str], outcome: Outcome, *, is_batch: bool = False, first: str = "") -> bool:
        """One transaction, which begins with the statements ``first``. If conflicts forbid it, those are never committed."""
        plan, order = self._plan, self._plan.order
        await self._run(f"BEGIN; TRUNCATE undo_plan; {first}")
        try:
            if sources:
                decision = Decision(plan.targets, sources, plan.lost_from)
                await self._run(Step(decision, order.skip_conflicts, order.fire_triggers, is_batch).sql())
            await self._run(_KEEP_SKIPPED)
            is_applied = order.skip_conflicts or not await plan.present.read("SELECT FROM undo_skipped LIMIT 1")
        except psycopg.Error:
            if not self._session.closed:
                await self._run("ROLLBACK")
            raise
        if is_applied or not first:
            await self._run("COMMIT")
        outcome.add(await plan.present.read(_TALLY))
        return is_applied

    def _creation(self) -> str:
        return "\n".join(line for one in self._plan.targets for line in creation(one))

    async def _at_once(self, outcome: Outcome) -> bool:
        targets = self._plan.targets
        self._progress(f"undoing {sum(one.counts.total for one in targets):,} rows in one transaction")
        is_applied = await self._step({one.number: one.changes for one in targets}, outcome, first=self._creation())
        if is_applied:
            await self._run(self._plan.sequences.sql())
        return is_applied

    async def _in_batches(self, outcome: Outcome) -> bool:
        """Rows that cannot be split, or that need a row of a later batch, are left to one last transaction.

        If that restores deleted rows, it also removes all inserted ones, because each may be the only copy of one of those.
        """
        targets = self._plan.targets
        moving = [one for members in families_with_moves(targets).values() for one in members]
        undivided = {one.number for one in targets if one in moving or one.key is None}
        whole = [one for one in targets if any(other.number in undivided for other in _ancestors(one, targets))]
        divided, keeps_copies = [one for one in targets if one not in whole], any(one.counts.deleted for one in whole)
        await self._run(self._plan.sequences.sql())
        for span in _spans(divided, with_inserted=not keeps_copies):
            await self._span(span, outcome)
        rest = {one.number: one.changes for one in whole}
        for one in divided:
            if (keeps_copies and one.counts.inserted) or await column(self._session, f"{_waiting(one)} LIMIT 1"):
                rest[one.number] = f"(SELECT * FROM {one.changes} WHERE n IN ({_waiting(one)}){' OR NOT had' * keeps_copies})"
        self._progress(f"undoing the rows that belong together: {outcome.progress}")
        return await self._step(rest, outcome, first=self._creation())

    async def _span(self, span: _Span, outcome: Outcome) -> None:
        size, start, moved_at, limit_s = _FIRST_BATCH_ROWS, span.start, time.monotonic(), _BATCH_LIMIT_S
        while start < span.end:
            self._progress(f"undoing in batches: {outcome.progress}")
            began, batch = time.monotonic(), _Span(span.target, start, min(span.end, start + size))
            try:
                limit = f"SET LOCAL statement_timeout = {int(1000 * limit_s) if size > 1 else 0}"
                await self._step(await self._sources(batch), outcome, is_batch=True, first=limit)
            except psycopg.Error as error:
                is_late = isinstance(error, psycopg.errors.QueryCanceled) and time.monotonic() > began + limit_s
                if not (is_late or error.sqlstate in _CONTENTION) or time.monotonic() > moved_at + _PATIENCE_S:
                    raise
                # The wait for a table's lock does not shrink with the batch.
                if is_late or not switches_of(span.target, fire_triggers=self._plan.order.fire_triggers):
                    size = max(1, size // 4)
                await asyncio.sleep(_BATCH_S)  # the writers that have queued behind this attempt get their turn
                continue
            start, moved_at = batch.end, time.monotonic()
            if size == 1:
                limit_s = max(_BATCH_LIMIT_S, 2 * (moved_at - began))
            # Part of a batch's time does not depend on its size, so a slow one is no reason to have only a few rows.
            size = min(2 * size, max(_FEW_ROWS, int(size * _BATCH_S / (moved_at - began))))

    async def _sources(self, batch: _Span) -> dict[int, str]:
        """A batch also has the skipped rows that its own may need: their parents, or the originals of their copies.

        Those rows are decided again, so the batch needs their skipped parents too.
        """
        target, parts = batch.target, {batch.target.number: [f"SELECT generate_series({batch.start + 1}, {batch.end})"]}
        is_inserted = batch.start >= target.counts.total - target.counts.inserted
        needed = self._plan.targets if is_inserted else _ancestors(target, self._plan.targets)
        skipping = await column(self._session, "SELECT DISTINCT t FROM undo_skipped")
        refers_to_itself = any(target.at(key.child) and target.at(key.parent) for key in target.rules.foreign_keys)
        for one in (one for one in needed if one is not target or is_inserted or refers_to_itself):
            if one.number in skipping and (one.counts.deleted or one.may_pair_strangers):
                parts.setdefault(one.number, []).append(_waiting(one))
        return {n: f"(SELECT * FROM undo_{n} WHERE n = ANY (ARRAY({' UNION '.join(own)})))" for n, own in parts.items()}


def _spans(targets: list[Target], *, with_inserted: bool) -> Iterator[_Span]:
    """Parents return before their children, and leave after them."""
    parents = {
        at: [
            to
            for to, other in enumerate(targets)
            for key in one.rules.foreign_keys
            if to != at and one.at(key.child) and other.at(key.parent)
        ]
        for at, one in enumerate(targets)
    }
    while True:
        try:
            ordered = [targets[at] for at in graphlib.TopologicalSorter(parents).static_order()]
            break
        except graphlib.CycleError as error:
            parent, child = error.args[1][:2]
            parents[child] = [one for one in parents[child] if one != parent]
    yield from (_Span(one, 0, one.counts.total - one.counts.inserted) for one in ordered)
    if with_inserted:
        yield from (_Span(one, one.counts.total - one.counts.inserted, one.counts.total) for one in reversed(ordered))


def _explained(error: psycopg.Error, undone: int) -> str:
    diag = error.diag
    if error.sqlstate is None or diag.severity_nonlocalized != "ERROR":
        reason = diag.message_primary or str(error).partition("\n")[0]
        return (
            f"the connection to the endpoint has ended ({reason}), maybe after a commit: run the undo again,"
            " but first check whether the rows of tables without a key have returned, because they would return twice"
        )
    hint = "End the transactions that hold locks on these tables." if error.sqlstate == "55P03" else diag.message_hint
    parts = [f"{diag.message_primary}.".removeprefix("nothing was undone: "), diag.message_detail, hint]
    text = " ".join(filter(None, parts)).replace("\n", " ")
    state = f"{undone:,} rows are undone, and a second run goes on with the rest" if undone else "nothing was undone"
    return f"{state}: {text}"
