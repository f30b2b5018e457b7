"""One connection to a safekeeper: WAL comes in, is decoded and ingested, and feedback goes back.

Invariant: bytes are handed to the decoder in stream order without a gap, and feedback never claims more than the timeline has:
``last_received_lsn`` is its last record, ``remote_consistent_lsn`` only what may be forgotten by safekeepers.

Speed: ingesting a batch costs about the same whatever its size, and a busy compute has few processors to spare. So small
batches are ingested at most every ``GATHER_S``, unless somebody waits for an LSN above ``last_record_lsn`` or asks for the
latest one. Our safekeeper gathers WAL, too, and sends what it has soon after it gets feedback, which follows every batch.
Under a backlog a thread decodes the next batch while this one is ingested. Only the connection's own task ingests, in order.
"""

import asyncio
import contextlib
import logging
import time
from concurrent.futures import ThreadPoolExecutor

from prometheus_client import Counter

from neon_services.ground.auth import NO_TOKEN, TokenSource
from neon_services.ground.cores import usable_cores
from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.lsn import INVALID_LSN, MAX_LSN, Lsn, align_lsn, format_lsn, skip_page_header
from neon_services.ground.net import parse_host_port
from neon_services.ground.pgtime import to_postgres_us
from neon_services.ground.process import name_thread
from neon_services.ground.tls import ClientTls
from neon_services.pageserver.ingest.sorted_batch import SortedBatch
from neon_services.pageserver.ingest.wal_ingest import WalIngest, off_the_loop
from neon_services.pageserver.timeline.lsn_waiters import LsnTimeout, LsnWaiters
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.pageserver.walreceiver.backpressure import level0_slowdown
from neon_services.pageserver.walreceiver.byte_queue import ByteQueue
from neon_services.pageserver.walreceiver.candidates import Candidate, ConnectionView
from neon_services.protocols import pgclient
from neon_services.protocols.feedback import PageserverFeedback
from neon_services.protocols.replication_stream import Keepalive, XLogData, pack_pageserver_feedback, parse_sender_message
from neon_services.wal.decoder import WalDecoder

log = logging.getLogger(__name__)

CHUNK_BYTES = 3 << 20  # decoded and ingested at a time, which takes under 10 ms and holds the event loop for about one
BUFFER_HIGH_BYTES = 4 * CHUNK_BYTES  # above, the socket is not read
_PAUSE_MAX_S = 1.0
GATHER_S = 0.2  # the shortest time between two batches smaller than GATHER_BYTES
GATHER_BYTES = CHUNK_BYTES
SEND_AFTER_FEEDBACK_S = 0.02  # twice the time within which our safekeeper sends what it has gathered after feedback

