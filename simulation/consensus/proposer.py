"""A proposer of the simulation: the production state machine, a Postgres that writes, connections that come and go.

The C code of the commit path handles a part of the acknowledgements and of the WAL, and decides what Postgres is told then. The
state machine handles the others: both must be able to take over from each other at any message.
"""

import struct
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from neon_services.consensus.proposer import Deposed, MemberPhase, ProposerConfig
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.protocols.pgwire import copy_data
from neon_services.protocols.safekeeper_messages import (
    AcceptorMessage,
    AppendRequest,
    AppendResponse,
    ProposerElected,
    parse_append_request,
)
from neon_services.walproposer.ring import WalRing
from neon_services.walproposer.window import WINDOW_BYTES, AppendWindow
from simulation.consensus.lane_calls import CommitCode
from simulation.consensus.network import Connection

if TYPE_CHECKING:
    from simulation.consensus.world import World

TICK_US = 100_000
RING_BYTES = 32 * 1024  # little, so that it wraps around
_XLOG_DATA = struct.Struct("!cQQq")


@dataclass(slots=True)
class _Flow:
    """The WAL on its way to one safekeeper, as SafekeeperLink follows it."""

    window: AppendWindow
    awaiting: bool = False
    #: Production would have sent the WAL up to here; _pump() does it in small pieces.
    released_lsn: Lsn = INVALID_LSN
    #: Ends of the appends that production would have made, and that are not acknowledged.
    in_flight: list[Lsn] = field(default_factory=list)


