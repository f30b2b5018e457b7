"""What is done for every timeline in the background: saving the control file, deciding whether it is active, removing WAL.

Invariant: WAL leaves a safekeeper only when it is in the bucket as WAL (below the saved backup_lsn) and its effects as layers
(below the saved remote_consistent_lsn). The decisions are functions of the timeline's state; the loop carries them out.
"""

import asyncio
import logging
import time

from neon_services.consensus.acceptor import Acceptor
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn
from neon_services.ground.supervision import report_failure
from neon_services.safekeeper import metrics
from neon_services.safekeeper.disk_guard import refusal_of_timeline
from neon_services.safekeeper.offload.tasks import Offload
from neon_services.safekeeper.timeline import Timeline
from neon_services.safekeeper.timelines import Timelines

log = logging.getLogger(__name__)

MIN_INTERVAL_S = 0.3
SWEEP_INTERVAL_S = 5.0
SHRINK_AFTER_S = 30.0
LIVELY_S = 120.0  # after a change, each sweep looks at a timeline
DORMANT_PER_SWEEP = 200  # the others take turns
AT_ONCE = 100  # timelines; a look at one takes 30 us


def is_broker_active(acceptor: Acceptor, computes: int, *, backup_required: bool = False) -> bool:
    """Whether the broker should know about the timeline: somebody writes, or committed WAL is not yet where it must go."""
    return backup_required or computes > 0 or acceptor.remote_consistent_lsn < acceptor.commit_lsn


def must_save(acceptor: Acceptor, segment_size: int, since_saved_s: float, save_interval_s: float) -> bool:
    """Whether the LSNs in memory are far enough ahead of the control file, or it is old."""
    state = acceptor.state
    ahead_commit = acceptor.commit_lsn - state.commit_lsn
    ahead_of_others = max(
        acceptor.backup_lsn - state.backup_lsn,
        acceptor.remote_consistent_lsn - state.remote_consistent_lsn,
        acceptor.peer_horizon_lsn - state.peer_horizon_lsn,
    )
    if ahead_commit >= segment_size or ahead_of_others > segment_size:
        return True
    return (ahead_commit > 0 or ahead_of_others > 0) and since_saved_s >= save_interval_s


def removal_horizon(timeline: Timeline, *, walsenders_keep_horizon: bool) -> Lsn:
    """Return the LSN below which local WAL is no longer needed.

    Only saved positions count, because those in memory may be lost.
    """
    state = timeline.acceptor.state
    horizon = min(state.remote_consistent_lsn, state.backup_lsn, state.commit_lsn, timeline.acceptor.flush_lsn)
    if walsenders_keep_horizon:
        received = [s.pageserver.last_received_lsn for s in timeline.senders.values() if s.pageserver is not None]
        horizon = min([horizon, *received])
    return horizon


def removal_waits_for_save(acceptor: Acceptor, segment_size: int) -> bool:
    """Whether a segment could be removed if the LSNs in memory were saved."""
    state = acceptor.state
    saved = min(state.remote_consistent_lsn, state.backup_lsn, state.commit_lsn)
    known = min(acceptor.remote_consistent_lsn, acceptor.backup_lsn, acceptor.commit_lsn)
    return known // segment_size > saved // segment_size


def _shrink_if_idle(timeline: Timeline) -> None:
    """Free an idle timeline's spare segment and the zeros of its last one.

    They take up to 32 MiB, and most timelines are idle.
    """
    if timeline.computes or timeline.wal_users > len(timeline.senders):
        timeline.written_at = time.monotonic()
    elif not timeline.store.is_shrunk and time.monotonic() >= timeline.written_at + SHRINK_AFTER_S:
        timeline.store.shrink(timeline.acceptor.state.timeline_start_lsn)


