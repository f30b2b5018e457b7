"""The short tasks at a source: the checks before it is followed, and the removal of what following has left there."""

import asyncio
from pathlib import Path

from msgspec.structs import replace

from neon_services.compute.jobs.follow import hosts
from neon_services.compute.jobs.follow.collation_versions import mismatches, survey
from neon_services.compute.jobs.follow.follower import Follower, Login, some
from neon_services.compute.jobs.follow.subscriber import publication, scope
from neon_services.compute.jobs.follow.subscriber.dumps import run
from neon_services.compute.node.postgres_process import server_version
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import WAL_SEGMENT_SIZE
from neon_services.protocols.extensions import SUPPORTED, preloaded
from neon_services.protocols.follow import PLAIN_ROLE, Exclusions, Facts, Order, Survey
from neon_services.source.checks import check_base_backup, describe
from neon_services.source.sessions import Session, SourceError, column, connect, rows

_OLDEST_MAJOR = 15
_SIZES = {"wal_segment_size": WAL_SEGMENT_SIZE, "block_size": 8192, "wal_block_size": 8192, "segment_size": 131072}
_SLOTS = """
SELECT count(*) FILTER (WHERE slot_name = %s), current_setting('max_replication_slots')::int - count(*)
FROM pg_replication_slots
"""
_EXTENSIONS = "SELECT extname FROM pg_extension ORDER BY 1"


