"""Copies the source's database, keeps its subscription running, and sets the follower's state.

Postgres replicates a migration's rows without its DDL. So each round ends with a look at the source's schema, and only then
counts the rows that were applied before as *verified*. A copy whose source has another schema is *outdated*, and is replaced.
If the source has data that Postgres does not replicate, only the end of a step (``steps.py``) is verified.
"""

import asyncio
import contextlib
import logging
import re
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from neon_services.compute.catalog.following import LAST_COMMIT
from neon_services.compute.jobs.follow.follower import SYNC_PATIENCE_S, Follower, some
from neon_services.compute.jobs.follow.progress import Progress
from neon_services.compute.jobs.follow.subscriber import barrier, publication, roles
from neon_services.compute.jobs.follow.subscriber.dumps import Dump, Dumper, digest
from neon_services.compute.jobs.follow.subscriber.memory import Memory, Table, read_tables
from neon_services.compute.jobs.follow.subscriber.schema_copy import (
    create_schema,
    local_conninfo,
    read_locale,
    replace_database,
)
from neon_services.compute.jobs.follow.subscriber.steps import Steps
from neon_services.compute.jobs.follow.subscriber.subscription import Failure, Subscription
from neon_services.compute.jobs.follow.subscriber.unreplicated import has_unreplicated_data
from neon_services.compute.sessions import Server, execute
from neon_services.ground.errors import NeonError
from neon_services.protocols.follow import Report
from neon_services.source.sessions import Session, column, connect
from neon_services.source.settings import read_settings

log = logging.getLogger(__name__)

_POLL_S = 0.02
_QUIET_S = 2.0  # a deploy has many migrations, and a copy between two of them would be in vain
_NEXT_RESTORE_S = 30.0
_NO_WORKER_S = 30.0
_NO_WORKER = "the subscription gets no worker: raise max_logical_replication_workers and max_worker_processes of the endpoint"
_RETRY = "A retry makes a fresh copy"
_NEW_DATA = "the source now has large objects or other data that Postgres does not replicate"
_ONLY_HERE = {
    "the source has other versions of these extensions": "SELECT extname || ' ' || extversion FROM pg_extension",
    "these roles exist only here": "SELECT rolname FROM pg_roles",
}
_HEALTH_CHECK = re.compile("(TABLE |SEQUENCE )?health_check(_id_seq| id| health_check_pkey)?")
_NEXT_XID = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text"


@dataclass(frozen=True, slots=True)
class _Schema:
    """The source's schema."""

    dump: Dump
    tables: dict[str, Table]
    digest: str

    @property
    def published(self) -> str:
        return digest([table.published for table in self.tables.values()])


