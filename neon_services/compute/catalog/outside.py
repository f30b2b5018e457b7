"""Gives a branch's data their power over outside systems, or takes it away: pg_cron's jobs and the foreign servers.

The ledger records what was taken away. It is in a shared catalog, so it commits with the change in any database.
"""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from msgspec.structs import replace
from psycopg import sql

from neon_services.compute.catalog import foreign_servers
from neon_services.compute.catalog.ledger import Ledger, write_ledger
from neon_services.compute.sessions import Server, Session, column, execute, exists
from neon_services.protocols.catalogs import NOT_UTF8

log = logging.getLogger(__name__)

_CRON_DATABASE = """
SELECT oid, datname FROM pg_database WHERE datconnlimit <> -2 AND datname = current_setting('cron.database_name', true)
"""
# Any role can create a table of this name, with triggers; only the extension's own is a member of it.
_CRON_JOBS = (
    "FROM pg_depend JOIN pg_extension ON refobjid = pg_extension.oid WHERE extname = 'pg_cron' AND deptype = 'e'"
    " AND classid = 'pg_class'::regclass AND objid = to_regclass('cron.job')"
    " AND (SELECT rolsuper FROM pg_class JOIN pg_roles ON relowner = pg_roles.oid WHERE pg_class.oid = objid)"
)
# pg_cron reads its jobs again when their table is invalidated. Its own trigger for that does not fire in our sessions.
_RELOAD_JOBS = "UPDATE pg_class SET relname = relname WHERE oid = 'cron.job'::regclass"
_BLOCKERS = """
SELECT DISTINCT gid, p.database FROM pg_prepared_xacts p JOIN pg_locks own ON own.transactionid = p.transaction
JOIN pg_locks held USING (virtualtransaction)
WHERE held.mode <> 'AccessShareLock'
  AND (held.relation::regclass::text = ANY(%(tables)s) OR held.classid::regclass::text = ANY(%(tables)s))
"""


@dataclass(frozen=True, slots=True)
class Outside:
    """The operations on one compute's jobs and foreign servers. Each is repeatable, and returns the new ledger."""

    server: Server
    session: Session
    key: str  #: encrypts the options of disconnected servers
    is_starting: bool  #: no client can connect yet

    async def give_up(self, ledger: Ledger) -> Ledger:
        """Disconnect the foreign servers, and leave it to ``settle_jobs`` to pause the jobs."""

        async def disconnect(oid: int, inside: Session) -> None:
            nonlocal ledger
            names, options = await foreign_servers.disconnect(
                inside, self.key, ledger.disconnected.get(oid, ""), ledger.timeline
            )
            if options:
                ledger = await write_ledger(inside, replace(ledger, disconnected=ledger.disconnected | {oid: options}))
            if names:
                log.warning("foreign servers of %s are disconnected on this branch: %s", inside.info.dbname, ", ".join(names))

        await self._change_servers(disconnect)
        return replace(await self.pause_jobs(ledger), is_copy=True)

    async def pause_jobs(self, ledger: Ledger) -> Ledger:
        """Leave it to ``settle_jobs`` to pause the jobs of every database."""
        return replace(ledger, unpaused=await column(self.session, "SELECT oid FROM pg_database"), own_timelines=[])

    async def take_back(self, ledger: Ledger, timelines: list[str]) -> Ledger:
        """Reconnect the servers that were in use on one of the timelines, and leave those jobs to ``settle_jobs``."""
        if timelines:
            await self._reconnect(ledger, lambda timeline: timeline in timelines)
        return replace(ledger, own_timelines=timelines)

    async def take_all_back(self, ledger: Ledger, others: list[str]) -> Ledger:
        """Undo what any copy has done, except to the jobs and servers of the timelines ``others``, whose branches keep them.

        The jobs that an import has yet to pause are still paused.
        """
        await self._reconnect(ledger, lambda timeline: timeline not in others)
        paused_on = _without(ledger.paused_on, others)
        unpaused = [] if ledger.is_copy and ledger.jobs_ran_on not in others else ledger.unpaused
        resumed = sorted({timeline for timelines in paused_on.values() for timeline in timelines})
        return replace(ledger, disconnected={}, unpaused=unpaused, is_copy=False, paused_on=paused_on, own_timelines=resumed)

    async def settle_jobs(self, ledger: Ledger) -> Ledger:
        """Pause and resume pg_cron's jobs as the ledger asks.

        Only the jobs of pg_cron's database run, and another one takes a restart. So a start need not visit every database.
        """
        if (found := await (await self.session.execute(_CRON_DATABASE)).fetchone()) is None:
            return ledger
        oid, name = found
        settled = replace(
            ledger,
            unpaused=[other for other in ledger.unpaused if other != oid],
            own_timelines=[],
            jobs_ran_on=ledger.timeline,
        )
        if settled == ledger:
            return ledger
        async with self.server.inside(self.session, name) as inside:
            if has_jobs := await exists(inside, _CRON_JOBS):
                await self.roll_back_blockers(inside, "cron.job")
            async with inside.transaction():
                paused_on = ledger.paused_on
                if has_jobs and oid in ledger.unpaused:
                    paused_on = await _pause(inside, ledger)
                resumed = [job for job, timelines in paused_on.items() if set(timelines) & set(ledger.own_timelines)]
                if has_jobs:
                    await inside.execute("UPDATE cron.job SET active = true WHERE jobid = ANY(%s::int8[])", (resumed,))
                    await inside.execute(_RELOAD_JOBS)
                return await write_ledger(inside, replace(settled, paused_on=_without(paused_on, ledger.own_timelines)))

    async def roll_back_blockers(self, looking: Session, *tables: str) -> None:
        """Roll back the prepared transactions that keep the compute from starting, because no client could ever finish them."""
        if not self.is_starting:
            return
        for gid, database in await (await looking.execute(_BLOCKERS, {"tables": list(tables)})).fetchall():
            log.warning("rolling back the prepared transaction %r on this branch: it has changed %s", gid, " or ".join(tables))
            async with self.server.inside(self.session, database) as inside:
                await execute(inside, "ROLLBACK PREPARED {}", sql.Literal(gid))

    async def _reconnect(self, ledger: Ledger, is_wanted: Callable[[str], bool]) -> None:
        async def reconnect(oid: int, inside: Session) -> None:
            await foreign_servers.reconnect(inside, self.key, ledger.disconnected.get(oid, ""), is_wanted)

        if ledger.disconnected:
            await self._change_servers(reconnect)

    async def _change_servers(self, change: Callable[[int, Session], Awaitable[None]]) -> None:
        """Call ``change`` with the oid of each database that may have foreign servers, in a transaction there."""
        for oid, database in await foreign_servers.databases_with_servers(self.session):
            if NOT_UTF8 not in database:
                async with self.server.inside(self.session, database) as inside:
                    await self.roll_back_blockers(inside, "pg_foreign_server", "pg_user_mapping")
                    async with inside.transaction():
                        await change(oid, inside)


def _without(paused_on: dict[int, list[str]], timelines: list[str]) -> dict[int, list[str]]:
    return {job: left for job, active_on in paused_on.items() if (left := sorted(set(active_on) - set(timelines)))}


async def _pause(session: Session, ledger: Ledger) -> dict[int, list[str]]:
    """Pause the active jobs, and return the new ``paused_on``. It omits an import's jobs, which their source still runs."""
    jobs = await column(session, "UPDATE cron.job SET active = false WHERE active RETURNING jobid")
    return ledger.paused_on | {job: [*ledger.paused_on.get(job, ()), ledger.jobs_ran_on] for job in jobs if ledger.is_copy}
