"""How far a follower is behind its source."""

import time
from collections import deque

from neon_services.protocols.follow import Report

_MARKS_MAX = 100_000


class Progress:
    """Tracks the lag from probes of the end of the source's WAL, and from the WAL that has arrived."""

    def __init__(self) -> None:
        self._marks: deque[tuple[float, int]] = deque()  # the end of the source's WAL, and when it was asked for
        self._complete_at: float | None = None
        self.arrived_lsn = 0

    def source_had(self, lsn: int, at: float) -> None:
        if len(self._marks) < _MARKS_MAX:
            self._marks.append((at, lsn))
        self.arrived(self.arrived_lsn)

    def arrived(self, lsn: int) -> None:
        """Note that every record that ends at or before this LSN is committed here."""
        self.arrived_lsn = lsn
        while self._marks and self._marks[0][1] <= lsn:
            self._complete_at = max(self._marks.popleft()[0], self._complete_at or 0)

    def forget_source(self) -> None:
        """Discard the probes of the source, because another host may have less WAL than this one had."""
        self._marks.clear()

    def fill_in(self, report: Report) -> Report:
        now = time.monotonic()
        report.lag_bytes = max(0, self._marks[-1][1] - self.arrived_lsn) if self._marks else 0
        report.lag_s = now - self._marks[0][0] if self._marks else 0
        report.complete_s = None if self._complete_at is None else now - self._complete_at
        return report