class Manager:
    """Looks at each timeline soon after it changed, at most every 300 ms, and at the others by sweeps."""

    def __init__(
        self,
        timelines: Timelines,
        *,
        save_interval_s: float,
        walsenders_keep_horizon: bool,
        offload: Offload | None = None,
        max_timeline_disk_usage_bytes: int = 0,
    ) -> None:
        self._timelines = timelines
        self._offload = offload
        self._max_timeline_disk_usage_bytes = max_timeline_disk_usage_bytes
        self._save_interval_s = save_interval_s
        self._walsenders_keep_horizon = walsenders_keep_horizon
        self._changed: set[Timeline] = set()
        self._lively = dict.fromkeys(timelines.all(), time.monotonic())  # when each changed last
        self._next_dormant = 0
        self._wake = asyncio.Event()
        timelines.on_change = self._on_change

    def _on_change(self, timeline: Timeline) -> None:
        self._changed.add(timeline)
        self._lively[timeline] = time.monotonic()
        self._wake.set()

    def _sweep(self) -> None:
        since, timelines = time.monotonic() - LIVELY_S, self._timelines.all()
        self._lively = {one: at for one, at in self._lively.items() if (at > since or one.active) and not one.cancelled}
        if self._next_dormant >= len(timelines):
            self._next_dormant = 0
        self._changed.update(self._lively, timelines[self._next_dormant : self._next_dormant + DORMANT_PER_SWEEP])
        self._next_dormant += DORMANT_PER_SWEEP
        if self._offload is not None:
            self._offload.prune(set(timelines))
            self._changed.update(self._offload.choose_surplus(timelines))

    async def run(self) -> None:
        """Maintain all timelines until cancelled."""
        next_sweep = 0.0
        while True:
            if time.monotonic() >= next_sweep:
                next_sweep = time.monotonic() + SWEEP_INTERVAL_S
                self._sweep()
            changed, self._changed = self._changed, set()
            self._wake.clear()
            for number, timeline in enumerate(changed):
                if number % AT_ONCE == AT_ONCE - 1:
                    await asyncio.sleep(0)  # there may be thousands, and commits wait
                if timeline.cancelled:
                    continue
                try:
                    self.tend(timeline)
                except Exception as error:  # the others must not wait for this one to be mended
                    report_failure("looking after a timeline", error, subject=str(timeline.ttid))
            await asyncio.sleep(MIN_INTERVAL_S)
            try:
                async with asyncio.timeout(max(0.0, next_sweep - time.monotonic())):
                    await self._wake.wait()
            except TimeoutError:
                pass

    def tend(self, timeline: Timeline) -> None:
        """Do one round of background maintenance for a timeline."""
        metrics.MANAGER_ITERATIONS.inc()
        if self._timelines.drop_lost(timeline):
            return
        required = self._offload is not None and self._offload.required(timeline)
        active = is_broker_active(timeline.acceptor, timeline.computes, backup_required=required)
        if active != timeline.active:
            timeline.active = active
            timeline.tell_broker_once = True
            metrics.MANAGER_ACTIVE_CHANGES.inc()
        since_saved = time.monotonic() - timeline.control_saved_at
        # After a power loss, only a compute could tell the commit LSN again, and this timeline may never get another.
        is_final = not timeline.computes and timeline.acceptor.commit_lsn > timeline.acceptor.state.commit_lsn
        try:
            if (
                is_final
                or must_save(timeline.acceptor, timeline.segment_size, since_saved, self._save_interval_s)
                or (self._offload is not None and removal_waits_for_save(timeline.acceptor, timeline.segment_size))
            ):
                timeline.run(timeline.acceptor.persist_volatile())
        except NeonError as error:
            log.error("timeline %s: %s", timeline.ttid, error)
        if self._offload is not None:
            self._offload.tend(timeline)
            self._remove_wal(timeline, self._offload)
        timeline.wal_refusal = refusal_of_timeline(timeline.disk_usage_bytes, self._max_timeline_disk_usage_bytes)
        if timeline.wal_refusal is not None:
            timeline.store.revoke_lane()
        _shrink_if_idle(timeline)

    def _remove_wal(self, timeline: Timeline, offload: Offload) -> None:
        horizon = removal_horizon(timeline, walsenders_keep_horizon=self._walsenders_keep_horizon)
        last = horizon // timeline.segment_size - 1
        if last > timeline.removed_segment:
            offload.remove_below(timeline, last + 1)
        offload.remove_offloaded(timeline)
