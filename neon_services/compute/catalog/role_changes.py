"""Changes of roles that the API asks for."""

import logging

import psycopg
from psycopg import sql

from neon_services.compute.catalog.privileges import create_role, reaches_host
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import ChangeRefused, Server, Session, column, execute, exists
from neon_services.protocols.catalogs import NOT_UTF8, Change

log = logging.getLogger(__name__)

_ROLE = "FROM pg_roles WHERE rolname = %s"
_END_SESSIONS = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = %s"
_DEPENDENCIES = (
    "pg_shdepend WHERE refclassid = 'pg_authid'::regclass AND refobjid = (SELECT oid FROM pg_roles WHERE rolname = %s)"
)


async def create(session: Session, change: Change, privileged_role: str) -> None:
    """Create a role, in the caller's transaction. Raises ChangeRefused."""
    if not await exists(session, _ROLE, change.name):
        login, verifier = not change.no_login, change.verifier or None
        await create_role(session, change.name, privileged_role, login=login, verifier=verifier, superuser=change.superuser)
    elif not change.lenient:
        raise ChangeRefused(409, f"role {change.name} already exists")
    elif change.verifier:
        await set_password(session, change)


async def set_password(session: Session, change: Change) -> None:
    """Set a role's password, in the caller's transaction. Raises ChangeRefused."""
    await _check_may_change(session, change)
    await execute(session, "ALTER ROLE {} PASSWORD {}", change.name, sql.Literal(change.verifier))
    if await exists(session, f"{_ROLE} AND rolvaliduntil < now()", change.name):  # the new password has to log in
        await execute(session, "ALTER ROLE {} VALID UNTIL 'infinity'", change.name)


async def _check_may_change(session: Session, change: Change) -> None:
    if not change.may_reach_host and await reaches_host(session, change.name):
        raise ChangeRefused(403, f"role {change.name} can reach the compute host: a key for one project is not enough")


async def check_delete(server: Server, session: Session, change: Change, privileged_role: str) -> None:
    """Try the deletion, which takes a transaction in each database, and roll it back. Raises ChangeRefused."""
    await _check_may_change(session, change)
    owned = "SELECT datname FROM pg_database WHERE pg_get_userbyid(datdba) = %s"
    if databases := await column(session, owned, change.name):
        raise ChangeRefused(422, f"role {change.name} owns database {databases[0]}: give it another owner first")
    try:
        await _try_disowning(server, session, change.name, privileged_role, "1s")
    except psycopg.errors.LockNotAvailable:  # its own transactions must not keep a role from being deleted
        await column(session, f"{_END_SESSIONS} AND backend_type = 'client backend' AND state <> 'idle'", change.name)
        await _try_disowning(server, session, change.name, privileged_role, "10s")


async def _try_disowning(server: Server, session: Session, name: str, privileged_role: str, lock_timeout: str) -> None:
    roles = await column(session, f"SELECT oid {_ROLE}", name)
    for database, heir in (await _heirs(session, name, privileged_role)).items():
        async with server.inside(session, database) as inside, inside.transaction(force_rollback=True):
            await column(inside, "SELECT set_config('lock_timeout', %s, true)", lock_timeout)
            await _disown(inside, name, heir)
            query = (
                "SELECT pg_describe_object(classid, objid, objsubid) FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass"
                f" AND refobjid = {roles[0]} AND dbid IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))"
            )
            if left := await column(inside, query):
                text = f"role {name} has privileges on {left[0]} in database {database} that only their grantor can revoke"
                raise ChangeRefused(422, text)


async def delete(server: Server, session: Session, name: str, privileged_role: str) -> None:
    """End its sessions, give what it owns to the owners of the databases, and drop it. It may be repeated."""
    if not await exists(session, _ROLE, name):
        return
    log.info("dropping role %s", name)
    await execute(session, "ALTER ROLE {} NOLOGIN", name)
    await column(session, _END_SESSIONS, name)
    for database, heir in (await _heirs(session, name, privileged_role)).items():
        async with server.inside(session, database) as inside, inside.transaction():
            await _disown(inside, name, heir)
    await execute(session, "DROP ROLE {}", name)


async def _heirs(session: Session, name: str, privileged_role: str) -> dict[str, str]:
    """Return the databases in which the role has anything, each with the role that gets its objects.

    A SECURITY DEFINER function runs as its heir, so no heir may reach the host unless the role could.
    """
    if not await exists(session, _ROLE, name):
        return {}
    query = (
        "SELECT datname, pg_get_userbyid(datdba) FROM pg_database"
        f" WHERE datconnlimit <> -2 AND (datname = 'postgres' OR oid IN (SELECT dbid FROM {_DEPENDENCIES}))"
    )
    owners: dict[str, str] = dict(await (await session.execute(query, (name,))).fetchall())  # type: ignore[arg-type]
    if await exists(session, f"{_ROLE} AND rolsuper", name):  # only a superuser may own a foreign-data wrapper, for one
        return dict.fromkeys(owners, SUPERUSER)
    return {
        database: privileged_role if owner == name or NOT_UTF8 in owner or await reaches_host(session, owner) else owner
        for database, owner in owners.items()
    }


async def _disown(inside: Session, name: str, heir: str) -> None:
    statement = sql.SQL("REASSIGN OWNED BY {0} TO {1}; DROP OWNED BY {0}").format(sql.Identifier(name), sql.Identifier(heir))
    in_utf8 = statement.as_bytes(inside)
    # Converted to the encoding of this database, the names would not be found.
    await inside.execute("SET LOCAL client_encoding = SQL_ASCII")
    await inside.execute(in_utf8)
