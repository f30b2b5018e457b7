"""START_REPLICATION: one reader's connection.

Invariant: in commit mode a reader gets bytes below commit_lsn only, in term mode bytes below flush_lsn as long as the term is
the one it asked for; and what it has once been sent is never sent differently.

Speed: a replica is sent each commit at once, a pageserver many together, because each message costs the pageserver, this
process and the proposer, which gets feedback for it, more than the commit did. The first WAL after a pause is sent at once;
what follows waits up to 200 ms, or until the pageserver's feedback shows that it is done with what it got.
"""

import asyncio
import logging
import math
import time

from neon_services.ground.errors import Cancelled, NeonError
from neon_services.ground.lsn import INVALID_LSN, XLOG_BLCKSZ, Lsn, format_lsn
from neon_services.ground.pgtime import to_postgres_us
from neon_services.protocols import pgwire
from neon_services.protocols.feedback import PageserverFeedback
from neon_services.protocols.pgserver import EndConnection, ServerConnection
from neon_services.protocols.replication_stream import (
    MAX_XLOG_DATA_BYTES,
    XLOG_DATA_HEADER_BYTES,
    Keepalive,
    StandbyStatus,
    pack_xlog_data_header,
    parse_receiver_message,
)
from neon_services.protocols.safekeeper_messages import HotStandbyFeedback
from neon_services.safekeeper import metrics
from neon_services.safekeeper.connections import BUSY_DELAY_S, WAITING_DELAY_S, WalSenderState
from neon_services.safekeeper.diagnostics import failpoints
from neon_services.safekeeper.log.wal_reader import WalNotHere, WalReader
from neon_services.safekeeper.timeline import Timeline

log = logging.getLogger(__name__)

KEEPALIVE_INTERVAL_S = 1.0
IDLE_TIMEOUT_S = 600.0
# The pause between two messages, as a share of the reader's maximum delay: appends are reported after that delay, and find the
# pause over.
_PAUSE_SHARE = 0.8
_TARGETS = {"pageserver", "replica", "standby", "wal_proposer_recovery", "walproposer", "safekeeper"}
_PAUSE_SEND = failpoints.declare("sk-pause-send")  # everybody but pageservers gets no WAL
_REPLICA_SLEEP = failpoints.declare("sk-send-wal-replica-sleep", can_wait=True)  # return(ms): after each message


def next_chunk_end(position: int, end: int, segment_size: int) -> int:
    """Return where the next XLogData message ends: never past a segment's end, and before ``end`` only at a page boundary."""
    segment_end = position - position % segment_size + segment_size
    chunk_end = min(position + MAX_XLOG_DATA_BYTES, end, segment_end)
    if chunk_end < end and chunk_end % XLOG_BLCKSZ:
        chunk_end -= chunk_end % XLOG_BLCKSZ
    return chunk_end


