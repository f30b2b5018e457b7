"""A base backup by SQL, as pg_rewind reads a server. Unlike BASE_BACKUP it can skip files. All raise psycopg.Error."""

import re
from collections.abc import AsyncIterator, Mapping

import psycopg

from neon_services.ground.lsn import INVALID_LSN, parse_lsn
from neon_services.protocols.follow import COPIED_FILE, RELATION_FILE
from neon_services.source.sessions import Session, column

_FUNCTIONS = [
    "pg_backup_start(text, boolean)",
    "pg_backup_stop(boolean)",
    "pg_ls_dir(text, boolean, boolean)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
]
_OTHER_DIRECTORIES = ("pg_xact", "pg_multixact/members", "pg_multixact/offsets", "pg_commit_ts", "pg_twophase", "pg_logical")
_CONTROL_FILE = "global/pg_control"
_PIECE_BYTES, _PAGE_BYTES = 4 << 20, 8192


async def may_read_files(session: Session) -> bool:
    return all(await column(session, "SELECT has_function_privilege(f, 'EXECUTE') FROM unnest(%s::text[]) f", _FUNCTIONS))


class FileBackup:
    def __init__(self, session: Session, label: str, *, fast: bool) -> None:
        self._session, self._label, self._fast = session, label, fast
        self.end_lsn = INVALID_LSN  #: set after the last piece

    async def pieces(self, stored: Mapping[str, int]) -> AsyncIterator[tuple[str, bytes]]:
        """Yield paths with pieces of content: relations after the bytes that are ``stored``, and other files whole."""
        await column(self._session, "SELECT pg_backup_start(%s, %s)", self._label, self._fast)
        async for path in self._paths():
            if RELATION_FILE.fullmatch(path):
                async for piece in self._read(path, stored.get(path, 0)):
                    yield path, piece[: len(piece) - len(piece) % _PAGE_BYTES]  # the WAL has a page that is being written
            elif parts := [piece async for piece in self._read(path, 0)]:
                yield path, b"".join(parts)
        self.end_lsn = parse_lsn((await column(self._session, "SELECT lsn::text FROM pg_backup_stop(false)"))[0])

    async def _paths(self) -> AsyncIterator[str]:
        """Yield the paths to copy.

        A backup from a standby needs pg_control last. Of an unlogged relation only the init fork is copied.
        """
        databases = [f"base/{name}" for name in await self._list("base") if name.isdecimal()]
        for directory in ("global", *databases, *_OTHER_DIRECTORIES):
            names = set(await self._list(directory))
            for name in sorted(names):
                is_unlogged = f"{re.split('[_.]', name)[0]}_init" in names and "_init" not in name
                if COPIED_FILE.fullmatch(path := f"{directory}/{name}") and not is_unlogged and path != _CONTROL_FILE:
                    yield path
        yield _CONTROL_FILE

    async def _list(self, directory: str) -> list[str]:
        return await column(self._session, "SELECT pg_ls_dir(%s, true, false)", directory)

    async def _read(self, path: str, offset: int) -> AsyncIterator[bytes]:
        """Yield a file's content in pieces, and nothing if the file was deleted meanwhile."""
        async with psycopg.AsyncCursor(self._session) as cursor:  # the session's own cursors cannot return binary values
            while True:
                await cursor.execute("SELECT pg_read_binary_file(%s, %s, %s, true)", (path, offset, _PIECE_BYTES), binary=True)
                ((piece,),) = await cursor.fetchall()
                if piece is not None:
                    yield piece
                if piece is None or len(piece) < _PIECE_BYTES:
                    return
                offset += _PIECE_BYTES
