"""compute_ctl's superuser sessions in its Postgres."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any

import psycopg
from psycopg import sql
from psycopg.abc import Buffer
from psycopg.adapt import Loader

from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute_host.admin_session import session_options
from neon_services.ground.errors import NeonError

Session = psycopg.AsyncConnection[tuple[Any, ...]]


class ChangeRefused(NeonError):
    """A change of a role or database cannot be made, and nothing was changed."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class _AnyText(Loader):
    """Loads text that may not be UTF-8, because shared catalogs have names in the encodings of all databases."""

    def load(self, data: Buffer) -> str:
        return bytes(data).decode(errors="replace")


def with_any_text(session: Session) -> Session:
    """Let a session read names that are not valid UTF-8."""
    for kind in ("name", "text"):
        session.adapters.register_loader(kind, _AnyText)
    return session


@dataclass(frozen=True, slots=True)
class Server:
    """The address of the compute's Postgres, and the superuser that connects to it."""

    socket_directory: str
    port: int
    major: int = 0
    superuser: str = SUPERUSER  #: the name differs only in imported data that no compute has written to yet

    async def connect(self, database: str = "postgres") -> Session:
        """Open a superuser session in autocommit mode."""
        session = await psycopg.AsyncConnection.connect(
            host=self.socket_directory,
            port=self.port,
            user=self.superuser,
            dbname=database,
            application_name="compute_ctl",
            client_encoding="utf8",
            connect_timeout=10,
            options=session_options(self.major),
            autocommit=True,
        )
        return with_any_text(session)

    async def checkpoint(self) -> None:
        """Run a checkpoint, which on a standby is a restartpoint. Raises NeonError."""
        try:
            async with await self.connect() as session:
                await session.execute("CHECKPOINT")
        except psycopg.Error as error:
            raise NeonError(f"the checkpoint has failed: {str(error).strip()}") from error

    @contextlib.asynccontextmanager
    async def inside(self, session: Session, database: str) -> AsyncIterator[Session]:
        """Open a session in another database, even in one whose owner has closed it for connections."""
        is_closed = await exists(session, "FROM pg_database WHERE datname = %s AND NOT datallowconn", database)
        if is_closed:
            await execute(session, "ALTER DATABASE {} ALLOW_CONNECTIONS true", database)
        try:
            other = await self.connect(database)
        finally:
            if is_closed:
                await execute(session, "ALTER DATABASE {} ALLOW_CONNECTIONS false", database)
        async with other:
            yield other


async def execute(session: Session, statement: str, *parts: str | sql.Composable) -> None:
    """Run a statement with the arguments in the places of ``{}``. A string is quoted as an identifier."""
    composed = [sql.Identifier(part) if isinstance(part, str) else part for part in parts]
    await session.execute(sql.SQL(statement).format(*composed))  # type: ignore[arg-type]


async def column(session: Session, query: str, *parameters: str | Sequence[str]) -> list[Any]:
    """Return the first column of a query's rows."""
    return [row[0] for row in await (await session.execute(query, parameters or None)).fetchall()]  # type: ignore[arg-type]


async def exists(session: Session, rest_of_query: str, *parameters: str) -> bool:
    """Return whether ``SELECT rest_of_query`` has a row."""
    return bool(await column(session, f"SELECT true {rest_of_query} LIMIT 1", *parameters))
