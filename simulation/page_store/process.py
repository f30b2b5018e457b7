"""A pageserver of the simulation: the production page store on a simulated loop and disk, and what it is connected to.

In place of the WAL receiver there is a task that ingests records as they come; in place of redo, records are appended to the
page. Everything else is the code that runs in production.
"""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from neon_services.ground.errors import Cancelled
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.ground.supervision import supervise
from neon_services.pageserver.layers.layer import LayerEnvironment
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.memory import LayerMemory
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.layers.values import ValueBatch
from neon_services.pageserver.maintenance.eviction import evict_when_due
from neon_services.pageserver.maintenance.scheduler import Housekeeper
from neon_services.pageserver.read.reconstruct import Reconstructor
from neon_services.pageserver.settings import DiskLimits
from neon_services.pageserver.tenants.manager import TenantManager
from neon_services.pageserver.tenants.tenant import Tenant
from neon_services.pageserver.tenants.timelines import NodeResources, TimelineFactory
from neon_services.pageserver.tenants.upcalls import UpcallError
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.wal.redo import RedoRequest, RedoResult, RedoStatus
from simulation.bucket import BucketClient
from simulation.disk import ProcessDied, SimulatedDisk
from simulation.file_system import SECTOR, DiskFaults, SimulatedFile, SimulatedFileSystem
from simulation.loop import SimulatedLoop
from simulation.page_store.history import INITDB_LSN

if TYPE_CHECKING:
    from simulation.page_store.world import World

TENANTS = Path("tenants")


class _Redo:
    """A page is its base and the records after it."""

    async def apply(self, requests: Sequence[RedoRequest]) -> list[RedoResult]:
        return [RedoResult(RedoStatus.OK, (r.base or b"") + r.entries) for r in requests]


def _apply_native(page: bytes | None, record: bytes, lsn: Lsn, key: int) -> bytes:
    return (page or b"") + record


class _Disk(SimulatedDisk):
    """A disk that reports when the process dies in the middle of an operation."""

    def __init__(self, file_system: SimulatedFileSystem, faults: DiskFaults, died: Callable[[bool], None]) -> None:
        super().__init__(file_system, faults, lambda work: work())
        self._died = died

    def _go_down(self) -> None:
        try:
            super()._go_down()
        except ProcessDied as death:
            self._died(death.power_lost)
            raise


