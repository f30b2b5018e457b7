"""Which LSNs of a timeline can be read, and so which layers must stay.

Every LSN at or above the *cutoff* can be read. Below it only what is leased (a compute reads pages as of the LSN at which it
started, for weeks) or is being read now; where branches begin stays, too, but only for them.

Invariants: an LSN that cannot be read any more never becomes readable again: a lease below the cutoff can only be extended. The
index names the leases below the cutoff, so they outlive the process; whoever forgets history gives their holders time to ask
again after a start.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator

from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn, format_lsn, skip_page_header


class GarbageCollected(NeonError):
    """The history at this LSN is not kept any more."""

    def __init__(self, lsn: Lsn, cutoff_lsn: Lsn) -> None:
        super().__init__(
            "tried to request a page version that was garbage collected. "
            f"requested at {format_lsn(lsn)} gc cutoff {format_lsn(cutoff_lsn)}"
        )


class Retention:
    """Cutoff, leases and readers of one timeline. Times are milliseconds since the Unix epoch, given by the caller."""

    def __init__(self, cutoff_lsn: Lsn, leased_lsns: Iterable[Lsn] = (), valid_until_ms: int = 0) -> None:
        self.cutoff_lsn = cutoff_lsn
        self._leases = dict.fromkeys(leased_lsns, valid_until_ms)
        self._leases_known_ms = valid_until_ms
        self._readers: Counter[Lsn] = Counter()
        self._reads: Counter[int] = Counter()  # under way, by the number of calls of reads_of_now_ended before them
        self._waits = 0
        self._read_ended = asyncio.Event()

    def keeps(self, lsn: Lsn) -> bool:
        """Whether pages as of this LSN can be read."""
        return lsn >= self.cutoff_lsn or skip_page_header(lsn) in self._leases or lsn in self._readers

    @contextlib.contextmanager
    def reading(self, lsn: Lsn) -> Iterator[None]:
        """Keep the history at an LSN while somebody reads it. Raises GarbageCollected."""
        if not self.keeps(lsn):
            raise GarbageCollected(lsn, self.cutoff_lsn)
        self._readers[lsn] += 1
        wait = self._waits
        self._reads[wait] += 1
        try:
            yield
        finally:
            self._reads[wait] -= 1
            if not self._reads[wait]:
                del self._reads[wait]
                self._read_ended.set()
            self._readers[lsn] -= 1
            if not self._readers[lsn]:
                del self._readers[lsn]

    async def reads_of_now_ended(self) -> None:
        """Return when all reads that are under way now have ended."""
        self._waits += 1
        wait = self._waits
        while any(number < wait for number in self._reads):
            self._read_ended.clear()
            await self._read_ended.wait()

    def grant_lease(self, lsn: Lsn, *, now_ms: int, length_ms: int) -> int | None:
        """Make or extend the lease on an LSN; until when it is valid, or None when the LSN may be forgotten already."""
        normal = skip_page_header(lsn)
        if lsn < self.cutoff_lsn and normal not in self._leases:
            return None
        self._leases[normal] = max(self._leases.get(normal, 0), now_ms + length_ms)
        return self._leases[normal]

    def knows_leases(self, now_ms: int) -> bool:
        """Whether every holder of a lease has had the time to ask again since the timeline was loaded."""
        return now_ms >= self._leases_known_ms

    def leased_lsns(self) -> list[Lsn]:
        """The LSNs below the cutoff that are kept by leases."""
        return sorted(lsn for lsn in self._leases if lsn < self.cutoff_lsn)

    def advance(self, cutoff_lsn: Lsn, now_ms: int) -> list[Lsn]:
        """Forget what is below the new cutoff and ended leases; the LSNs below it that must stay all the same."""
        self.cutoff_lsn = max(self.cutoff_lsn, cutoff_lsn)
        self._leases = {lsn: until for lsn, until in self._leases.items() if until > now_ms}
        return sorted({*self.leased_lsns(), *(lsn for lsn in self._readers if lsn < self.cutoff_lsn)})
