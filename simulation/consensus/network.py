"""Connections of the simulation, as TCP makes them: in order and without loss until one breaks.

When one breaks, a random number of the messages under way still arrives. The two peers notice the break at different times, so
an old and a new connection between them overlap, and messages of one overtake those of the other. No connection delivers a
message twice; duplicates come from reconnecting: a proposer repeats over a new connection what is still under way on an
old one.
"""

from typing import TYPE_CHECKING, Any

from neon_services.protocols.safekeeper_messages import AcceptorMessage, ProposerMessage

if TYPE_CHECKING:
    from simulation.consensus.proposer import SimulatedProposer
    from simulation.consensus.safekeeper import SimulatedSafekeeper
    from simulation.consensus.world import World

_NEVER = 1 << 60
#: Directions; a partition may block one of them.
TO_SAFEKEEPER, TO_PROPOSER = 0, 1


class _Direction:
    """The messages from one peer to the other."""

    __slots__ = ("closed", "delivered", "last_us", "lost_from", "sent")

    def __init__(self) -> None:
        self.sent = self.delivered = 0
        self.last_us = 0  # when the newest message arrives: none arrives before an older one
        self.lost_from = _NEVER  # messages from this number on are lost
        self.closed = False  # the receiver has noticed the end of the connection, or has closed it


class Connection:
    """A connection between a proposer and a safekeeper (``node``), which is number ``slot`` in the proposer's list."""

    __slots__ = ("node", "number", "proposer", "slot", "stalled_until_us", "to_proposer", "to_safekeeper", "world")

    def __init__(
        self, world: "World", number: int, proposer: "SimulatedProposer", slot: int, node: "SimulatedSafekeeper"
    ) -> None:
        self.world = world
        self.number = number
        self.proposer = proposer
        self.slot = slot
        self.node = node
        self.stalled_until_us = 0  # the world lets no message arrive before
        self.to_safekeeper = _Direction()
        self.to_proposer = _Direction()

    def __str__(self) -> str:
        return f"c{self.number}({self.proposer}-{self.node})"

    def send_to_safekeeper(self, message: ProposerMessage) -> None:
        self._send(self.to_safekeeper, self._arrive_at_safekeeper, message)

    def send_to_proposer(self, message: AcceptorMessage) -> None:
        self._send(self.to_proposer, self._arrive_at_proposer, message)

    def _send(self, direction: _Direction, arrive: Any, message: Any) -> None:
        world = self.world
        direction.last_us = max(direction.last_us, world.now_us + world.delay_us())
        world.at(direction.last_us, arrive, message, direction.sent)
        direction.sent += 1

    def _arrive_at_safekeeper(self, message: ProposerMessage, number: int) -> None:
        direction = self.to_safekeeper
        if number < direction.lost_from and not direction.closed:
            if (until_us := self.world.blocked_until(self, TO_SAFEKEEPER)) > self.world.now_us:
                direction.last_us = max(direction.last_us, until_us)
                self.world.at(until_us, self._arrive_at_safekeeper, message, number)
                return
            direction.delivered = number + 1
            self.node.deliver(self, message)

    def _arrive_at_proposer(self, message: AcceptorMessage, number: int) -> None:
        direction = self.to_proposer
        if number < direction.lost_from and not direction.closed:
            if (until_us := self.world.blocked_until(self, TO_PROPOSER)) > self.world.now_us:
                direction.last_us = max(direction.last_us, until_us)
                self.world.at(until_us, self._arrive_at_proposer, message, number)
                return
            direction.delivered = number + 1
            self.proposer.deliver(self, message)

    # -- the end

    def break_off(self) -> None:
        """The network drops the connection: of each direction a random prefix still arrives."""
        self._close_safekeeper_later()
        self._close_proposer_later()

    def close_by_safekeeper(self) -> None:
        """The safekeeper closes its socket: nothing reaches it any more; what it sent may still arrive in part."""
        self.to_safekeeper.closed = True
        self._close_proposer_later()

    def close_by_proposer(self) -> None:
        """The proposer closes its socket."""
        self.to_proposer.closed = True
        self._close_safekeeper_later()

    def _lose_rest(self, direction: _Direction) -> int:
        """Choose which of the messages under way are lost; the time when the receiver notices the end."""
        if direction.lost_from == _NEVER:
            direction.lost_from = self.world.random.randint(direction.delivered, direction.sent)
        return max(direction.last_us, self.world.now_us) + self.world.delay_us()

    def _close_safekeeper_later(self) -> None:
        self.world.at(self._lose_rest(self.to_safekeeper), self._tell_safekeeper)

    def _close_proposer_later(self) -> None:
        self.world.at(self._lose_rest(self.to_proposer), self._tell_proposer)

    def _tell_safekeeper(self) -> None:
        if not self.to_safekeeper.closed:
            self.to_safekeeper.closed = True
            self.node.closed(self)

    def _tell_proposer(self) -> None:
        if not self.to_proposer.closed:
            self.to_proposer.closed = True
            self.proposer.closed(self)
