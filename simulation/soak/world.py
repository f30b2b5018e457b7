"""A pageserver that lives for weeks: its production code on a clock that runs fast, with the usual settings of times.

What must be true after all that time, whatever the page store does in between:
* a read looks into as many layers as at the beginning, and applies few records;
* the bucket has no more than the live data, the retained history, and images in proportion to them;
* pages are what was written, now and at every LSN that is retained;
* a database that nobody uses has no layer on the disk.

Nothing breaks here: simulation/page_store is for that. All sizes of the settings are a 64th, and so is the database.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Any
from unittest import mock

import numpy as np

from neon_services.ground import supervision
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.ground.supervision import supervise
from neon_services.pageserver import keys
from neon_services.pageserver.compaction import compact_and_gc
from neon_services.pageserver.layers import native_records
from neon_services.pageserver.layers.layer import LayerEnvironment
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.remote_layout import timeline_prefix
from neon_services.pageserver.layers.rows import RECORDS_PER_IMAGE
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.location_config import TENANT_CONF, LocationConf, parse_duration
from neon_services.pageserver.maintenance import scheduler
from neon_services.pageserver.maintenance.eviction import evict_when_due
from neon_services.pageserver.maintenance.scheduler import Housekeeper
from neon_services.pageserver.read.reconstruct import Reconstructor
from neon_services.pageserver.settings import DiskLimits
from neon_services.pageserver.tenants.manager import TenantManager
from neon_services.pageserver.tenants.timelines import NodeResources, TimelineFactory
from neon_services.pageserver.timeline.timeline import Timeline
from simulation import PRODUCTION_CORES
from simulation.bucket import BucketClient, BucketFaults
from simulation.disk import SimulatedDisk
from simulation.file_system import DiskFaults, SimulatedFileSystem
from simulation.loop import SimulatedLoop
from simulation.page_search import search_timeline
from simulation.page_store.bucket import PageStoreBucket
from simulation.schedule import Schedule
from simulation.soak.light_use import INITDB_LSN, LightUse, Redo, Tables, initialise

PG_VERSION = 15
_TENANTS = Path("tenants")
_SCALE = 64
_SIZES = ("checkpoint_distance", "compaction_target_size", "gc_horizon")
_DAY_S = 86400
#: After the last use, and after the last of the history: finding out what may be forgotten reads pages, too. Layers are evicted
#: when nobody has read them for a day.
_IDLE_DAYS = 2
_IDLE_STEP_S = 600
_MEASURED_MINUTES, _LEASE_MINUTES = 240, 5
_MEASURED_PAGES = 32
_AGED = 1.3  #: so many times as many layers as at the beginning are too many
_RECORDS = RECORDS_PER_IMAGE // 2  #: for a page with a long history on average, and most have none
#: What the bucket may have, in proportion: images are written when there is as much WAL as data since the last ones.
_LIVE, _HISTORY = 2, 2
_IDLE_DISK_BYTES = 16 << 10  # the configuration, and the copy of the index


@dataclass(slots=True)
class Day:
    """The measurements of one day. Sizes in bytes are those at the day's end."""

    number: int
    layers_visited: float  #: by a read of one page, on average over the day
    records: float  #: that such a read applies
    objects: int
    bucket_bytes: int
    live_bytes: int
    history_bytes: int  #: of WAL since the oldest moment that must be readable
    disk_bytes: int


