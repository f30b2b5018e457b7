"""When the WAL of a timeline arrived here, noted now and then, so that history can be kept for a time and not only for a size.

Two clocks tell the time: this node's, and the compute's, which is in its commits. One may be wrong for a while, and then right
again. So WAL is dated by the one that is ahead, and what is old is judged by the one that is behind.

Invariant: no commit looks older than it is, as long as at any time one of the two clocks is right, the compute's as of its last
commit. While they differ, history is kept for longer by as much.

Between commits the compute's clock goes on in memory only. So a timeline without commits keeps its last interval for as long as
the pageserver restarts more often than that. It does not grow meanwhile.
"""

from collections.abc import Iterable

from neon_services.ground.lsn import INVALID_LSN, Lsn

_NOTES_PER_INTERVAL = 100  # so history is kept for a hundredth longer than asked
_NOTES_MAX = 200


class WalArrivals:
    """Notes that all WAL up to an LSN was here at a time. Times are seconds since 1970, given by the caller."""

    def __init__(self, notes: Iterable[tuple[Lsn, int]] = ()) -> None:
        self.notes = list(notes)  #: sorted by LSN
        self._newest_commit: tuple[float, float] | None = None  # and since when it is known

    @property
    def noted_lsn(self) -> Lsn:
        """Return the LSN up to which the arrival of WAL is noted."""
        return self.notes[-1][0] if self.notes else INVALID_LSN

    def clocks(self, own_s: float, newest_commit_s: float | None, monotonic_s: float) -> tuple[float, float]:
        """Return the time by the clock that is behind and by the clock that is ahead, of this node's and the compute's.

        While no newer commit is known, the compute's clock advances by ``monotonic_s``, which cannot be set.
        """
        if newest_commit_s is not None and (self._newest_commit is None or self._newest_commit[0] != newest_commit_s):
            self._newest_commit = newest_commit_s, monotonic_s
        if self._newest_commit is None:
            return own_s, own_s
        commit_s, known_since_s = self._newest_commit
        computes_s = commit_s + monotonic_s - known_since_s
        return min(own_s, computes_s), max(own_s, computes_s)

    def note(self, lsn: Lsn, time_s: float, interval_s: float) -> bool:
        """Note that all WAL up to the LSN has arrived by ``time_s``. Return False if that LSN was noted before.

        ``time_s`` is from the clock that is ahead. A note with a future time is from a wrong clock, and is dropped, because its
        WAL is here now. The newest note is replaced if it came soon after the one before.
        """
        now_s = int(time_s) + 1
        self.notes = [note for note in self.notes if note[1] <= now_s]
        if self.noted_lsn == lsn:
            return False
        soon = len(self.notes) > 1 and now_s - self.notes[-2][1] < interval_s / _NOTES_PER_INTERVAL
        if soon or len(self.notes) >= _NOTES_MAX:
            self.notes.pop()
        self.notes.append((lsn, now_s))
        return True

    def arrived_by(self, time_s: float) -> Lsn:
        """Return the LSN up to which WAL had arrived by that time.

        Older notes are dropped, so later calls must pass later times.
        """
        old = [number for number, (_, noted_s) in enumerate(self.notes) if noted_s <= time_s]
        if not old:
            return INVALID_LSN
        del self.notes[: old[-1]]
        return self.notes[0][0]
