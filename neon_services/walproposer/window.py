"""Whether a small append to one safekeeper goes while others are unanswered (pipelining), or waits for an answer.

Waiting makes one append of many commits, which saves CPU time on both sides, and costs a commit half a round trip on average.
So the window is closed while the safekeeper answers quickly, and open when it has not done so for a while. One quick answer
closes it again: load on a host delays most answers, but only distance or a slow disk delays all.

A small append is pipelined after ``pipeline_after_ms`` (200) of round trips in a row of 1 ms or more, the safekeeper's write
included; the safekeeper then writes and answers all that arrived together. Full appends never wait for an answer: the ring and
the socket's send buffer bound them (docs/operate/sizing.md).

Invariant: the window decides when WAL is sent, never what is committed. There is no socket and no clock here.
"""

from dataclasses import dataclass

from neon_services.consensus.proposer import Member
from neon_services.ground.lsn import INVALID_LSN, Lsn

QUICK_S = 0.001  # proposer_lane.c has it, too
#: As large as Linux lets a socket's send buffer grow by default: a further append would only queue.
WINDOW_BYTES = 4 * 1024 * 1024


@dataclass(slots=True)
class AppendWindow:
    """The window of one safekeeper, and the round trips that open and close it.

    One append at a time is timed, until a flush_lsn beyond its beginning is acknowledged. Answers cannot be counted instead: a
    safekeeper answers several appends at once, and sends a pageserver's feedback unasked. Nor does the append's end tell,
    because flush_lsn stops at the last complete record.
    """

    #: The window opens when slow round trips in a row add up to this.
    open_after_s: float
    size_bytes: int = WINDOW_BYTES
    #: Sum of the round trips since the last quick one.
    slow_s: float = 0.0
    #: Where the timed append begins, 0 without one; and when it was sent.
    timed_lsn: Lsn = INVALID_LSN
    timed_at_s: float = 0.0

    @property
    def open_bytes(self) -> int:
        """Return how much WAL may be unacknowledged before small appends wait for a response."""
        return self.size_bytes if self.slow_s >= self.open_after_s else 0

    def has_room(self, member: Member) -> bool:
        """Whether a small append may follow unanswered ones."""
        # what it acknowledged on an earlier connection may be more than it has been sent on this one
        return max(0, member.sent_lsn - member.flush_lsn) < self.open_bytes

    def sending(self, begin_lsn: Lsn, now_s: float) -> None:
        """Start to time an append that is about to be written, unless one is being timed."""
        if not self.timed_lsn:
            self.timed_lsn, self.timed_at_s = begin_lsn, now_s

    def answered(self, member: Member, flush_lsn: Lsn, now_s: float) -> float | None:
        """Record an acknowledgement. Return the timed append's round-trip time if this acknowledges it, else None."""
        # a position beyond sent_lsn follows a WAL switch record, and covers appends that have not arrived
        if not INVALID_LSN < self.timed_lsn < flush_lsn <= member.sent_lsn:
            return None
        took_s = now_s - self.timed_at_s
        self.timed_lsn = INVALID_LSN
        self.slow_s = 0.0 if took_s < QUICK_S else self.slow_s + took_s
        return took_s

    def disconnected(self) -> None:
        """Stop timing the append, which will not be answered.

        The latency estimate stays, because the safekeeper is as far away as before.
        """
        self.timed_lsn = INVALID_LSN
