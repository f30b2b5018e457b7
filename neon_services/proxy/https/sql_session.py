"""A session with a compute for statements that come by HTTP, and for clients that have shown their password here.

Invariants: an answer is never larger in memory than its limit allows. A session that was left in the middle of anything is
closed, never used again.
"""

import asyncio
import logging
import struct
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.tls import ClientTls
from neon_services.protocols import pgclient, pgwire
from neon_services.protocols.pgwire import message
from neon_services.protocols.scram import Keys
from neon_services.proxy.computes import send_cancel
from neon_services.proxy.control_plane import Compute
from neon_services.proxy.https.data_rows import BATCH_BYTES, first_batch
from neon_services.proxy.https.large_bodies import SMALL_BYTES, NoTurn, Turn

log = logging.getLogger(__name__)

LOGIN_TIMEOUT_S = 15.0
MAX_ANSWER_BYTES = 64 * 1024 * 1024
_BUFFER_BYTES = 16 * 1024  # many sessions wait in the pool; one that gets a larger message makes it larger
_MESSAGE_BYTES = 50  # what Python needs to keep a message, besides its content
_STATUS, _KEY, _READY, _ERROR, _DESCRIPTION, _ROW, _COMPLETE, _COPY_IN, _EMPTY = b"SKZETDCGI"
_COPY_OUT, _COPY_DATA = b"Hd"
_HEAD = struct.Struct("!Bi")  # a message's tag and length
_FIELD = struct.Struct("!ihihih")  # what follows a column's name
_TEXT_RESULT = struct.pack("!hh", 1, 0)
_BIND_WITHOUT_NAMES = b"\0\0" + struct.pack("!h", 0)  # portal, statement, parameters all in text
_CANNOT_CONNECT_NOW, _IDLE_TIMEOUT = "57P03", "57P05"
_SYNC = message(b"S")
_COPY_FAIL = message(b"f", b"COPY FROM STDIN is not possible here\0")
_CHUNK, _LAST_CHUNK = 0, 1  # tags in the queue that no message of Postgres has


class AnswerTooLarge(NeonError):
    """The answer does not fit into its limit."""


class NotBegun(ConnectionResetError):
    """The session had ended before the statements reached it, so another one can run them."""


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a result, in the protocol's words."""

    name: str
    table_oid: int
    number: int
    type_oid: int
    size: int
    modifier: int


@dataclass(slots=True)
class Result:
    """The result of one statement."""

    columns: list[Column] = field(default_factory=list)
    batches: list[bytearray] = field(default_factory=list)  #: whole DataRow messages
    tag: str = ""

    def add_rows(self, *pieces: bytes | memoryview) -> None:
        if not self.batches or len(self.batches[-1]) + sum(map(len, pieces)) > BATCH_BYTES:
            self.batches.append(bytearray())
        for piece in pieces:
            self.batches[-1] += piece


@dataclass(slots=True)
class _Answer:
    """An answer that is still being received."""

    done: "asyncio.Future[None]"
    results: list[Result]
    room: int
    turn: Turn | None = None  #: what it needs to grow beyond SMALL_BYTES
    waiting: "asyncio.Task[None] | None" = None  #: the task that waits for ``turn``
    current: Result = field(default_factory=Result)
    error: dict[str, str] | None = None


class StatementFailed(NeonError):
    """Postgres refused a statement; ``fields`` are the error's, by the protocol's letters."""

    def __init__(self, fields: dict[str, str]) -> None:
        super().__init__(fields.get("M", "unknown error"))
        self.fields = fields


