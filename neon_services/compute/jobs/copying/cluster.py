"""Copies the roles and databases of a disposable server into an empty one."""

import contextlib
import logging
import secrets
from collections.abc import Sequence

from psycopg import sql

from neon_services.compute.jobs.copying.clients import Clients
from neon_services.compute.jobs.copying.rows import Rows
from neon_services.compute.jobs.copying.schema import Restore, Schema, read_schema
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Session, column, execute, exists
from neon_services.protocols.branch_copy import Rule

log = logging.getLogger(__name__)

_IS_COPIED = "datname <> 'template0' AND datconnlimit <> -2"


async def copy_cluster(
    source: Clients, target: Clients, rules: Sequence[Rule] | None, approved_columns: str | None = None
) -> str | None:
    """Copy the roles and schemas, and with ``rules`` the masked rows.

    Returns ``Rows.covered_columns``. Raises CopyRefused, psycopg.Error.
    """
    rows = None if rules is None else Rows(source, target, rules, approved_columns)
    async with await source.server.connect() as admin:
        opening = f"UPDATE pg_database SET datallowconn = true WHERE {_IS_COPIED} AND NOT datallowconn RETURNING datname"
        closed = await column(admin, opening)
        for gid, database in await (await admin.execute("SELECT gid, database FROM pg_prepared_xacts")).fetchall():
            async with await source.server.connect(database) as inside:  # its locks would never be released
                await execute(inside, "ROLLBACK PREPARED {}", sql.Literal(gid))
        databases = await column(admin, f"SELECT datname FROM pg_database WHERE {_IS_COPIED} ORDER BY oid")
        roles = await _read_roles(source, admin)
        schemas = [await read_schema(source, database) for database in databases]
        settings = {database: await source.read_settings(database) for database in databases}
        if rows is not None:
            await rows.prepare(admin, settings)
    async with await target.server.connect() as admin:
        await admin.execute(roles)
        await target.create_role(admin)
        for schema in schemas:
            log.info("copying database %r", schema.database)
            if not await exists(admin, "FROM pg_database WHERE datname = %s", schema.database):
                await admin.execute(schema.create)
            await execute(admin, "GRANT ALL ON DATABASE {} TO {}", schema.database, target.role)
            await _copy_database(schema, settings[schema.database], target, rows)
        for database in closed:
            await execute(admin, "ALTER DATABASE {} ALLOW_CONNECTIONS false", database)
        await execute(admin, "DROP ROLE {}", target.role)
        await admin.execute("CHECKPOINT")  # the shutdown has a time limit
    return None if rows is None else rows.covered_columns


async def _read_roles(source: Clients, admin: Session) -> bytes:
    """Dump the roles as SQL without meta-commands, which the server itself does not know."""
    key = secrets.token_hex()
    script = await source.dump("pg_dumpall", "postgres", "--roles-only", "--no-role-passwords", f"--restrict-key={key}")
    for line in (f"\\restrict {key}", f"\\unrestrict {key}", f"CREATE ROLE {SUPERUSER};"):
        script = script.replace(f"\n{line}\n".encode(), b"\n")
    # Only the bootstrap superuser grants without ADMIN OPTION, and that of an imported cluster has another name.
    (bootstrap,) = await column(admin, "SELECT 10::regrole::text")
    return script.replace(f" GRANTED BY {bootstrap};\n".encode(), b";\n")


async def _copy_database(schema: Schema, settings: Sequence[str], target: Clients, rows: Rows | None) -> None:
    async with await target.server.connect(schema.database) as admin, contextlib.AsyncExitStack() as sessions:
        await target.give_settings(admin, settings)
        restore = Restore(schema, target, admin, sessions)
        await restore.before_rows()
        if rows is not None:
            await rows.copy(schema.database, restore.loader, schema.hypertables.of_chunk)
        await restore.after_rows()
        if rows is not None:
            await restore.refresh()
        await restore.hand_over()
