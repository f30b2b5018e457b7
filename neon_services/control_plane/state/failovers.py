"""The recent failovers of an endpoint or a tenant, which the log records so that all control planes back off together."""

import time
from collections.abc import Iterable

_KEPT = 4
_REMEMBERED_S = 3600.0


def with_failover(failovers: list[float], now: float) -> list[float]:
    return [*failovers, now][-_KEPT:]


class Ages:
    """The writer's clock may be wrong, and ours may jump. So a failover counts from when this control plane read of it."""

    def __init__(self) -> None:
        self._read_at: dict[float, float] = {}

    def note(self, failovers: Iterable[float]) -> None:
        """Record that these failovers have just been added to the control log."""
        now = time.monotonic()
        if new := dict.fromkeys(failovers, now):
            self._read_at = new | {at: read_at for at, read_at in self._read_at.items() if read_at > now - _REMEMBERED_S}

    def of(self, at: float) -> float:
        """Return a failover's age in seconds. For one from before the start of this process, only the wall clock can tell."""
        return time.monotonic() - self._read_at[at] if at in self._read_at else abs(time.time() - at)