class WalSender:
    """Streams WAL to one connection until either side ends it."""

    def __init__(self, timeline: Timeline, connection: ServerConnection, appname: str | None, term: int | None) -> None:
        self._timeline = timeline
        self._connection = connection
        self._appname = appname
        self._term = term
        self._changed = asyncio.Event()
        self._end_reason: str | None = None
        self._failure: NeonError | None = None
        self._heard_at = time.monotonic()
        self._position = INVALID_LSN  # everything below has been sent
        self._pause_timer: asyncio.TimerHandle | None = None  # WAL that came since the last message is sent when it ends
        self._sent_at = -math.inf
        self._waiting_since = 0.0
        self._keepalive_timer: asyncio.TimerHandle | None = None
        self._keepalive_due = False  # the timer has fired
        self._loop = asyncio.get_running_loop()
        self._state = WalSenderState(timeline.ttid, connection.peer, appname, wake=self._wake, close=self._on_end)

    async def run(self, start: Lsn) -> None:
        """Stream from ``start``. Raises what the connection is to be told; EndConnection when the reader ended it."""
        timeline = self._timeline
        self._check_start(start)
        # Neon's word for a reader that is not shared; the target without its number, of a known kind, for clients choose it
        target = (self._appname or "unknown").split("-")[0]
        gauge = metrics.WAL_READERS.labels("future", target if target in _TARGETS else "unknown")
        gauge.inc()
        timeline.senders[self._state.conn_id] = self._state
        timeline.reader_delay_changed()
        self._connection.copy_sink = self._on_message
        self._connection.begin_copy_both()
        ended = asyncio.create_task(self._watch_end())
        try:
            await self._stream_from(start)
        finally:
            ended.cancel()
            for timer in (self._keepalive_timer, self._pause_timer):
                if timer is not None:
                    timer.cancel()
            gauge.dec()
            del timeline.senders[self._state.conn_id]
            timeline.standby_feedback_changed()
            timeline.on_change(timeline)

    def _check_start(self, start: Lsn) -> None:
        """Raise what makes the stream impossible, before it begins."""
        timeline = self._timeline
        if start < timeline.first_available_lsn:
            raise WalNotHere(
                f"WAL at {format_lsn(start)} is not here: the first WAL of timeline {timeline.ttid} on this safekeeper "
                f"is at {format_lsn(timeline.first_available_lsn)}"
            )
        self._end_position()  # a wrong term

    async def _watch_end(self) -> None:
        """CopyDone, or a lost connection."""
        try:
            await self._connection.next_copy_data()
            self._failure = EndConnection("the reader ended the stream")
        except pgwire.ServerError as error:
            self._failure = error
        self._changed.set()

    async def _stream_from(self, start: Lsn) -> None:
        self._position = start
        reader = self._timeline.reader()
        try:
            await self._stream(reader)
        finally:
            reader.close()

    async def _stream(self, reader: WalReader) -> None:
        while True:
            self._changed.clear()
            self._check_end()
            end = self._end_position()
            if _PAUSE_SEND.actions is not None and self._is_held_back():
                end = self._position
            if self._position < end:
                await self._send(reader, end)
                self._sent_at = self._loop.time()
                if self._takes_batches:
                    self._set_max_delay(BUSY_DELAY_S)
            await self._wait_for_change(self._position)

    async def _wait_for_change(self, position: Lsn) -> None:
        """Wait until there may be more WAL to send.

        After a second without any, end the stream if it may end, or send a keepalive.
        """
        self._waiting_since = self._loop.time()
        self._keepalive_due = False  # the timer may have fired while WAL was sent
        if self._keepalive_timer is None:
            self._keepalive_timer = self._loop.call_later(KEEPALIVE_INTERVAL_S, self._on_keepalive_timer)
        await self._changed.wait()
        if self._keepalive_due:
            self._end_if_caught_up(position)
            if time.monotonic() - self._heard_at > IDLE_TIMEOUT_S:
                raise NeonError(f"nothing received for {IDLE_TIMEOUT_S:.0f} s") from None
            now = to_postgres_us(time.time_ns() // 1000)
            self._connection.send_copy_data(Keepalive(self._end_position(), now, True).pack())
            await self._drain()

    def _on_keepalive_timer(self) -> None:
        """Mark a keepalive as due, or rearm the timer.

        One timer serves many waits, because WAL comes often and a timer for each wait would be expensive.
        """
        waited_s = self._loop.time() - self._waiting_since
        if waited_s < KEEPALIVE_INTERVAL_S:
            self._keepalive_timer = self._loop.call_later(KEEPALIVE_INTERVAL_S - waited_s, self._on_keepalive_timer)
            return
        self._keepalive_timer = None
        self._keepalive_due = True
        self._changed.set()

    async def _send(self, reader: WalReader, end: Lsn) -> None:
        timeline, connection = self._timeline, self._connection
        while (position := self._position) < end:
            chunk_end = next_chunk_end(position, end, timeline.segment_size)
            data = await reader.read(position, chunk_end - position)
            self._check_end()
            if self._term is not None:
                self._end_position()  # the term may have changed during the read
            now = to_postgres_us(time.time_ns() // 1000)
            header = pack_xlog_data_header(position, end, now)
            connection.write(pgwire.copy_data_header(XLOG_DATA_HEADER_BYTES + len(data)) + header + data)
            self._position = Lsn(position + len(data))  # from object storage it may be less than asked for
            await self._drain()
            if self._position < end:  # a local read never waits, and neither does a write to a reader that has gone
                await asyncio.sleep(0)
            if _REPLICA_SLEEP.actions is not None and self._appname == "replica":
                hit = await _REPLICA_SLEEP.reach()
                await _REPLICA_SLEEP.wait_ms(None if hit is None else hit.value)

    @property
    def _takes_batches(self) -> bool:
        """Whether commits may be sent late and together: to a pageserver that reads committed WAL."""
        return self._state.pageserver is not None and self._term is None

    def _set_max_delay(self, delay_s: float) -> None:
        if delay_s != self._state.max_delay_s:
            self._state.max_delay_s = delay_s
            self._timeline.reader_delay_changed()

    def _end_pause(self) -> None:
        self._pause_timer = None
        if self._timeline.acceptor.commit_lsn > self._position:
            self._changed.set()

    def _wake(self) -> None:
        """A position moved: send what is new, or wait for more if the last message to a pageserver was a short time ago."""
        if not self._takes_batches or self._timeline.acceptor.commit_lsn - self._position >= MAX_XLOG_DATA_BYTES:
            self._changed.set()
        elif self._pause_timer is None:
            pause_s = self._sent_at + _PAUSE_SHARE * self._state.max_delay_s - self._loop.time()
            if pause_s <= 0:
                self._changed.set()
            else:
                self._pause_timer = self._loop.call_later(pause_s, self._end_pause)

    def _on_progress(self) -> None:
        """The pageserver is done with what it got: send what was committed since, also appends that were not reported yet."""
        self._set_max_delay(WAITING_DELAY_S)
        if self._pause_timer is not None:
            self._pause_timer.cancel()
            self._pause_timer = None
        if self._timeline.acceptor.commit_lsn > self._position:
            self._wake()

    def _is_held_back(self) -> bool:
        is_pageserver = (self._appname or "").split("-")[0] == "pageserver"
        return not is_pageserver and _PAUSE_SEND.hit() is not None

    async def _drain(self) -> None:
        if self._connection.has_room:
            return
        try:
            async with asyncio.timeout(IDLE_TIMEOUT_S):
                await self._connection.drain()
        except TimeoutError:
            raise NeonError(f"the reader consumed nothing for {IDLE_TIMEOUT_S:.0f} s") from None

    def _end_position(self) -> Lsn:
        acceptor = self._timeline.acceptor
        if self._term is None:
            return acceptor.commit_lsn
        if acceptor.term != self._term:
            raise NeonError(f"failed to acquire term {self._term}, current term {acceptor.term}")
        return acceptor.flush_lsn

    def _check_end(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self._end_reason is not None:
            self._connection.fail(self._end_reason, "00000")
            raise EndConnection(self._end_reason)
        if self._timeline.cancelled:
            raise Cancelled(f"timeline {self._timeline.ttid} is being deleted or shut down")

    def _end_if_caught_up(self, position: Lsn) -> None:
        """Disconnect a pageserver that has everything while no compute writes; it connects again when there is WAL."""
        timeline = self._timeline
        commit_lsn, pageserver = timeline.acceptor.commit_lsn, self._state.pageserver
        if self._term is not None or pageserver is None or timeline.computes:
            return
        # what this pageserver itself reported: another shard, or another pageserver, may be further
        if not commit_lsn or pageserver.remote_consistent_lsn >= commit_lsn:
            appname = "None" if self._appname is None else f'Some("{self._appname}")'
            text = f"ending streaming to {appname} at {format_lsn(position)}, receiver is caughtup and there is no computes"
            self._connection.fail(text, "00000")
            raise EndConnection(text)

    def _on_end(self, reason: str) -> None:
        self._end_reason = reason
        self._changed.set()

    def _on_message(self, view: memoryview) -> None:
        """The reader's feedback. A message that makes no sense ends the connection (ProtocolViolation)."""
        message = parse_receiver_message(view)
        self._heard_at = time.monotonic()
        timeline = self._timeline
        if isinstance(message, PageserverFeedback):
            self._state.pageserver = message
            self._on_progress()
            timeline.pageserver_feedback(message)
        elif isinstance(message, HotStandbyFeedback):
            self._state.standby_feedback = message
            timeline.standby_feedback_changed()
        elif isinstance(message, StandbyStatus):
            self._state.standby_status = message
