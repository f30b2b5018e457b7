"""A safekeeper's timelines, and a proposer that writes to them."""

from pathlib import Path

from neon_services.consensus.acceptor import AcceptorState, ProposerConnection
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn
from neon_services.protocols.safekeeper_messages import (
    NO_MEMBERSHIP,
    AppendRequest,
    AppendResponse,
    MembershipConfiguration,
    ProposerElected,
    ProposerGreeting,
    ProposerMessage,
    SafekeeperId,
    TermLsn,
    VoteRequest,
    VoteResponse,
)
from neon_services.safekeeper.timeline import Timeline
from neon_services.safekeeper.timelines import Timelines
from tests.unit.safekeeper.walmaker import PG_VERSION, SYSTEM_ID, WalMaker

START = Lsn(0x1002028)
TTID = TenantTimelineId(TenantId(b"t" * 16), TimelineId(b"l" * 16))
OTHER = TenantTimelineId(TenantId(b"t" * 16), TimelineId(b"o" * 16))


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


def loaded(directory: Path, clock: Clock | None = None) -> Timelines:
    timelines = Timelines(directory, 1, sync=False, clock=clock or Clock())
    timelines.load()
    return timelines


def state(generation: int = 0) -> AcceptorState:
    mconf = MembershipConfiguration(generation, (SafekeeperId(1, "h", 1),)) if generation else NO_MEMBERSHIP
    return AcceptorState.create(
        mconf, pg_version=PG_VERSION, system_id=SYSTEM_ID, wal_seg_size=WAL_SEGMENT_SIZE, start_lsn=START
    )


class Leader:
    """Talks to one timeline as its proposer."""

    def __init__(self, timeline: Timeline, term: int = 1) -> None:
        self.timeline = timeline
        self.term = term
        self.connection = ProposerConnection()

    def say(self, message: ProposerMessage) -> list[object]:
        return list(self.timeline.run(self.timeline.acceptor.handle(self.connection, message)))

    def elect(self) -> "Leader":
        ttid = self.timeline.ttid
        self.say(ProposerGreeting(ttid, NO_MEMBERSHIP, PG_VERSION, SYSTEM_ID, WAL_SEGMENT_SIZE))
        (vote,) = self.say(VoteRequest(0, self.term))
        assert isinstance(vote, VoteResponse) and vote.vote_given
        start = vote.flush_lsn or START
        self.say(ProposerElected(0, self.term, start, (*vote.term_history, TermLsn(self.term, start))))
        return self

    def append(self, wal: WalMaker, end: int, commit: int = 0) -> AppendResponse:
        begin = self.timeline.store.write_lsn
        data = wal.slice(begin, end)
        self.say(AppendRequest(0, self.term, begin, Lsn(end), Lsn(commit), Lsn(0), data))
        (response,) = self.timeline.run(self.timeline.acceptor.flush_batch(self.connection))
        assert isinstance(response, AppendResponse)
        return response
