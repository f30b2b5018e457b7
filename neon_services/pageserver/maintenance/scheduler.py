"""Schedules the maintenance of all timelines: merges and images soon after they are due, and garbage collection at times.

Invariants: timelines take turns, one step each, so a busy one does not keep the others waiting, nor does one that fails: it is
tried again later and later. A timeline whose layers are as they were when there was nothing to do costs next to nothing.
One of the slots for steps stays free, so that the other timelines can pass a step that is slow.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from neon_services.ground import backoff
from neon_services.ground.supervision import report_failure
from neon_services.pageserver.compaction.compact_and_gc import forget_history, maintain, timelines_at_once
from neon_services.pageserver.compaction.plan import RECORDS_READ_MIN
from neon_services.pageserver.maintenance.orphans import delete_unnamed_objects
from neon_services.pageserver.tenants.tenant import Tenant
from neon_services.pageserver.timeline.timeline import Timeline

_SLOW_STEP_S = 10.0
_LOOK_INTERVAL_S = 1.0
_LOOKS_PER_INTERVAL = 100  # at timelines that sleep
_FIRST_DELAY_S = 20.0
_MAX_DELAY_S = 3600.0


def _version(timeline: Timeline) -> tuple[int, int, bool]:
    """Return a value that changes whenever an input of the timeline's compaction plan changes."""
    records_read = timeline.thread_reads.records_read.value
    return timeline.layer_map.version, records_read // RECORDS_READ_MIN, bool(timeline.branches)


def _is_served(tenant: Tenant, timeline: Timeline) -> bool:
    return tenant.state == timeline.state == "Active" and tenant.conf.mode != "AttachedStale" and not timeline.is_archived


@dataclass(slots=True)
class _Care:
    """The maintenance schedule and state of one timeline."""

    look_at: float = 0.0  #: when its layers are looked at again
    forget_at: float = 0.0
    finished_version: tuple[int, int, bool] | None = None  #: when there was nothing to do
    without_images: set[int] = field(default_factory=set)  #: partitions of which none could be made
    failures: int = 0

    def is_due(self, timeline: Timeline, now: float) -> bool:
        """Return whether the timeline is due for maintenance.

        Level 0 does not wait for the period, because under load it grows by gigabytes in that time.
        """
        if self.look_at <= now:
            if self.finished_version != _version(timeline) or self.forget_at <= now or timeline.broken_pages:
                return True
            self.look_at = min(self.forget_at, now + timeline.conf.seconds("compaction_period"))
        if self.failures or self.finished_version is None or self.finished_version[0] == timeline.layer_map.version:
            return False
        level0 = timeline.layer_map.view.level0_count
        return bool(timeline.conf.seconds("compaction_period")) and level0 >= timeline.conf.integer("compaction_threshold")


