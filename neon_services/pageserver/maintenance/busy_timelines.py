"""The timelines that periodic work must look at often. Most timelines sleep, and scanning them would cost CPU all day.

Invariant: a timeline is here from before it ingests WAL until safekeepers may be told that all of it is in the bucket.
"""

import time
from collections.abc import Callable, Iterable

from neon_services.pageserver.timeline.timeline import Timeline

_LINGER_S = 5.0  # longer than a WAL receiver's tick, and than the periods of those who ask
_SCAN_S = 60.0  # for WAL that came by an import


def _has_work(timeline: Timeline) -> bool:
    return timeline.state == "Active" and timeline.uploads.remote_consistent_lsn_visible < timeline.last_record_lsn


class BusyTimelines:
    def __init__(self, timelines: Callable[[], Iterable[Timeline]], clock: Callable[[], float] = time.monotonic) -> None:
        self._timelines, self._clock = timelines, clock
        self._noted_at: dict[Timeline, float] = {}
        self._scan_at = 0.0

    def note(self, timeline: Timeline) -> None:
        """Mark a timeline as busy, because its WAL receiver is at work or a read waits for WAL."""
        self._noted_at[timeline] = self._clock()

    def current(self) -> list[Timeline]:
        now = self._clock()
        if now >= self._scan_at:
            self._scan_at = now + _SCAN_S
            self._noted_at |= dict.fromkeys(filter(_has_work, self._timelines()), now)
        self._noted_at = {one: at for one, at in self._noted_at.items() if now < at + _LINGER_S or _has_work(one)}
        return [timeline for timeline in self._noted_at if timeline.state == "Active"]
