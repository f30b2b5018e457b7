"""Follows one database by logical replication. It runs in the compute_ctl of the branch's primary, whose Postgres subscribes.

Invariants: rows are applied only while the two schemas agree, as of the last look. The password is in a file of this compute
and in no catalog, so no branch can log in at the source.
"""

import asyncio
import logging
import time
from pathlib import Path

import psycopg
from psycopg import sql
from psycopg.conninfo import make_conninfo

from neon_services.compute.jobs.follow import publication, recopy, schema_copy
from neon_services.compute.jobs.follow.follower import APPLICATION_NAME, SYNC_PATIENCE_S, Follower, some, write_secret
from neon_services.compute.jobs.follow.hosts import START_AGAIN, drop_slot
from neon_services.compute.jobs.follow.progress import Progress
from neon_services.compute.sessions import Server, execute, exists
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import parse_lsn
from neon_services.protocols.follow import SUBSCRIPTION, Order, Report
from neon_services.source.sessions import Session, column, connect, one_line, rows

log = logging.getLogger(__name__)

_PASSFILE = "neon.source.pgpass"
_LOOK_S, _COPY_LOOK_S, _POLL_S = 10.0, 1.0, 0.02
_REST_FACTOR = 20  # a look at a large schema takes no more than this part of the source's time
_OURS = f"FROM pg_subscription s WHERE subname = '{SUBSCRIPTION}'"
_TABLES = f"SELECT srrelid::regclass::text, srsubstate = 'r' FROM pg_subscription_rel WHERE srsubid = (SELECT oid {_OURS})"
_SIZES = "SELECT pg_table_size(name::regclass) FROM unnest(%s::text[]) name"
#: The worker notes a message's LSN before it applies the message.
_APPLIED = f"""
SELECT greatest(latest_end_lsn, received_lsn - 1, remote_lsn, '0/0')::text, pid IS NOT NULL,
    apply_error_count + sync_error_count
FROM pg_stat_subscription s JOIN pg_stat_subscription_stats USING (subid)
LEFT JOIN pg_replication_origin_status ON external_id = 'pg_' || subid
WHERE s.subname = '{SUBSCRIPTION}' AND relid IS NULL
"""
_SLOT = """
SELECT pg_current_wal_flush_lsn()::text, restart_lsn::text FROM pg_replication_slots
WHERE slot_name = %s AND wal_status <> 'lost'
"""
_IS_READ_ONLY = """
SELECT 1 FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) setting
WHERE datname = current_database() AND setrole = 0 AND setting ~* '^default_transaction_read_only=(on|true|yes|1)$'
"""
_SESSIONS = """
SELECT pid, backend_xid IS NOT NULL FROM pg_stat_activity
WHERE datname = current_database() AND usesysid IS NOT NULL AND application_name <> %s
    AND pid NOT IN (SELECT pid FROM pg_stat_replication)
"""
_IS_STUCK = (
    "the subscription does not apply the source's changes, and the endpoint's log says why. If they are for a table or a "
    "column that a migration has removed, retry: that copies all tables again"
)


