"""What a compute does to data that came from another branch or time, before any client or background worker runs.

Invariant: the copy never acts on the outside world in the name of its source. Its subscriptions would consume the source's
replication slots, and dropping one would drop the slot; its scheduled jobs would run a second time; and its foreign tables
would change the real ones.
"""

import logging
from collections.abc import Awaitable, Callable

import psycopg
from msgspec.structs import replace
from psycopg import sql

from neon_services.compute.catalog.database_changes import forget_unfinished_copies
from neon_services.compute.catalog.following import end_following
from neon_services.compute.catalog.foreign_servers import NOWHERE, databases_with_servers, disconnect, reconnect
from neon_services.compute.catalog.ledger import Ledger, write_ledger
from neon_services.compute.catalog.privileges import ensure_privileges
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, Session, column, execute, exists
from neon_services.ground.errors import NeonError
from neon_services.protocols.catalogs import NOT_UTF8, Change

log = logging.getLogger(__name__)

ARCHIVE_SETTINGS = ("archive_mode", "archive_command", "archive_library")
_IS_VALID = "datconnlimit <> -2"
_SERVER_CATALOGS = ("pg_foreign_server", "pg_user_mapping")
# Any role can create a table of this name, with triggers; only the extension's own is a member of it.
_CRON_JOBS = (
    "FROM pg_depend JOIN pg_extension ON refobjid = pg_extension.oid WHERE extname = 'pg_cron' AND deptype = 'e'"
    " AND classid = 'pg_class'::regclass AND objid = to_regclass('cron.job')"
    " AND (SELECT rolsuper FROM pg_class JOIN pg_roles ON relowner = pg_roles.oid WHERE pg_class.oid = objid)"
)
_CLOSED_TO_PUBLIC = (
    f"SELECT datname FROM pg_database WHERE {_IS_VALID} AND NOT has_database_privilege('public', oid, 'CONNECT')"
)
_ADD_SUPERUSER = """
INSERT INTO pg_authid
    (oid, rolname, rolsuper, rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolreplication, rolbypassrls, rolconnlimit)
VALUES (pg_nextoid('pg_authid', 'oid', 'pg_authid_oid_index'), %s, true, true, true, true, true, true, true, -1)
"""
# By oid, because ALTER ROLE cannot spell every name.
_SET_VERIFIERS = """
UPDATE pg_authid SET rolpassword = nullif(verifier, '') FROM unnest(%s::oid[], %s::text[]) new(role, verifier) WHERE oid = role
"""
_BLOCKERS = """
SELECT DISTINCT gid, p.database FROM pg_prepared_xacts p JOIN pg_locks own ON own.transactionid = p.transaction
JOIN pg_locks held USING (virtualtransaction)
WHERE held.mode <> 'AccessShareLock'
  AND (held.relation::regclass::text = ANY(%(tables)s) OR held.classid::regclass::text = ANY(%(tables)s))
"""


async def adopt_outside_data(stand_in: Server, attach_proposer: Callable[[], Awaitable[None]], privileged_role: str) -> None:
    """Add the role and the database that computes log in with to the data of an outside Postgres. Raises NeonError."""
    try:
        try:
            session = await stand_in.connect()
        except psycopg.OperationalError:  # the source may have dropped or closed the database postgres
            session = await stand_in.connect("template1")
        async with session:
            # DDL would wait for the walproposer, which needs this role to connect.
            await session.execute("SET synchronous_commit = off")
            await session.execute("UPDATE pg_authid SET rolname = rolname || '_' || oid WHERE rolname = %s", (SUPERUSER,))
            await session.execute("UPDATE pg_database SET datallowconn = true WHERE datname = 'postgres' AND NOT datallowconn")
            await session.execute(_ADD_SUPERUSER, (SUPERUSER,))
            await attach_proposer()
            if not await exists(session, "FROM pg_database WHERE datname = 'postgres'"):
                await session.execute("CREATE DATABASE postgres TEMPLATE template0")
            if closed := await column(session, _CLOSED_TO_PUBLIC):
                await ensure_privileges(session, privileged_role)
                for name in (name for name in closed if NOT_UTF8 not in name):
                    await execute(session, "GRANT CONNECT ON DATABASE {} TO {}", name, privileged_role)
    except psycopg.Error as error:
        raise NeonError(f"cannot create the role {SUPERUSER} as {stand_in.superuser}: {str(error).strip()}") from error


