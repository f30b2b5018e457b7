"""A timeline with small WAL segments."""

from neon_services.ground.lsn import Lsn
from neon_services.protocols.safekeeper_messages import (
    NO_MEMBERSHIP,
    ProposerElected,
    ProposerGreeting,
    TermLsn,
    VoteRequest,
)
from tests.unit.safekeeper.timeline_support import TTID, Leader
from tests.unit.safekeeper.walmaker import PG_VERSION, SYSTEM_ID, WalMaker

SEGMENT = 1 << 20
START = Lsn(SEGMENT + 0x2028)


class SmallLeader(Leader):
    """A leader of a timeline with small segments."""

    def elect(self) -> "SmallLeader":
        self.say(ProposerGreeting(TTID, NO_MEMBERSHIP, PG_VERSION, SYSTEM_ID, SEGMENT))
        (vote,) = self.say(VoteRequest(0, self.term))
        start = vote.flush_lsn  # type: ignore[attr-defined]
        self.say(ProposerElected(0, self.term, start, (*vote.term_history, TermLsn(self.term, start))))  # type: ignore[attr-defined]
        return self


def append_all(leader: Leader, wal: WalMaker, end: int, commit: int = 0) -> None:
    """In messages of legal size."""
    while (begin := leader.timeline.store.write_lsn) < end:
        leader.append(wal, min(begin + 100_000, end), commit)