class Reconciler:
    """Keeps the branch in step with the source. Its methods raise NeonError, and psycopg's errors for the branch's side."""

    def __init__(
        self, follower: Follower, report: Report, server: Server, programs: Path, privileged_role: str, conninfo: str
    ) -> None:
        self._follower, self._order, self._report, self._server = follower, follower.order, report, server
        self._privileged_role, self._conninfo, self._programs = privileged_role, conninfo, programs
        self._here = local_conninfo(server, follower.order.login.dbname)
        self._theirs = Dumper(programs, conninfo, self._order.exclusions, "the source's")
        self._ours = Dumper(programs, self._here, self._order.exclusions, "the branch's")
        self._copied: Dump | None = None  # the source's, when it last had the schema that is here
        self._failure: tuple[Failure, int] | None = None  # with the source's LSN then
        self._had_worker_at = time.monotonic()
        self._source_lsn, self._applied_lsn, self._verified_xid = 0, 0, [""]
        self.progress, self.memory = Progress(), Memory(roles=self._order.former_roles or {})
        self.steps = Steps(follower.primary_login)
        self.delay = ""  #: why the last round has verified nothing, although nothing is wrong
        self.tables: dict[str, Table] = {}  #: the source's
        self.versions: dict[str, str] | None = None  #: each table's version; None unless the copy is complete and not outdated
        self._costs_s = 0.0, 0.0

    @property
    def cost_s(self) -> float:
        """Return the cost of a round at the source.

        It is the smaller of the last two, because one dump after a migration is no lasting load.
        """
        return min(self._costs_s)

    @property
    def unapplied_bytes(self) -> int:
        return max(0, self._source_lsn - self._applied_lsn) if self._applied_lsn else 0

    def uncompared(self) -> list[str] | None:
        if self.versions is None:
            return None
        return [name for name, version in self.versions.items() if self.memory.equal.get(name) != version]

    @contextlib.asynccontextmanager
    async def source(self) -> AsyncIterator[Session]:
        async with connect(self._follower.primary_login) as session:
            await session.execute(publication.SPELLING)
            yield session

    async def tolerated_differences(self, here: Session) -> list[str]:
        """Return warnings about the differences that no dump of a schema shows."""
        ours = {text: set(await column(here, query)) for text, query in _ONLY_HERE.items()}
        reserved = await roles.reserved_names(here, self._privileged_role)
        async with self.source() as source:
            found = {text: ours[text].difference(await column(source, query), reserved) for text, query in _ONLY_HERE.items()}
        return [f"{text}: {some(sorted(names))}" for text, names in found.items() if names]

    async def _read_schema(self, source: Session) -> _Schema:
        dump = await self._theirs.current(source)
        tables = await read_tables(source, self._order.slot)
        versions = [(name, table.version) for name, table in tables.items()]
        return _Schema(dump, tables, digest(dump.digest, versions, await read_locale(source)))

    async def subscribe(self) -> bool:
        """Begin a copy in an empty database, and return whether that has worked."""
        order, known = self._order, self.memory.roles
        self._follower.say("copying")
        async with await self._server.connect() as admin:
            reserved = await roles.reserved_names(admin, self._privileged_role)
        async with self.source() as source:
            await publication.remove(source, order.slot, order.subscriber_id)  # first, so that no WAL is held while it waits
            while order.former_roles is not None:
                before = await self._read_schema(source)
                await asyncio.sleep(_QUIET_S)
                if (await self._read_schema(source)).digest == before.digest:
                    break
            await publication.check_publisher(source, order.exclusions)
            # The slot cannot decode WAL from before its publication.
            await execute(source, "CREATE PUBLICATION {}", order.slot)
            await source.execute("SET lock_timeout = 0")  # it waits for the open transactions, and blocks nobody
            await column(source, "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", order.slot)
            schema, locale = await self._read_schema(source), await read_locale(source)
            their_roles = await roles.read_roles(source, reserved)
        await replace_database(self._server, order.login.dbname, locale)
        async with await self._server.connect(order.login.dbname) as here, here.transaction():
            await roles.copy_roles(here, their_roles, known, self._privileged_role)
            await roles.drop_roles(here, their_roles, known, self._privileged_role)
        self.memory = Memory(schema=schema.digest, roles=their_roles.names, attempt=order.attempt)
        self.steps, self._failure, self._had_worker_at = Steps(self._follower.primary_login), None, time.monotonic()
        try:
            await create_schema(self._programs, self._here, schema.dump, self._conninfo, order.slot, self.memory)
        except NeonError as error:
            if order.former_roles is None:
                self._follower.say("stopped", f"{error}. Correct or exclude that, and follow the source again", is_final=True)
                return False
            async with self.source() as source:
                await publication.remove(source, order.slot, order.subscriber_id)
            self._follower.say("waiting", f"{error}. The copy begins again when you have corrected that")
            await asyncio.sleep(_NEXT_RESTORE_S)
            raise NeonError(self._report.message) from error
        return True

    async def reconcile(self, subscription: Subscription, *, waits: bool, is_fenced: bool = False) -> int:
        """Run one round, and return the bytes of WAL that are not verified.

        With ``waits`` the round covers all commits until now, which are then durable here.

        A source that ``is_fenced`` cannot write, and its cutover copies the unreplicated data. That needs no step, which would
        wait for the transactions of the source's other databases.
        """
        self.delay = ""
        here, slot, began = subscription.session, self._order.slot, time.monotonic()
        memory = self.memory = await subscription.recall()
        if not memory.schema and not memory.outdated:
            if await subscription.is_enabled():  # which that release was only while the schemas agreed
                memory.verified_lsn = await subscription.end_lsn()
            memory.outdated = "an earlier release has copied too little"
        if memory.outdated:
            return await self.give_up(subscription, memory.outdated)
        await subscription.disarm_triggers(memory)
        reserved = await roles.reserved_names(here, self._privileged_role)
        async with self.source() as source:
            position = await publication.position(source, slot, flushes=waits)
            await publication.unpublish_endangered(source, slot)
            schema, their_roles = await self._read_schema(source), await roles.read_roles(source, reserved)
            refusal = schema.dump.scope.refusal() or await publication.would_be_synchronous(source)
            refusal = refusal or await publication.unpublishable(source)
            is_narrowed = await publication.is_narrowed(source, slot)
            # A failover may have lost commits that are here.
            (wal_timeline,) = await column(source, "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)")
            triggers = sorted(await publication.replica_triggers(source))
        async with connect(self._follower.primary_login) as source:
            self._report.settings = await read_settings(source)
        self.tables, self._costs_s = schema.tables, (self._costs_s[1], time.monotonic() - began)
        is_retry, memory.attempt = memory.attempt != self._order.attempt, self._order.attempt
        if is_retry and (position is None or await self._is_stuck(subscription, position[0])):
            return await self.give_up(subscription, "a retry was requested")
        if position is None:
            await subscription.configure(self._conninfo, enabled=False)
            lost = f"the slot {slot} was dropped, is on a former primary, or has exceeded max_slot_wal_keep_size"
            self._follower.say("stopped", f"{lost}. {_RETRY}", is_final=True)
            return 0
        lsn, self._report.slot_bytes = position
        self._source_lsn = lsn
        self.progress.source_had(lsn, began)
        if reason := self._why_outdated(schema) or await self._why_altered(subscription, is_narrowed):
            return await self.give_up(subscription, reason)
        obstacle = refusal or await self._copy_roles(subscription, their_roles)
        await subscription.configure(self._conninfo, enabled=not obstacle)
        if obstacle:
            await subscription.remember(memory)
            self.versions, self._failure, self._had_worker_at = None, None, time.monotonic()
            self._follower.say("stopped", obstacle)
            return 0
        memory.triggers = triggers
        if is_complete := bool(memory.published) or await self._copy_tables(subscription):
            await self._complete(subscription, schema)
        problem = await self._catch_up(subscription, lsn, SYNC_PATIENCE_S if is_complete else 0)
        await subscription.remember(memory)
        if is_complete and not problem:
            problem = await self._verify(subscription, waits=waits, is_fenced=is_fenced)
        if memory.outdated:
            return 0
        ours = await read_tables(here, "") if is_complete else {}
        versions = {name: digest(wal_timeline, table.version) for name, table in ours.items()}
        self.versions = {name: versions.get(name, "") for name in self.tables} if is_complete else None
        self._follower.say("waiting" if problem else "following" if is_complete and memory.verified_lsn else "copying", problem)
        return max(0, lsn - self.progress.arrived_lsn)

    async def give_up(self, subscription: Subscription, reason: str) -> int:
        """End this copy. The control plane replaces one that has served, and the follower itself any other."""
        memory, self.versions = self.memory, None
        await subscription.configure(self._conninfo, enabled=False)
        memory.outdated = reason
        await subscription.remember(memory)
        if self._order.is_copied:
            self._follower.say("copying", reason)
        else:
            log.info("the copy begins again, because %s", reason)
            self._follower.say("copying")
            await subscription.drop()
        return 0

    def _why_outdated(self, schema: _Schema) -> str:
        if schema.digest == self.memory.schema:
            self._copied = schema.dump
            is_same = self.memory.published in ("", schema.published)
            return "" if is_same else f"the publication {self._order.slot} has changed, so changes of rows may be missing"
        old, new = (self._copied or schema.dump).objects, schema.dump.objects
        names = sorted((name for name in old | new if old.get(name) != new.get(name)), key=lambda name: name.kind != "TABLE")
        details = f" ({some([str(name) for name in names])})".encode(errors="replace").decode() if names else ""
        return f"the source's schema has changed{details}"

    async def _why_altered(self, subscription: Subscription, is_narrowed: bool) -> str:
        if is_narrowed or any(not self.tables[name].published for name in await subscription.tables() if name in self.tables):
            return f"the publication {self._order.slot} has left out changes, rows or columns"
        if self.memory.own_schema and self.memory.own_schema != await self._own_schema(subscription.session):
            return "the schema has changed on the branch that follows"
        return ""

    async def _own_schema(self, here: Session) -> str:
        """Return a digest of the branch's schema, without the table that a compute may add for its health check."""
        objects = (await self._ours.current(here)).objects
        return digest(sorted(item for item in objects.items() if not _HEALTH_CHECK.fullmatch(item[0].name)))

    async def _copy_roles(self, subscription: Subscription, theirs: roles.Roles) -> str:
        """Copy the source's roles, and return a message about what still differs, or ""."""
        here, memory = subscription.session, self.memory
        if await roles.are_equal(here, theirs, memory.roles):
            return ""
        async with subscription.changing(memory):
            different = await roles.copy_roles(here, theirs, memory.roles, self._privileged_role)
            await roles.drop_roles(here, theirs, memory.roles, self._privileged_role)
            memory.roles = theirs.names
        return f"roles or the database's properties differ from the source's even after: {some(different)}" * bool(different)

    async def _copy_tables(self, subscription: Subscription) -> bool:
        """Advance the initial copy, and return whether all tables are copied."""
        copied = await subscription.tables()
        if copied == dict.fromkeys(self.tables, True):
            return True
        await subscription.suspend_constraints(self.memory)
        if copied.keys() != self.tables.keys():
            async with self.source() as source:
                new = [name for name, table in self.tables.items() if not table.published]
                await publication.alter(source, self._order.slot, "ADD", new)
            await subscription.alter("REFRESH PUBLICATION")
        self._report.total_bytes = sum(table.size for table in self.tables.values())
        self._report.copied_bytes = sum(table.size for name, table in self.tables.items() if copied.get(name))
        return False

    async def _complete(self, subscription: Subscription, schema: _Schema) -> None:
        if not (memory := self.memory).published:
            await subscription.resume_constraints(memory)
            memory.published, memory.own_schema = schema.published, await self._own_schema(subscription.session)

    async def _is_stuck(self, subscription: Subscription, lsn: int) -> bool:
        """Return whether the apply worker keeps failing. It has no process between two attempts."""
        if not (self.memory.published and await subscription.is_enabled()):
            return False
        await self._catch_up(subscription, lsn, SYNC_PATIENCE_S)
        return self._applied_lsn < lsn and (self._failure is not None or not (await subscription.applied())[1])

    async def _catch_up(self, subscription: Subscription, lsn: int, patience_s: float) -> str:
        """Wait until the WAL up to there is applied; why the workers fail."""
        until = time.monotonic() + patience_s
        while True:
            applied, pid = await subscription.applied()
            self._applied_lsn = max(self._applied_lsn, applied)
            if self._applied_lsn >= lsn or time.monotonic() >= until:
                break
            await asyncio.sleep(_POLL_S)
        if failure := await subscription.take_failure():
            self._failure = failure, lsn
        if failure or pid:
            self._had_worker_at = time.monotonic()
        if self._failure is not None:
            failure, then = self._failure
            if (await subscription.tables()).get(failure.copied_table) is False:
                return failure.text
            if not failure.copied_table and self._applied_lsn < then:
                return f"{failure.text}. {_RETRY}"
        self._failure = None
        return _NO_WORKER if time.monotonic() > self._had_worker_at + _NO_WORKER_S else ""

    async def copy_unreplicated(self, subscription: Subscription) -> None:
        async with self.source() as source:
            await self._theirs.last.scope.apply(source)
            await self.steps.unreplicated.copy_all(source, subscription)

    async def _verify(self, subscription: Subscription, *, waits: bool, is_fenced: bool) -> str:
        """Advance ``verified_lsn`` to a state that the source had. Return the problem that prevents this, or ""."""
        memory, arrived = self.memory, self._applied_lsn
        async with self.source() as source, contextlib.AsyncExitStack() as held:
            await self._theirs.last.scope.apply(source)
            if not memory.verified_lsn:
                memory.is_stepwise = await has_unreplicated_data(source)
            held.push_async_callback(barrier.release, subscription)
            if takes_step := memory.is_stepwise and not is_fenced:
                if self.steps.unreplicated.turn.locked():
                    self.delay = "the data that are not replicated are being compared"
                    return ""
                await held.enter_async_context(self.steps.unreplicated.turn)
                try:
                    self.delay = await self.steps.take(source, subscription, is_urgent=waits)
                except NeonError as error:
                    return str(error)
                if self.delay:
                    return ""
                arrived = max(arrived, self.steps.lsn)
            xid = await self._copy_sequences(source, subscription, commits=waits, is_held=takes_step)
            if not waits and xid == self._verified_xid:
                self.progress.arrived(arrived)
                return ""
            end_lsn = await (self.steps.note(subscription) if takes_step else subscription.end_lsn())
        async with self.source() as source:
            if await publication.may_hide_ddl(source):
                return "a transaction with DDL is open at the source, which may be waiting for a synchronous standby"
            reason = self._why_outdated(await self._read_schema(source))
            if not (reason or memory.is_stepwise) and await has_unreplicated_data(source):
                reason = _NEW_DATA  # the rows since the last round may refer to them
        if reason:
            await self.give_up(subscription, reason)
            return reason
        if takes_step or not memory.is_stepwise:
            # This commit also makes the WAL before it durable, so the LSN never comes to mean other rows.
            await subscription.remember(replace(memory, verified_lsn=end_lsn))
            memory.verified_lsn = end_lsn
            self._verified_xid = [str(int(xid[0]) + 1)]  # any other transaction since makes the next round verify again
        self.progress.arrived(arrived)
        return ""

    async def _copy_sequences(self, source: Session, subscription: Subscription, *, commits: bool, is_held: bool) -> list[str]:
        """Copy the sequences, and return the subscriber's next transaction ID.

        They are read while no rows arrive, so that they are not behind the rows.
        """
        if not is_held:
            await barrier.close_gate(subscription)
        if commits:
            self.memory.sequences_lsn = "".join(await column(subscription.session, LAST_COMMIT))
        await subscription.set_sequences(await publication.read_sequences(source), self.memory, commits=commits)
        return await column(subscription.session, _NEXT_XID)
