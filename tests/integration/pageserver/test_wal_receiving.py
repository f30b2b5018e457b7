"""A bootstrapped timeline receives WAL from a fake safekeeper, which a fake broker announces."""

import asyncio
import contextlib
import struct
from collections.abc import AsyncIterator
from typing import Any

import pytest

from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.pageserver.ingest.wal_ingest import WalIngest
from neon_services.pageserver.timeline.lsn_waiters import LsnTimeout
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.pageserver.walreceiver import connection as wal_connection
from neon_services.pageserver.walreceiver.manager import WalReceiver
from neon_services.protocols import broker_messages as bm
from neon_services.protocols import pgwire
from neon_services.protocols.broker_client import BrokerError
from neon_services.protocols.pgserver import PgServer, ServerConnection
from neon_services.protocols.replication_stream import Keepalive, XLogData, parse_receiver_message
from neon_services.wal import framing
from tests.harness.waiting import eventually
from tests.support.real_postgres import PG_MAJOR

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio(loop_scope="module")]


class FakeBroker:
    """A broker that says what the test puts in."""

    def __init__(self) -> None:
        self.messages: asyncio.Queue[Any] = asyncio.Queue()
        self.asked: asyncio.Queue[Any] = asyncio.Queue()
        self.subscriptions = 0

    async def subscribe(self, ttid: Any, types: Any) -> AsyncIterator[Any]:
        self.subscriptions += 1
        while True:
            message = await self.messages.get()
            if message is None:
                raise BrokerError("the broker is gone")
            yield message

    async def publish_one(self, payload: Any) -> None:
        self.asked.put_nowait(payload)

    def announce(self, number: int, port: int, commit_lsn: int) -> None:
        info = bm.SafekeeperTimelineInfo(safekeeper_id=number, commit_lsn=commit_lsn, safekeeper_connstr=f"127.0.0.1:{port}")
        self.messages.put_nowait(bm.typed(info))


class FakeSafekeeper:
    """Streams bytes of WAL; ``cut_after`` bytes it breaks the connection; after feedback it sends what it had ``kept_back``.

    That goes in two messages, the second when ``goes_on`` is set.
    """

    def __init__(self, start: int, wal: bytes) -> None:
        self.start, self.wal = start, wal
        self.cut_after: int | None = None
        self.end_normally = False
        self.receiver: WalReceiver | None = None
        self.starts: list[int] = []
        self.feedback: list[Any] = []
        self.kept_back: bytes | None = None
        self.fed, self.goes_on = asyncio.Event(), asyncio.Event()
        self.server = PgServer(lambda connection: _SafekeeperSession(self, connection))

    @property
    def end(self) -> int:
        return self.start + len(self.wal)

    async def delivered(self, lsn: int) -> None:
        await eventually(lambda: (self.receiver.last_received_msg_lsn or 0) >= lsn, "the WAL before the cut")

    def on_feedback(self, body: memoryview) -> None:
        self.feedback.append(parse_receiver_message(bytes(body)))
        if self.kept_back is not None:
            self.wal, self.kept_back = self.kept_back, None
            self.fed.set()