class LogicalFollower(Follower):
    """Runs until the subscription is gone, or cannot go on."""

    def __init__(self, order: Order, pgdata: Path, server: Server, programs: Path, privileged_role: str) -> None:
        super().__init__(order, pgdata)
        self._server, self._programs, self._privileged_role = server, programs, privileged_role
        self._database = order.login.dbname
        self._progress, self._one_look = Progress(), asyncio.Lock()
        self._sequences: dict[str, tuple[int, bool]] = {}  # as set here
        self._errors: int | None = None
        self._cost_s = 0.0  # of the last look
        self._writers: set[int] | None = None  # sessions that are older than the source's fence
        parameters = {name: value for name, value in self.primary_login.items() if name != "password"}
        password = order.login.password.replace("\\", "\\\\").replace(":", "\\:")
        self._conninfo = make_conninfo(passfile=write_secret(pgdata / _PASSFILE, f"*:*:*:*:{password}\n"), **parameters)

    def report(self) -> Report:
        self._report.lsn = self._progress.arrived_lsn
        return self._progress.fill_in(self._report)

    async def run(self) -> None:
        while not self._report.is_final:
            await self._look(waits=False)
            usual_s = _LOOK_S if self._report.state in ("following", "stopped") else _COPY_LOOK_S
            await asyncio.sleep(max(usual_s, _REST_FACTOR * self._cost_s) if self.order.is_copied else usual_s)

    async def answer(self, question: str) -> tuple[str, list[str]]:
        if not self.order.is_copied:
            return await super().answer(question)
        try:
            if question == "check":
                async with connect(self.primary_login) as source:
                    return "", await publication.left_out(source)
            if question == "cutover" and (obstacle := await self._why_source_may_write()):
                return obstacle, []
            behind = await self._look(waits=True)
        except NeonError as error:
            return str(error), []
        return self._report.message or (f"{behind >> 10} KiB of its WAL have yet to be applied" if behind else ""), []

    async def _look(self, *, waits: bool) -> int:
        """Set the state; the bytes of WAL that are not applied. Raises NeonError."""
        try:
            async with self._one_look, await self._server.connect() as admin:
                if not await exists(admin, _OURS) and not await self._subscribe(admin):
                    return 0
                async with await self._server.connect(self._database) as here:
                    return await self._compare(here, waits=waits)
        except psycopg.Error as error:
            raise NeonError(f"a command on the branch failed: {one_line(error)}") from error

    async def _subscribe(self, admin: Session) -> bool:
        slot = self.order.slot
        if self.order.is_copied:  # a cutover has dropped the subscription
            (self.directory / _PASSFILE).unlink(missing_ok=True)
            self.say("stopped", "the subscription was dropped", is_final=True)
            return False
        (self._report.subscriber_id,) = await column(admin, "SELECT system_identifier FROM pg_control_system()")
        if self._report.subscriber_id != self.order.subscriber_id:
            return False
        self.say("copying")
        async with connect(self.primary_login) as source:
            await publication.check_publisher(source)
            await schema_copy.copy_roles(source, admin, self._privileged_role)
            await schema_copy.copy_database(source, admin, self._privileged_role)
            # The slot cannot decode WAL from before its publication.
            await drop_slot(source, slot)
            await execute(source, "DROP PUBLICATION IF EXISTS {0}; CREATE PUBLICATION {0}", slot)
            await source.execute("SET lock_timeout = 0")  # it waits for the open transactions, and blocks nobody
            await column(source, "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", slot)
        try:
            await schema_copy.copy_schema(self._server, self._programs, self._database, self._conninfo, slot)
        except NeonError as error:
            self.say("stopped", f"{error}. Correct that, and follow the source again", is_final=True)
            return False
        return True

    async def _compare(self, here: Session, *, waits: bool) -> int:
        began = time.monotonic()
        # The source's session would turn an error of ours into one of its own.
        ours, copied = await publication.read_schema(here), dict(await rows(here, _TABLES))
        memory, applied = await recopy.recall(here), parse_lsn((await rows(here, _APPLIED))[0][0])
        if skips := memory.attempt != self.order.attempt and memory.stuck_lsn >= applied:
            await self._enable(here, False)
        async with connect(self.primary_login) as source:
            position = await rows(source, _SLOT, self.order.slot)
            tables = await self._published_tables(source, memory, skips=skips and bool(position))
            theirs = await publication.read_schema(source)
            obstacle = await self._obstacle(source, theirs, memory.accepting(theirs, ours))
            is_complete = copied.keys() == tables.keys() and all(copied.values()) and all(tables.values())
            sizes = [] if is_complete else await column(source, _SIZES, list(tables))
            # After the position, so that they are not behind the rows up to there.
            sequences = {} if obstacle else await publication.read_sequences(source)
        memory.attempt, self._cost_s = self.order.attempt, time.monotonic() - began
        await recopy.remember(here, memory)
        if not position:
            lost = f"the slot {self.order.slot} was dropped, is on a former primary, or has exceeded max_slot_wal_keep_size"
            await self._enable(here, False)
            self.say("stopped", f"{lost}. {START_AGAIN}", is_final=True)
            return 0
        lsn = parse_lsn(position[0][0])
        self._report.slot_bytes = max(0, lsn - parse_lsn(position[0][1]))
        self._progress.source_had(lsn, began)
        await self._enable(here, not obstacle)
        if obstacle:
            self.say("stopped", obstacle)
            return 0
        if not is_complete:
            await self._add_tables(here, tables, copied)
            self._report.total_bytes = sum(sizes)
            self._report.copied_bytes = sum(size for name, size in zip(tables, sizes, strict=True) if copied.get(name))
        failure = await self._wait_for(here, lsn, SYNC_PATIENCE_S if is_complete else 0)
        memory.stuck_lsn = self._progress.arrived_lsn if failure else -1
        await recopy.remember(here, memory)
        await self._set_sequences(here, sequences, commits=waits)
        if is_complete and not self.order.is_copied:
            await _refresh_views(here)
        copying = "" if is_complete or not self.order.is_copied else "tables are being copied, and lack rows until then"
        self.say("waiting" if failure else "following" if is_complete else "copying", failure or copying)
        return max(0, lsn - self._progress.arrived_lsn)

    async def _published_tables(self, source: Session, memory: recopy.Memory, *, skips: bool) -> dict[str, bool]:
        """With whether each is published. One that is taken out of the publication is copied again later."""
        slot = self.order.slot
        unfit = {*await publication.endangered(source, slot), *await memory.note_shapes(source)}
        tables = await publication.read_tables(source, slot)
        removed = {name for name, is_published in tables.items() if is_published and (skips or name in unfit)}
        await publication.alter(source, slot, "DROP", removed)
        if skips:  # it fails until the worker has ended, and the next look repeats it
            await column(source, "SELECT pg_replication_slot_advance(%s, pg_current_wal_flush_lsn())", slot)
        return tables | dict.fromkeys(removed, False)

    async def _obstacle(self, source: Session, theirs: publication.Schema, ours: publication.Schema) -> str:
        if differences := publication.drift(theirs, ours):
            return (
                f"the source's schema has changed: {some(differences)}. Following goes on when you have made the same change "
                "on the branch that follows, after SET default_transaction_read_only = off"
            )
        return await publication.would_be_synchronous(source) or await publication.unpublishable(source)

    async def _enable(self, here: Session, enabled: bool) -> None:
        ((is_enabled, conninfo),) = await rows(here, f"SELECT subenabled, subconninfo {_OURS}")
        if conninfo != self._conninfo:
            await execute(here, "ALTER SUBSCRIPTION {} CONNECTION {}", SUBSCRIPTION, sql.Literal(self._conninfo))
        if is_enabled != enabled:
            await execute(here, f"ALTER SUBSCRIPTION {{}} {'ENABLE' if enabled else 'DISABLE'}", SUBSCRIPTION)

    async def _add_tables(self, here: Session, tables: dict[str, bool], copied: dict[str, bool]) -> None:
        """A table that is not published is new, or has replaced one of its name: its rows here are not the source's."""
        new = [name for name, is_published in tables.items() if not is_published]
        if new:
            await execute(here, "ALTER SUBSCRIPTION {} REFRESH PUBLICATION", SUBSCRIPTION)
            await here.execute("SET session_replication_role = replica")  # as in the subscription: no triggers, no foreign keys
            for name in new:
                await here.execute(f"DELETE FROM ONLY {name}".encode())
            async with connect(self.primary_login) as source:
                await publication.alter(source, self.order.slot, "ADD", new)
        if new or copied.keys() != tables.keys():
            await execute(here, "ALTER SUBSCRIPTION {} REFRESH PUBLICATION", SUBSCRIPTION)

    async def _wait_for(self, here: Session, lsn: int, patience_s: float) -> str:
        """Until the WAL up to there is applied; why that fails."""
        until = time.monotonic() + patience_s
        while True:
            ((applied, has_worker, errors),) = await rows(here, _APPLIED)
            self._progress.arrived(max(self._progress.arrived_lsn, parse_lsn(applied)))
            if self._progress.arrived_lsn >= lsn or time.monotonic() >= until:
                break
            await asyncio.sleep(_POLL_S)
        has_new_errors, self._errors = self._errors is not None and errors > self._errors, errors
        stays_stuck = not patience_s and self._report.message == _IS_STUCK  # a failed copy is repeated only every few seconds
        is_failing = has_new_errors or (not has_worker and patience_s > 0) or stays_stuck
        if is_failing and (self._progress.arrived_lsn < lsn or not patience_s):
            return _IS_STUCK
        return ""

    async def _set_sequences(self, here: Session, sequences: dict[str, tuple[int, bool]], *, commits: bool) -> None:
        """With ``commits``, also what the subscription has applied is at the safekeepers afterwards."""
        changed = [(name, *values) for name, values in sequences.items() if self._sequences.get(name) != values]
        if changed or commits:
            async with here.transaction(), here.cursor() as cursor:
                await cursor.executemany("SELECT setval(%s::regclass, %s::int8, %s)", changed)
                await cursor.execute("SELECT pg_logical_emit_message(true, %s, '')", (SUBSCRIPTION,))
            self._sequences = sequences

    async def _why_source_may_write(self) -> str:
        """A managed service cannot be stopped: it has to tell its sequences after its last write."""
        async with connect(self.primary_login) as source:
            is_fenced = bool(await column(source, _IS_READ_ONLY))
            sessions = dict(await rows(source, _SESSIONS, APPLICATION_NAME))
            prepared = await column(source, "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
        if not is_fenced:
            self._writers = None
            fence = sql.SQL("ALTER DATABASE {} SET default_transaction_read_only = on").format(sql.Identifier(self._database))
            return f"the source takes writes: run {fence.as_string()} there, and end its sessions"
        self._writers = set(sessions) if self._writers is None else self._writers & sessions.keys()
        if writers := sorted(self._writers | {pid for pid, writes in sessions.items() if writes}):
            return f"sessions at the source may still write: end the processes {some(list(map(str, writers)))}"
        return f"the source has the prepared transactions {some(prepared)}: finish them" if prepared else ""


async def _refresh_views(here: Session) -> None:
    """A dump has them in the order of their dependencies."""
    for name in await column(here, "SELECT oid::regclass::text FROM pg_class WHERE NOT relispopulated ORDER BY oid"):
        try:
            await here.execute(f"REFRESH MATERIALIZED VIEW {name}".encode())
        except psycopg.Error as error:  # reading it says that it needs a refresh
            log.warning("the materialized view %s stays empty: %s", name, one_line(error))
