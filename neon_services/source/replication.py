"""The replication commands that answer with COPY, which psycopg leaves to libpq. All raise psycopg.Error."""

import asyncio
import contextlib
import select
import time
from collections.abc import AsyncIterator

import psycopg
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGresult

from neon_services.ground.lsn import INVALID_LSN, Lsn, format_lsn, parse_lsn
from neon_services.ground.pgtime import to_postgres_us
from neon_services.protocols.replication_stream import SenderMessage, StandbyStatus, parse_sender_message
from neon_services.source.sessions import Session

_PIECE_BYTES, _BATCH_BYTES = 1 << 20, 8 << 20


async def _receive(session: Session) -> None:
    loop, readable, socket = asyncio.get_running_loop(), asyncio.Event(), session.pgconn.socket
    loop.add_reader(socket, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(socket)
    session.pgconn.consume_input()


async def _next_result(session: Session) -> PGresult | None:
    while session.pgconn.is_busy():
        await _receive(session)
    result = session.pgconn.get_result()
    if result is not None and result.status == ExecStatus.FATAL_ERROR:
        raise error_from_result(result)
    return result


class BaseBackup:
    """A BASE_BACKUP of Postgres 15 or later.

    The fields are set as the server reports them: all but ``end_lsn`` before the first piece.
    """

    def __init__(self, session: Session, options: str) -> None:
        self._session, self._options = session, options
        self.start_lsn = self.end_lsn = INVALID_LSN
        self.total_bytes = self.tablespaces = 0

    async def archive(self) -> AsyncIterator[bytes]:
        """Run the backup, and yield its tar in pieces."""
        self._session.pgconn.send_query(f"BASE_BACKUP (PROGRESS, WAIT false, {self._options})".encode())
        while (result := await _next_result(self._session)) is not None:
            if result.status == ExecStatus.COPY_OUT:
                async for piece in self._pieces():
                    yield piece
            elif result.nfields == 3:  # a row for each tablespace, with its size in KiB
                self.tablespaces, self.total_bytes = result.ntuples, int(result.get_value(0, 2) or 0) << 10
            elif result.nfields == 2:  # an LSN with its timeline, before and after the files
                self.end_lsn = parse_lsn((result.get_value(0, 0) or b"").decode())
                self.start_lsn = self.start_lsn or self.end_lsn

    async def _pieces(self) -> AsyncIterator[bytes]:
        piece = bytearray()
        while True:
            size, message = self._session.pgconn.get_copy_data(1)
            if size == 0:
                await _receive(self._session)
            elif size > 0 and bytes(message[:1]) == b"d":  # other messages name the archive or report progress
                piece += message[1:]
            if size < 0 or len(piece) >= _PIECE_BYTES:
                yield bytes(piece)
                piece.clear()
            if size < 0:
                return


class WalStream:
    """Physical replication without a slot.

    Invariant: no flush position is reported. Postgres takes no such client for a synchronous standby, whatever
    synchronous_standby_names says.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self.has_ended = False  #: the stream has ended, with its WAL timeline or with the server
        self.server_has_stopped = False  #: the server has sent all its WAL, and is shutting down

    async def start(self, lsn: Lsn, wal_timeline: int) -> None:
        self._session.pgconn.send_query(f"START_REPLICATION PHYSICAL {format_lsn(lsn)} TIMELINE {wal_timeline}".encode())
        result = await _next_result(self._session)
        self.has_ended = result is None or result.status != ExecStatus.COPY_BOTH

    async def read(self, timeout_s: float) -> list[SenderMessage]:
        """Return the messages that have arrived, waiting up to ``timeout_s`` for the first."""
        messages, total = list[SenderMessage](), 0
        while total < _BATCH_BYTES and not self.has_ended:
            size, message = self._session.pgconn.get_copy_data(1)
            if size > 0:
                messages.append(parse_sender_message(message))
                total += size
            elif size < 0:
                result = await _next_result(self._session)
                self.has_ended, self.server_has_stopped = True, result is not None and result.status == ExecStatus.COMMAND_OK
            elif messages and not select.select([self._session], [], [], 0)[0]:
                break
            else:
                try:
                    await asyncio.wait_for(_receive(self._session), timeout_s)
                except TimeoutError:
                    break
        return messages

    def report(self, lsn: Lsn, *, wants_reply: bool = False) -> None:
        """Report the received LSN to the server. A server that shuts down waits until this is the end of its WAL."""
        status = StandbyStatus(lsn, INVALID_LSN, INVALID_LSN, to_postgres_us(time.time_ns() // 1000), wants_reply)
        with contextlib.suppress(psycopg.OperationalError):  # the stream has ended, and the next read says why
            self._session.pgconn.put_copy_data(status.pack())
            self._session.pgconn.flush()