class SqlSession(pgclient.PgClient):
    """One session with a compute. Create it with ``log_in``."""

    def __init__(self, compute: Compute) -> None:
        super().__init__(_BUFFER_BYTES)
        self.compute = compute
        self._answer: _Answer | None = None
        self._chunk: bytearray | None = None  # while it streams: the messages of one read
        self._key = b""
        self._has_sent_much = False
        #: ParameterStatus and BackendKeyData messages, for a client that takes the session over.
        self.greeting = b""
        self.in_transaction = False
        #: Ends what the compute does for a request that was cancelled.
        self.cancelling: asyncio.Task[None] | None = None

    @property
    def has_large_buffer(self) -> bool:
        """Return whether the receive buffer or the TLS buffer has grown large. Neither shrinks again."""
        return self._has_sent_much or len(self._buffer) > SMALL_BYTES

    # -- receiving

    def buffer_updated(self, nbytes: int) -> None:
        super().buffer_updated(nbytes)
        answer = self._answer
        if answer is None or answer.turn is None or answer.waiting or answer.done.done():
            return
        if MAX_ANSWER_BYTES - answer.room + self._filled > SMALL_BYTES and self.transport is not None:
            self.transport.pause_reading()
            answer.waiting = asyncio.get_running_loop().create_task(self._read_on(answer.turn, answer.done))

    def _split(self, consumed: int = 0) -> None:
        """Take the rows at the beginning of the buffer in batches, because most reads of a large result have nothing else."""
        while rows := first_batch(self._whole[consumed : self._filled]):
            if self._chunk is not None:
                self._chunk += rows
            elif self._answer is not None and self._answer.room >= len(rows):
                self._answer.room -= len(rows)
                self._answer.current.add_rows(rows)
            else:
                break
            consumed += len(rows)
        super()._split(consumed)

    async def _read_on(self, turn: Turn, done: "asyncio.Future[None]") -> None:
        try:
            await turn.take()
        except NoTurn as error:
            if not done.done():
                done.set_exception(AnswerTooLarge(str(error)))
            self.abort()
        self._resume()

    def _resume(self) -> None:
        if self.transport is not None and not self.closed:
            self.transport.resume_reading()

    def on_message(self, tag: int, body: memoryview) -> None:
        if self._chunk is not None:
            self._chunk += _HEAD.pack(tag, len(body) + 4)
            self._chunk += body
            if tag == _COPY_IN:
                self.write(_COPY_FAIL)
            elif tag == _READY:
                self.in_transaction = bytes(body) != b"I"
                self.enqueue(_LAST_CHUNK, memoryview(self._chunk))
                self._chunk = None
            return
        answer = self._answer
        if answer is None:
            if tag in (_STATUS, _KEY):
                self.greeting += message(bytes([tag]), bytes(body))
            if tag == _KEY:
                self._key = bytes(body)
            super().on_message(tag, body)
            if tag == _ERROR and _error_fields(bytes(body)).get("C") == _IDLE_TIMEOUT:
                self.abort()
        else:
            self._add_to(answer, tag, body)

    def _add_to(self, answer: _Answer, tag: int, body: memoryview) -> None:
        answer.room -= len(body) + _MESSAGE_BYTES
        if answer.room < 0:
            self.on_violation(ProtocolViolation("too large"))
        elif tag == _ROW:
            answer.current.add_rows(_HEAD.pack(tag, len(body) + 4), body)
        elif tag == _COPY_OUT:  # the statement runs anyway, so its lines must not be dropped
            answer.current.columns = [Column("line", 0, 0, 25, -1, -1)]
        elif tag == _COPY_DATA:
            answer.current.add_rows(_HEAD.pack(_ROW, len(body) + 10), struct.pack("!hi", 1, len(body)), body)
        elif tag == _DESCRIPTION:
            answer.current.columns = _columns(bytes(body))
        elif tag in (_COMPLETE, _EMPTY):
            answer.current.tag = pgwire.cstring(body)
            answer.results.append(answer.current)
            answer.current = Result()
        elif tag == _ERROR and answer.error is None:
            answer.error = _error_fields(bytes(body))
            is_first = answer.room + len(body) + _MESSAGE_BYTES == MAX_ANSWER_BYTES  # not even ParseComplete has come
            if is_first and answer.error.get("C") == _IDLE_TIMEOUT and not answer.done.done():
                answer.done.set_exception(NotBegun("the compute ended the idle session"))
                self.abort()
        elif tag == _COPY_IN:  # there is nothing to copy; the Sync that was sent has been swallowed
            self.write(_COPY_FAIL + _SYNC)
        elif tag == _READY:
            self.in_transaction = bytes(body) != b"I"
            if not answer.done.done():
                answer.done.set_result(None)

    def on_batch_end(self) -> None:
        if self._chunk:
            self.enqueue(_CHUNK, memoryview(self._chunk))
            self._chunk = bytearray()

    def on_violation(self, error: ProtocolViolation) -> None:
        """Fail the answer because a message, or all of them together, exceed the size limit."""
        if self._chunk is not None:
            self._chunk += pgwire.error_response(f"a row is too large (max is {SMALL_BYTES} bytes)", "54000", "FATAL")
            self.on_batch_end()
        if self._answer is not None and not self._answer.done.done():
            self._answer.done.set_exception(AnswerTooLarge(f"response is too large (max is {MAX_ANSWER_BYTES} bytes)"))
        self.abort()

    def on_lost(self, error: Exception | None) -> None:
        if self.has_large_buffer:  # a session is in reference cycles, which Python collects only much later
            self._buffer, self._whole, self._filled, self.transport = bytearray(), memoryview(b""), 0, None
        if self._answer is not None and not self._answer.done.done():
            self._answer.done.set_exception(ConnectionResetError("the compute ended the session"))

    # -- statements

    async def execute(self, statements: Sequence[tuple[str, Sequence[str | None]]], turn: Turn | None = None) -> list[Result]:
        """Run statements with text parameters in order, and stop at the first that fails.

        All are sent at once, so it takes one round trip. Raises StatementFailed, AnswerTooLarge or ConnectionError. When this
        is cancelled, the compute is asked to cancel, too.
        """
        return await self._run(b"".join(_extended(sql, parameters) for sql, parameters in statements) + _SYNC, turn)

    async def command(self, sql: str) -> None:
        """Run a command of ours. Raises StatementFailed or ConnectionError."""
        await self._run(pgwire.query(sql))

    async def stream(self, sql: str, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Run a script as one simple query, and pass on Postgres's messages no faster than ``send`` takes them.

        Raises ConnectionError when the session ends before ReadyForQuery. Any failure cancels the script.
        """
        self._chunk, self._max_message_bytes = bytearray(), SMALL_BYTES
        self.write(pgwire.query(sql))
        try:
            while (queued := await self.next_message()) is not None:
                if queued[0] in (_CHUNK, _LAST_CHUNK):
                    await send(queued[1])
                if queued[0] == _LAST_CHUNK:
                    return
            raise ConnectionResetError("the compute ended the session")
        except BaseException:
            self._give_up()
            raise

    def _give_up(self) -> None:
        self.abort()
        # a task of its own: whoever was cancelled once may be cancelled again, and this must not be
        self.cancelling = asyncio.get_running_loop().create_task(self._cancel())

    async def _run(self, request: bytes, turn: Turn | None = None) -> list[Result]:
        if self.closed:
            raise NotBegun("the compute ended the session")
        assert self._answer is None, "one at a time"
        answer = self._answer = _Answer(asyncio.get_running_loop().create_future(), [], MAX_ANSWER_BYTES, turn)
        self._max_message_bytes = MAX_ANSWER_BYTES
        self._has_sent_much |= len(request) > SMALL_BYTES
        self.write(request)
        try:
            await answer.done
        except asyncio.CancelledError:
            self._give_up()
            raise
        finally:
            self._answer = None
            if answer.waiting is not None and answer.waiting.cancel():
                self._resume()
        if answer.error is not None:
            raise StatementFailed(answer.error)
        return answer.results

    async def _cancel(self) -> None:
        """Cancel the running statement, because no client waits for its answer any more."""
        packet = struct.pack("!ii", len(self._key) + 8, pgwire.CANCEL_REQUEST) + self._key
        try:
            await send_cancel(self.compute.host, self.compute.port, packet)
        except OSError as error:
            log.info("cancelling at %s:%d: %s", self.compute.host, self.compute.port, error)


async def log_in(compute: Compute, parameters: dict[str, str], password: str | Keys) -> SqlSession:
    """Open a session as this user. Raises OSError if the compute cannot be reached, and ServerError if it refuses."""
    try:
        return await pgclient.connect(  # type: ignore[return-value]
            compute.host,
            compute.port,
            parameters=parameters,
            password=password,
            timeout=LOGIN_TIMEOUT_S,
            factory=lambda: SqlSession(compute),
            tls=ClientTls(),
        )
    except pgwire.ServerError as error:
        if error.sqlstate == _CANNOT_CONNECT_NOW:  # it starts or stops: as if nobody were there
            raise ConnectionError(str(error)) from error
        raise


def _extended(sql: str, parameters: Sequence[str | None]) -> bytes:
    """Return the messages for one statement; Postgres finds out the parameters' types."""
    values = [_value(parameter) for parameter in parameters]
    return (
        message(b"P", b"\0" + sql.encode() + b"\0" + struct.pack("!h", 0))
        + message(b"B", _BIND_WITHOUT_NAMES + struct.pack("!H", len(values)) + b"".join(values) + _TEXT_RESULT)
        + message(b"D", b"P\0")
        + message(b"E", b"\0" + struct.pack("!i", 0))
    )


def _value(text: str | None) -> bytes:
    if text is None:
        return struct.pack("!i", -1)
    encoded = text.encode()
    return struct.pack("!i", len(encoded)) + encoded


def _columns(body: bytes) -> list[Column]:
    columns, at = [], 2
    for _ in range(int.from_bytes(body[:2], "big")):
        end = body.index(b"\0", at)
        table, number, type_oid, size, modifier, _ = _FIELD.unpack_from(body, end + 1)
        columns.append(Column(body[at:end].decode("utf-8", "replace"), table, number, type_oid, size, modifier))
        at = end + 1 + _FIELD.size
    return columns


def _error_fields(body: bytes) -> dict[str, str]:
    return {part[:1].decode("latin-1"): part[1:].decode("utf-8", "replace") for part in body.split(b"\0") if part}
