"""The state for the C code of the commit path: a copy of the proposer's state machine and of its WAL ring's position.

Invariant: the state machine computes commit_lsn itself from the acknowledgements that the C code took, and must come to the
commit_lsn that the C code told Postgres. There is no socket, no clock and no event loop here: production and the simulation
run the same code.
"""

import ctypes

from neon_services.consensus.proposer import MemberPhase, Proposer
from neon_services.ground.errors import NeonError, invariant
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.lanes.structures import STANDBY_BYTES, CProposerLane, CProposerMember
from neon_services.protocols.safekeeper_messages import FRAMED_APPEND_RESPONSE, AppendResponse, HotStandbyFeedback
from neon_services.walproposer.ring import WalRing

_NOBODY = (1 << 64) - 1


class LaneState:
    """The C structures of one proposer: ``c``, and one of ``members`` for each safekeeper of the list."""

    def __init__(self, core: Proposer) -> None:
        self.core = core
        self.c = CProposerLane()
        self.members = [CProposerMember() for _ in core.members]
        self._standby: list[HotStandbyFeedback | None] = [None] * len(self.members)
        self.c.members = len(self.members)
        for slot, member in enumerate(self.members):
            member.slot, member.proposer = slot, ctypes.addressof(self.c)
            self.c.member[slot] = ctypes.addressof(member)

    def grant(self, ring: WalRing) -> bool:
        """Copy the state for the C code. False, and nothing is copied, before everything of former terms is committed."""
        core, c = self.core, self.c
        sizes = core.voters()
        if not core.ready or not all(sizes):
            return False
        c.ring, c.ring_size, c.ring_start, c.ring_end = ring.address, ring.size, ring.start, ring.end
        c.generation, c.term, c.term_start_lsn = core.mconf.generation, core.term, core.term_start_lsn
        c.commit_lsn, c.truncate_lsn = core.commit_lsn, core.truncate_lsn
        received_lsn = core.pageservers_received_lsn
        c.applied_lsn = _NOBODY if received_lsn is None else received_lsn
        c.voters[0], c.voters[1] = sizes[0], sizes[1] if len(sizes) > 1 else 0
        for slot, granted in enumerate(self.members):
            member = core.members[slot]
            granted.sent_lsn, granted.flush_lsn = member.sent_lsn, member.flush_lsn
            granted.told_commit_lsn, granted.voter = member.told_commit_lsn, core.voter_bits(slot)
            granted.active = member.phase is MemberPhase.ACTIVE
            if member.hs_feedback is not self._standby[slot]:
                self._standby[slot] = member.hs_feedback
                answer = FRAMED_APPEND_RESPONSE.pack(b"d", 0, b"a", 0, 0, 0, 0, *member.hs_feedback)
                ctypes.memmove(granted.standby, answer[-STANDBY_BYTES:], STANDBY_BYTES)
        return True

    def collect(self, ring: WalRing) -> None:
        """Take over what the C code did since grant(). Raises NeonError when Postgres was told another commit_lsn than ours."""
        core, c = self.core, self.c
        invariant(ring.end <= c.ring_end, "only the lane has added WAL to the ring since the grant")
        ring.extended_to(Lsn(c.ring_end))
        for slot, granted in enumerate(self.members):
            member = core.members[slot]
            member.sent_lsn, member.told_commit_lsn = Lsn(granted.sent_lsn), Lsn(granted.told_commit_lsn)
            if granted.heard:
                granted.heard = 0
                # what it acknowledged on an earlier connection may be more than it has been sent on this one
                flush_lsn = Lsn(min(granted.flush_lsn, granted.sent_lsn))
                persisted_lsn = Lsn(granted.persisted_commit_lsn)
                core.append_response(
                    slot, AppendResponse(core.mconf.generation, core.term, flush_lsn, persisted_lsn, member.hs_feedback)
                )
        if core.commit_lsn != c.commit_lsn:
            told, known = format_lsn(c.commit_lsn), format_lsn(core.commit_lsn)
            raise NeonError(f"Postgres was told that {told} is committed, and the acknowledgements say {known}: stopping")
