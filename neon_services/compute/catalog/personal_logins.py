"""Creates the role of a personal login, or gives it a new password, expiry and role to act as. Drops expired ones."""

from datetime import UTC, datetime

from psycopg import sql

from neon_services.compute.catalog.privileges import reaches_host
from neon_services.compute.sessions import ChangeRefused, Session, column, execute, exists
from neon_services.ground.postgres_majors import postgres_major
from neon_services.protocols.catalogs import Change
from neon_services.protocols.personal_logins import PREFIX

_ROLE = "FROM pg_roles WHERE rolname = %s"
# From Postgres 16 on, REVOKE removes only the membership that one grantor has given.
_MEMBERSHIPS = (
    "SELECT pg_get_userbyid(roleid), pg_get_userbyid(grantor) FROM pg_auth_members"
    " WHERE member = (SELECT oid FROM pg_roles WHERE rolname = %s)"
)
# Without objects, which a session can own after SET ROLE NONE.
_FORGOTTEN = (
    "SELECT rolname FROM pg_roles r WHERE starts_with(rolname, %s) AND rolname <> %s AND rolvaliduntil < now()"
    " AND NOT EXISTS (SELECT FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass AND refobjid = r.oid)"
    " AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE usesysid = r.oid)"
)


async def renew(session: Session, change: Change) -> None:
    """Create or renew the role of a personal login, in the caller's transaction. Raises ChangeRefused."""
    name, role = change.name, change.owner
    if not await exists(session, _ROLE, role):
        raise ChangeRefused(404, f"role {role} does not exist")
    if await reaches_host(session, role):
        raise ChangeRefused(403, f"role {role} can reach the compute host, which no personal login may: choose another role")
    for former in await column(session, _FORGOTTEN, PREFIX, name):
        await execute(session, "DROP ROLE {}", former)
    if not await exists(session, _ROLE, name):
        await execute(session, "CREATE ROLE {}", name)
    for former, grantor in await (await session.execute(_MEMBERSHIPS, (name,))).fetchall():
        if not postgres_major(session.info.server_version // 10000).roles_need_admin_option:
            await execute(session, "REVOKE {} FROM {}", former, name)
        else:
            await execute(session, "REVOKE {} FROM {} GRANTED BY {} CASCADE", former, name, grantor)
    until = sql.Literal(datetime.fromtimestamp(change.until, UTC).isoformat())
    attributes = "LOGIN INHERIT NOSUPERUSER NOCREATEDB NOCREATEROLE NOREPLICATION NOBYPASSRLS"
    await execute(
        session, f"ALTER ROLE {{}} {attributes} PASSWORD {{}} VALID UNTIL {{}}", name, sql.Literal(change.verifier), until
    )
    await execute(session, "GRANT {} TO {}", role, name)
    # So what a session creates belongs to the shared role, and outlives the login.
    await execute(session, "ALTER ROLE {} SET role = {}", name, sql.Literal(role))
