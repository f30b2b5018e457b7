"""Starts and ends the background tasks in which a safekeeper works with object storage for each timeline.

Invariant: per timeline at most one task of each kind runs. The decisions are made whenever the manager looks at the timeline,
from its state at that moment; the tasks themselves look again before they change anything that cannot be undone.
"""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass, field, replace
from typing import Any

from neon_services.ground.errors import NeonError
from neon_services.ground.supervision import report_failure, supervise
from neon_services.safekeeper import metrics
from neon_services.safekeeper.config import OffloadConfig
from neon_services.safekeeper.offload.eviction import IDLE_AFTER_S, evict, look, may_evict, surplus
from neon_services.safekeeper.offload.partial_backup import (
    awaits_full_segment,
    collect_garbage,
    describe,
    garbage,
    is_covered,
    own_uploaded_lsn,
    send_partial,
    uploaded_lsn,
)
from neon_services.safekeeper.offload.removal import remove_offloaded_wal, remove_wal, unneeded_below
from neon_services.safekeeper.offload.wal_backup import Candidate, WalBackup, backoff_s, backup_required, elect_offloader
from neon_services.safekeeper.timeline import Timeline

log = logging.getLogger(__name__)

MAX_EVICTIONS = 2
#: The other members wait this much longer than the elected one: its upload and the broker's news of it take that time.
STAND_IN_DELAY_S = 3.0


@dataclass(slots=True)
class _Work:
    """The offloading work in progress for one timeline. Times are from the monotonic clock."""

    min_resident_s: float
    backup: WalBackup | None = None
    backup_task: asyncio.Task[None] | None = None
    chosen: int | None = None
    reelected: bool = False
    failures: dict[str, int] = field(default_factory=dict)
    not_before: dict[str, float] = field(default_factory=dict)
    tasks: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    partial_segment: int = -1
    partial_due: float = 0.0
    timer: asyncio.TimerHandle | None = None  # for the next look, when a piece will be due


