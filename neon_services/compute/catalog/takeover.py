"""What a compute does to data that came from another branch or time, before any client or background worker runs.

Invariant: the copy never acts on the outside world in the name of its source. Its subscriptions would consume the source's
replication slots, and dropping one would drop the slot; its scheduled jobs would run a second time.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping

import psycopg
from psycopg import sql

from neon_services.compute.catalog.database_changes import forget_unfinished_copies
from neon_services.compute.catalog.following import end_following
from neon_services.compute.catalog.privileges import ensure_privileges
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, Session, column, execute, exists
from neon_services.ground.errors import NeonError
from neon_services.protocols.catalogs import NOT_UTF8

log = logging.getLogger(__name__)

ARCHIVE_SETTINGS = ("archive_mode", "archive_command", "archive_library")
_IS_VALID = "datconnlimit <> -2"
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


async def take_over(server: Server, session: Session, verifiers: Mapping[str, str] | None) -> list[int]:
    """Detach from publishers, and with ``verifiers`` replace all passwords; the databases for ``pause_jobs``. Repeatable."""
    await session.execute("SET lock_timeout = '100ms'")  # nothing else runs, so a lock is that of a prepared transaction
    try:
        await _take_over(server, session, verifiers)
    except psycopg.errors.LockNotAvailable:
        await _roll_back_blockers(server, session, session)
        await session.execute("RESET lock_timeout")
        await _take_over(server, session, verifiers)
    await session.execute("RESET lock_timeout")
    return await column(session, "SELECT oid FROM pg_database")


async def _take_over(server: Server, session: Session, verifiers: Mapping[str, str] | None) -> None:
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
    if verifiers is not None:
        roles = await (await session.execute("SELECT oid, rolname, coalesce(rolpassword, '') FROM pg_authid")).fetchall()
        changed = [(verifiers.get(name), oid) for oid, name, verifier in roles if verifier != verifiers.get(name, "")]
        async with session.transaction(), session.cursor() as cursor:  # by oid: ALTER ROLE cannot spell every name
            await cursor.executemany("UPDATE pg_authid SET rolpassword = %s WHERE oid = %s", changed)


async def store_system_settings(server: Server) -> None:
    """Make postgresql.auto.conf, from which the archive settings were left out, the branch's own. Raises NeonError."""
    try:
        async with await server.connect() as session:
            await session.execute("ALTER SYSTEM RESET archive_mode")
    except psycopg.Error as error:
        raise NeonError(f"WAL archiving cannot be turned off: {str(error).strip()}") from error


async def pause_jobs(server: Server, session: Session, databases: list[int]) -> list[int]:
    """Pause pg_cron's jobs, if its database is one of these; the others.

    Only that database's jobs run, and another one takes a restart. So a start need not visit every database.
    """
    of_cron = "datname = current_setting('cron.database_name', true)"
    for oid, name in await (
        await session.execute(f"SELECT oid, datname FROM pg_database WHERE {_IS_VALID} AND {of_cron}")
    ).fetchall():
        if oid in databases:
            async with server.inside(session, name) as inside:
                if await exists(inside, _CRON_JOBS):
                    await _roll_back_blockers(server, session, inside, ("cron.job",))
                    await inside.execute("UPDATE cron.job SET active = false WHERE active")
            return [other for other in databases if other != oid]
    return databases


async def _roll_back_blockers(
    server: Server, session: Session, looking: Session, tables: tuple[str, ...] = ("pg_authid", "pg_subscription")
) -> None:
    """Nobody could ever finish a prepared transaction that keeps the compute from starting."""
    for gid, database in await (await looking.execute(_BLOCKERS, {"tables": list(tables)})).fetchall():
        log.warning("rolling back the prepared transaction %r on this branch: it has changed %s", gid, " or ".join(tables))
        async with server.inside(session, database) as inside:
            await execute(inside, "ROLLBACK PREPARED {}", sql.Literal(gid))