async def take_over(
    server: Server, session: Session, change: Change, ledger: Ledger, copy_key: str, *, has_arrived: bool = False
) -> Ledger:
    """Carry out a takeover, and return the ledger with what is left for ``settle_jobs``. Repeatable.

    With ``has_arrived`` only the passwords are left to do.
    """
    await session.execute("SET lock_timeout = '100ms'")  # nothing else runs, so a lock is that of a prepared transaction
    try:
        await _take_over(server, session, change)
    except psycopg.errors.LockNotAvailable:
        await _roll_back_blockers(server, session, session)
        await session.execute("RESET lock_timeout")
        await _take_over(server, session, change)
    await session.execute("RESET lock_timeout")
    if has_arrived:
        return ledger
    if change.arrival == "move":
        await _reconnect(server, session, ledger, copy_key, None)
        ledger = replace(ledger, disconnected={})
        return ledger if ledger.paused is None else replace(ledger, unpaused=[], resumes=True)
    if ledger.timeline not in change.own_timelines:
        if change.arrival == "copy":
            ledger = await _disconnect(server, session, ledger, copy_key)
        paused = (ledger.paused or []) if change.arrival == "copy" else None
        databases = await column(session, "SELECT oid FROM pg_database")
        ledger = replace(ledger, unpaused=databases, paused=paused, resumes=False)
    if change.own_timelines:  # the data may be the branch's own, and come back from a copy
        await _reconnect(server, session, ledger, copy_key, change.own_timelines)
    return replace(ledger, own_timelines=change.own_timelines)


async def _disconnect(server: Server, session: Session, ledger: Ledger, key: str) -> Ledger:
    if await exists(session, "FROM pg_subscription"):  # the connection string has the publisher's password
        await _roll_back_blockers(server, session, session, ("pg_subscription",))
        await session.execute("UPDATE pg_subscription SET subconninfo = %s", (f"host={NOWHERE}",))
    for oid, database in await databases_with_servers(session):
        if NOT_UTF8 not in database:
            async with server.inside(session, database) as inside:
                await _roll_back_blockers(server, session, inside, _SERVER_CATALOGS)
                async with inside.transaction():  # the ledger is in a shared catalog, so it commits with the servers
                    names, options = await disconnect(inside, key, ledger.disconnected.get(oid, ""), ledger.timeline)
                    if options:
                        ledger = await write_ledger(inside, replace(ledger, disconnected=ledger.disconnected | {oid: options}))
                if names:
                    log.warning("foreign servers of %s are disconnected on this branch: %s", database, ", ".join(names))
    return ledger


async def _reconnect(server: Server, session: Session, ledger: Ledger, key: str, timelines: list[str] | None) -> None:
    for oid, database in await databases_with_servers(session) if ledger.disconnected else ():
        if oid in ledger.disconnected and NOT_UTF8 not in database:
            async with server.inside(session, database) as inside:
                await _roll_back_blockers(server, session, inside, _SERVER_CATALOGS)
                async with inside.transaction():
                    await reconnect(inside, key, ledger.disconnected[oid], timelines)