class SimulatedProposer:
    """One run of a proposer. With ``sync`` it writes nothing, and ends when the safekeepers agree."""

    def __init__(self, world: "World", number: int, *, sync: bool) -> None:
        self.world = world
        self.number = number
        self.sync = sync
        self.alive = True
        self.synchronised: Lsn | None = None
        profile = world.profile
        #: The safekeepers that it was configured with; the list never changes.
        self.nodes = world.addresses()
        config = ProposerConfig(
            ttid=world.ttid,
            safekeepers=len(self.nodes),
            pg_version=150000,
            use_generations=not profile.legacy,
            wal_seg_size=world.writer.segment_size,
            bootstrap_lsn=Lsn(0) if sync or not profile.legacy else world.start_lsn,
        )
        self.core = world.kinds.proposer(config)
        self.connections: dict[int, Connection] = {}
        self.connecting: set[int] = set()
        #: The whole log from world.start_lsn on, which a real proposer does not keep.
        self.log = bytearray()
        self.elected = False
        #: The C code of the commit path, and the ring that it sends WAL from; once elected.
        self.code: CommitCode | None = None
        #: Whether the C code sends WAL, too: all there is at once, where _pump() sends small pieces.
        self.code_sends = world.random.random() < 0.3
        self.ring = WalRing(RING_BYTES, Lsn(0))
        #: Write before everything of former terms is committed, which a real compute does not.
        self.eager = world.random.random() < 0.5
        open_after_s = world.random.choice((0.0, 0.0, 0.01, 0.2))
        window_bytes = world.random.choice((WINDOW_BYTES, 400 * world.writer.stretch))
        self._flows = [_Flow(AppendWindow(open_after_s, window_bytes)) for _ in self.nodes]
        self._pump_due: set[int] = set()
        self._tick()

    def __str__(self) -> str:
        return f"p{self.number}"

    @property
    def end_lsn(self) -> Lsn:
        """End of the log that this proposer has."""
        return Lsn(self.world.start_lsn + len(self.log))

    def die(self, why: str) -> None:
        """End of the process."""
        if self.alive:
            self.alive = False
            self.world.trace("%s ends: %s", self, why)
            for connection in list(self.connections.values()):
                connection.close_by_proposer()
            self.connections.clear()

    # -- connections

    def _tick(self) -> None:
        if not self.alive:
            return
        world = self.world
        for slot in range(len(self.nodes)):
            if slot not in self.connections:
                self._connect_soon(slot)
            elif self.core.members[slot].phase is MemberPhase.ACTIVE:
                self._heartbeat(slot)
        world.after(TICK_US, self._tick)

    def _connect_soon(self, slot: int) -> None:
        if slot not in self.connecting:
            self.connecting.add(slot)
            self.world.after(self.world.delay_us(), self._connect, slot)

    def _connect(self, slot: int) -> None:
        self.connecting.discard(slot)
        world = self.world
        node = self.nodes[slot]
        if (
            not self.alive
            or not node.up
            or not node.present
            or world.unreachable(self, node)
            or world.random.random() < world.profile.connect_failure
        ):
            return
        connection = world.connection(self, slot, node)
        self.connections[slot] = connection
        node.accept(connection)
        for _, message in self.core.connected(slot):
            connection.send_to_safekeeper(message)

    def closed(self, connection: Connection) -> None:
        """The connection ended at this side."""
        if self.connections.get(connection.slot) is connection:
            del self.connections[connection.slot]
            self.core.disconnected(connection.slot)
            flow = self._flows[connection.slot]
            self.world.stats.broken_pipelines += len(flow.in_flight) > 1
            flow.window.disconnected()
            self._flows[connection.slot] = _Flow(flow.window)
            if self.alive and self.world.random.random() < 0.5:
                self._connect_soon(connection.slot)  # at once; else with the next tick

    def deliver(self, connection: Connection, message: AcceptorMessage) -> None:
        """Handle one message from a safekeeper."""
        if not self.alive or self.connections.get(connection.slot) is not connection:
            return
        world, core = self.world, self.core
        world.trace("%s <- %s: %s", self, connection.node, message)
        before = core.commit_lsn
        if isinstance(message, AppendResponse):
            self._answered(connection.slot, message.flush_lsn)
        try:
            outgoing = [] if self._acknowledge(connection.slot, message) else core.received(connection.slot, message)
        except Deposed as error:
            world.stats.deposed += 1
            self.die(str(error))
            return
        except NeonError as error:
            world.trace("%s drops the connection: %s", self, error)
            connection.close_by_proposer()
            self.closed(connection)
            return
        if core.elected and not self.elected:
            self.elected = True
            self.log += world.checker.elected(self)
            self.ring = WalRing(RING_BYTES, core.term_start_lsn)
            self.code = world.kinds.code(core, self.ring, RING_BYTES // 2)
            if not self.sync:
                world.after(world.random.randint(0, 30_000), self._write)
        for slot, answer in outgoing:
            self.connections[slot].send_to_safekeeper(answer)
            if isinstance(answer, ProposerElected) and world.random.random() < world.profile.stalled_elected:
                world.stall(self.connections[slot])
        for slot in core.must_reconnect():
            old = self.connections.get(slot)
            if old is not None:
                old.close_by_proposer()
                self.closed(old)
        if core.commit_lsn > before:
            world.checker.committed(self)
            for slot in self.connections:
                self._pump_soon(slot)
        if self.sync and (lsn := core.synchronised()) is not None:
            self.synchronised = lsn
            world.checker.synchronised(self, lsn)
            for slot in list(self.connections):
                self._heartbeat(slot)
            self.die(f"synchronised at {lsn}")
            return
        self._pump_soon(connection.slot)

    # -- the window

    def _answered(self, slot: int, flush_lsn: Lsn) -> None:
        flow, world = self._flows[slot], self.world
        flow.awaiting = False
        flow.window.answered(self.core.members[slot], flush_lsn, world.now_us / 1e6)
        left = [end_lsn for end_lsn in flow.in_flight if end_lsn > flush_lsn]
        world.stats.merged_answers += len(flow.in_flight) - len(left) > 1
        flow.in_flight = left

    def _release(self, slot: int) -> None:
        """Release all new WAL to a safekeeper unless it has to wait for a response, as WalProposer.pump does."""
        flow, member, stats = self._flows[slot], self.core.members[slot], self.world.stats
        if flow.released_lsn == self.end_lsn or member.sent_lsn == self.end_lsn:
            return
        if not flow.awaiting or flow.window.has_room(member):
            stats.pipelined += flow.awaiting and bool(flow.in_flight)
            flow.released_lsn = self.end_lsn
            flow.in_flight.append(self.end_lsn)
        elif flow.window.open_bytes:
            stats.window_full += 1
        else:
            stats.window_closed += 1

    def _send_append(self, slot: int, append: AppendRequest) -> None:
        flow = self._flows[slot]
        flow.awaiting = True
        if append.wal_data:
            flow.window.sending(append.begin_lsn, self.world.now_us / 1e6)
        self.connections[slot].send_to_safekeeper(append)

    # -- the C code

    def _grant_windows(self, code: CommitCode) -> None:
        for slot, flow in enumerate(self._flows):
            code.set_window(slot, flow.window.open_bytes, awaiting=flow.awaiting)

    def _acknowledge(self, slot: int, message: AcceptorMessage) -> bool:
        """Offer every other acknowledgement to the C code, as the bytes that come through a socket. True when it took it."""
        world = self.world
        if self.code is None or not isinstance(message, AppendResponse) or world.random.random() < 0.5:
            return False
        self._grant_windows(self.code)
        taken = self.code.take_answer(slot, copy_data(message.pack()), sends=self.code_sends)
        if taken:
            world.stats.c_answers += 1
            self._follow(self.code)
        return taken

    def _take_wal(self, data: bytes) -> bool:
        """Offer every other piece of Postgres's WAL to the C code, which puts it into the ring and sends it on."""
        world = self.world
        if self.code is None or world.random.random() < 0.5:
            return False
        head = _XLOG_DATA.pack(b"w", self.end_lsn, self.end_lsn + len(data), 0)
        self._grant_windows(self.code)
        if not self.code.take_wal(copy_data(head + data), sends=self.code_sends):
            return False
        world.stats.c_wal += 1
        self.log += data
        self._follow(self.code)
        return True

    def _follow(self, code: CommitCode) -> None:
        """Check what the C code told Postgres and the safekeepers; then deliver it, and let the state machine take it over."""
        checker = self.world.checker
        for lsn in code.told:
            self.world.stats.c_commits += 1
            checker.told_postgres(self, lsn)
        for slot, append in code.appends:
            checker.told_safekeeper(self, append)
            flow = self._flows[slot]
            self.world.stats.c_pipelined += flow.awaiting and bool(flow.in_flight)
            if append.end_lsn > flow.released_lsn:
                flow.released_lsn = append.end_lsn
                flow.in_flight.append(append.end_lsn)
            self._send_append(slot, append)
        try:
            code.collect()
        except NeonError as error:
            checker.fail("one commit_lsn", "%s: %s", self, error)

    # -- WAL

    def _write(self) -> None:
        """Postgres writes a transaction."""
        world = self.world
        if not self.alive or not world.writing:
            return
        if self.core.ready or self.eager:
            data = b""
            for _ in range(world.random.randint(1, 4)):
                data += world.writer.record(Lsn(self.end_lsn + len(data)), self.core.term)
            if not self._take_wal(data):
                self.log += data
                self.ring.append(memoryview(data))
            for slot in self.connections:
                self._pump_soon(slot)
        world.after(world.random.randint(1000, world.profile.write_gap_us), self._write)

    def _heartbeat(self, slot: int) -> None:
        if slot in self.connections and self.core.members[slot].phase is MemberPhase.ACTIVE:
            self._send_append(slot, self.core.heartbeat(slot))

    def _pump_soon(self, slot: int) -> None:
        if slot not in self._pump_due:
            self._pump_due.add(slot)
            self.world.after(self.world.soon_us(3000), self._pump, slot)

    def _pump(self, slot: int) -> None:
        self._pump_due.discard(slot)
        connection = self.connections.get(slot)
        core = self.core
        member = core.members[slot]
        if not self.alive or connection is None or member.phase is not MemberPhase.ACTIVE:
            return
        world = self.world
        self._release(slot)
        begin = member.sent_lsn
        released_lsn = max(begin, self._flows[slot].released_lsn, core.term_start_lsn)  # what a donor feeds does not wait
        end = Lsn(min(released_lsn, begin + 1 + world.soon_us(world.profile.chunk * world.writer.stretch)))
        if begin < core.term_start_lsn:
            end = Lsn(min(end, core.term_start_lsn))
            data = self._from_donor(slot, begin, end)
            if data is None:
                world.after(20_000, self._pump_soon, slot)
                return
            end = Lsn(begin + len(data))
        else:
            data = bytes(self.log[begin - world.start_lsn : end - world.start_lsn])
        if end > begin:
            self._send_append(slot, parse_append_request(core.append_header(slot, end) + data))
        elif member.told_commit_lsn < core.commit_lsn:
            self._heartbeat(slot)
        if member.sent_lsn < released_lsn:
            self._pump_soon(slot)

    def _from_donor(self, slot: int, begin: Lsn, end: Lsn) -> bytes | None:
        """WAL of former terms, read from a safekeeper in term mode; None while no donor can be reached."""
        core, world = self.core, self.world
        for donor in core.donors():
            node = self.nodes[donor]
            known = min(end, core.donor_end(donor))
            if donor == slot or known <= begin or not node.up or not node.present or world.unreachable(self, node):
                continue
            if node.acceptor.term == core.term and node.acceptor.flush_lsn >= known:
                if begin < node.storage.first_lsn:
                    return world.bucket(begin, known)
                return node.storage.read(begin, known)
        return None
