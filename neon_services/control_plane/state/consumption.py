"""A project's usage by hour, day and month, in UTC. Pure."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime

import msgspec

from neon_services.protocols.usage import Counters


@dataclass(frozen=True, slots=True)
class Granularity:
    name: str
    kept: int  #: time frames, as in Neon
    start_of: Callable[[float], int]
    longest_s: int

    def end_of(self, moment: float) -> int:
        return self.start_of(self.start_of(moment) + self.longest_s)

    def oldest_start(self, now: float) -> int:
        start = self.start_of(now)
        for _ in range(self.kept):
            start = self.start_of(start - 1)
        return start


def _start_of_month(moment: float) -> int:
    return int(datetime.fromtimestamp(moment, UTC).replace(day=1, hour=0, minute=0, second=0, microsecond=0).timestamp())


HOURLY = Granularity("hourly", 168, lambda moment: int(moment // 3600 * 3600), 3600)
DAILY = Granularity("daily", 60, lambda moment: int(moment // 86400 * 86400), 86400)
MONTHLY = Granularity("monthly", 12, _start_of_month, 31 * 86400)
GRANULARITIES = {one.name: one for one in (HOURLY, DAILY, MONTHLY)}


class Frame(msgspec.Struct, array_like=True):
    """The usage in one hour, day or month, with the sizes at its end. It is encoded as an array because there are many."""

    start: int
    used: Counters = Counters()
    synthetic_bytes: int = 0
    logical_bytes: int = 0


class History(msgspec.Struct, omit_defaults=True):
    """A project's usage over time. Only frames with a change are stored, so an idle project costs nothing."""

    frames: dict[str, list[Frame]] = {}  #: by granularity, oldest first

    def at(self, granularity: Granularity, moment: float) -> Frame:
        """Return the frame that contains a moment, whether it is stored or not."""
        start = granularity.start_of(moment)
        last = next((frame for frame in reversed(self.frames.get(granularity.name, ())) if frame.start <= start), Frame(start))
        return last if last.start == start else Frame(start, Counters(), last.synthetic_bytes, last.logical_bytes)

    def this_month(self, now: float) -> Counters:
        return self.at(MONTHLY, now).used

    def add(self, moment: float, used: Counters) -> None:
        if used != Counters():
            for frame in self._stored(moment):
                frame.used = frame.used.plus(used)

    def set_sizes(self, now: float, synthetic_bytes: int, logical_bytes: int) -> None:
        known = self.at(HOURLY, now)
        if (known.synthetic_bytes, known.logical_bytes) != (synthetic_bytes, logical_bytes):
            for frame in self._stored(now):
                frame.synthetic_bytes, frame.logical_bytes = synthetic_bytes, logical_bytes

    def _stored(self, moment: float) -> list[Frame]:
        found = []
        for name, granularity in GRANULARITIES.items():
            frame, frames = self.at(granularity, moment), self.frames.setdefault(name, [])
            if not any(frame is other for other in reversed(frames)):
                frames.append(frame)
                frames.sort(key=lambda one: one.start)
                # One frame before the oldest that can be asked for stays, for its sizes.
                oldest = granularity.oldest_start(frames[-1].start)
                del frames[: max(0, sum(one.start < oldest for one in frames) - 1)]
            found.append(frame)
        return found
