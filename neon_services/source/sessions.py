"""Sessions at the source. They go through libpq, which has every kind of login and TLS that a server may ask for."""

import contextlib
from collections.abc import AsyncIterator, Mapping
from typing import Any

import psycopg

from neon_services.ground.errors import NeonError

Session = psycopg.AsyncConnection[tuple[Any, ...]]

_DEFAULTS = {"dbname": "postgres", "connect_timeout": "15", "keepalives_idle": "60", "client_encoding": "UTF8"}
_ADVICE = {
    "": "Check its address, its pg_hba.conf and the password",
    "database": "Check its address, its pg_hba.conf, the password, and that one of max_wal_senders is free",
    "true": "It needs a line for replication from this host in pg_hba.conf, and a free one of max_wal_senders",
}
_WITHOUT_TLS = "Turn on ssl there, or choose the sslmode disable if nobody else can read that network"


class SourceError(NeonError):
    """The source cannot be reached, or has refused a command."""

    def __init__(self, message: str, sqlstate: str | None = None) -> None:
        super().__init__(message)
        self.sqlstate = sqlstate


def one_line(error: Exception) -> str:
    return " ".join(str(error).split()).rstrip(".")


@contextlib.asynccontextmanager
async def connect(login: Mapping[str, str], replication: str = "") -> AsyncIterator[Session]:
    """Open a session with libpq's parameters ``login`` and ``replication``.

    Raises SourceError, also for psycopg's errors in the block.
    """
    parameters: dict[str, Any] = {**_DEFAULTS, **login, "replication": replication or "false"}
    try:
        # A WAL sender knows only the simple query protocol.
        session = await psycopg.AsyncConnection.connect(autocommit=True, cursor_factory=psycopg.AsyncClientCursor, **parameters)
    except (psycopg.Error, UnicodeError) as error:
        advice = _WITHOUT_TLS if "SSL was required" in str(error) else _ADVICE[replication]
        raise SourceError(f"cannot connect to the source: {one_line(error)}. {advice}") from None
    try:
        if replication != "true":
            # Compiling the query for collations takes seconds, and meanwhile CREATE DATABASE cannot copy template1.
            await session.execute("SET search_path = pg_catalog, pg_temp; SET jit = off")
        yield session
    except psycopg.Error as error:
        raise SourceError(f"a command at the source failed: {one_line(error)}", error.sqlstate) from None
    finally:
        await session.close()


async def rows(session: Session, query: str, *parameters: object) -> list[tuple[Any, ...]]:
    return await (await session.execute(query.encode(), parameters or None)).fetchall()


async def column(session: Session, query: str, *parameters: object) -> list[Any]:
    return [row[0] for row in await rows(session, query, *parameters)]
