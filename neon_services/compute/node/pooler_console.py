"""Orders to a running PgBouncer. Its console lets the user that it runs as in through the Unix socket, and no other client."""

from collections.abc import Set

import psycopg
from psycopg.conninfo import make_conninfo

from neon_services.compute.sessions import with_any_text


async def renew(socket_directory: str, port: int, revoked: Set[str] = frozenset()) -> None:
    """Close the clients of these roles, and each backend when its transaction ends. Raises psycopg.Error.

    That also makes PgBouncer forget the time zone and similar settings that it tells new clients.
    """
    conninfo = make_conninfo(host=socket_directory, port=port, user="pgbouncer", dbname="pgbouncer", client_encoding="utf8")
    connecting = psycopg.AsyncConnection.connect(
        conninfo, connect_timeout=5, autocommit=True, cursor_factory=psycopg.AsyncClientCursor
    )
    async with with_any_text(await connecting) as console:
        if revoked:
            clients = await console.execute("SHOW CLIENTS")
            names = [column.name for column in clients.description or ()]
            for client in [dict(zip(names, row, strict=True)) for row in await clients.fetchall()]:
                if client["user"] in revoked and client["database"] != "pgbouncer":
                    try:
                        await console.execute(f"KILL_CLIENT {int(client['id'])}")
                    except psycopg.errors.ProtocolViolation as error:
                        if "not found" not in str(error):  # else it has left by itself
                            raise
        await console.execute("RECONNECT")