class Soak(Schedule):
    """A soak run of one pageserver with one database."""

    def __init__(
        self,
        seed: int,
        *,
        pitr_interval: str = "7 days",
        settings: Mapping[str, Any] | None = None,
        report: Callable[[Day], None] = lambda _: None,
    ) -> None:
        """Create the run. ``settings`` override the tenant's usual settings."""
        super().__init__(seed, None)
        self.bucket = PageStoreBucket(self.clock, self.random, BucketFaults(partial=0), self.fail)
        self.days: list[Day] = []
        self.idle_disk_bytes = 0  #: what was left on the disk some days after the last use
        self._report = report
        self._pitr_days = int(parse_duration(pitr_interval) // _DAY_S)
        self._conf = {name: TENANT_CONF[name][1] // _SCALE for name in _SIZES} | {"pitr_interval": pitr_interval}
        self._conf |= settings or {}
        self._files = SimulatedFileSystem()
        self._loop = SimulatedLoop(self.clock, self.random, lambda: True)  # type: ignore[abstract]
        self._shard = TenantShardId(TenantId(self.random.randbytes(16)))
        self._timeline_id = TimelineId(self.random.randbytes(16))
        self._use = LightUse(self.random, self.clock)
        self._evenings: list[tuple[Lsn, Tables]] = []  # what was true at the end of each day, the first one being day 0

    def run(self, days: int) -> list[Day]:
        """Let so many days pass. Raises InvariantViolation."""
        with self.clock.as_system_time(), self._no_failures():
            living = self._loop.create_task(self._live(days))
            self.until((days + self._pitr_days + _IDLE_DAYS + 1) * _DAY_S, living.done, "the days pass")
            living.result()
            self._loop.abandon()
        return self.days

    def complaints(self) -> list[str]:
        """Describe each measurement that exceeds its limit at the end of the run."""
        half, last, found = len(self.days) // 2, self.days[-1], []
        before, after = (mean(day.layers_visited for day in days) for days in (self.days[:half], self.days[half:]))
        if after > _AGED * before:
            found.append(
                f"layers that a read looks into: {after:.1f} in the second half of the time, {before:.1f} in the first"
            )
        records = mean(day.records for day in self.days[half:])
        if records > _RECORDS:
            found.append(f"records that a read applies: {records:.1f}, and not {_RECORDS} at most")
        allowed = _LIVE * last.live_bytes + _HISTORY * last.history_bytes
        if last.bucket_bytes > allowed:
            found.append(f"bytes in the bucket: {last.bucket_bytes:,}, and not {allowed:,} at most")
        if self.idle_disk_bytes > _IDLE_DISK_BYTES:
            found.append(f"bytes on the disk when nobody uses the database: {self.idle_disk_bytes:,}")
        return found

    @contextmanager
    def _no_failures(self) -> Iterator[None]:
        """Treat every failure of a background task as a violation, because this run injects no faults."""

        def report(task: str, error: BaseException, **details: Any) -> None:
            self.unforeseen(error, f"{task} {details.get('subject')}")

        with (
            mock.patch.object(compact_and_gc, "usable_cores", lambda: PRODUCTION_CORES),
            mock.patch.object(supervision, "report_failure", report),
            mock.patch.object(scheduler, "report_failure", report),
        ):
            yield

    # -- the pageserver

    def _start(self) -> None:
        """Start the pageserver as the real process's main function does."""
        disk = SimulatedDisk(self._files, DiskFaults(self.random), lambda work: work())
        threads: Any = None  # the loop carries out what is for threads
        remote = BucketClient(self.bucket, self._loop, disk)
        environment = LayerEnvironment(LruCache(1 << 20), threads, threads, threads, remote, disk=disk)
        reconstructor = Reconstructor(Redo(), native_records.apply)
        self._tenants = TenantManager(NodeResources(environment, lambda *_: reconstructor, remote, self, self._conf), _TENANTS)
        self._tenants.start()
        self._housekeeper = Housekeeper(lambda: list(self._tenants.tenants.values()))
        evicting = partial(evict_when_due, self._tenants.timelines, environment, _TENANTS, DiskLimits())
        self._eviction = supervise("evicting layers", evicting)

    async def _restart(self) -> Timeline:
        """Restart the pageserver as an update does, and return the reloaded timeline."""
        self._eviction.cancel()
        await self._tenants.shutdown()
        self._start()
        return (await self._tenants.active_tenant(self._shard)).get_timeline(self._timeline_id)

    async def bootstrap(
        self, shard: TenantShardId, timeline_id: TimelineId, pg_version: int, make: TimelineFactory
    ) -> Timeline:
        """Import what initdb leaves."""
        timeline = make(INITDB_LSN)
        initialise(timeline)
        return timeline

    def activated(self, timeline: Timeline) -> None:
        """Do nothing, because ``_live`` supplies the WAL."""

    async def stopping(self, timeline: Timeline) -> None:
        """Do nothing, because the timeline has no WAL receiver to stop."""

    # -- the days

    async def _live(self, days: int) -> None:
        """Run the workload for ``days``, and then some idle days.

        A lease and a branch keep the first day readable for longer than the retained history, and end in time for that day to
        be garbage-collected.
        """
        self._start()
        await self._tenants.set_location(self._shard, LocationConf("AttachedSingle", 1))
        tenant = await self._tenants.active_tenant(self._shard)
        timeline = await tenant.create_timeline(self._timeline_id, pg_version=PG_VERSION)
        await self._use.attach(timeline)
        await self._use.fill()
        begin_s, release = self.clock.now, days - self._pitr_days - 1
        self._evenings.append(self._use.snapshot())
        leased_lsn = self._use.lsn
        branch = TimelineId(self.random.randbytes(16))
        await tenant.create_timeline(branch, pg_version=PG_VERSION, ancestor=self._timeline_id)
        for day in range(1, days + 1):
            await self._use.begin_day()
            reads = []
            for minute in range(1, _DAY_S // 60 + 1):
                await asyncio.sleep(begin_s + (day - 1) * _DAY_S + minute * 60 - self.clock.now)
                await self._use.pass_minute()
                await self._look_after(timeline)
                if day <= release and minute % _LEASE_MINUTES == 0 and timeline.grant_lease(leased_lsn) is None:
                    self.fail("leases are extended", "not at %x on day %d", leased_lsn, day)
                if minute % _MEASURED_MINUTES == 0:
                    reads.append(await self._read_some(timeline, *self._use.snapshot()))
                    retained = self._evenings[max(0, day - self._pitr_days + 1) :] + self._evenings[: day <= release]
                    if retained:
                        await self._read_some(timeline, *self.random.choice(retained))
            self._measure(day, reads)
            if day == release:
                self.bucket.deleted.add(timeline_prefix(self._shard, branch).rstrip("/"))
                await self._tenants.tenant_here(self._shard).delete_timeline(branch)
            if day % 7 == 0:
                timeline = await self._restart()
                await self._use.attach(timeline)

        for _ in range((self._pitr_days + _IDLE_DAYS) * _DAY_S // _IDLE_STEP_S):
            await asyncio.sleep(_IDLE_STEP_S)
            await self._look_after(timeline)
        self.idle_disk_bytes = self._files.root.bytes_below

    async def _look_after(self, timeline: Timeline) -> None:
        """Run the pageserver's background maintenance, which the simulation does once a minute."""
        timeline.freeze_if_due()
        while await self._housekeeper.look_at_all():
            pass

    async def _read_some(self, timeline: Timeline, lsn: Lsn, tables: Tables) -> tuple[float, float]:
        """Read pages one by one; on average, the layers that were looked into and the records that were applied."""
        layers = records = 0
        for _ in range(_MEASURED_PAGES):
            tag = self.random.choice(list(tables))
            block = self.random.randrange(len(tables[tag]))
            key = keys.relation_block(tag, block)
            if await timeline.get(*key, lsn) != tables[tag][block]:
                self.fail("pages are what was written", "block %d of %s is not, at %x", block, tag, lsn)
            search = await search_timeline(timeline, np.array(key[:1], np.uint64), np.array(key[1:], np.uint64), lsn)
            layers += search.layers_visited
            records += sum(len(piece.hits) for piece in search.pieces) - 1
        return layers / _MEASURED_PAGES, records / _MEASURED_PAGES

    def _measure(self, day: int, reads: Sequence[tuple[float, float]]) -> None:
        self._evenings.append(self._use.snapshot())
        objects = self.bucket.objects
        self.days.append(
            Day(
                day,
                mean(layers for layers, _ in reads),
                mean(records for _, records in reads),
                objects=len(objects),
                bucket_bytes=sum(map(len, objects.values())),
                live_bytes=self._use.live_bytes,
                history_bytes=self._use.lsn - self._evenings[max(0, day - self._pitr_days)][0],
                disk_bytes=self._files.root.bytes_below,
            )
        )
        self._report(self.days[-1])