@dataclass(slots=True)
class Housekeeper:
    """Maintains the timelines of these tenants."""

    tenants: Callable[[], Iterable[Tenant]]
    _cares: dict[Timeline, _Care] = field(default_factory=dict)
    _steps: dict[Timeline, asyncio.Task[bool]] = field(default_factory=dict)
    busy: Callable[[], Iterable[Timeline]] | None = None  #: returns the timelines that ingest WAL; None means that any may
    _tenant_of: dict[Timeline, Tenant] = field(default_factory=dict)
    _unfinished: set[Timeline] = field(default_factory=set)
    _scan_at: float = 0.0

    async def run(self) -> None:
        """Run the background maintenance of all timelines until cancelled."""
        try:
            while True:
                if not await self.look_at_all():
                    await asyncio.sleep(_LOOK_INTERVAL_S)
        finally:
            steps, self._steps = self._steps.values(), {}
            for step in steps:
                step.cancel()
            if steps:
                await asyncio.wait(steps)

    async def look_at_all(self) -> bool:
        """Do one step for each timeline that is due, those with the most level 0 layers first. Return whether any was due."""
        clock = asyncio.get_running_loop().time
        now = clock()
        due = [
            (tenant, timeline)
            for timeline in self._candidates(now)
            if _is_served(tenant := self._tenant_of[timeline], timeline) and self._cares[timeline].is_due(timeline, now)
        ]
        self._unfinished = {timeline for _, timeline in due}
        busy = False
        for tenant, timeline in sorted(due, key=lambda x: -x[1].layer_map.view.level0_count):
            if timeline not in self._steps:
                self._steps[timeline] = asyncio.create_task(self._look_at(tenant, timeline, self._cares[timeline]))
                if len(self._steps) >= timelines_at_once():
                    busy |= await self._await_a_step(None)
                if timeline in self._steps and len(self._steps) >= timelines_at_once() - 1:
                    busy |= await self._await_a_step(_SLOW_STEP_S)
        # A step that found nothing to do is no reason to look again at once.
        until = clock() + _LOOK_INTERVAL_S
        while self._steps and not busy and clock() < until:
            busy = await self._await_a_step(until - clock())
        return busy or bool(self._steps)

    def _candidates(self, now: float) -> Iterable[Timeline]:
        """Return the timelines to check: all of them periodically and when one is new, otherwise only those that ingest WAL or
        had work to do.
        """
        if self.busy is not None and now < self._scan_at:
            candidates = dict.fromkeys([*self.busy(), *self._unfinished])
            if candidates.keys() <= self._cares.keys():
                return candidates
        found = ((tenant, timeline) for tenant in self.tenants() for timeline in tenant.timelines.values())
        self._tenant_of = {timeline: tenant for tenant, timeline in found if _is_served(tenant, timeline)}
        self._cares = {timeline: self._cares.get(timeline) or _Care() for timeline in self._tenant_of}
        self._scan_at = now + _LOOK_INTERVAL_S * (len(self._cares) // _LOOKS_PER_INTERVAL)
        return self._cares

    async def _await_a_step(self, timeout_s: float | None) -> bool:
        """Wait until a running step ends. Return whether a step has ended that may leave more to do at once."""
        await asyncio.wait(self._steps.values(), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        results = [self._steps.pop(timeline).result() for timeline, step in list(self._steps.items()) if step.done()]
        return any(results)

    async def _look_at(self, tenant: Tenant, timeline: Timeline, care: _Care) -> bool:
        """Do a timeline's due maintenance, and return whether there may be more to do at once."""
        if timeline.is_being_rewritten:  # on request: the others must not wait for that
            return False
        if timeline.verifier.failure:
            return False
        clock, conf = asyncio.get_running_loop().time, timeline.conf
        try:
            await timeline.broken_pages.check_again(timeline.relations.size, timeline.get_many, timeline.last_record_lsn)
            may_forget = tenant.may_forget and timeline.retention.knows_leases(time.time_ns() // 1_000_000)
            if may_forget and conf.seconds("gc_period") and clock() >= care.forget_at:
                if not care.forget_at:
                    await delete_unnamed_objects(timeline)
                care.forget_at = clock() + conf.seconds("gc_period")
                care.without_images.clear()
                await forget_history(timeline)
            version = _version(timeline)
            if conf.seconds("compaction_period") and care.finished_version != version:
                if await maintain(timeline, care.without_images):
                    care.failures = 0
                    return True
                care.finished_version = version
            care.look_at = clock() + (conf.seconds("compaction_period") or conf.seconds("gc_period") or _MAX_DELAY_S)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise  # we are to end, and not only the timeline
        except Exception as error:
            if timeline.state != "Active":
                return False
            care.failures += 1
            delay_s = backoff.delay_s(care.failures, _FIRST_DELAY_S, _MAX_DELAY_S)
            report_failure("maintenance", error, subject=f"timeline {timeline}", then=f"; retrying in {delay_s:g} s")
            care.look_at = clock() + delay_s
        return False
