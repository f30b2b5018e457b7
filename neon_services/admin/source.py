"""The running Postgres that is imported: what it needs of a cluster, and its base backup.

The backup comes through libpq, because a control plane's host has no pg_basebackup.
"""

import asyncio
import os
import secrets
from collections.abc import AsyncGenerator, Iterator, Mapping
from typing import Any

import msgspec

from neon_services.admin.progress import Progress
from neon_services.protocols.follow import Survey, default_sslmode
from neon_services.source.checks import check_base_backup, describe
from neon_services.source.databases import read_databases
from neon_services.source.logins import read_logins
from neon_services.source.replication import BaseBackup
from neon_services.source.sessions import connect


class Source:
    """An SQL session and a replication session. Every method raises NeonError."""

    def __init__(self, login: Mapping[str, str]) -> None:
        """Set up the source from ``login``, which has libpq's connection parameters."""
        sslmode = os.environ.get("PGSSLMODE") or default_sslmode(login.get("host", ""))
        self._login = {"application_name": "neon-admin", "sslmode": sslmode, **login}

    def describe(self) -> dict[str, Any]:
        """Describe the source for the control plane. Refuses a server that no cluster can import."""
        return asyncio.run(self._describe())

    async def _describe(self) -> dict[str, Any]:
        async with connect(self._login) as session:
            await check_base_backup(session)
            facts = msgspec.structs.asdict(await describe(session, self._login))
            logins = await read_logins(session)
        async with connect(self._login, "true"):  # a refusal comes before the cluster is touched
            unlogged, collations = await read_databases(self._login, with_empty=False)
        found = msgspec.to_builtins({"logins": logins, "collations": collations, "survey": Survey(unlogged)})
        return {name: facts[name] for name in ("pg_version", "database", "locales", "settings", "libraries")} | dict(found)

    def base_backup(self, progress: Progress) -> Iterator[bytes]:
        """Yield a tar of the data directory with its WAL, from Postgres 15 or later."""
        pieces = self._pieces(progress)

        async def next_piece() -> bytes | None:
            return await anext(pieces, None)

        with asyncio.Runner() as runner:
            yield from progress.counted(iter(lambda: runner.run(next_piece()), None))
        progress.step("the pageserver recovers the backup and stores it in the bucket")

    async def _pieces(self, progress: Progress) -> AsyncGenerator[bytes, None]:
        async with connect(self._login, "true") as session:
            # WAL is sent last. The slot keeps it until then, and goes with the session.
            slot = f"neon_import_{secrets.token_hex(8)}"
            await session.execute(f"CREATE_REPLICATION_SLOT {slot} TEMPORARY PHYSICAL RESERVE_WAL".encode())
            progress.step("waiting for a checkpoint on the source")
            backup = BaseBackup(session, "LABEL 'neon-admin', CHECKPOINT 'fast', WAL")
            async for piece in backup.archive():
                progress.total_bytes = backup.total_bytes
                if piece:  # an empty one would end the chunked request
                    yield piece