class Process:
    """One pageserver process, from its start to its death."""

    def __init__(self, world: "World", node: "Node") -> None:
        self.world = world
        self.node = node
        self.alone = world.profile.alone
        rng = self.random = random.Random(world.random.random())
        self.disk = _Disk(node.file_system, node.faults, lambda power: world.clock.after(0.0, node.died, self, power))
        self.loop = SimulatedLoop(world.clock, rng, lambda: not self.disk.dead)  # type: ignore[abstract]
        remote = BucketClient(world.bucket, self.loop, self.disk, lambda: not self.disk.dead, self._may_be_late)
        threads: Any = None  # the loop carries out what is for threads
        self.environment = LayerEnvironment(
            LruCache(rng.choice((1 << 12, 1 << 20))),
            threads,
            threads,
            threads,
            remote,
            disk=self.disk,
            descriptors=LruCache(rng.choice((2, 64))),
            memory=LayerMemory(rng.choice((4_000, 1 << 20))),
            request_bytes=rng.choice((100, 1 << 20)),  # layers have hundreds of bytes here
        )
        reconstructor = Reconstructor(_Redo(), _apply_native)
        resources = NodeResources(
            self.environment, lambda *_: reconstructor, remote, self, world.profile.tenant_conf, needs_validation=not self.alone
        )
        self._has_early_readers = world.seed % 4 == 3
        if self._has_early_readers:
            resources.indexes_at_once = 1
        self.tenants = TenantManager(resources, TENANTS)
        self.tenants.starting = True
        self._receivers: dict[TimelineId, asyncio.Task[None]] = {}

    @property
    def alive(self) -> bool:
        return not self.disk.dead

    def _may_be_late(self) -> bool:
        return not self.alone or (self.node.process is None and self.node.dead[-1] is self)

    def run(self, work: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        """Run a coroutine in this process. What it does not expect is a violation."""
        return self.loop.create_task(self._guarded(work))

    async def _guarded(self, work: Coroutine[Any, Any, Any]) -> Any:
        try:
            return await work
        except (asyncio.CancelledError, GeneratorExit, ProcessDied):
            raise
        except Exception as error:
            self.world.unforeseen(error, str(self.node))

    def start(self) -> None:
        """Start the pageserver as the real process's main function does."""
        if self.alone:
            try:
                self.tenants.start()
            except OSError as error:  # the process ends, and systemd starts another
                self.world.trace("%s cannot start: %s", self.node, error)
                self.node.kill(power=False)
                return
        else:
            supervise("following the control plane", self._follow)
        supervise("freezing layers", self._freeze_when_due)
        supervise("housekeeping", Housekeeper(lambda: list(self.tenants.tenants.values())).run)
        evicting = partial(evict_when_due, self.tenants.timelines, self.environment, TENANTS, DiskLimits(period_s=5.0))
        supervise("evicting layers", evicting)
        if self._has_early_readers:
            supervise("asking for timelines", self._ask_while_attaching)

    async def _ask_while_attaching(self) -> None:
        """Request timelines while the tenant attaches, as running computes do.

        Those timelines then ingest WAL before the tenant is loaded.
        """
        for turn in itertools.count():
            await asyncio.sleep(0.1)
            tenant, known = self.tenants.tenants.get(self.world.shard), list(self.world.histories)
            if known and tenant is not None and tenant.state == "Attaching":
                with contextlib.suppress(ApiError):  # a compute tries again
                    await self.tenants.timeline_for_reads(self.world.shard, known[turn % len(known)])
                    self.world.stats.loaded_early += tenant.state == "Attaching"

    async def _freeze_when_due(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            for timeline in self.tenants.timelines():
                timeline.freeze_if_due()
                self.world.told(self, timeline, timeline.uploads.remote_consistent_lsn_visible)

    async def _follow(self) -> None:
        if self.tenants.starting:
            self.tenants.start(await self.world.control_plane.re_attach(self.node))
        while True:
            await asyncio.sleep(2.0)
            try:
                await self.tenants.confirm_generations(self.world.control_plane)
            except UpcallError:
                self.world.stats.unconfirmed += 1

    def tenant(self) -> Tenant | None:
        """The tenant, when it is attached here and serves."""
        tenant = self.tenants.tenants.get(self.world.shard)
        return tenant if tenant is not None and tenant.state == "Active" else None

    def timelines(self) -> list[Timeline]:
        """Return the active timelines."""
        tenant = self.tenant()
        return [] if tenant is None else [t for t in tenant.timelines.values() if t.state == "Active"]

    # -- what tenants need of the layers above the engine

    async def bootstrap(
        self, shard: TenantShardId, timeline_id: TimelineId, pg_version: int, make: TimelineFactory
    ) -> Timeline:
        """Import what initdb leaves."""
        timeline = make(INITDB_LSN)
        timeline.ingest(self.world.root.initialise(), INITDB_LSN, Lsn(0))
        return timeline

    def activated(self, timeline: Timeline) -> None:
        """Start receiving WAL."""
        self._receivers[timeline.timeline_id] = self.run(self._receive(timeline))

    async def stopping(self, timeline: Timeline) -> None:
        """Stop receiving WAL."""
        receiver = self._receivers.pop(timeline.timeline_id, None)
        if receiver is not None:
            receiver.cancel()
            await asyncio.gather(receiver, return_exceptions=True)

    async def _receive(self, timeline: Timeline) -> None:
        """Ingest the timeline's WAL as its compute writes it."""
        rng, world = self.random, self.world
        await asyncio.sleep(rng.choice((0, 1, 5)) * rng.random())  # until a safekeeper is found
        while True:
            history = world.history_of(timeline)
            records = []
            if history is not None and timeline.last_record_lsn < history.end_lsn:
                if not world.wal_is_there(self, timeline, history):
                    return
                records = history.after(timeline.last_record_lsn, rng.choice((1, 3, 30)))
            if not records:
                await asyncio.sleep(rng.uniform(0.1, 1.0))
                continue
            last = records[-1]
            try:
                timeline.ingest(ValueBatch.build(row for record in records for row in record.rows), last.lsn, last.start)
                await timeline.ingest_backpressure()
            except Cancelled:
                return
            world.stats.records += len(records)
            if rng.random() < 0.5:
                await asyncio.sleep(rng.uniform(0, 0.3))


class Node:
    """A host with its disk, on which one process after the other runs."""

    def __init__(self, world: "World", number: int) -> None:
        self.world = world
        self.number = number
        self.file_system = SimulatedFileSystem()
        self.faults = DiskFaults(random.Random(world.random.random()))
        self.process: Process | None = None
        self.dead: list[Process] = []

    def __str__(self) -> str:
        return f"p{self.number}"

    def boot(self) -> None:
        """Start a process, unless one runs."""
        if self.process is None:
            self.process = Process(self.world, self)
            self.world.trace("%s starts", self)
            self.process.loop.call_soon(self.process.start)

    def kill(self, *, power: bool) -> None:
        """The process ends without a word; with ``power``, what was not synced may be lost."""
        process = self.process
        if process is not None:
            process.disk.dead = True
            self.died(process, power)

    def died(self, process: Process, power: bool) -> None:
        """Handle the death of the node's process, and schedule the next boot."""
        if process is not self.process:
            return
        self.process = None
        self.dead.append(process)
        self.world.trace("%s %s", self, "loses its power" if power else "is killed")
        self.world.stats.crashes += 1
        if power:
            self.world.stats.power_losses += 1
            self.file_system.lose_power(self.faults)
        self.world.clock.after(self.world.random.uniform(0.5, 15), self.boot)

    def damage(self, path: Path) -> bool:
        """Change a byte of a file, on the disk and in the page cache."""
        file = self.file_system.find(path)
        if not isinstance(file, SimulatedFile) or not file.size:
            return False
        place = self.faults.rng.randrange(file.size)
        sector, at = divmod(place, SECTOR)
        for sectors in (file.cache, file.durable):
            if sector in sectors:
                old = sectors[sector]
                sectors[sector] = old[:at] + bytes([old[at] ^ 0x41]) + old[at + 1 :]
        return True
