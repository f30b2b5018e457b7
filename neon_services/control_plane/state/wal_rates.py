"""How fast each project writes WAL, for its placement. Pure: the clock is given."""

import statistics
from collections import deque
from collections.abc import Mapping

PERIOD_S = 60.0
_PERIODS_MIN, _PERIODS_MAX = 5, 15


class WalRates:
    """The median of the last minutes, so that an import or one bulk statement moves no project after it has ended."""

    def __init__(self) -> None:
        self._noted_at: float | None = None
        self._totals: Mapping[str, float] = {}
        self._periods: deque[dict[str, float]] = deque(maxlen=_PERIODS_MAX)
        self.by_project: dict[str, float] = {}  #: bytes a second, of those that write

    def is_due(self, now: float) -> bool:
        return self._noted_at is None or now >= self._noted_at + PERIOD_S

    def note(self, totals: Mapping[str, float], now: float) -> None:
        """``totals`` has the bytes that each project has ever written."""
        if self._noted_at is not None:
            grown = {i: total - self._totals.get(i, total) for i, total in totals.items()}
            self._periods.append({i: count / (now - self._noted_at) for i, count in grown.items() if count > 0})
        self._noted_at, self._totals = now, totals
        if len(self._periods) >= _PERIODS_MIN:
            writers = set[str]().union(*self._periods)
            self.by_project = {i: statistics.median(period.get(i, 0) for period in self._periods) for i in writers}