async def _take_over(server: Server, session: Session, change: Change) -> None:
    # The catalog is shared, so this reaches all databases in one transaction, which ALTER SUBSCRIPTION cannot.
    detach = "UPDATE pg_subscription SET subenabled = false, subslotname = NULL WHERE subenabled OR subslotname IS NOT NULL"
    if names := await column(session, f"{detach} RETURNING subname"):
        log.warning("subscriptions are disabled and have no slot on this branch: %s", ", ".join(names))
    for database in await column(
        session, f"SELECT datname FROM pg_database WHERE {_IS_VALID} AND oid IN (SELECT subdbid FROM pg_subscription)"
    ):
        if NOT_UTF8 not in database:  # nothing can connect to such a name from here
            async with server.inside(session, database) as inside:
                await forget_unfinished_copies(inside)
                await end_following(inside)
    if (verifiers := change.verifiers) is not None:
        roles = await (await session.execute("SELECT oid, rolname, coalesce(rolpassword, '') FROM pg_authid")).fetchall()
        changed = {oid: new for oid, name, old in roles if old != (new := verifiers.get(name, old and change.verifier))}
        await session.execute(_SET_VERIFIERS, (list(changed), list(changed.values())))


async def store_system_settings(server: Server) -> None:
    """Make postgresql.auto.conf, from which the archive settings were left out, the branch's own. Raises NeonError."""
    try:
        async with await server.connect() as session:
            await session.execute("ALTER SYSTEM RESET archive_mode")
    except psycopg.Error as error:
        raise NeonError(f"WAL archiving cannot be turned off: {str(error).strip()}") from error


async def settle_jobs(server: Server, session: Session, ledger: Ledger) -> Ledger:
    """Pause or resume pg_cron's jobs as the ledger asks, and return the new ledger.

    Only the jobs of pg_cron's database run, and another one takes a restart. So a start need not visit every database.
    """
    of_cron = "datname = current_setting('cron.database_name', true)"
    found = await (await session.execute(f"SELECT oid, datname FROM pg_database WHERE {_IS_VALID} AND {of_cron}")).fetchone()
    is_due = ledger.resumes or ledger.own_timelines or ledger.jobs_ran_on != ledger.timeline
    if found is None or not (is_due or found[0] in ledger.unpaused):
        return ledger
    oid, name = found
    async with server.inside(session, name) as inside:
        if has_jobs := await exists(inside, _CRON_JOBS):
            await _roll_back_blockers(server, session, inside, ("cron.job",))
        async with inside.transaction():  # the ledger is in a shared catalog, so it commits with the jobs
            paused_on = dict.fromkeys(ledger.paused or (), "") | ledger.paused_on
            if has_jobs and oid in ledger.unpaused:
                jobs = await column(inside, "UPDATE cron.job SET active = false WHERE active RETURNING jobid")
                paused_on |= dict.fromkeys(jobs, ledger.jobs_ran_on)
            resumed = [job for job, timeline in paused_on.items() if ledger.resumes or timeline in ledger.own_timelines]
            if has_jobs and resumed:
                await inside.execute("UPDATE cron.job SET active = true WHERE jobid = ANY(%s::int8[])", (resumed,))
            paused_on = {job: timeline for job, timeline in paused_on.items() if job not in resumed}
            is_copy = ledger.paused is not None and not ledger.resumes
            ledger = replace(ledger, paused=sorted(paused_on) if is_copy else None, paused_on=paused_on if is_copy else {})
            ledger = replace(ledger, unpaused=[other for other in ledger.unpaused if other != oid], resumes=False)
            return await write_ledger(inside, replace(ledger, jobs_ran_on=ledger.timeline, own_timelines=[]))


async def _roll_back_blockers(
    server: Server, session: Session, looking: Session, tables: tuple[str, ...] = ("pg_authid", "pg_subscription")
) -> None:
    """Roll back the prepared transactions that keep the compute from starting, because no client could ever finish them."""
    for gid, database in await (await looking.execute(_BLOCKERS, {"tables": list(tables)})).fetchall():
        log.warning("rolling back the prepared transaction %r on this branch: it has changed %s", gid, " or ".join(tables))
        async with server.inside(session, database) as inside:
            await execute(inside, "ROLLBACK PREPARED {}", sql.Literal(gid))
