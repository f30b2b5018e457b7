"""The beginning of logical replication: the source's roles, database and schema, and a subscription that is not enabled.

Invariant: the schema and the subscription are one transaction, so a follower that finds the subscription finds the schema.
"""

import asyncio
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Any

from psycopg import sql
from psycopg.conninfo import make_conninfo

from neon_services.compute.catalog.privileges import LOGICAL_ROLE
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, execute, exists
from neon_services.compute_host.admin_session import session_options
from neon_services.ground.errors import NeonError
from neon_services.protocols.follow import SUBSCRIPTION
from neon_services.source.sessions import Session, column, rows

_ROLES = "SELECT rolname, rolcanlogin, rolinherit, rolbypassrls FROM pg_roles WHERE rolname !~ '^pg_'"
_MEMBERS = "SELECT pg_get_userbyid(roleid), pg_get_userbyid(member) FROM pg_auth_members"
_DATABASE = """
SELECT to_jsonb(d), pg_get_userbyid(datdba), pg_encoding_to_char(encoding) FROM pg_database d WHERE datname = current_database()
"""
_GRANTS = """
SELECT privilege_type, rolname FROM pg_database, aclexplode(coalesce(datacl, acldefault('d', datdba)))
LEFT JOIN pg_roles r ON r.oid = grantee WHERE datname = current_database()
"""
#: Of the database, of roles, and of roles in the database.
_SETTINGS = """
SELECT datname, rolname, array_agg(setting) FROM pg_db_role_setting CROSS JOIN unnest(setconfig) setting
LEFT JOIN pg_database d ON d.oid = setdatabase LEFT JOIN pg_roles r ON r.oid = setrole
WHERE (datname = current_database() OR (setdatabase = 0 AND setrole <> 0)) AND (rolname <> ALL(%s) OR setrole = 0)
    AND setting !~ '_libraries=|^default_tablespace=' AND NOT (setrole = 0 AND setting ~ '^default_transaction_read_only=')
GROUP BY 1, 2
"""
#: ALTER DATABASE and ALTER ROLE would need each list taken apart.
_SET = """
INSERT INTO pg_db_role_setting
SELECT coalesce((SELECT oid FROM pg_database WHERE datname = %s), 0),
    coalesce((SELECT oid FROM pg_roles WHERE rolname = %s), 0), %s::text[]
"""
_PROVIDERS = {"i": "LOCALE_PROVIDER icu ICU_LOCALE {}", "b": "LOCALE_PROVIDER builtin BUILTIN_LOCALE {}"}
_DUMP = ("--schema-only", "--no-publications", "--no-subscriptions", "--no-tablespaces", "--no-security-labels")


async def copy_roles(source: Session, admin: Session, privileged_role: str) -> None:
    """Without passwords, which no such source tells, and without superuser rights. The project's owners manage them."""
    roles = {row[0]: row[1:] for row in await rows(source, _ROLES) if row[0] not in (SUPERUSER, privileged_role, LOGICAL_ROLE)}
    async with admin.transaction():
        for name in roles.keys() - set(await column(admin, "SELECT rolname FROM pg_roles")):
            words = (
                word if has else f"NO{word}" for word, has in zip(("LOGIN", "INHERIT", "BYPASSRLS"), roles[name], strict=True)
            )
            await execute(admin, f"CREATE ROLE {{}} {' '.join(words)}", name)
            await execute(admin, "GRANT {} TO {} WITH ADMIN OPTION", name, privileged_role)
        for role, member in await rows(source, _MEMBERS):
            if role in roles and member in roles:
                await execute(admin, "GRANT {} TO {}", role, member)


async def copy_database(source: Session, admin: Session, privileged_role: str) -> None:
    """An empty one like the source's, and the settings that apply in it."""
    ((found, owner, encoding),) = await rows(source, _DATABASE)
    grants, settings = await rows(source, _GRANTS), await rows(source, _SETTINGS, [SUPERUSER, privileged_role, LOGICAL_ROLE])
    name = found["datname"]
    if not await exists(admin, "FROM pg_database WHERE datname = %s", name):
        statement = "CREATE DATABASE {} TEMPLATE template0 ENCODING {} LC_COLLATE {} LC_CTYPE {} "
        values = [encoding, found["datcollate"], found["datctype"], found.get("datlocale") or found.get("daticulocale")]
        await execute(admin, statement + _PROVIDERS.get(found["datlocprovider"], ""), name, *map(sql.Literal, values))
    async with admin.transaction():
        await execute(admin, "ALTER DATABASE {0} OWNER TO {1}; REVOKE ALL ON DATABASE {0} FROM PUBLIC", name, owner)
        for privilege, role in [*grants, ("ALL", privileged_role)]:
            await execute(admin, "GRANT {} ON DATABASE {} TO {}", sql.SQL(privilege), name, role or sql.SQL("PUBLIC"))
        for database, role, values in settings:
            where = sql.SQL("IN DATABASE {}").format(sql.Identifier(database)) if database else sql.SQL("")
            await execute(admin, "ALTER ROLE {} {} RESET ALL", role or sql.SQL("ALL"), where)
            await admin.execute(_SET, (database, role, values))


async def copy_schema(server: Server, programs: Path, database: str, conninfo: str, slot: str) -> None:
    """``conninfo`` reaches the source, and ``slot`` names its slot and its publication. Raises NeonError."""
    dump = await _run(
        "read the source's schema", b"", programs / "pg_dump", *_DUMP, "--encoding=UTF8", "-w", "--dbname", conninfo
    )
    subscribe = sql.SQL(
        "CREATE SUBSCRIPTION {} CONNECTION {} PUBLICATION {} WITH (connect = false, streaming = off, slot_name = {});"
    )
    last = subscribe.format(sql.Identifier(SUBSCRIPTION), conninfo, sql.Identifier(slot), slot).as_string().encode()
    # The health check's table is in the database postgres, where the source may have one of that name.
    script = b"\n".join((b"DROP TABLE IF EXISTS public.health_check;", dump, last))
    place: dict[str, Any] = {"host": server.socket_directory, "port": server.port, "user": SUPERUSER, "dbname": database}
    target = make_conninfo(**place, options=session_options(server.major))
    await _run(
        "create the source's schema", script, programs / "psql", "-Xqw1", "--set=ON_ERROR_STOP=1", "--dbname", target, "-f-"
    )


async def _run(what: str, script: bytes, *command: str | Path) -> bytes:
    process = await asyncio.create_subprocess_exec(
        *command, stdin=PIPE if script else DEVNULL, stdout=PIPE, stderr=PIPE, env={}
    )
    try:
        output, complaint = await process.communicate(script or None)
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        raise NeonError(f"cannot {what}: {' '.join(complaint[-700:].decode(errors='replace').split())}")
    return output
