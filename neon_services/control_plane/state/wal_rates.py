"""How fast each project writes WAL, for its placement. Pure: the clock is given."""

import math
import statistics
from collections import deque
from collections.abc import Mapping

PERIOD_S = 60.0
_PERIODS_MIN, _PERIODS_MAX = 5, 15
_ESTIMATE_AFTER_S = 10.0


class WalRates:
    """The median of the last minutes, so that an import or one bulk statement moves no project after it has ended."""

    def __init__(self) -> None:
        self._first: tuple[float, Mapping[str, float]] | None = None
        self._noted_at: float | None = None
        self._totals: Mapping[str, float] = {}
        self._periods: deque[dict[str, float]] = deque(maxlen=_PERIODS_MAX)
        self.by_project: dict[str, float] = {}  #: bytes a second, of those that write
        #: Until there are medians, as after a restart: the mean rates so far. They are infinite while nothing is known.
        self.estimates: dict[str, float] = {}

    def is_due(self, now: float) -> bool:
        return len(self._periods) < _PERIODS_MIN or self._has_ended(now)

    def _has_ended(self, now: float) -> bool:
        return self._noted_at is None or now >= self._noted_at + PERIOD_S

    def note(self, totals: Mapping[str, float], now: float) -> None:
        """Record a reading of ``totals``, the bytes that each project has ever written."""
        began, at_first = self._first = self._first or (now, totals)
        if self._has_ended(now):
            if self._noted_at is not None:
                self._periods.append(_rates(self._totals, totals, now - self._noted_at))
            self._noted_at, self._totals = now, totals
        if len(self._periods) >= _PERIODS_MIN:
            writers = set[str]().union(*self._periods)
            self.by_project = {i: statistics.median(period.get(i, 0) for period in self._periods) for i in writers}
            self.estimates = {}
        elif now >= began + _ESTIMATE_AFTER_S:
            self.estimates = _rates(at_first, totals, now - began)
        else:
            self.estimates = dict.fromkeys(at_first, math.inf)


def _rates(before: Mapping[str, float], after: Mapping[str, float], seconds: float) -> dict[str, float]:
    """Return each writing project's bytes per second. A new project counts from the next period on."""
    return {i: (total - before[i]) / seconds for i, total in after.items() if total > before.get(i, total)}
