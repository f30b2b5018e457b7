"""Applies an undo in a session of the branch's primary. The images get there by COPY, so their size does not matter here."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from subprocess import PIPE

import psycopg

from neon_services.compute.jobs.history.past import Objection, Past, tables_of
from neon_services.compute.jobs.history.undo.batches import Batches, Sources
from neon_services.compute.jobs.history.undo.changes import image_columns
from neon_services.compute.jobs.history.undo.conflicts import Decision
from neon_services.compute.jobs.history.undo.images import PREPARING, Images
from neon_services.compute.jobs.history.undo.outcome import Outcome, count_changes, summary
from neon_services.compute.jobs.history.undo.plan import Fields, Plan
from neon_services.compute.jobs.history.undo.step import PLAN, SEARCH_PATH, SETTINGS, Step, creation, storing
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
_TALLY = "SELECT t, action, NULL, NULL, count(*), NULL FROM undo_plan GROUP BY t, action"
_KEEP_SKIPPED = """DELETE FROM undo_skipped WHERE (t, n) IN (SELECT t, n FROM undo_plan);
WITH moved AS (DELETE FROM undo_plan WHERE action = 'skip' RETURNING *) INSERT INTO undo_skipped TABLE moved"""


def live_login(directory: Path, order: Order, application: str) -> str:
    """Return the connection string of the live primary, whose socket the agent has put into the job's directory."""
    assert order.live is not None
    where = {"host": str(directory), "port": str(LIVE_PORT), "dbname": order.database, "user": order.role}
    return psycopg.conninfo.make_conninfo("", **where, password=order.live.password, application_name=application)


async def connect(directory: Path, order: Order, stack: AsyncExitStack) -> Past:
    """Connect to the live primary in an open transaction, which keeps the endpoint from being suspended.

    Raises Objection.
    """
    try:
        session = await Session.connect(
            live_login(directory, order, "undo"),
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
        """Copy a query's rows into a table through psql, because a driver would hand each row to Python."""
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
        """Pair the copied rows, apply the undo, and fill in the report. Raises Objection, psycopg.Error."""
        plan, order, ask = self._plan, self._plan.order, self._plan.present.read
        assert order.live is not None
        for target in plan.targets:
            self._progress(f"pairing the rows of {target.table.label}")
            await self._run("\n".join([*storing(target, ""), f"TRUNCATE {target.images}"]))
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

    async def _step(self, sources: Sources, outcome: Outcome, *, is_batch: bool = False, first: str = "") -> bool:
        """Apply changes in one transaction that begins with the statements ``first``.

        If conflicts forbid the changes, those statements are never committed.
        """
        plan, order = self._plan, self._plan.order
        await self._run(f"BEGIN; TRUNCATE undo_plan; {first}")
        try:
            if sources:
                decision = Decision(plan.targets, sources, plan.lost_from, order)
                step = Step(decision, order.skip_conflicts, order.fire_triggers, plan.reversing(sources), is_batch)
                await self._run(step.sql())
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
        async def apply(sources: Sources, first: str) -> None:
            self._progress(f"undoing in batches: {outcome.progress}")
            await self._step(sources, outcome, is_batch=True, first=first)

        await self._run(self._plan.sequences.sql())
        rest = await Batches(self._plan, apply).run()
        self._progress(f"undoing the rows that belong together: {outcome.progress}")
        return await self._step(rest, outcome, first=self._creation())


def _explained(error: psycopg.Error, undone: int) -> str:
    diag = error.diag
    if error.sqlstate is None or diag.severity_nonlocalized != "ERROR":
        reason = diag.message_primary or str(error).partition("\n")[0]
        return f"the connection to the endpoint has ended ({reason}), maybe after a commit: run the undo again, which is safe"
    hint = "End the transactions that hold locks on these tables." if error.sqlstate == "55P03" else diag.message_hint
    parts = [f"{diag.message_primary}.".removeprefix("nothing was undone: "), diag.message_detail, hint]
    text = " ".join(filter(None, parts)).replace("\n", " ")
    state = f"{undone:,} rows are undone, and a second run goes on with the rest" if undone else "nothing was undone"
    return f"{state}: {text}"
