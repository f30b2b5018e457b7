"""The roles of a project's owners: members of the privileged role, which may do much, but are no superusers.

Invariant: a role gets REPLICATION from here only together with membership of ``LOGICAL_ROLE``, in one transaction. The ``neon``
library keeps physical WAL from the members of that role, and CREATEROLE from the host (``postgres_ext/neon/privileges``).
"""

import logging

import psycopg
from psycopg import sql

from neon_services.ground.postgres_majors import postgres_major

log = logging.getLogger(__name__)

Session = psycopg.AsyncConnection[tuple[object, ...]]

#: Its members may use REPLICATION for logical decoding only. That it exists also says that the owners have been upgraded.
LOGICAL_ROLE = "neon_logical_replication"
#: A member of one of these may do on this host what its system user may; a superuser is a member of all roles.
_HOST_ROLES = ["pg_execute_server_program", "pg_read_server_files", "pg_write_server_files"]
#: What owners have and may grant. The parts of pg_monitor are named because ADMIN OPTION does not extend to them.
GRANTABLE_ROLES = (
    *("pg_read_all_data", "pg_write_all_data", "pg_signal_backend"),
    *("pg_monitor", "pg_read_all_settings", "pg_read_all_stats", "pg_stat_scan_tables"),
)
_GRANTABLE = sql.SQL(", ").join(map(sql.Identifier, GRANTABLE_ROLES))


async def ensure_privileges(session: Session, privileged_role: str, *, create: bool = True) -> None:
    """Create the privileged role, or upgrade it and its members once. With ``create=False`` a missing one stays missing.

    When all is in order this is one query and no write, so what a superuser revokes afterwards stays revoked.
    """
    query = "SELECT rolname FROM pg_catalog.pg_roles WHERE rolname = ANY(%s)"
    found = {name for (name,) in await (await session.execute(query, ([privileged_role, LOGICAL_ROLE],))).fetchall()}
    if len(found) == 2 or (privileged_role not in found and not create):
        return
    privileged = sql.Identifier(privileged_role)
    async with session.transaction():
        if LOGICAL_ROLE not in found:
            await session.execute(sql.SQL("CREATE ROLE {} NOLOGIN").format(sql.Identifier(LOGICAL_ROLE)))
        if privileged_role not in found:
            await session.execute(sql.SQL("CREATE ROLE {} NOLOGIN CREATEDB CREATEROLE BYPASSRLS").format(privileged))
        else:
            await _upgrade_owners(session, privileged_role)
        await session.execute(sql.SQL("GRANT {} TO {} WITH ADMIN OPTION").format(_GRANTABLE, privileged))


