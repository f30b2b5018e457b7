"""Finds out why reads wait on a pageserver that answers: for WAL that it does not receive, or for the bucket.

While no read waits, this sends no request.
"""

import asyncio
from collections.abc import Callable, Mapping

from neon_services.ground.lsn import Lsn
from neon_services.ground.remote_storage import RemoteStorage, RemoteStorageError
from neon_services.pageserver.layers.layer import LayerEnvironment
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.pageserver.walreceiver.manager import WalReceiver
from neon_services.protocols.health import MESSAGE_CHARACTERS, Cause, Problem

_PERIOD_S = 2.0
_WAL_LOOKS = 4
_BUCKET_TIMEOUT_S = 5.0


class Stalls:
    def __init__(self, receivers: Callable[[], Mapping[Timeline, WalReceiver]], environment: LayerEnvironment) -> None:
        self._receivers, self._environment = receivers, environment
        self._of_wal: Problem | None = None
        self._of_bucket: Problem | None = None
        self._listing: asyncio.Future[list[str]] | None = None

    def problems(self) -> list[Problem]:
        return [problem for problem in (self._of_wal, self._of_bucket) if problem]

    async def watch_wal(self) -> None:
        """Report reads that are stalled waiting for WAL, until cancelled.

        A read may ask for an LSN that does not exist, so a timeline that is streaming has no problem.
        """
        looks: dict[tuple[Timeline, Lsn], int] = {}
        while True:
            await asyncio.sleep(_PERIOD_S)
            receivers = self._receivers()
            waiting = [(timeline, timeline.last_record_lsn) for timeline in receivers if timeline.has_lsn_waiters]
            looks = {position: looks.get(position, 0) + 1 for position in waiting}
            stalled = [one for (one, _), count in looks.items() if count >= _WAL_LOOKS and not receivers[one].is_streaming]
            self._of_wal = None
            if stalled:
                what = f"reads of {len(stalled)} timelines wait for WAL; check the brokers and the network to the safekeepers"
                self._of_wal = Problem(Cause.PAGESERVER, f"{what} (timeline {stalled[0]}: {receivers[stalled[0]].status})")

    async def watch_bucket(self, remote: RemoteStorage) -> None:
        """Report reads that are stalled waiting for the bucket, until cancelled.

        A large download takes long too, so a small request decides.
        """
        while True:
            was_unanswered = self._environment.has_unanswered_read
            await asyncio.sleep(_PERIOD_S)
            if not (was_unanswered and self._environment.has_unanswered_read):
                self._of_bucket = None
                continue
            if reason := await self.check_bucket(remote, _BUCKET_TIMEOUT_S):
                self._of_bucket = Problem(Cause.BUCKET, f"reads of evicted layers wait: {reason}"[:MESSAGE_CHARACTERS])
            else:
                self._of_bucket, self._environment.has_unanswered_read = None, False

    async def check_bucket(self, remote: RemoteStorage, timeout_s: float) -> str:
        """Send a small request to the bucket, and return why it failed, or an empty string if it succeeded."""
        # A late one is not cancelled: its thread would stay busy, and the next one would take another.
        if self._listing is None or self._listing.done():
            self._listing = asyncio.ensure_future(remote.list_keys("tenants/none/"))
            self._listing.add_done_callback(lambda done: done.cancelled() or done.exception())  # all callers may have left
        try:
            await asyncio.wait_for(asyncio.shield(self._listing), timeout_s)
        except (RemoteStorageError, TimeoutError) as error:
            return str(error) or "the bucket does not answer"
        return ""
