"""Calls of the C code that handles the messages of commits (the lanes, neon_native/lane), without the event loop around it.

The simulation hands it bytes and reads what it sent. Sockets take part only as the place where the C code of a proposer writes.
All calls are synchronous, and what was written is read before the next one: nothing here depends on time.
"""

import ctypes
import functools
import socket
import struct
from collections.abc import Callable

from neon_services.consensus.proposer import Proposer
from neon_services.ground.lsn import Lsn
from neon_services.lanes.structures import MAX_MEMBERS, CLane, library
from neon_services.protocols import pgwire
from neon_services.protocols.safekeeper_messages import AppendRequest, parse_append_request
from neon_services.safekeeper.streams.append_lane import AppendLane
from neon_services.wal.buffers import address_of
from neon_services.walproposer.lane_state import LaneState
from neon_services.walproposer.ring import WalRing

_EPOLLIN = 1
_CLOSED, _DIRECT = range(2)
_STATUS = struct.Struct("!cicQQQqB")
_library = functools.cache(library)  # which searches for it each time


def take_appends(lane: AppendLane, received: memoryview) -> tuple[int, bytes]:
    """Offer a safekeeper's lane what a proposer sent: how many bytes of it were appends that it took, and its answer to them.

    (0, b"") when it took nothing. Raises WalStoreError or ProtocolViolation, as the plain path does.
    """
    if not lane.base.granted and not lane.grant():
        return 0, b""
    taken = _library().append_lane_take(lane.address, address_of(received), len(received))
    lane.collect()
    lane.raise_failure()
    return (taken, bytes(lane.c.answer)) if taken else (0, b"")


class _Wires:
    """A socket pair for Postgres and one for each safekeeper: the C code writes at one end."""

    def __init__(self, compiled: ctypes.CDLL) -> None:
        self._compiled = compiled
        self._loop = compiled.lane_loop_new(-1)
        self._pairs = [socket.socketpair() for _ in range(1 + MAX_MEMBERS)]
        for end, _ in self._pairs:
            compiled.lane_loop_watch(self._loop, end.fileno(), _EPOLLIN)

    def attach(self, lanes: list[CLane]) -> None:
        """Let these lanes write."""
        for lane, (end, _) in zip(lanes, self._pairs, strict=False):
            lane.fd = end.fileno()
            assert self._compiled.lane_loop_attach(self._loop, ctypes.addressof(lane)) == 0

    def detach(self, lanes: list[CLane]) -> list[bytes]:
        """Detach the lanes from the C loop, and return the bytes that each lane wrote."""
        written = []
        for lane, (_, end) in zip(lanes, self._pairs, strict=False):
            self._compiled.lane_loop_detach(self._loop, ctypes.addressof(lane))
            written.append(end.recv(lane.sent, socket.MSG_WAITALL) if lane.sent else b"")
            lane.sent = 0
        return written


_wires = functools.cache(_Wires)


class CommitCode:
    """The C code that acknowledges commits to Postgres, for one proposer.

    After each call that took something ``told`` and ``appends`` are what it sent, and collect() must follow.
    """

    #: The compiled library; planted bugs have one of their own.
    compiled: Callable[[], ctypes.CDLL] = staticmethod(_library)

    def __init__(self, core: Proposer, ring: WalRing, room_bytes: int) -> None:
        self.state = LaneState(core)
        self.state.c.room_bytes = room_bytes
        self._ring = ring
        self._lanes = [self.state.c.lane, *(member.lane for member in self.state.members)]
        #: What Postgres was told that the safekeepers have written, flushed or applied.
        self.told: list[Lsn] = []
        #: What safekeepers were sent, by their places in the list.
        self.appends: list[tuple[int, AppendRequest]] = []

    def set_window(self, slot: int, open_bytes: int, *, awaiting: bool) -> None:
        """Give the C code the window that decides whether small appends wait.

        The round trips that it times by the real clock are not used.
        """
        member = self.state.members[slot]
        member.window_bytes, member.awaiting = open_bytes, awaiting

    def take_answer(self, slot: int, received: bytes, *, sends: bool) -> bool:
        """Offer the C code an acknowledgement. Return False if it did nothing. With ``sends`` it may send appends."""
        return self._call("proposer_lane_take_answers", ctypes.addressof(self.state.members[slot]), received, sends=sends)

    def take_wal(self, received: bytes, *, sends: bool) -> bool:
        """Offer the C code WAL of Postgres to put into the ring.

        Return False if it did nothing. With ``sends`` it may send appends.
        """
        return self._call("proposer_lane_take_wal", ctypes.addressof(self.state.c), received, sends=sends)

    def _call(self, name: str, address: int, received: bytes, *, sends: bool) -> bool:
        if not self.state.grant(self._ring):
            return False
        for member in self.state.members:
            member.mode = _DIRECT if sends and member.active else _CLOSED
        compiled = self.compiled()
        wires = _wires(compiled)
        wires.attach(self._lanes)
        taken = getattr(compiled, name)(address, received, len(received))
        status, *appends = wires.detach(self._lanes)
        assert taken in (0, len(received)) and not self.state.c.unsent
        self.told = [Lsn(max(positions)) for _, _, _, *positions, _, _ in _STATUS.iter_unpack(status)]
        self.appends = [
            (slot, parse_append_request(bytes(body)))
            for slot, written in enumerate(appends)
            for _, body, _ in pgwire.split_messages(memoryview(written))
        ]
        return taken > 0

    def collect(self) -> None:
        """Tell the state machine what was done. Raises NeonError when the two disagree."""
        self.state.collect(self._ring)