async def _upgrade_owners(session: Session, privileged_role: str) -> None:
    """Give the privileged role and its members the privileges of owners.

    A role that has REPLICATION already got it from a superuser or the specification, and keeps physical replication.
    """
    query = (
        "SELECT DISTINCT owner.rolname, owner.rolreplication FROM pg_catalog.pg_auth_members"
        " JOIN pg_catalog.pg_roles owner ON owner.oid = member JOIN pg_catalog.pg_roles privileged ON privileged.oid = roleid"
        " WHERE privileged.rolname = %s AND NOT owner.rolsuper"
    )
    owners = {str(name): replicates for name, replicates in await (await session.execute(query, (privileged_role,))).fetchall()}
    log.info("giving the privileges of owners to %s and its %d members", privileged_role, len(owners))
    if not postgres_major(session.info.server_version // 10000).roles_need_admin_option:  # the first releases withheld it there
        for name in (privileged_role, *owners):
            await session.execute(sql.SQL("ALTER ROLE {} CREATEROLE").format(sql.Identifier(name)))
    for name, replicates in owners.items():
        if not replicates:
            # in this order: the library ends the membership when a superuser gives REPLICATION
            await session.execute(sql.SQL("ALTER ROLE {} REPLICATION").format(sql.Identifier(name)))
            await session.execute(sql.SQL("GRANT {} TO {}").format(sql.Identifier(LOGICAL_ROLE), sql.Identifier(name)))


async def keep_managing_roles(session: Session, privileged_role: str, old_major: int) -> None:
    """Let owners go on managing their roles after pg_upgrade.

    From Postgres 16 on, CREATEROLE needs ADMIN OPTION on a role, and owners have no superuser to ask.
    """
    if postgres_major(old_major).roles_need_admin_option:
        return
    query = (
        "SELECT r.rolname FROM pg_catalog.pg_roles r, pg_catalog.pg_roles privileged WHERE privileged.rolname = %s"
        " AND r.oid >= 16384 AND r.rolname <> %s AND NOT pg_catalog.pg_has_role(r.oid, privileged.oid, 'MEMBER')"
        " AND NOT pg_catalog.pg_has_role(privileged.oid, r.oid, 'MEMBER')"
        " AND (NOT r.rolreplication OR pg_catalog.pg_has_role(r.oid, pg_catalog.to_regrole(%s), 'MEMBER'))"
    )
    for (name,) in await (await session.execute(query, (privileged_role, LOGICAL_ROLE, LOGICAL_ROLE))).fetchall():
        if not await reaches_host(session, str(name)):
            grant = sql.SQL("GRANT {} TO {} WITH ADMIN TRUE, INHERIT FALSE, SET FALSE")
            await session.execute(grant.format(sql.Identifier(str(name)), sql.Identifier(privileged_role)))
    await _take_over_grants(session, privileged_role)


async def _take_over_grants(session: Session, privileged_role: str) -> None:
    """Make the privileged role the grantor of the memberships that it administers.

    From Postgres 16 on only its grantor can revoke a membership, and pg_upgrade has made the superuser the grantor of all.
    """
    query = """
        SELECT format('GRANT %%1$s TO %%2$s WITH ADMIN %%3$s, INHERIT %%4$s GRANTED BY %%5$s; REVOKE %%1$s FROM %%2$s',
            m.roleid::regrole, m.member::regrole, m.admin_option::text, m.inherit_option::text, admin.member::regrole)
        FROM pg_auth_members m JOIN pg_auth_members admin ON admin.roleid = m.roleid AND admin.admin_option
        WHERE pg_get_userbyid(admin.member) = %s AND m.member <> admin.member AND m.member >= 16384 AND m.grantor = 10
    """
    for (statements,) in await (await session.execute(query, (privileged_role,))).fetchall():
        await session.execute(str(statements).encode())


async def create_role(
    session: Session,
    name: str,
    privileged_role: str,
    *,
    login: bool = True,
    verifier: str | None = None,
    superuser: bool = False,
) -> None:
    """Create an owner, in one statement. ``ensure_privileges`` must have run. Row security applies to it."""
    statement = sql.SQL("CREATE ROLE {} {} {} INHERIT CREATEDB CREATEROLE REPLICATION PASSWORD {} IN ROLE {}, {}")
    await session.execute(
        statement.format(
            sql.Identifier(name),
            sql.SQL("LOGIN" if login else "NOLOGIN"),
            sql.SQL("SUPERUSER" if superuser else "NOSUPERUSER"),
            sql.Literal(verifier),
            sql.Identifier(privileged_role),
            sql.Identifier(LOGICAL_ROLE),
        )
    )


async def reaches_host(session: Session, name: str) -> bool:
    """Return whether the role is, or can become, a superuser or a user of the host's files or programs.

    False if it is missing.
    """
    query = (
        "SELECT EXISTS (SELECT FROM pg_catalog.pg_roles candidate, pg_catalog.pg_roles host WHERE candidate.rolname = %s"
        " AND (host.rolsuper OR host.rolname = ANY(%s)) AND pg_catalog.pg_has_role(candidate.oid, host.oid, 'MEMBER'))"
    )
    return await (await session.execute(query, (name, _HOST_ROLES))).fetchone() == (True,)
