"""Which safekeeper to receive WAL from: the table of candidates and the rules for choosing and changing. No sockets, no clock.

Invariant: a candidate is what a safekeeper last said of itself, and is forgotten when it has been silent for
``lagging_wal_timeout``. Chosen is the one with the highest commit_lsn that is not cooling down after a failure.
"""

from dataclasses import dataclass
from typing import Any

from neon_services.ground import backoff
from neon_services.ground.lsn import Lsn

_BACKOFF_FIRST_S, _BACKOFF_FACTOR, _BACKOFF_MAX_S = 0.1, 1.5, 15.0
_SILENT_S = 2.0  # a safekeeper with new WAL tells the broker every second
_UNHEARD_S = 2.5  # an idle one sends a keepalive every second


@dataclass(frozen=True, slots=True)
class Candidate:
    """One safekeeper that has the timeline."""

    safekeeper_id: int
    connstr: str  #: ``host:port``
    commit_lsn: Lsn
    availability_zone: str | None
    standby_horizon: Lsn
    seen_at: float


@dataclass(slots=True)
class ConnectionView:
    """The state of the current connection that the selection rules need. Times are in seconds on the caller's clock."""

    safekeeper_id: int
    availability_zone: str | None
    heard_at: float  #: anything came from the safekeeper (or the connection was begun)
    wal_at: float  #: WAL came (or the connection was begun)
    commit_lsn: Lsn  #: the end of WAL as the safekeeper last said on the connection
    is_paused: bool = False  #: we do not read, because ingest is behind


@dataclass(frozen=True, slots=True)
class Rules:
    """The tenant's settings."""

    connect_timeout_s: float
    lagging_wal_timeout_s: float
    max_lsn_wal_lag: int
    availability_zone: str | None


@dataclass(slots=True)
class _Failures:
    count: int = 0
    until: float = 0.0


class Candidates:
    """The safekeepers of one timeline."""

    def __init__(self) -> None:
        self._known: dict[int, Candidate] = {}
        self._failures: dict[int, _Failures] = {}

    def update(self, message: Any, now: float) -> None:
        """Record a SafekeeperTimelineInfo or SafekeeperDiscoveryResponse of this timeline.

        A message without an address is not meant for pageservers, and is ignored.
        """
        if not message.safekeeper_connstr:
            return
        zone = message.availability_zone if message.HasField("availability_zone") else None
        self._known[message.safekeeper_id] = Candidate(
            message.safekeeper_id, message.safekeeper_connstr, message.commit_lsn, zone, message.standby_horizon, now
        )

    def forget(self, safekeeper_id: int) -> None:
        """Drop a safekeeper without more WAL than we have, until its next message."""
        self._known.pop(safekeeper_id, None)

    def expire(self, now: float, rules: Rules) -> None:
        """Drop safekeepers that have been silent for ``lagging_wal_timeout``."""
        self._known = {
            number: candidate
            for number, candidate in self._known.items()
            if now - candidate.seen_at <= rules.lagging_wal_timeout_s
        }

    def connection_failed(self, safekeeper_id: int, started_at: float) -> float:
        """Back off from a safekeeper, and return the delay in seconds, which counts from the start of the connection."""
        failures = self._failures.setdefault(safekeeper_id, _Failures())
        failures.count += 1
        delay = backoff.delay_s(failures.count, _BACKOFF_FIRST_S, _BACKOFF_MAX_S, _BACKOFF_FACTOR)
        failures.until = started_at + delay
        return delay

    def made_progress(self, safekeeper_id: int) -> None:
        """Clear a safekeeper's failures, because WAL from it was ingested."""
        self._failures.pop(safekeeper_id, None)

    def __len__(self) -> int:
        return len(self._known)

    def all(self) -> list[Candidate]:
        """Return the known candidates, ordered by id."""
        return [self._known[number] for number in sorted(self._known)]

    def choose(self, now: float, rules: Rules) -> Candidate | None:
        """The best candidate; among equals one in our availability zone, then the lowest id."""
        usable = [
            candidate
            for candidate in self._known.values()
            if candidate.commit_lsn and self._failures.get(candidate.safekeeper_id, _IDLE).until <= now
        ]
        return max(
            usable,
            key=lambda c: (c.commit_lsn, c.availability_zone == rules.availability_zone, -c.safekeeper_id),
            default=None,
        )

    def why_switch(self, current: ConnectionView, last_record_lsn: Lsn, now: float, rules: Rules) -> str | None:
        """A reason to give up the present connection; None to keep it."""
        if current.is_paused:
            return None
        if now - current.heard_at > rules.connect_timeout_s:
            return f"nothing heard for {rules.connect_timeout_s:g} s"
        if self._is_left_behind(current, now):
            return "silent, also at the broker, while another has more WAL"
        if now - current.heard_at > _UNHEARD_S and self._others_have_more(current, last_record_lsn, now):
            return "unreachable, while another has more WAL"  # the broker may still hear it, when only our link is broken
        best = self.choose(now, rules)
        if best is None or best.safekeeper_id == current.safekeeper_id:
            return None
        if best.commit_lsn >= max(current.commit_lsn, last_record_lsn) + rules.max_lsn_wal_lag:
            return f"safekeeper {best.safekeeper_id} is ahead by {best.commit_lsn - current.commit_lsn} bytes"
        zone = rules.availability_zone
        if zone is not None and best.availability_zone == zone != current.availability_zone:
            return f"safekeeper {best.safekeeper_id} is in our availability zone and not behind"
        if best.commit_lsn > last_record_lsn and now - current.wal_at > rules.lagging_wal_timeout_s:
            return f"no WAL for {rules.lagging_wal_timeout_s:g} s while safekeeper {best.safekeeper_id} has more"
        return None

    def _others_have_more(self, current: ConnectionView, last_record_lsn: Lsn, now: float) -> bool:
        others = (one for number, one in self._known.items() if number != current.safekeeper_id)
        return any(
            one.commit_lsn > last_record_lsn and self._failures.get(one.safekeeper_id, _IDLE).until <= now for one in others
        )

    def _is_left_behind(self, current: ConnectionView, now: float) -> bool:
        """Whether the safekeeper seems lost. Often a compute was lost with it, and its successor waits for the last WAL."""
        own = self._known.get(current.safekeeper_id)
        silent_since = max(current.heard_at, 0 if own is None else own.seen_at)
        others = (candidate for candidate in self._known.values() if candidate.commit_lsn > current.commit_lsn)
        return now - silent_since > _SILENT_S and any(other.seen_at > silent_since + _SILENT_S for other in others)


_IDLE = _Failures()