class Inspection(Follower):
    """The task that inspects a source.

    It ends in the state ``ended`` with the facts of a new source, or ``stopped`` with a refusal.
    """

    def __init__(self, order: Order, directory: Path, installations: Path) -> None:
        super().__init__(order, directory)
        self._installations = installations

    async def run(self) -> None:
        try:
            if self.order.is_copied:
                await self._check_login()
            else:
                self._report.facts = await (self._inspect_logical() if self.order.is_logical else self._inspect_physical())
            self.say("ended")
        except NeonError as error:
            self.say("stopped", str(error), is_final=True)

    async def _check_login(self) -> None:
        """Check a new login for a source that is already followed."""
        if self.order.is_logical:  # Aurora refuses a part of the probe below
            async with connect(self.primary_login, "database") as session:
                if self.order.subscriber_id and not (await column(session, _SLOTS, self.order.slot))[0]:
                    raise NeonError(f"that server lacks the slot {self.order.slot}: correct the address")
            return
        statuses = await hosts.probe_all(self.logins, self.order.slot)
        for status in statuses:
            if status.problem and (status.reach == "up" or all(other.problem for other in statuses)):
                raise NeonError(status.problem)
            if not status.problem and (objection := hosts.objection(status, self.order, status.version)):
                raise NeonError(objection)

    async def _inspect_logical(self) -> Facts:
        async with connect(self.primary_login) as session:
            facts = await self._describe(session, self.primary_login)
            exclusions = await scope.complete(session, self.order.exclusions)
            await self._check_extensions(session, exclusions, facts.pg_version)
            self._report.warnings += await publication.check_publisher(session, exclusions)
            # A managed service preloads many libraries for itself, so only those of the copied extensions count.
            excluded, extensions = await scope.read_scope(session, exclusions), await column(session, _EXTENSIONS)
            needed = preloaded(name for name in extensions if name in SUPPORTED and not excluded.omits("EXTENSION", "-", name))
        async with connect(self.primary_login, "database"):  # managed services give the right by a role of their own
            return replace(facts, exclusions=exclusions, libraries=[name for name in facts.libraries if name in needed])

    async def _check_extensions(self, session: Session, exclusions: Exclusions, major: int) -> None:
        if not (pg_config := self._installations / str(major) / "bin" / "pg_config").exists():
            return  # the control plane refuses a major that no host has
        installed = Path((await run("find the extensions", b"", pg_config, "--sharedir")).decode().strip(), "extension")
        excluded, missing = await scope.read_scope(session, exclusions), []
        for name in await column(session, _EXTENSIONS):
            if not (excluded.omits("EXTENSION", "-", name) or (installed / f"{name}.control").exists()):
                missing.append(name)
        if missing:
            raise NeonError(f"the compute hosts lack the extension {some(missing)}: install it, or use --exclude-extension")

    async def _inspect_physical(self) -> Facts:
        statuses = await hosts.probe_all(self.logins, self.order.slot)
        chosen = hosts.best(status for status in statuses if not status.problem) or statuses[0]
        login = self.logins[chosen.host]
        async with connect(login) as session:
            await check_base_backup(session)
            facts = await self._describe(session, login)
            await self._check_storage(session)
        async with connect(login, "true"):
            if chosen.problem:
                raise NeonError(chosen.problem)
        postgres = self._installations / str(facts.pg_version) / "bin" / "postgres"
        order = replace(self.order, system_id=chosen.system_id)
        for status in statuses:
            if status.problem:
                self._report.warnings.append(f"{status.host}: {status.problem}"[:500])
            elif objection := hosts.objection(
                status, order, server_version(str(postgres)) if postgres.exists() else status.version
            ):
                raise NeonError(objection)
        self._report.logins = chosen.logins
        if postgres.exists():  # the control plane refuses a major that no host has
            self._report.survey = await survey(postgres, login)
        return replace(facts, system_id=chosen.system_id)

    async def _describe(self, session: Session, login: Login) -> Facts:
        if session.info.server_version < _OLDEST_MAJOR * 10000:
            raise NeonError(f"the source runs a Postgres before {_OLDEST_MAJOR}: upgrade it, or use pg_dump and pg_restore")
        ((is_taken, free),) = await rows(session, _SLOTS, self.order.slot)
        if is_taken:
            raise NeonError(f"the source has a replication slot {self.order.slot} already: drop it, or choose another name")
        if free < 1 + self.order.is_logical:  # the copy of a table takes another one
            raise NeonError("the source has too few free replication slots: raise max_replication_slots")
        if await column(session, "SELECT 1 FROM pg_settings WHERE name = 'max_slot_wal_keep_size' AND setting = '-1'"):
            self._report.warnings.append(
                "the source has no max_slot_wal_keep_size: set it, or a long outage of this cluster can fill the source's disk"
            )
        owners = await column(session, "SELECT rolname FROM pg_roles WHERE starts_with(rolname, 'neondb_owner')")
        return replace(await describe(session, login, one_database=self.order.is_logical), owners=owners)

    async def _check_storage(self, session: Session) -> None:
        for name, value in await rows(session, "SELECT name, setting::int FROM pg_settings WHERE name = ANY(%s)", list(_SIZES)):
            if value != _SIZES[name]:
                raise NeonError(f"the source has an unusual {name}: import it without following, or use logical replication")
        if await column(session, "SELECT 1 WHERE pg_is_in_recovery() AND current_setting('full_page_writes') = 'off'"):
            raise NeonError("a standby cannot be copied without full_page_writes: turn that on, or follow the primary")
        query = "SELECT 1 FROM pg_roles WHERE rolsuper AND rolcanlogin AND rolname ~ %s"
        if not await column(session, query, f"^{PLAIN_ROLE}$"):
            raise NeonError("the source has no superuser with LOGIN, which branches need to start: create one")
        if not await column(session, "SELECT 1 FROM pg_database WHERE datname = 'postgres' AND datallowconn"):
            raise NeonError("the source has no database postgres that allows connections, which computes need: create it")


class Collating(Follower):
    """Compares the collations of a server that is imported, which only the operator's command can reach."""

    def __init__(self, order: Order, directory: Path, postgres: Path) -> None:
        super().__init__(order, directory)
        self._postgres = postgres

    async def run(self) -> None:
        self._report.survey = Survey(mismatches=mismatches(self._postgres, self.order.collations))
        self.say("ended")


class Release(Follower):
    """Drops the slot on every host, and a logical follower's publication."""

    async def run(self) -> None:
        problems = await asyncio.gather(*(self._release(host, login) for host, login in self.logins.items()))
        if left := next(filter(None, problems), ""):
            raise NeonError(left)
        self.say("ended")

    async def _release(self, host: str, login: Login) -> str:
        slot = self.order.slot
        try:
            async with connect(login) as session:
                if self.order.is_logical:
                    await publication.remove(session, slot, self.order.subscriber_id)
                else:
                    await hosts.drop_slot(session, slot)
        except SourceError as error:
            return f"{host}: {error}"
        return ""
