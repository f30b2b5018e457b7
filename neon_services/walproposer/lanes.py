"""The proposer's lanes: WAL from Postgres to the safekeepers and acknowledgements back, in C while the event loop waits.

Invariant: before each wait the C code is given what the state machine, the ring and the links say, and nothing older; after it,
they are given what the C code did (lane_state.py). What needs more than sending and counting (a phase, a donor, bytes that wait
for room, pausing) is Python's.
"""

import asyncio
from typing import Protocol

from neon_services.consensus.proposer import Proposer
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn
from neon_services.ground.pgtime import to_postgres_us
from neon_services.lanes.event_loop import Lane, LaneEventLoop
from neon_services.lanes.structures import function_address, library
from neon_services.walproposer.lane_state import LaneState
from neon_services.walproposer.postgres import PostgresLink
from neon_services.walproposer.ring import WalRing
from neon_services.walproposer.safekeeper import SafekeeperLink

_CLOSED, _DIRECT, _PYTHON = range(3)


class Owner(Protocol):
    """The interface that the lanes need of the proposer process."""

    core: Proposer
    ring: WalRing | None
    links: list[SafekeeperLink]
    postgres: PostgresLink | None
    ended: asyncio.Future[None]

    def stop_broadcast_timer(self) -> tuple[float, float] | None:
        """Stop the timer, because the C code has its own; when it was due, and when commit_lsn moved last."""

    def arm_broadcast(self) -> None:
        """Start that timer, because the C code stops."""

    def lanes_worked(self, commit_moved_s: float | None) -> None:
        """The results of the C code are in the ring, the links and the state machine."""

    def pump(self, slot: int) -> None:
        """Send this member the WAL that is due."""

    def broadcast_commit(self) -> None:
        """Tell commit_lsn to the members that have not heard it."""

    def check_room(self) -> None:
        """Stop reading from Postgres, or go on."""

    def fail(self, error: BaseException) -> None:
        """End the process with a fatal error."""


class _MemberLane(Lane):
    def __init__(self, lanes: "ProposerLanes", slot: int) -> None:
        super().__init__(lanes.state.members[slot])
        self._lanes = lanes

    def collect(self) -> bool:
        self._lanes.collect()
        return bool(self.base.leftover)

    def follow_up(self) -> None:
        self.hand_over()


class _PostgresLane(Lane):
    def __init__(self, lanes: "ProposerLanes") -> None:
        super().__init__(lanes.state.c)
        self._lanes = lanes

    def collect(self) -> bool:
        self._lanes.collect()
        wanted, self.base.needs_python = self.base.needs_python, 0
        return bool(wanted or self.base.leftover)

    def follow_up(self) -> None:
        if self.base.leftover:
            self.hand_over()
        self._lanes.follow_up()