class _SafekeeperSession:
    def __init__(self, safekeeper: FakeSafekeeper, connection: ServerConnection) -> None:
        self._safekeeper = safekeeper

    async def startup(self, message: pgwire.StartupMessage) -> None:
        assert message.parameters["application_name"] == "pageserver-7"
        options = message.options()
        assert options["protocol"] == '{"type":"vanilla"}' and len(options["timeline_id"]) == len(options["tenant_id"]) == 32

    def connection_lost(self) -> None:
        pass

    async def query(self, connection: ServerConnection, sql: str) -> None:
        safekeeper = self._safekeeper
        if sql == "IDENTIFY_SYSTEM":
            columns = [("systemid", pgwire.TEXT_OID), ("timeline", pgwire.INT4_OID), ("xlogpos", pgwire.TEXT_OID)]
            connection.send_rows(columns, [["1", "1", format_lsn(safekeeper.end)]])
            return
        start = parse_lsn(sql.removeprefix("START_REPLICATION PHYSICAL "))
        safekeeper.starts.append(start)
        connection.copy_sink = safekeeper.on_feedback
        connection.begin_copy_both()
        sent = 0
        for at in range(start, safekeeper.end, 3001):
            part = safekeeper.wal[at - safekeeper.start : min(at + 3001, safekeeper.end) - safekeeper.start]
            connection.send_copy_data(XLogData(Lsn(at), Lsn(safekeeper.end), 0, part).pack())
            sent += len(part)
            if safekeeper.cut_after is not None and sent >= safekeeper.cut_after:
                await safekeeper.delivered(start + sent)  # an aborted connection may lose what is on its way
                connection.abort()
                return
        if safekeeper.end_normally:
            connection.fail('ending streaming to Some("pageserver-7") at 0/0, receiver is caughtup', "00000")
            return
        while not connection.closed:
            if (at := start + sent) < safekeeper.end:  # it has grown
                part = safekeeper.wal[at - safekeeper.start :]
                if safekeeper.fed.is_set():
                    first, part = part[: len(part) // 2], part[len(part) // 2 :]
                    connection.send_copy_data(XLogData(Lsn(at), Lsn(safekeeper.end), 0, first).pack())
                    sent += len(first)
                    await safekeeper.goes_on.wait()
                    safekeeper.fed.clear()
                connection.send_copy_data(XLogData(Lsn(start + sent), Lsn(safekeeper.end), 0, part).pack())
                sent += len(part)
            connection.send_copy_data(Keepalive(Lsn(safekeeper.end), 0, True).pack())
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(safekeeper.fed.wait(), 0.05)


def make_wal(timeline: Timeline, messages: int, size: int = 900) -> tuple[int, bytes, list[int]]:
    """(start, bytes, record ends) of WAL that follows the timeline's last record: logical messages that nobody reads."""
    start = position = framing.record_start(timeline.last_record_lsn)
    previous, parts, ends = timeline.prev_record_lsn, bytearray(), []
    for number in range(messages):
        main = struct.pack("<IIQQ", 5, 0, 2, size) + b"x\0" + bytes([number % 251]) * size
        record = framing.build_record(21, 0, main, prev_lsn=previous)
        where = framing.record_start(position)
        for lsn, content in framing.place_record(where, record, pg_major=PG_MAJOR, system_identifier=1):
            at = lsn - start
            parts += bytes(max(at - len(parts), 0))
            parts[at : at + len(content)] = content
        previous, position = where, framing.record_end(where, len(record))
        ends.append(position)
    return start, bytes(parts[: position - start]), ends


@contextlib.asynccontextmanager
async def receiving(timeline: Timeline, broker: FakeBroker, safekeeper: FakeSafekeeper) -> AsyncIterator[WalReceiver]:
    """A receiver of WAL, and the safekeeper, which the broker has not announced yet."""
    await safekeeper.server.start("127.0.0.1", 0)
    receiver = safekeeper.receiver = WalReceiver(timeline, broker, 7)  # type: ignore[arg-type]
    receiver.start()
    try:
        yield receiver
    finally:
        await receiver.stop()
        await safekeeper.server.stop()


async def test_wal_is_received_through_failures(timeline: Timeline) -> None:
    start, wal, ends = make_wal(timeline, 200)
    broker, safekeeper = FakeBroker(), FakeSafekeeper(start, wal)
    safekeeper.cut_after = len(wal) // 3
    async with receiving(timeline, broker, safekeeper) as receiver:
        broker.announce(1, 1, safekeeper.end + 1)  # nobody listens there, though it claims to be ahead
        broker.announce(2, safekeeper.server.port, safekeeper.end)
        await eventually(lambda: len(safekeeper.starts) >= 2, "a second connection")
        assert safekeeper.starts[0] == start and safekeeper.starts[1] in {framing.record_start(end) for end in ends}
        broker.messages.put_nowait(None)  # the broker goes away and comes back: the connection does not care
        safekeeper.cut_after = None
        broker.announce(2, safekeeper.server.port, safekeeper.end)
        await eventually(lambda: timeline.last_record_lsn == ends[-1], "all WAL ingested")
        await eventually(lambda: safekeeper.feedback and safekeeper.feedback[-1].last_received_lsn == ends[-1], "feedback")
        last = safekeeper.feedback[-1]
        assert last.current_timeline_size == await timeline.relations.compute_logical_size() > 20 << 20
        assert "streaming from safekeeper 2" in receiver.status
        assert receiver.wal_source_connstr == f"127.0.0.1:{safekeeper.server.port}"
        assert receiver.last_received_msg_lsn == safekeeper.end


async def test_damaged_wal_stops_at_the_damage_and_is_retried(timeline: Timeline, caplog: pytest.LogCaptureFixture) -> None:
    start, wal, ends = make_wal(timeline, 50)
    damaged = bytearray(wal)
    damaged[ends[24] - start + 100] ^= 0xFF
    broker, safekeeper = FakeBroker(), FakeSafekeeper(start, bytes(damaged))
    async with receiving(timeline, broker, safekeeper):
        broker.announce(1, safekeeper.server.port, safekeeper.end)
        await eventually(lambda: len(safekeeper.starts) >= 3, "retries")
        assert timeline.last_record_lsn < ends[25]
        assert "from safekeeper 1 failed: wrong CRC" in caplog.text
        safekeeper.wal = wal
        broker.announce(1, safekeeper.server.port, safekeeper.end)
        await eventually(lambda: timeline.last_record_lsn == ends[-1], "the rest after the repair", 20)


async def test_a_backlog_is_decoded_ahead_and_only_what_is_ingested_counts(timeline, monkeypatch):
    for name in ("CHUNK_BYTES", "GATHER_BYTES"):  # this WAL must fill several chunks
        monkeypatch.setattr(wal_connection, name, 1 << 20)
    start, wal, ends = make_wal(timeline, 5000)
    damaged, decoded, backlog = bytearray(wal), [], asyncio.Event()
    damaged[ends[-10] - start + 100] ^= 0xFF
    ingest, decode = WalIngest.ingest, wal_connection.WalConnection._decode

    async def noted_decode(connection, decoder):
        await backlog.wait()
        decoded.append(await decode(connection, decoder))
        return decoded[-1]

    async def slow_ingest(self, batch):
        if batch is decoded[0][0]:
            await eventually(lambda: len(decoded) == 2, "the second batch, while the first is being ingested")
        assert timeline.wal_source._ingested.lsn < int(batch.batch.records["end_lsn"][0])
        await ingest(self, batch)

    monkeypatch.setattr(WalIngest, "ingest", slow_ingest)
    monkeypatch.setattr(wal_connection.WalConnection, "_decode", noted_decode)
    broker, safekeeper = FakeBroker(), FakeSafekeeper(start, bytes(damaged))
    async with receiving(timeline, broker, safekeeper) as receiver:
        broker.announce(1, safekeeper.server.port, safekeeper.end)
        await safekeeper.delivered(safekeeper.end)
        backlog.set()
        await eventually(lambda: len(safekeeper.starts) > 1, "a second connection, after the damage")
        assert ends[4000] < timeline.last_record_lsn <= ends[-10], receiver.status
        assert safekeeper.starts[1] > ends[4000], "the batch before the damaged one was ingested"
        safekeeper.wal = wal
        broker.announce(1, safekeeper.server.port, safekeeper.end)
        await eventually(lambda: timeline.last_record_lsn == ends[-1], "the rest after the repair")


async def test_an_idle_safekeeper_is_asked_for_when_somebody_waits(timeline: Timeline, monkeypatch: pytest.MonkeyPatch) -> None:
    start, wal, ends = make_wal(timeline, 3)
    broker, safekeeper = FakeBroker(), FakeSafekeeper(start, wal)
    safekeeper.end_normally = True
    async with receiving(timeline, broker, safekeeper) as receiver:
        waiter = asyncio.create_task(timeline.wait_lsn(ends[-1], 20))
        async with asyncio.timeout(5):
            request = await broker.asked.get()
        assert bm.ttid_of(request).timeline_id == timeline.timeline_id
        response = bm.SafekeeperDiscoveryResponse(
            safekeeper_id=3, commit_lsn=safekeeper.end, safekeeper_connstr=f"127.0.0.1:{safekeeper.server.port}"
        )
        broker.messages.put_nowait(bm.typed(response))
        await waiter
        # the stream ends in the normal way: no reconnection until the safekeeper speaks again
        await eventually(lambda: receiver.wal_source_connstr is None, "the end of the stream")
        await eventually(lambda: "not connected; candidates []" in receiver.status, "the safekeeper being forgotten")
        assert len(safekeeper.starts) == 1


async def test_the_latest_lsn_waits_for_what_was_received_and_no_longer(
    timeline: Timeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal_connection, "GATHER_S", 3600.0)
    monkeypatch.setattr(wal_connection, "SEND_AFTER_FEEDBACK_S", 0.0)
    start, wal, ends = make_wal(timeline, 4)
    begun, allowed = asyncio.Semaphore(0), asyncio.Semaphore(0)
    ingest = WalIngest.ingest

    async def slow_ingest(self: WalIngest, batch: Any) -> None:
        begun.release()
        await allowed.acquire()
        await ingest(self, batch)

    monkeypatch.setattr(WalIngest, "ingest", slow_ingest)
    broker, safekeeper = FakeBroker(), FakeSafekeeper(start, wal[: ends[0] - start])
    assert await timeline.latest_lsn(0.01) == timeline.last_record_lsn  # nobody ingests yet
    async with receiving(timeline, broker, safekeeper) as receiver:
        broker.announce(1, safekeeper.server.port, safekeeper.end)
        await asyncio.wait_for(begun.acquire(), 30)
        with pytest.raises(LsnTimeout, match="ingest did not reach"):
            await timeline.latest_lsn(0.01)
        asked_meanwhile = asyncio.create_task(timeline.latest_lsn(20))
        await asyncio.sleep(0)
        safekeeper.wal = wal[: ends[1] - start]
        await eventually(lambda: receiver.last_received_msg_lsn == ends[1], "more WAL, while a batch is being ingested")
        asked_later = asyncio.create_task(timeline.latest_lsn(20))
        await asyncio.sleep(0)
        allowed.release()
        await asyncio.wait_for(begun.acquire(), 30)
        assert not asked_meanwhile.done()
        safekeeper.wal = wal[: ends[2] - start]
        await eventually(lambda: receiver.last_received_msg_lsn == ends[2], "more WAL than was there after the first batch")
        allowed.release()
        assert await asked_meanwhile == ends[1]
        await asyncio.wait_for(begun.acquire(), 30)
        assert not asked_later.done()
        allowed.release()
        assert await asked_later == ends[2]
        safekeeper.wal = wal
        await eventually(lambda: receiver.last_received_msg_lsn == ends[3], "WAL that is left lying")
        asked_at_the_end = asyncio.create_task(timeline.latest_lsn(20))
        await asyncio.wait_for(begun.acquire(), 30)
    assert await asked_at_the_end == ends[2]
    assert await timeline.latest_lsn(20) == ends[2]


async def test_the_latest_lsn_is_that_of_what_the_safekeeper_kept_back(
    timeline: Timeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal_connection, "GATHER_S", 3600.0)
    monkeypatch.setattr(wal_connection, "SEND_AFTER_FEEDBACK_S", 0.3)
    start, wal, ends = make_wal(timeline, 40)
    broker, safekeeper = FakeBroker(), FakeSafekeeper(start, wal[: ends[0] - start])
    async with receiving(timeline, broker, safekeeper) as receiver:
        broker.announce(1, safekeeper.server.port, safekeeper.end)
        await eventually(lambda: timeline.last_record_lsn == ends[0], "the first batch, at once")
        safekeeper.wal = wal[: ends[1] - start]
        await eventually(lambda: receiver.last_received_msg_lsn == ends[1], "WAL that is left lying")
        safekeeper.kept_back = wal
        asked = asyncio.create_task(timeline.latest_lsn(20))
        await eventually(lambda: ends[1] < timeline.last_record_lsn < ends[-1], "the first half of what was kept back")
        with pytest.raises(TimeoutError):  # the rest was offered, and is waited for much longer than for an answer
            await asyncio.wait_for(asyncio.shield(asked), 0.9)
        safekeeper.goes_on.set()
        assert await asked == ends[-1]
        assert await timeline.latest_lsn(20) == ends[-1]  # there is nothing more


async def test_a_little_wal_is_left_to_become_more_unless_somebody_waits(
    timeline: Timeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal_connection, "GATHER_S", 3600.0)
    monkeypatch.setattr(wal_connection, "GATHER_BYTES", 256 << 10)
    start, wal, ends = make_wal(timeline, 600)
    broker, safekeeper = FakeBroker(), FakeSafekeeper(start, wal[: ends[0] - start])

    async def grow(end: int) -> None:
        safekeeper.wal = wal[: end - start]
        await eventually(lambda: receiver.last_received_msg_lsn == end, "the WAL at the pageserver")

    async with receiving(timeline, broker, safekeeper) as receiver:
        broker.announce(1, safekeeper.server.port, safekeeper.end)
        await eventually(lambda: timeline.last_record_lsn == ends[0], "the first batch, at once")
        await grow(ends[1])
        await grow(ends[2])
        assert timeline.last_record_lsn == ends[0]
        await timeline.wait_lsn(ends[1], 20)
        assert timeline.last_record_lsn == ends[2]
        waiter = asyncio.create_task(timeline.wait_lsn(ends[3], 20))  # before the WAL is here
        await grow(ends[3])
        await waiter
        await grow(ends[4])
        assert timeline.last_record_lsn == ends[3]
        assert await timeline.latest_lsn(20) == ends[4]
        await grow(ends[-1])  # more than is left lying
        await eventually(lambda: timeline.last_record_lsn == ends[-1], "a large batch, without anybody waiting")
        assert await timeline.latest_lsn(20) == ends[-1]
