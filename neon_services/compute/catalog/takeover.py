"""What a compute does to data that came from another branch or time, before any client or background worker runs.

Invariant: the copy never acts on the outside world in the name of its source. Its subscriptions would consume the source's
replication slots, and dropping one would drop the slot; its scheduled jobs would run a second time; and its foreign tables
would change the real ones.
"""

import logging
from collections.abc import Awaitable, Callable

import psycopg
from msgspec.structs import replace

from neon_services.compute.catalog.database_changes import forget_unfinished_copies
from neon_services.compute.catalog.following import end_following
from neon_services.compute.catalog.foreign_servers import NOWHERE
from neon_services.compute.catalog.ledger import Ledger, read_ledger
from neon_services.compute.catalog.outside import Outside
from neon_services.compute.catalog.privileges import ensure_privileges
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, Session, column, execute, exists
from neon_services.ground.errors import NeonError
from neon_services.protocols.catalogs import NOT_UTF8, Change

log = logging.getLogger(__name__)

ARCHIVE_SETTINGS = ("archive_mode", "archive_command", "archive_library")
_IS_VALID = "datconnlimit <> -2"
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
UPDATE pg_authid SET rolpassword = nullif(verifier, '') FROM unnest(%s::oid[], %s::text[]) new(role, verifier)
WHERE oid = role AND coalesce(rolpassword, '') <> verifier
"""
# Postgres always hashes a constant array. The plan of a join would depend on statistics, which pg_authid may lack.
_SET_OTHER_VERIFIERS = """
UPDATE pg_authid SET rolpassword = nullif(%(verifier)s, '')
WHERE rolpassword NOT IN ('', %(verifier)s) AND oid <> ALL(%(named)s::oid[])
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


async def take_over(outside: Outside, change: Change, *, has_arrived: bool = False) -> Ledger:
    """Carry out a takeover, and return the ledger with what is left for ``settle_jobs``. Repeatable.

    With ``has_arrived`` only the passwords are left to do.
    """
    server, session = outside.server, outside.session
    await session.execute("SET lock_timeout = '100ms'")  # nothing else runs, so a lock is that of a prepared transaction
    try:
        await _take_over(server, session, change)
    except psycopg.errors.LockNotAvailable:
        await outside.roll_back_blockers(session, "pg_authid", "pg_subscription")
        await session.execute("RESET lock_timeout")
        await _take_over(server, session, change)
    await session.execute("RESET lock_timeout")
    ledger = await read_ledger(session)
    if has_arrived:
        return ledger
    if change.arrival == "move":
        return await outside.take_all_back(ledger, change.other_timelines)
    if change.arrival == "import":  # the source may be a copy, and what that has paused stays so
        return await outside.pause_jobs(replace(ledger, is_copy=False, paused_on={}) if ledger.is_copy else ledger)
    if ledger.timeline not in change.own_timelines:
        if await exists(session, "FROM pg_subscription"):  # the connection string has the publisher's password
            await outside.roll_back_blockers(session, "pg_subscription")
            await session.execute(  # one without a string uses a foreign server, which is cut off below
                "UPDATE pg_subscription SET subconninfo = %s WHERE subconninfo IS NOT NULL", (f"host={NOWHERE}",)
            )
        ledger = await outside.give_up(ledger)
    return await outside.take_back(ledger, change.own_timelines)  # the data may be the branch's own, and come back from a copy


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
        # Postgres cannot compare a name in another encoding, so such a name makes this code look through all of them.
        plain = [name for name in verifiers if name.isascii()]
        query = "SELECT oid, rolname FROM pg_authid WHERE rolname = ANY(%s::name[]) OR %s"
        roles = await (await session.execute(query, (plain, len(plain) < len(verifiers)))).fetchall()
        named = {oid: verifiers[name] for oid, name in roles if name in verifiers}
        await session.execute(_SET_OTHER_VERIFIERS, {"verifier": change.verifier, "named": list(named)})
        await session.execute(_SET_VERIFIERS, (list(named), list(named.values())))


async def store_system_settings(server: Server) -> None:
    """Make postgresql.auto.conf, from which the archive settings were left out, the branch's own. Raises NeonError."""
    try:
        async with await server.connect() as session:
            await session.execute("ALTER SYSTEM RESET archive_mode")
    except psycopg.Error as error:
        raise NeonError(f"WAL archiving cannot be turned off: {str(error).strip()}") from error