class Offload:
    """Starts and stops the offloading tasks of all timelines."""

    def __init__(self, config: OffloadConfig, node_id: int, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._config = config
        self._node_id = node_id
        self._clock = clock
        self._random = random.Random()
        self._permits = asyncio.Semaphore(config.backup_parallel_jobs)
        self._partial_permits = asyncio.Semaphore(config.partial_backup_concurrency)
        self._eviction_permits = asyncio.Semaphore(MAX_EVICTIONS)
        self._work: dict[Timeline, _Work] = {}
        self._surplus: set[Timeline] = set()

    @property
    def backs_up(self) -> bool:
        """Return whether this safekeeper uploads WAL to object storage."""
        return self._config.wal_backup

    def required(self, timeline: Timeline) -> bool:
        """Whether some member must be ready to send the timeline's WAL."""
        acceptor = timeline.acceptor
        return self.backs_up and backup_required(
            timeline.computes, acceptor.commit_lsn, acceptor.backup_lsn, timeline.segment_size
        )

    def tend(self, timeline: Timeline) -> None:
        """Start or stop a timeline's uploads and eviction as needed."""
        work = self._work.get(timeline)
        if work is None:
            work = self._work[timeline] = _Work(self._config.eviction_min_resident_s * self._random.uniform(1.0, 1.5))
        if self.backs_up:
            is_urgent = self._tend_lag(timeline, work)
            self._tend_backup(timeline, work, is_urgent)
            self._tend_partial(timeline, work, is_urgent)
        if timeline in self._surplus:
            self._tend_eviction(timeline, work, IDLE_AFTER_S, delete_file=True)
        elif self._config.eviction:
            self._tend_eviction(timeline, work, work.min_resident_s, delete_file=self._config.delete_offloaded_wal)

    def choose_surplus(self, timelines: Collection[Timeline]) -> set[Timeline]:
        """Decide which timelines have to leave the disk, and return those that are newly chosen."""
        before = self._surplus
        if self.backs_up:
            self._surplus = surplus(timelines, self._config.resident_timelines, self._clock())
        return self._surplus - before

    def prune(self, alive: set[Timeline]) -> None:
        """End the work for timelines that are gone."""
        for timeline in [t for t in self._work if t not in alive or t.cancelled]:
            work = self._work.pop(timeline)
            self._stop_backup(timeline, work)
            for task in work.tasks.values():
                task.cancel()
            if work.timer is not None:
                work.timer.cancel()

    async def stop(self) -> None:
        """End all work; what is on its way to the bucket may still arrive."""
        tasks = [task for work in self._work.values() for task in (*work.tasks.values(), work.backup_task) if task is not None]
        self.prune(set())
        await asyncio.gather(*tasks, return_exceptions=True)

    def _begin(
        self,
        timeline: Timeline,
        work: _Work,
        kind: str,
        steps: Callable[[], Coroutine[Any, Any, Any]],
        longest_pause_s: float = 60,
    ) -> None:
        """Start a task unless one of its kind runs or failed a moment ago."""
        if kind in work.tasks or self._clock() < work.not_before.get(kind, 0.0):
            return

        async def supervised() -> None:
            try:
                await steps()
                work.failures.pop(kind, None)
            except Exception as error:
                failures = work.failures[kind] = work.failures.get(kind, 0) + 1
                work.not_before[kind] = self._clock() + min(10 * backoff_s(failures), longest_pause_s)
                report_failure(kind, error, subject=str(timeline.ttid))
            finally:
                work.tasks.pop(kind, None)
                timeline.on_change(timeline)

        work.tasks[kind] = asyncio.create_task(supervised(), name=f"{kind} of {timeline.ttid}")

    def _tend_lag(self, timeline: Timeline, work: _Work) -> bool:
        """Whether a commit has waited so long that this member has to upload it."""
        now, acceptor, lag = self._clock(), timeline.acceptor, timeline.upload_lag
        timeline.uploaded_lsn = own_uploaded_lsn(timeline)
        lag.observe(now, acceptor.commit_lsn, max(uploaded_lsn(timeline), acceptor.remote_consistent_lsn))
        if work.timer is not None:
            work.timer.cancel()
        if not lag:
            return False
        is_elected = self._elect(timeline, work) == self._node_id
        left_s = self._config.upload_interval_s + (0 if is_elected else STAND_IN_DELAY_S) - lag.age_s(now)
        if left_s > 0:
            work.timer = asyncio.get_running_loop().call_later(left_s, timeline.on_change, timeline)
        return left_s <= 0

    # -- full segments

    def _tend_backup(self, timeline: Timeline, work: _Work, is_urgent: bool) -> None:
        # Without a broker nobody is elected. Otherwise nobody stands in: three uploads would make a slow bucket slower.
        stands_in = is_urgent and timeline.acceptor.state.local_start_lsn <= timeline.acceptor.backup_lsn
        mine = self.required(timeline)
        if mine:
            chosen = self._elect(timeline, work)
            mine = stands_in if chosen is None else chosen == self._node_id
        if mine and work.backup is None:
            work.backup = WalBackup(timeline, self._permits, self._config.backup_parallel_jobs)
            work.backup_task = supervise("sending WAL", work.backup.run, subject=str(timeline.ttid))
            timeline.offloading = True
            metrics.WAL_BACKUP_TASKS_STARTED.inc()
        elif not mine and work.backup is not None:
            self._stop_backup(timeline, work)
        elif work.backup is not None:
            work.backup.progress.set()

    def _stop_backup(self, timeline: Timeline, work: _Work) -> None:
        if work.backup_task is not None:
            work.backup_task.cancel()
            metrics.WAL_BACKUP_TASKS_FINISHED.inc()
        work.backup = work.backup_task = None
        timeline.offloading = False

    def _elect(self, timeline: Timeline, work: _Work) -> int | None:
        heard_after = self._clock() - self._config.heartbeat_timeout_s
        candidates = [
            Candidate(peer.sk_id, peer.local_start_lsn, peer.info.commit_lsn)
            for peer in timeline.peers.values()
            if peer.seen_at >= heard_after
        ]
        backup_lsn = timeline.acceptor.backup_lsn
        max_lag, reelect_lag = self._config.max_offloader_lag, self._config.max_reelect_offloader_lag
        timeline_id = timeline.ttid.timeline_id
        usual = elect_offloader(timeline_id, candidates, backup_lsn, max_offloader_lag=max_lag)
        chosen = elect_offloader(timeline_id, candidates, backup_lsn, max_offloader_lag=max_lag, max_reelect_lag=reelect_lag)
        if (chosen != usual) and not work.reelected:
            metrics.BACKUP_REELECT_LEADER.inc()
            log.warning(
                "timeline %s: safekeeper %s makes no progress uploading WAL, switching to %s", timeline.ttid, usual, chosen
            )
        work.reelected = chosen != usual
        if chosen != work.chosen:
            log.info(
                "timeline %s: %s uploads its WAL", timeline.ttid, "no safekeeper" if chosen is None else f"safekeeper {chosen}"
            )
            work.chosen = chosen
        return chosen

    # -- removal

    def remove_below(self, timeline: Timeline, segment: int) -> None:
        """Start to remove the local segments with lower numbers, which are no longer needed."""
        if timeline.remote is not None and not timeline.removal_held:
            work = self._work.get(timeline)
            if work is not None:
                self._begin(timeline, work, "removing WAL", lambda: remove_wal(timeline, segment, send_missing=self.backs_up))

    def remove_offloaded(self, timeline: Timeline) -> None:
        """Let WAL leave the bucket that nobody needs any more: a task of the member to which the pageserver is connected."""
        # the last segment there stays: it is looked at again when another one follows
        below = min(unneeded_below(timeline), timeline.acceptor.state.backup_lsn // timeline.segment_size - 1)
        if timeline.remote is None or not self.backs_up or timeline.removal_held or timeline.last_ps_feedback is None:
            return
        work = self._work.get(timeline)
        if work is not None and below > timeline.removed_offloaded_below:
            self._begin(timeline, work, "removing WAL in object storage", lambda: remove_offloaded_wal(timeline, below))

    # -- the last segment

    def _tend_partial(self, timeline: Timeline, work: _Work, is_urgent: bool) -> None:
        now, timeout = self._clock(), self._config.partial_backup_timeout_s
        segment = timeline.acceptor.flush_lsn // timeline.segment_size
        if segment != work.partial_segment:
            # after a start not all timelines at once
            wait = timeout if work.partial_segment >= 0 else timeout * self._random.random()
            work.partial_segment, work.partial_due = segment, now + wait
        if garbage(timeline.control.partial_backup):
            self._begin(timeline, work, "deleting partial segments", lambda: timeline.unbroken(collect_garbage(timeline)))
        is_due = now >= work.partial_due or timeline in self._surplus
        is_urgent &= timeline.uploaded_lsn // timeline.segment_size == segment  # behind a gap, a piece saves no commit
        if timeline.evicted or not (is_due or is_urgent) or awaits_full_segment(timeline):
            return
        wanted = describe(timeline)
        if wanted is not None and not is_covered(timeline.control.partial_backup, wanted):

            async def steps() -> None:
                async with self._partial_permits:
                    await timeline.unbroken(send_partial(timeline, verify=is_due))
                work.partial_due = self._clock() + timeout

            self._begin(timeline, work, "sending the partial segment", steps, self._config.upload_interval_s)

    def _tend_eviction(self, timeline: Timeline, work: _Work, min_resident_s: float, *, delete_file: bool) -> None:
        view = look(timeline, self._clock())
        if not may_evict(replace(view, unsaved=False), min_resident_s):
            return
        if view.unsaved:
            try:
                timeline.run(timeline.acceptor.persist_volatile())
            except NeonError as error:
                log.error("timeline %s: %s", timeline.ttid, error)
                return

        async def steps() -> None:
            async with self._eviction_permits:
                eviction = evict(timeline, min_resident_s=min_resident_s, delete_file=delete_file, clock=self._clock)
                await timeline.unbroken(eviction)

        self._begin(timeline, work, "eviction", steps)
