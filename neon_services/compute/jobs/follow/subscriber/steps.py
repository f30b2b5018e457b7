"""Takes the copy of a source that has unreplicated data from one state of that source to the next.

Such a copy equals a state of its source only at the end of a *step*: the unreplicated data are those of one snapshot, and the
subscription is held at that snapshot's LSN. A note in the WAL then tells the control plane where it may make branches.
"""

import time

import msgspec

from neon_services.compute.catalog.following import LAST_COMMIT
from neon_services.compute.jobs.follow.follower import SYNC_PATIENCE_S, Login
from neon_services.compute.jobs.follow.subscriber import barrier, comparison
from neon_services.compute.jobs.follow.subscriber.subscription import Subscription
from neon_services.compute.jobs.follow.subscriber.unreplicated import Rewritten, Unreplicated
from neon_services.protocols.follow import SourceState
from neon_services.source.sessions import Session, column, rows

_ATTEMPTS = 10
_REST_FACTOR = 20  # comparing the data takes no more than this part of the source's time
_QUICK_S = 4.0  # a new branch waits for a comparison that takes no longer
_PATIENCE_MAX_S = 256.0
_SNAPSHOT = "SELECT s::text, pg_snapshot_xmin(s)::text::int8 FROM pg_current_snapshot() s"
_OPEN = "a transaction that has written is still open at the source, and its unreplicated data can be read only after that"


class Steps:
    def __init__(self, login: Login) -> None:
        self._login = login
        self.unreplicated = Unreplicated()
        self.lsn = 0  #: the source's, of the last step
        self._began_at: float | None = None  # of the step that runs
        self._source_time = 0.0  # when the source was last known to have the state of the last step
        self._unchanged: tuple[str, list[str]] | None = None  # the source's snapshot before that step, and its last commit
        self._costs_s, self._compared_at = (0.0, 0.0), 0.0
        self._patience_s, self._blocking_xid = SYNC_PATIENCE_S, -1

    @property
    def is_slow(self) -> bool:
        """Return whether a step runs for which no new branch should wait."""
        return self._began_at is not None and time.monotonic() > self._began_at + _QUICK_S

    async def take(self, source: Session, subscription: Subscription, *, is_urgent: bool) -> str:
        """Hold the subscription at the source's present state; why that has to wait. Raises NeonError.

        The session at the source must have the scope. The caller has the turn of ``unreplicated``, and releases the barrier.
        """
        await barrier.close_gate(subscription)
        now, ((snapshot, oldest_xid),) = time.time(), await rows(source, _SNAPSHOT)
        if self._unchanged == (snapshot, await column(subscription.session, LAST_COMMIT)):  # no transaction has ended since
            self._source_time = now
            return ""
        cost_s = min(self._costs_s)  # the first copy is no lasting load
        if oldest_xid <= self._blocking_xid:
            return _OPEN
        if cost_s > _QUICK_S if is_urgent else time.monotonic() < self._compared_at + _REST_FACTOR * cost_s:
            return f"comparing the data that are not replicated takes {cost_s:.1f} s"
        self._unchanged, self._began_at = None, time.monotonic()
        try:
            if delay := await self._copy(source, subscription, SYNC_PATIENCE_S if is_urgent else self._patience_s):
                return delay
            if not await barrier.is_reached(subscription, self.lsn, SYNC_PATIENCE_S if is_urgent else barrier.CATCH_UP_S):
                return "its last commits have yet to be applied"
        finally:
            self._began_at = None
        self._unchanged, self._source_time = (snapshot, await column(subscription.session, LAST_COMMIT)), now
        return ""

    async def _copy(self, source: Session, subscription: Subscription, patience_s: float) -> str:
        await comparison.prepare(source, subscription.session)
        delay = ""
        for _ in range(_ATTEMPTS):
            try:
                async with barrier.snapshot(self._login, subscription, source, patience_s) as self.lsn:
                    began = time.monotonic()
                    try:
                        await self.unreplicated.copy_snapshot(source, subscription)
                        delay = ""
                    except Rewritten as error:
                        delay = str(error)
                    await source.execute("ROLLBACK")
            except barrier.OpenTransaction:
                # Replication does not pause for the same transaction again. Where long ones overlap, it must pause longer.
                ((_, self._blocking_xid),) = await rows(source, _SNAPSHOT)
                self._patience_s = min(max(self._patience_s, 2 * patience_s), _PATIENCE_MAX_S)
                return _OPEN
            self._compared_at = time.monotonic()
            self._costs_s = self._costs_s[1], self._compared_at - began
            if not delay or self.is_slow:
                break
        self._patience_s = max(SYNC_PATIENCE_S, self._patience_s / 2)
        return delay

    async def note(self, subscription: Subscription) -> int:
        """Mark the end of a step in the WAL while the subscription is still held, and return the LSN of that state.

        No note can name an LSN behind itself, so a first one covers the LSN that the second one names.
        """
        for is_held in (True, False):
            state = SourceState(await subscription.end_lsn(), self._source_time, is_held)
            note = msgspec.json.encode(state).decode()
            await column(subscription.session, "SELECT set_config('neon.source_state', %s, true)", note)
        return state.lsn