_DECODERS = ThreadPoolExecutor(max(2, usable_cores() // 2), "decode", initializer=name_thread, initargs=("decode",))
_RECEIVED_BYTES = Counter("pageserver_wal_ingest_bytes_received", "Bytes of WAL received")
_RECEIVED_RECORDS = Counter("pageserver_wal_ingest_records_received", "WAL records decoded")


class _StreamEnded(NeonError):
    """The connection has ended, and no more WAL is ingested from it."""


class WalConnection:
    """The WAL stream from one safekeeper into a timeline, whose ``WalSource`` it is while it runs."""

    def __init__(
        self,
        timeline: Timeline,
        candidate: Candidate,
        node_id: int,
        availability_zone: str | None,
        *,
        tls: ClientTls | None = None,
        token: TokenSource = NO_TOKEN,
    ) -> None:
        self._timeline = timeline
        self._tls = tls
        self._token = token
        self._candidate = candidate
        self._node_id = node_id
        self._availability_zone = availability_zone
        self._buffer = ByteQueue()
        self._received_lsn = INVALID_LSN  # the end of the buffer
        self._offered_lsn = INVALID_LSN  # the end of the safekeeper's WAL, as its last message with WAL said
        self._wake = asyncio.Event()
        self._due = asyncio.Event()  # what is in the buffer must be ingested now
        # everything up to here went through the decoder; last_record_lsn may be lower, in front of an incomplete record
        self._ingested = LsnWaiters(INVALID_LSN, on_wait=self._due.set)
        self._ingested_at = -GATHER_S
        self._ended = False
        self._reply_wanted = False
        self._client: pgclient.PgClient | None = None
        now = time.monotonic()
        self.started_at = now
        self.view = ConnectionView(candidate.safekeeper_id, candidate.availability_zone, now, now, candidate.commit_lsn)
        self.streaming = False
        self.progressed = False  #: some record was ingested
        self.last_message_lsn = INVALID_LSN
        self.last_message_at_us = 0  #: microseconds since the Unix epoch

    @property
    def connstr(self) -> str:
        return self._candidate.connstr

    async def run(self) -> None:
        """Stream. Returns when the safekeeper ends the stream in the normal way.

        Raises OSError, TimeoutError, ServerError, ProtocolViolation, WalDecodeError, CorruptionError and what ingest raises.
        """
        host, port = parse_host_port(self._candidate.connstr, what=f"address of safekeeper {self._candidate.safekeeper_id}")
        client = self._client = await pgclient.connect(
            host, port, parameters=self._parameters(), password=self._token.read(), tls=self._tls
        )
        try:
            rows = await client.query("IDENTIFY_SYSTEM")
            start = skip_page_header(align_lsn(self._timeline.last_record_lsn))
            log.info(
                "timeline %s: receiving WAL from safekeeper %d at %s, from %s (its WAL ends at %s)",
                self._timeline,
                self._candidate.safekeeper_id,
                self._candidate.connstr,
                format_lsn(start),
                rows[0][2] if rows else "?",
            )
            client.copy_sink = self._receive
            client.copy_batch_end = self._wake.set
            self._received_lsn = start
            self._ingested.advance(start)
            await client.start_copy_both(f"START_REPLICATION PHYSICAL {format_lsn(start)}")
            self.streaming = True
            end = asyncio.create_task(self._watch_for_end(client), name="end of WAL stream")
            try:
                await self._ingest_all(client, start, end)
            finally:
                end.cancel()
                await asyncio.gather(end, return_exceptions=True)
        finally:
            client.abort()
            self._client = (
                None  # its buffers are large, and this object outlives it: what came last is shown as long as it is idle
            )
            if self._timeline.wal_source is self:
                self._timeline.wal_source = None
            self._ingested.close(_StreamEnded("the WAL stream has ended"))

    def lsn_is_awaited(self) -> None:
        """Ingest what is in the buffer now."""
        self._due.set()

    async def ingest_latest(self, timeout_s: float) -> None:
        """Return when all WAL that the safekeeper has by now is ingested, or the stream has ended. Raises LsnTimeout."""
        what = f"timeline {self._timeline}: ingest"
        until = time.monotonic() + timeout_s
        with contextlib.suppress(_StreamEnded):
            await self._ingested.wait(self._received_lsn, timeout_s, what)
            # The feedback after that makes the safekeeper send what it has gathered. The first message of that tells where its
            # WAL ends; as long as somebody waits here, every batch is ingested at once and followed by feedback.
            with contextlib.suppress(LsnTimeout):
                await self._ingested.wait(MAX_LSN, SEND_AFTER_FEEDBACK_S, what)
            await self._ingested.wait(self._offered_lsn, max(0.0, until - time.monotonic()), what)

    def _parameters(self) -> dict[str, str]:
        timeline = self._timeline
        options = f'-c timeline_id={timeline.timeline_id} tenant_id={timeline.tenant_id} protocol={{"type":"vanilla"}}'
        if self._availability_zone is not None:
            zone = self._availability_zone.replace("\\", "\\\\").replace(" ", "\\ ")
            options += f" availability_zone={zone}"
        return {"application_name": f"pageserver-{self._node_id}", "replication": "true", "options": options}

    # -- receiving

    def _receive(self, body: memoryview) -> None:
        message = parse_sender_message(body)
        self.view.heard_at = time.monotonic()
        if isinstance(message, Keepalive):
            self.view.commit_lsn = message.wal_end_lsn
            self._reply_wanted |= message.reply_requested
            return
        assert isinstance(message, XLogData)
        if message.start_lsn != self._received_lsn:
            raise ProtocolViolation(
                f"safekeeper {self._candidate.safekeeper_id} sent WAL from {format_lsn(message.start_lsn)}, "
                f"expected {format_lsn(self._received_lsn)}"
            )
        self._buffer.append(message.data)
        self._received_lsn = Lsn(self._received_lsn + len(message.data))
        self._offered_lsn = message.wal_end_lsn
        self.view.wal_at = self.view.heard_at
        self.view.commit_lsn = message.wal_end_lsn
        self.last_message_lsn = self._received_lsn
        self.last_message_at_us = time.time_ns() // 1000
        if len(self._buffer) >= GATHER_BYTES:
            self._due.set()
        if len(self._buffer) > BUFFER_HIGH_BYTES and not self.view.is_paused:
            assert self._client is not None and self._client.transport is not None
            self.view.is_paused = True
            self._client.transport.pause_reading()

    async def _watch_for_end(self, client: pgclient.PgClient) -> None:
        """CopyDone, an ErrorResponse, or the end of the connection."""
        try:
            await client.next_copy_data()
        finally:
            self._ended = True
            self._wake.set()
            self._due.set()

    # -- ingest

    async def _ingest_all(self, client: pgclient.PgClient, start: Lsn, end: "asyncio.Task[None]") -> None:
        decoder = WalDecoder(start, self._timeline.pg_version, blank_headers=True)
        ingest = WalIngest(self._timeline)
        ahead: asyncio.Task[tuple[SortedBatch, Lsn]] | None = None
        self._timeline.wal_source = self
        try:
            self._send_feedback(client)
            while True:
                if ahead is None and not self._buffer:
                    if self._reply_wanted:
                        self._send_feedback(client)
                    if self._ended:
                        await end  # raises the reason unless the end is a plain one
                        return
                    self._wake.clear()
                    await self._wake.wait()
                    continue
                if ahead is None:
                    await self._gather()
                began_at = time.monotonic()
                decoded, done_lsn = await (ahead or self._decode(decoder))
                has_backlog = len(self._buffer) >= GATHER_BYTES
                ahead = asyncio.create_task(self._decode(decoder), name="decode WAL ahead") if has_backlog else None
                if records := len(decoded.batch.records):
                    await ingest.ingest(decoded)
                    _RECEIVED_RECORDS.inc(records)
                    self.progressed = True
                self._ingested_at = time.monotonic()
                self._ingested.advance(done_lsn)
                self._timeline.wal_taken_in(done_lsn)
                self._send_feedback(client)
                self._resume(client, done_lsn)
                await self._timeline.ingest_backpressure()
                if slowdown := level0_slowdown(self._timeline):
                    await asyncio.sleep(min(slowdown * (self._ingested_at - began_at), _PAUSE_MAX_S))
        finally:
            if ahead is not None:  # its thread must be done with the decoder
                ahead.cancel()
                await asyncio.gather(ahead, return_exceptions=True)
            decoder.close()

    async def _decode(self, decoder: WalDecoder) -> tuple[SortedBatch, Lsn]:
        """Take the next chunk from the buffer. Returns also where it ends."""
        size = min(len(self._buffer), CHUNK_BYTES)
        _RECEIVED_BYTES.inc(size)
        pieces = self._buffer.take(size)
        end_lsn = Lsn(self._received_lsn - len(self._buffer))
        major = self._timeline.pg_version
        decoded = await off_the_loop(size, lambda: SortedBatch(decoder.feed(*pieces), major), threads=_DECODERS)
        return decoded, end_lsn

    def _is_awaited(self) -> bool:
        return self._timeline.has_lsn_waiters or self._ingested.waiting

    async def _gather(self) -> None:
        """Let a small buffer grow until ``GATHER_S`` after the last batch, or until it is due."""
        rest_s = self._ingested_at + GATHER_S - time.monotonic()
        self._due.clear()
        if rest_s <= 0 or self._ended or len(self._buffer) >= GATHER_BYTES:
            return
        if self._is_awaited():
            return
        timer = asyncio.get_running_loop().call_later(rest_s, self._due.set)
        try:
            await self._due.wait()
        finally:
            timer.cancel()

    def _resume(self, client: pgclient.PgClient, done_lsn: Lsn) -> None:
        """Resume reading if the buffer has drained enough. The chunk that is decoded ahead counts as part of the buffer."""
        if (
            self.view.is_paused
            and self._received_lsn - done_lsn < BUFFER_HIGH_BYTES // 2
            and client.transport is not None
            and not client.closed
        ):
            self.view.is_paused = False
            # time that we did not read must not count as the safekeeper's silence
            self.view.heard_at = self.view.wal_at = time.monotonic()
            client.transport.resume_reading()

    def _send_feedback(self, client: pgclient.PgClient) -> None:
        timeline = self._timeline
        self._reply_wanted = False
        feedback = PageserverFeedback(
            current_timeline_size=timeline.relations.logical_size or 0,
            last_received_lsn=timeline.last_record_lsn,
            disk_consistent_lsn=timeline.disk_consistent_lsn,
            remote_consistent_lsn=timeline.uploads.remote_consistent_lsn_visible,
            replytime_us=to_postgres_us(time.time_ns() // 1000),
            shard_number=timeline.tenant_shard_id.number,
            wal_needed_lsn=min(timeline.wal_needed_lsn, timeline.uploads.remote_consistent_lsn_visible),
        )
        client.send_copy_data(pack_pageserver_feedback(feedback))