class ProposerLanes:
    """The lanes of one proposer: one for Postgres's connection and one for each safekeeper's."""

    def __init__(
        self,
        owner: Owner,
        loop: LaneEventLoop,
        *,
        broadcast_s: float,
        reserve_bytes: int,
    ) -> None:
        compiled = library()
        self._owner = owner
        self._reserve_bytes = reserve_bytes
        self.state = LaneState(owner.core)
        self.postgres = _PostgresLane(self)
        self.members = [_MemberLane(self, slot) for slot in range(len(owner.links))]
        self._granted = False
        c = self.c = self.state.c
        self.postgres.base.readable = function_address(compiled.proposer_lane_postgres_readable)
        self.postgres.base.due = function_address(compiled.proposer_lane_due)
        c.broadcast_ns = int(broadcast_s * 1e9)
        c.postgres_epoch_us = -to_postgres_us(0)
        for link, lane in zip(owner.links, self.members, strict=True):
            lane.base.readable = function_address(compiled.proposer_lane_member_readable)
            link.lane = lane
        self._arm = compiled.proposer_lane_arm
        self._selector = loop.lanes
        self._selector.before_wait.append(self.grant)

    def close(self) -> None:
        """Detach all lanes, so that the C code no longer runs."""
        self._granted = False
        self._selector.before_wait.remove(self.grant)
        for lane in (self.postgres, *self.members):
            lane.detach()

    # -- before the wait

    def revoke(self) -> None:
        """The C code may not run before the next grant."""
        self.postgres.revoke()
        for lane in self.members:
            lane.revoke()

    def grant(self) -> None:
        """Give the C code the current state and let it run, if WAL is streaming.

        Call this before each wait of the event loop.
        """
        self._granted = False
        self.revoke()
        owner, c, ring, connection = self._owner, self.c, self._owner.ring, self.postgres.connection
        # what the safekeepers' lanes leave to Python is noted in Postgres's lane
        streams = connection is not None and not connection.closed and not owner.ended.done()
        if ring is None or connection is None or not streams or not self.state.grant(ring):
            self._return_timer()
            return
        self._granted = True
        c.room_bytes = max(0, ring.size - self._reserve_bytes)
        c.paused = owner.postgres is not None and owner.postgres.paused
        for link, lane in zip(owner.links, self.members, strict=True):
            self._grant_member(link, lane)
        if (times := owner.stop_broadcast_timer()) is not None:
            due_ns, moved_ns = (int(at_s * 1e9) for at_s in times)
            c.commit_moved_ns = max(c.commit_moved_ns, moved_ns)
            self._arm(self.postgres.address, due_ns)
        self.postgres.base.granted = connection.idle and not c.paused

    def _return_timer(self) -> None:
        if self.c.broadcast_due_ns:
            self.c.broadcast_due_ns = self.postgres.base.due_ns = 0
            self._owner.arm_broadcast()

    def _grant_member(self, link: SafekeeperLink, lane: _MemberLane) -> None:
        c, connection, window = lane.c, lane.connection, link.window
        c.awaiting, c.last_sent_ns = link.awaiting, 0
        c.window_bytes, c.slow_s = window.open_bytes, window.slow_s
        c.timed_lsn, c.timed_at_s = window.timed_lsn, window.timed_at_s
        if link.feeding or not link.writable:
            c.mode = _CLOSED
        else:
            c.mode = _DIRECT if connection is not None and not connection.closed else _PYTHON
        lane.base.granted = bool(c.active) and connection is not None and connection.idle

    # -- after the wait

    def collect(self) -> None:
        """Take over what the C code did on all connections."""
        if not self._granted:
            return
        self._granted = False
        owner, c, postgres = self._owner, self.c, self.postgres
        assert owner.ring is not None
        moved = c.commit_lsn > owner.core.commit_lsn
        for link, lane in zip(owner.links, self.members, strict=True):
            self._collect_member(link, lane)
        try:
            self.state.collect(owner.ring)
        except NeonError as error:
            owner.fail(error)
        postgres.count_traffic()
        if c.unsent and postgres.connection is not None:
            postgres.connection.write(bytes(c.status)[-c.unsent :])
        c.unsent = 0
        owner.lanes_worked(commit_moved_s=c.commit_moved_ns / 1e9 if moved else None)
        c.statuses = 0

    def _collect_member(self, link: SafekeeperLink, lane: _MemberLane) -> None:
        c, window = lane.c, link.window
        if c.last_sent_ns:
            link.last_sent_s = c.last_sent_ns / 1e9
        if c.heard:
            link.heard()
        link.awaiting = bool(c.awaiting)
        window.slow_s, window.timed_lsn, window.timed_at_s = c.slow_s, Lsn(c.timed_lsn), c.timed_at_s
        if c.unsent:
            unsent, c.unsent = c.unsent, 0
            if lane.connection is not None:
                lane.connection.write(bytes(memoryview(c.message)[c.message_bytes - unsent : c.message_bytes]))
        lane.count_traffic()

    def follow_up(self) -> None:
        """Do what the C code left to Python."""
        c, owner = self.c, self._owner
        pump, c.pump = c.pump, 0
        status_due, c.status_due = c.status_due, 0
        broadcast_due, c.broadcast_due = c.broadcast_due, 0
        if status_due and owner.postgres is not None:
            owner.postgres.send_status()
        if broadcast_due:
            owner.broadcast_commit()
        for slot in range(len(self.members)):
            if pump >> slot & 1:
                owner.pump(slot)
        owner.check_room()
