"""Bring roles and databases to the state that the specification asks for, by SQL.

Every step is idempotent and writes only what differs, so that a start with nothing to change commits nothing.
"""

import logging
import re

import psycopg
from psycopg import sql

from neon_services.compute.catalog.apply_deltas import change_databases, delete_roles, rename_roles
from neon_services.compute.catalog.privileges import create_role, ensure_privileges, reaches_host
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, Session
from neon_services.compute.spec import ComputeSpec, Database, Option, Role
from neon_services.ground.errors import ConfigError, NeonError

log = logging.getLogger(__name__)

_OPTION_NAME = re.compile(r"^[A-Za-z_ ]+$")
_BARE_VALUE = re.compile(r"^[A-Za-z0-9_+.-]*$")


async def connect(socket_directory: str, port: int, major: int = 0) -> Session:
    """Open a superuser session in autocommit mode, without a statement timeout."""
    return await Server(socket_directory, port, major).connect()


async def apply_spec(spec: ComputeSpec, privileged_role: str, socket_directory: str, port: int, major: int = 0) -> None:
    """Create and change roles and databases. Raises NeonError that says what Postgres refused."""
    server = Server(socket_directory, port, major)
    try:
        async with await server.connect() as session:
            await ensure_privileges(session, privileged_role)
            await _drop_invalid_databases(session)
            await rename_roles(session, spec.delta_operations)
            foreign = await _roles(session, spec.roles, privileged_role)
            await change_databases(server, session, spec.delta_operations)
            await _databases(session, spec.databases, privileged_role)
            await delete_roles(server, session, spec.delta_operations, privileged_role)
    except psycopg.Error as error:
        raise NeonError(f"applying the specification: {str(error).strip()}") from error
    if foreign:
        raise NeonError(
            f"applying the specification: {', '.join(foreign)}: this role was given access to the compute host through "
            "SQL, so its password can be changed only through SQL"
        )


async def _drop_invalid_databases(session: Session) -> None:
    """Drop the databases that an interrupted DROP DATABASE has left."""
    rows = await (await session.execute("SELECT datname FROM pg_database WHERE datconnlimit = -2")).fetchall()
    for (name,) in rows:
        log.warning("dropping database %s, which an interrupted DROP DATABASE has left", name)
        await session.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(str(name))))


def _option_sql(options: tuple[Option, ...], where: str) -> sql.Composable:
    parts: list[sql.Composable] = []
    for option in options:
        if not _OPTION_NAME.match(option.name):
            raise ConfigError(f"{where}: {option.name!r} is not the name of an option")
        if option.vartype in ("string", ""):
            parts.append(sql.SQL(" {} {}").format(sql.SQL(option.name), sql.Literal(option.value)))  # type: ignore[arg-type]
        elif _BARE_VALUE.match(option.value):
            parts.append(sql.SQL(f" {option.name} {option.value}"))  # type: ignore[arg-type]
        else:
            raise ConfigError(f"{where}: option {option.name} has the invalid value {option.value!r}")
    return sql.Composed(parts)


async def _roles(session: Session, roles: tuple[Role, ...], privileged_role: str) -> list[str]:
    """Create and change roles, and return the names of those that were left alone.

    Whoever may ask for a role need not be somebody who may reach this host. So a password opens no role that could, unless the
    specification itself makes it a superuser.
    """
    rows = await (await session.execute("SELECT rolname, rolpassword FROM pg_authid")).fetchall()
    existing = {str(name): password for name, password in rows}
    foreign = []
    for role in roles:
        named = {option.name.upper() for option in role.options}
        options = _option_sql(role.options, f"spec.cluster.roles {role.name!r}")
        password = sql.SQL(" PASSWORD {}").format(sql.Literal(role.verifier)) if role.verifier else sql.SQL("")
        login = sql.SQL("" if named & {"LOGIN", "NOLOGIN"} else "LOGIN")
        # with the option REPLICATION this also allows physical replication, as it does for any superuser
        alter = sql.SQL("ALTER ROLE {} WITH {}{}{}").format(sql.Identifier(role.name), login, password, options)
        new_password = role.verifier is not None and existing.get(role.name) != role.verifier
        if role.name not in existing:
            async with session.transaction():
                await create_role(session, role.name, privileged_role, verifier=role.verifier)
                if role.options:
                    await session.execute(alter)
        elif not new_password and not role.options:
            continue
        elif role.name == SUPERUSER or "SUPERUSER" in named or not await reaches_host(session, role.name):
            await session.execute(alter)
        elif new_password:
            foreign.append(role.name)
    return foreign


async def _databases(session: Session, databases: tuple[Database, ...], privileged_role: str) -> None:
    query = "SELECT datname, rolname FROM pg_database LEFT JOIN pg_roles ON pg_roles.oid = datdba"
    owners = {str(name): owner for name, owner in await (await session.execute(query)).fetchall()}
    for database in databases:
        name, owner = sql.Identifier(database.name), sql.Identifier(database.owner)
        if database.name not in owners:
            options = _option_sql(database.options, f"spec.cluster.databases {database.name!r}")
            await session.execute(sql.SQL("CREATE DATABASE {} OWNER {}{}").format(name, owner, options))
        elif owners[database.name] != database.owner:
            await session.execute(sql.SQL("ALTER DATABASE {} OWNER TO {}").format(name, owner))
        await _grant_all(session, database.name, privileged_role)


async def _grant_all(session: Session, database: str, role: str) -> None:
    query = (
        "SELECT bool_and(has_database_privilege(%s::text, %s::text, privilege)) "
        "FROM unnest(ARRAY['CREATE', 'CONNECT', 'TEMPORARY']) AS privilege"
    )
    row = await (await session.execute(query, (role, database))).fetchone()
    if not row or not row[0]:
        statement = sql.SQL("GRANT ALL PRIVILEGES ON DATABASE {} TO {}")
        await session.execute(statement.format(sql.Identifier(database), sql.Identifier(role)))


async def ensure_health_check_table(session: Session) -> None:
    """Create the table that ``check_writability`` writes to.

    No start creates it, because migration tools refuse a schema that is not empty.
    """
    query = "SELECT to_regclass('public.health_check') IS NOT NULL OR to_regnamespace('public') IS NULL"
    row = await (await session.execute(query)).fetchone()
    if not row or not row[0]:
        await session.execute(
            "CREATE TABLE IF NOT EXISTS public.health_check (id serial PRIMARY KEY, updated_at timestamptz DEFAULT now());"
            "INSERT INTO public.health_check VALUES (1, now()) ON CONFLICT (id) DO NOTHING"
        )


async def check_writability(socket_directory: str, port: int, major: int = 0) -> None:
    """Write one row, durably. Raises NeonError when that does not work."""
    try:
        async with await connect(socket_directory, port, major) as session:
            await session.execute("SET statement_timeout = '30s'")
            if await (await session.execute("SELECT 1 WHERE to_regnamespace('public') IS NULL")).fetchone():
                await session.execute("SELECT pg_logical_emit_message(true, 'health_check', '')")
                return
            await ensure_health_check_table(session)
            await session.execute(
                "INSERT INTO public.health_check VALUES (1, now()) ON CONFLICT (id) DO UPDATE SET updated_at = now()"
            )
    except psycopg.Error as error:
        raise NeonError(f"the compute cannot write: {str(error).strip()}") from error
