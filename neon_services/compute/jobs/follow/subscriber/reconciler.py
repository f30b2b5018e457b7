"""Brings the branch and its subscription in line with what the source is now, and sets the follower's state.

Invariant: rows are applied only while the two schemas agree, as of the last round.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from neon_services.compute.catalog.following import LAST_COMMIT
from neon_services.compute.jobs.follow.follower import SYNC_PATIENCE_S, Follower, some
from neon_services.compute.jobs.follow.hosts import START_AGAIN, drop_slot
from neon_services.compute.jobs.follow.progress import Progress
from neon_services.compute.jobs.follow.subscriber import publication, roles
from neon_services.compute.jobs.follow.subscriber.dumps import Dump, Dumper, digest
from neon_services.compute.jobs.follow.subscriber.memory import Memory, Table, read_tables
from neon_services.compute.jobs.follow.subscriber.schema_copy import Locale, SchemaCopy, create_database, read_locale
from neon_services.compute.jobs.follow.subscriber.subscription import EMPTY_VIEWS, Failure, Subscription
from neon_services.compute.sessions import Server, execute
from neon_services.ground.errors import NeonError
from neon_services.protocols.follow import Report
from neon_services.source.sessions import Session, column, connect
from neon_services.source.settings import read_settings

_POLL_S = 0.02
_NO_WORKER_S = 30.0
_NO_WORKER = "the subscription gets no worker: raise max_logical_replication_workers and max_worker_processes of the endpoint"
_RETRY = "If a migration has removed that table or column, or rows differ, retry: that copies all tables again"
_ONLY_HERE = {
    "the source has other versions of these extensions": "SELECT extname || ' ' || extversion FROM pg_extension",
    "these materialized views cannot be read until you refresh them": EMPTY_VIEWS,
    "these roles exist only here": "SELECT rolname FROM pg_roles",
}
_IS_COPYING = "tables are being copied, and lack rows until then"


@dataclass(frozen=True, slots=True)
class _Source:
    """What one round has read there."""

    lsn: int
    wal_timeline: str  #: a failover may have lost commits that are here
    dump: Dump
    locale: Locale
    roles: roles.Roles
    triggers: list[str]
    refusal: str


class Reconciler:
    """Its methods raise NeonError, and psycopg's errors for this side."""

    def __init__(
        self, follower: Follower, report: Report, server: Server, programs: Path, privileged_role: str, conninfo: str
    ) -> None:
        self._follower, self._order, self._report, self._server = follower, follower.order, report, server
        self._privileged_role, self._conninfo, database = privileged_role, conninfo, follower.order.login.dbname
        self._schema = SchemaCopy(server, programs, database)
        self._theirs = Dumper(programs, conninfo, self._order.exclusions, "the source's")
        self._ours = Dumper(programs, self._schema.conninfo(database), self._order.exclusions, "the branch's")
        self._failure: tuple[Failure, int] | None = None  # with the source's LSN then
        self._had_worker_at = time.monotonic()
        self.progress, self.memory = Progress(), Memory()
        self.tables: dict[str, Table] = {}  #: the source's
        self.versions: dict[str, str] | None = None  #: of all tables, while the schemas agree and none is being copied
        self._costs_s = 0.0, 0.0

    @property
    def cost_s(self) -> float:
        """Of a round at the source: the smaller of the last two, because one dump after a migration is no lasting load."""
        return min(self._costs_s)

    def uncompared(self) -> list[str] | None:
        if self.versions is None:
            return None
        return [name for name, version in self.versions.items() if self.memory.equal.get(name) != version]

    @contextlib.asynccontextmanager
    async def source(self) -> AsyncIterator[Session]:
        async with connect(self._follower.primary_login) as session:
            self._report.settings = await read_settings(session)
            await session.execute(publication.SPELLING)
            yield session

    async def tolerated_differences(self, here: Session) -> list[str]:
        """Warnings of what no dump of a schema shows."""
        ours = {text: set(await column(here, query)) for text, query in _ONLY_HERE.items()}
        reserved = await roles.reserved_names(here, self._privileged_role)
        async with self.source() as source:
            found = {text: ours[text].difference(await column(source, query), reserved) for text, query in _ONLY_HERE.items()}
        return [f"{text}: {some(sorted(names))}" for text, names in found.items() if names]

    async def subscribe(self, admin: Session) -> bool:
        slot, database = self._order.slot, self._order.login.dbname
        self._follower.say("copying")
        reserved = await roles.reserved_names(admin, self._privileged_role)
        async with self.source() as source:
            await publication.check_publisher(source, self._order.exclusions)
            # The slot cannot decode WAL from before its publication.
            await drop_slot(source, slot)
            await execute(source, "DROP PUBLICATION IF EXISTS {0}; CREATE PUBLICATION {0}", slot)
            await source.execute("SET lock_timeout = 0")  # it waits for the open transactions, and blocks nobody
            await column(source, "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", slot)
            dump, locale = await self._theirs.current(source), await read_locale(source)
            their_roles = await roles.read_roles(source, reserved)
        await create_database(admin, database, locale)
        async with await self._server.connect(database) as here, here.transaction():
            await roles.copy_roles(here, their_roles, {}, self._privileged_role)
        try:
            await self._schema.create(dump, self._conninfo, slot)
        except NeonError as error:
            self._follower.say("stopped", f"{error}. Correct or exclude that, and follow the source again", is_final=True)
            return False
        return True

    async def reconcile(self, subscription: Subscription, *, waits: bool, recopy: Iterable[str] = ()) -> int:
        """The bytes of WAL that are not applied. With ``waits`` those are all commits until now, and are durable here."""
        here, memory = subscription.session, await subscription.recall()
        await subscription.disarm_triggers(memory)
        if (theirs := await self._read_source(subscription, memory, waits, recopy)) is None:
            await subscription.configure(self._conninfo, enabled=False)
            lost = f"the slot {self._order.slot} was dropped, is on a former primary, or has exceeded max_slot_wal_keep_size"
            self._follower.say("stopped", f"{lost}. {START_AGAIN}", is_final=True)
            return 0
        dump, ours = await self._ours.current(here), await read_tables(here, "")
        obstacle = await self._obstacle(subscription, memory, theirs, dump, ours)
        await subscription.configure(self._conninfo, enabled=not obstacle)
        if obstacle:
            await subscription.remember(memory)
            self.memory, self.versions, self._failure, self._had_worker_at = memory, None, None, time.monotonic()
            self._follower.say("stopped", obstacle)
            return 0
        memory.triggers = theirs.triggers
        is_complete = await self._copy_tables(subscription, memory, ours)
        if is_complete and memory.constraints:
            await subscription.resume_constraints(memory)
            return await self.reconcile(subscription, waits=waits)  # which compares them
        failure = await self._catch_up(subscription, memory, theirs.lsn, SYNC_PATIENCE_S if is_complete else 0)
        await self._copy_unreplicated(subscription, memory, theirs, waits, refreshes=is_complete and not self._order.is_copied)
        versions = {
            name: digest(theirs.dump.digest, theirs.wal_timeline, table.version, ours[name].version)
            for name, table in self.tables.items()
        }
        self.memory, self.versions = memory, versions if is_complete else None
        copying = "" if is_complete or not self._order.is_copied else _IS_COPYING
        self._follower.say("waiting" if failure else "following" if is_complete else "copying", failure or copying)
        return max(0, theirs.lsn - self.progress.arrived_lsn)

    async def _read_source(
        self, subscription: Subscription, memory: Memory, waits: bool, recopy: Iterable[str]
    ) -> _Source | None:
        """None if the slot is lost. Tables whose copies are wrong leave the publication, and so are copied again."""
        slot, began = self._order.slot, time.monotonic()
        reserved = await roles.reserved_names(subscription.session, self._privileged_role)
        if skips := memory.attempt != self._order.attempt and memory.stuck_lsn >= (await subscription.applied())[0]:
            await subscription.configure(self._conninfo, enabled=False)
        if memory.attempt != self._order.attempt:
            recopy = [*recopy, *(name for name, is_copied in (await subscription.tables()).items() if not is_copied)]
        async with self.source() as source:
            if (position := await publication.position(source, slot, flushes=waits)) is None:
                return None
            lsn, self._report.slot_bytes = position
            self.progress.source_had(lsn, began)
            await publication.unpublish_endangered(source, slot)
            dump, self.tables = await self._theirs.current(source), await read_tables(source, slot)
            await self._unpublish(source, {*memory.note_source(self.tables), *(self.tables if skips else recopy)})
            if skips:  # it fails until the worker has ended, and the next round repeats it
                await column(source, "SELECT pg_replication_slot_advance(%s, pg_current_wal_flush_lsn())", slot)
            refusal = dump.scope.refusal() or await publication.would_be_synchronous(source)
            refusal = refusal or await publication.unpublishable(source) or await publication.narrowed(source, slot)
            locale, their_roles = await read_locale(source), await roles.read_roles(source, reserved)
            (timeline,) = await column(source, "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)")
            found = _Source(
                lsn, timeline, dump, locale, their_roles, sorted(await publication.replica_triggers(source)), refusal
            )
        if skips:
            self._failure = None
        memory.attempt, self._costs_s = self._order.attempt, (self._costs_s[1], time.monotonic() - began)
        return found

    async def _unpublish(self, source: Session, names: set[str]) -> None:
        if published := [name for name, table in self.tables.items() if table.is_published and name in names]:
            self.versions = None
            await publication.alter(source, self._order.slot, "DROP", published)
            self.tables = self.tables | {name: replace(self.tables[name], is_published=False) for name in published}

    async def _obstacle(
        self, subscription: Subscription, memory: Memory, theirs: _Source, dump: Dump, ours: dict[str, Table]
    ) -> str:
        here = subscription.session
        if (locale := await read_locale(here)) != theirs.locale:
            return f"the database's encoding or locale is {locale} here, and {theirs.locale} at the source. {START_AGAIN}"
        if not await roles.are_equal(here, theirs.roles, memory.roles):
            async with subscription.changing(memory):
                different = await roles.copy_roles(here, theirs.roles, memory.roles, self._privileged_role)
                memory.roles |= theirs.roles.names
            if different:
                return f"roles or the database's properties differ from the source's even after: {some(different)}"
            dump = await self._ours.current(here)  # it has the names of roles
        differences = await self._schema.drift(theirs.dump, dump, locale, memory)
        if differences := differences or [f"table {name} is new" for name in self.tables.keys() - ours.keys()]:
            return (
                f"the source's schema has changed: {some(differences)}. Following goes on when you have made the same change "
                f"on the branch that follows, after SET default_transaction_read_only = off. {theirs.refusal}"
            ).rstrip(". ")
        if memory.roles != theirs.roles.names:
            async with subscription.changing(memory):
                await roles.drop_roles(here, theirs.roles, memory.roles, self._privileged_role)
                memory.roles = theirs.roles.names
        return theirs.refusal

    async def _copy_tables(self, subscription: Subscription, memory: Memory, ours: dict[str, Table]) -> bool:
        """Whether all are copied. The rows here of a table that is not published are not the source's."""
        if replaced := memory.note_copies(self.tables, ours):
            async with self.source() as source:
                await self._unpublish(source, replaced)
        new = [name for name, table in self.tables.items() if not table.is_published]
        memory.different = [name for name in memory.different if name in self.tables and name not in new]
        copied = await subscription.tables()
        if not new and copied == dict.fromkeys(self.tables, True):
            return True
        await subscription.suspend_constraints(memory)
        if new:
            await subscription.alter("REFRESH PUBLICATION")
            if copied:  # a running worker goes on applying older WAL to a table that has left the subscription
                await subscription.stop_worker()
            await subscription.empty(new, memory)
            await subscription.alter("ENABLE")
            async with self.source() as source:
                await publication.alter(source, self._order.slot, "ADD", new)
        if new or copied.keys() != self.tables.keys():
            await subscription.alter("REFRESH PUBLICATION")
        self._report.total_bytes = sum(table.size for table in self.tables.values())
        self._report.copied_bytes = sum(table.size for name, table in self.tables.items() if copied.get(name))
        return False

    async def _catch_up(self, subscription: Subscription, memory: Memory, lsn: int, patience_s: float) -> str:
        """Wait until the WAL up to there is applied; why the workers fail."""
        until = time.monotonic() + patience_s
        while True:
            applied, pid = await subscription.applied()
            self.progress.arrived(max(self.progress.arrived_lsn, applied))
            if self.progress.arrived_lsn >= lsn or time.monotonic() >= until:
                break
            await asyncio.sleep(_POLL_S)
        if failure := await subscription.take_failure():
            self._failure = failure, lsn
        if failure or pid:
            self._had_worker_at = time.monotonic()
        memory.stuck_lsn = -1
        if self._failure is not None:
            failure, then = self._failure
            if (await subscription.tables()).get(failure.copied_table) is False:
                return f"{failure.text}. If the table has rows here, a retry empties it"
            if not failure.copied_table and self.progress.arrived_lsn < then:
                memory.stuck_lsn = self.progress.arrived_lsn
                return f"{failure.text}. {_RETRY}"
        self._failure = None
        return _NO_WORKER if time.monotonic() > self._had_worker_at + _NO_WORKER_S else ""

    async def _copy_unreplicated(
        self, subscription: Subscription, memory: Memory, theirs: _Source, waits: bool, *, refreshes: bool
    ) -> None:
        """Sequences are read after the rows have arrived, so that they are not behind those."""
        if waits:
            memory.sequences_lsn = "".join(await column(subscription.session, LAST_COMMIT))
        async with self.source() as source:
            await theirs.dump.scope.apply(source)
            sequences, empty_views = await publication.read_sequences(source), await column(source, EMPTY_VIEWS)
        await subscription.set_sequences(sequences, memory, commits=waits)
        await subscription.remember(memory)
        if refreshes:
            await subscription.refresh_views(but=empty_views)
