"""Creates the source's database and schema here.

Invariant: the schema and the subscription are one transaction, so a follower that finds the subscription finds the schema.
"""

from pathlib import Path
from typing import Any

import msgspec
from psycopg import sql
from psycopg.conninfo import make_conninfo
from psycopg.types.json import Jsonb

from neon_services.compute.jobs.follow.subscriber.dumps import Dump, restore
from neon_services.compute.jobs.follow.subscriber.memory import Memory
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, execute
from neon_services.compute_host.admin_session import session_options
from neon_services.protocols.follow import SCRATCH_DATABASE, SUBSCRIPTION
from neon_services.source.sessions import Session, column

Locale = dict[str, Any]
_LOCALE = ("encoding", "datlocprovider", "datcollate", "datctype", "daticulocale", "datlocale", "daticurules")
_RENAME = "UPDATE pg_database SET datname = %s WHERE datname = %s"


async def read_locale(session: Session) -> Locale:
    (found,) = await column(session, "SELECT to_jsonb(d) FROM pg_database d WHERE datname = current_database()")
    return {name: found[name] for name in _LOCALE if name in found}


def local_conninfo(server: Server, database: str) -> str:
    place: dict[str, Any] = {"host": server.socket_directory, "port": server.port, "user": SUPERUSER}
    return make_conninfo(**place, dbname=database, options=session_options(server.major))


async def replace_database(server: Server, name: str, locale: Locale) -> None:
    """Put an empty database under the name in one transaction, because a compute cannot do without the database postgres.

    While a database is empty its locale can be changed, as pg_upgrade does.
    """
    columns, drop = ", ".join(locale), "DROP DATABASE IF EXISTS {} WITH (FORCE)"
    values = f"SELECT {columns} FROM jsonb_populate_record(NULL::pg_database, %s)"
    async with await server.connect() as admin:
        await execute(admin, drop, SCRATCH_DATABASE)
        await execute(admin, "CREATE DATABASE {} TEMPLATE template0", SCRATCH_DATABASE)
        async with admin.transaction():
            for old, new in (
                (name, f"{SCRATCH_DATABASE}_old"),
                (SCRATCH_DATABASE, name),
                (f"{SCRATCH_DATABASE}_old", SCRATCH_DATABASE),
            ):
                await admin.execute(_RENAME, (new, old))
            await admin.execute(
                f"UPDATE pg_database SET ({columns}) = ({values}) WHERE datname = %s".encode(), (Jsonb(locale), name)
            )
            await admin.execute(  # this fails for a locale that this host lacks
                "UPDATE pg_database SET datcollversion = pg_database_collation_actual_version(oid) WHERE datname = %s", (name,)
            )
    async with await server.connect() as admin:
        await execute(admin, drop, SCRATCH_DATABASE)


async def create_schema(programs: Path, here: str, theirs: Dump, source: str, slot: str, memory: Memory) -> None:
    """Create the source's schema and a disabled subscription. ``slot`` also names the publication. Raises NeonError."""
    subscribe = sql.SQL(
        "CREATE SUBSCRIPTION {0} CONNECTION {1} PUBLICATION {2} WITH (connect = false, streaming = off, slot_name = {3});"
        "COMMENT ON SUBSCRIPTION {0} IS {4};"
    ).format(sql.Identifier(SUBSCRIPTION), source, sql.Identifier(slot), slot, msgspec.json.encode(memory).decode())
    # The health check's table is in the database postgres, where the source may have one of that name.
    script = f"DROP TABLE IF EXISTS public.health_check;\n{await theirs.script(programs)}\n{subscribe.as_string()}"
    await restore(programs, here, script)
