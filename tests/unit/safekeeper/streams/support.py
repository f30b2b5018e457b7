"""A timeline with an append lane, on a disk that can fail."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from neon_services.consensus.acceptor import Acceptor, AcceptorState, ProposerConnection, run
from neon_services.ground.disk import Disk, Views
from neon_services.ground.lsn import Lsn
from neon_services.protocols import pgwire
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
from neon_services.safekeeper.log.control_file import ControlFile
from neon_services.safekeeper.log.timeline_storage import TimelineStorage
from neon_services.safekeeper.streams.append_lane import AppendLane
from simulation.consensus.lane_calls import take_appends
from tests.unit.safekeeper.timeline_support import TTID
from tests.unit.safekeeper.walmaker import PG_VERSION, SYSTEM_ID

SEGMENT = 1 << 20
START = Lsn(SEGMENT + 0x2028)


class FickleDisk(Disk):
    """Writes as the test says."""

    def __init__(self) -> None:
        self.meddle: Callable[[int, Views, int, int], int] | None = None
        self.writes = 0

    def pwritev(self, descriptor: int, views: Views, offset: int, flags: int) -> int:
        self.writes += 1
        if self.meddle is not None:
            meddle, self.meddle = self.meddle, None
            return meddle(descriptor, views, offset, flags)
        return super().pwritev(descriptor, views, offset, flags)


class Node:
    """A timeline with one leader in term 1."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.disk = FickleDisk()
        state = AcceptorState.create(
            NO_MEMBERSHIP, pg_version=PG_VERSION, system_id=SYSTEM_ID, wal_seg_size=SEGMENT, start_lsn=START
        )
        control = ControlFile(TTID, state, creation_ts_ns=0)
        control.save(directory)
        self.directory = directory
        self.storage = TimelineStorage.load(directory, disk=self.disk)
        self.store = self.storage.store
        self.acceptor = Acceptor(1, TTID, self.storage.control.acceptor, self.store)
        self.connection = ProposerConnection()
        self.lane = AppendLane(self.acceptor, self.store, self.connection)
        self.lead(self.connection, 1)

    def lead(self, connection: ProposerConnection, term: int) -> None:
        start = Lsn(max(START, self.store.flush_lsn))
        history = tuple(TermLsn(t, START if t < term else start) for t in range(term + 1))
        for message in (
            ProposerGreeting(TTID, NO_MEMBERSHIP, PG_VERSION, SYSTEM_ID, SEGMENT),
            VoteRequest(0, term),
            ProposerElected(0, term, start, history),
        ):
            run(self.acceptor.handle(connection, message), self.storage.perform)

    def plainly(self, append: AppendRequest) -> AppendResponse:
        """By the plain path."""
        assert run(self.acceptor.append_request(self.connection, append), self.storage.perform) == []
        (answer,) = run(self.acceptor.flush_batch(self.connection), self.storage.perform)
        assert isinstance(answer, AppendResponse)
        return answer

    def in_c(self, append: AppendRequest) -> AppendResponse | None:
        """By the C code; None when it may not, or leaves it."""
        return self.take(pgwire.copy_data(append.pack()))

    def take(self, received: bytes) -> AppendResponse | None:
        taken, answer = take_appends(self.lane, memoryview(bytearray(received + b"left over"))[: len(received)])
        if not taken:
            assert answer == b""
            return None
        assert taken == len(received)
        tag, length = answer[:1], int.from_bytes(answer[1:5], "big")
        assert (tag, length) == (b"d", len(answer) - 1)
        return parse_append_response(answer[5:])

    def open_lane(self) -> "Node":
        """As after a first flush that wrote something: the C code may append."""
        self.store._has_dsynced = True
        self.store.flush()
        return self

    def content(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.directory.iterdir() if "tmp" not in path.name}

    def standing(self) -> tuple[Any, ...]:
        store, acceptor = self.store, self.acceptor
        lsns = store.write_lsn, store.write_record_lsn, store.flush_lsn, acceptor.commit_lsn, acceptor.peer_horizon_lsn
        return (*lsns, acceptor.state, self.connection)
