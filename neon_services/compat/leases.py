"""``pageserver.leases`` of release 0.1.0. A timeline's own leases are in its ``retention``."""

from neon_services.ground.lsn import Lsn, skip_page_header


class LsnLeases:
    """Leases on LSNs. Times are milliseconds since the Unix epoch."""

    def __init__(self) -> None:
        self._valid_until_ms: dict[Lsn, int] = {}

    def grant(self, lsn: Lsn, *, cutoff_lsn: Lsn, now_ms: int, length_ms: int) -> int | None:
        """Make or extend a lease; until when it is valid, or None below the cutoff."""
        if lsn < cutoff_lsn:
            return None
        lsn = skip_page_header(lsn)
        self._valid_until_ms[lsn] = max(self._valid_until_ms.get(lsn, 0), now_ms + length_ms)
        return self._valid_until_ms[lsn]

    def held(self, now_ms: int) -> list[Lsn]:
        """The LSNs under lease, in order; forgets the leases that have ended."""
        self._valid_until_ms = {lsn: until for lsn, until in self._valid_until_ms.items() if until > now_ms}
        return sorted(self._valid_until_ms)
