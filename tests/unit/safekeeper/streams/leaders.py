"""Proposers on real sockets, whose connections an event loop with lanes serves."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Coroutine
from pathlib import Path
from typing import Any

from neon_services.consensus.acceptor import AcceptorState
from neon_services.ground.lsn import Lsn
from neon_services.lanes.event_loop import LaneEventLoop
from neon_services.protocols import pgwire
from neon_services.protocols.pgserver import ServerConnection
from neon_services.protocols.safekeeper_messages import (
    NO_MEMBERSHIP,
    AppendRequest,
    AppendResponse,
    ProposerElected,
    ProposerGreeting,
    TermLsn,
    VoteRequest,
    parse_append_response,
)
from neon_services.safekeeper.streams.walreceiver import WalReceiver
from neon_services.safekeeper.timeline import Timeline
from neon_services.safekeeper.timelines import Timelines
from tests.harness.waiting import eventually
from tests.unit.safekeeper.small_segments import SEGMENT, START
from tests.unit.safekeeper.timeline_support import TTID
from tests.unit.safekeeper.walmaker import PG_VERSION, SYSTEM_ID, WalMaker


class Handler:
    """Ends the receiver with its connection, as the WAL service does."""

    def __init__(self) -> None:
        self.receiver: WalReceiver | None = None

    def connection_lost(self) -> None:
        assert self.receiver is not None
        self.receiver.close()


class Leader:
    """The proposer's end of a socket, and what serves it on the other one."""

    def __init__(self, timelines: Timelines, timeline: Timeline) -> None:
        self.timelines, self.timeline = timelines, timeline
        self.loop = asyncio.get_running_loop()
        self.taken = 0
        self.received = b""

    async def connect(self, term: int = 1) -> None:
        self.socket, theirs = socket.socketpair()
        self.socket.setblocking(False)
        handler = Handler()
        self.connection = ServerConnection(lambda _: handler)  # type: ignore[arg-type, return-value]
        await self.loop.create_connection(lambda: self.connection, sock=theirs)
        self.connection._untagged = False
        self.connection.admitted()
        self.receiver = handler.receiver = WalReceiver(self.timelines, self.connection, TTID, allow_creation=False)
        self.receiver.start()
        start = Lsn(max(START, self.timeline.store.flush_lsn))
        history = tuple(TermLsn(t, START if t < term else start) for t in range(term + 1))
        for message in (
            ProposerGreeting(TTID, NO_MEMBERSHIP, PG_VERSION, SYSTEM_ID, SEGMENT),
            VoteRequest(0, term),
            ProposerElected(0, term, start, history),
        ):
            await self.send(pgwire.copy_data(message.pack()))
        proposer = self.receiver._state.proposer
        await eventually(lambda: self.timeline.acceptor.is_streaming(proposer), "the leader to be followed")
        lane = self.receiver._lane
        assert lane is not None and lane.attached
        self.lane = lane
        on_taken = lane.on_taken

        def count(appends: int) -> None:
            self.taken += appends
            on_taken(appends)

        lane.on_taken = count
        await self.messages(3)  # CopyBothResponse, greeting, vote

    async def send(self, data: bytes) -> None:
        await self.loop.sock_sendall(self.socket, data)

    async def messages(self, count: int) -> list[bytes]:
        """The bodies of the next messages."""
        found: list[bytes] = []
        while True:
            used = 0
            for _, body, end in pgwire.split_messages(memoryview(self.received)):
                if len(found) < count:
                    found.append(bytes(body))
                    used = end
            self.received = self.received[used:]
            if len(found) == count:
                return found
            async with asyncio.timeout(10):
                data = await self.loop.sock_recv(self.socket, 65536)
            if not data:
                raise ConnectionResetError("the safekeeper closed the connection")
            self.received += data

    async def answer(self) -> AppendResponse:
        (body,) = await self.messages(1)
        assert body.startswith(b"a"), f"the safekeeper has sent {body!r}"
        return parse_append_response(memoryview(body))

    async def append(self, wal: WalMaker, begin: int, end: int, commit: int = START, term: int = 1) -> AppendResponse:
        await self.send(framed(wal, begin, end, commit, term))
        return await self.answer()

    async def warm(self, wal: WalMaker) -> int:
        """The first append of a term takes the plain path; after it the lane is granted. Its end."""
        first = wal.record_ends[0]
        assert (await self.append(wal, START, first)).flush_lsn == first
        assert self.lane.base.granted
        return first

    async def leave(self) -> None:
        self.socket.close()
        await self.connection.lost


def framed(wal: WalMaker, begin: int, end: int, commit: int = START, term: int = 1) -> bytes:
    return pgwire.copy_data(AppendRequest(0, term, Lsn(begin), Lsn(end), Lsn(commit), START, wal.slice(begin, end)).pack())


def heartbeat(at: int, commit: int = START) -> bytes:
    return pgwire.copy_data(AppendRequest(0, 1, Lsn(at), Lsn(at), Lsn(commit), START).pack())


@contextlib.asynccontextmanager
async def a_leader(directory: Path) -> AsyncIterator[Leader]:
    timelines = Timelines(directory, 1, sync=True)
    state = AcceptorState.create(
        NO_MEMBERSHIP, pg_version=PG_VERSION, system_id=SYSTEM_ID, wal_seg_size=SEGMENT, start_lsn=START
    )
    leader = Leader(timelines, timelines.create(TTID, state))
    try:
        await leader.connect()
        yield leader
        await leader.leave()
    finally:
        timelines.close()


def run(scenario: Coroutine[Any, Any, None]) -> None:
    with asyncio.Runner(loop_factory=LaneEventLoop) as runner:
        runner.run(scenario)


async def on_disk(timeline: Timeline, end: int) -> bytes:
    data, reader = b"", timeline.reader()
    while (position := START + len(data)) < end:
        data += await reader.read(Lsn(position), min(end, position - position % SEGMENT + SEGMENT) - position)
    reader.close()
    return data


async def several_leaders(stack, directory, count):
    for number in range(count):
        (directory / str(number)).mkdir()
    return [await stack.enter_async_context(a_leader(directory / str(number))) for number in range(count)]
