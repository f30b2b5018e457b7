"""The page store's schedule, with its compactions, failovers, branches and faults, and a mirror beside it.

Invariants that are checked here:
* the mirror writes nothing to the source, and never changes an object of its own;
* every retained restore point can be restored: its indexes have their layers, and ancestors reach their branch points;
* a mirror that goes on for a day after the source's objects were deleted or overwritten keeps its last good state;
* after the source's bucket is lost, a pageserver on the restored one answers every read as the history says.
"""

import asyncio
import contextlib
import os
import random
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Any
from unittest import mock

from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Branch, Project, State, Timeline
from neon_services.ground.errors import NeonError
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.ground.storage.keyring import PREFIX
from neon_services.mirror import jobs, replicator
from neon_services.mirror.expiry import expire
from neon_services.mirror.formats import Manifest
from neon_services.mirror.pages import read_index
from neon_services.mirror.replicator import Replicator
from neon_services.mirror.restore import restore
from neon_services.mirror.site import Site
from neon_services.mirror.store import POINTS, Store
from neon_services.pageserver.layers.remote_layout import layer_key
from simulation.bucket import Bucket, BucketFaults
from simulation.campaign import Subject
from simulation.mirror.process import Process
from simulation.page_store import process as page_store
from simulation.page_store.profile import Stats as PageStoreStats
from simulation.page_store.world import World as PageStoreWorld

_ROOT_KEY = "ab" * 32
_PATIENCE_S = 3600
_POINTS_CHECKED = 6
_DAY_S = 86400
_SLOWER = 3000  # than before, during that day


@dataclass(slots=True)
class Stats(PageStoreStats):
    mirror_kills: int = 0
    restore_kills: int = 0
    points_checked: int = 0
    expired: int = 0
    destroyed: int = 0


class _MirrorBucket(Bucket):
    fail: Callable[..., None]

    def store(self, key: str, content: bytes) -> None:
        if key in self.objects and key != "encryption" and not key.startswith(PREFIX):
            self.fail("the mirror's objects never change", "%s was written twice", key)
        super().store(key, content)


class World(PageStoreWorld):
    stats: Stats

    def __init__(self, seed: int, *, log: Callable[[str], None] | None = None) -> None:
        super().__init__(seed, log=log)
        self.stats = Stats()
        self._control, self._wal = self._bucket(), self._bucket()
        faults = BucketFaults(self.random.choice((0, 0.02)), delay_s=self.random.choice(((0.001, 0.02), (0.01, 0.2))), late=0.3)
        self._mirror = _MirrorBucket(self.clock, self.random, faults)
        self._mirror.fail = self.fail
        self._retention_s = self.random.choice((3, 10, 1000))
        self._processes: list[Process] = []
        self._replicator: Replicator | None = None
        self._is_lost = False
        self._period_s = 1

    def _bucket(self) -> Bucket:
        return Bucket(self.clock, self.random, BucketFaults(delay_s=(0.001, 0.01), partial=0))

    def _process(self, requests: float = float("inf")) -> Process:
        self._processes.append(Process(self.clock, self.random, requests))
        return self._processes[-1]

    def _store(self, process: Process) -> Store:
        return Store(process.encrypted(self._mirror, lambda: _ROOT_KEY))

    @contextlib.contextmanager
    def _as_environment(self) -> Iterator[None]:
        def report(task: str, error: BaseException, **_: Any) -> None:
            self.trace("mirror: %s: %s", task, error)
            if not isinstance(error, NeonError):
                self.unforeseen(error, task)

        with (
            super()._as_environment(),
            mock.patch.object(os, "urandom", random.Random(self.seed).randbytes),
            mock.patch.object(replicator, "random", self.random),
            mock.patch.object(replicator, "report_failure", report),
            mock.patch.object(jobs, "report_failure", report),
        ):
            self._process().run(self._keep_log(ControlLog(self._processes[-1].client(self._control), writer="simulation")))
            self._keep_mirror(None)
            try:
                yield
            finally:
                for process in self._processes:
                    process.end()

    async def _keep_log(self, control: ControlLog) -> None:
        def describe(state: State) -> None:
            if "p" not in state.projects:
                state.projects["p"] = Project("p", str(self.shard.tenant_id), 15, 1, 1, 1)
            project, living = state.projects["p"], {str(i): h for i, h in self.histories.items() if not h.deleted}
            project.branches = {i: Branch(i, i, 1, 1) for i in living}
            project.timelines = {
                i: Timeline([1], ready=True, ancestor=str(h.parent.timeline_id) if h.parent and not h.detached else "")
                for i, h in living.items()
            }

        while True:
            await control.decide("timelines", describe)
            await asyncio.sleep(0.2 * self._period_s)

    def _keep_mirror(self, process: Process | None) -> None:
        """Start the mirror again whenever it has died."""
        if self._is_lost:
            return
        if process is None or not process.alive:
            self.stats.mirror_kills += process is not None
            process = self._process(float("inf") if self.healed else self.random.randint(0, self.random.choice((30, 300))))
            site = Site(process.client(self._control), process.client(self.bucket), process.client(self._wal), "source")
            for storage in (site.control, site.pages, site.wal):
                storage.put = storage.put_new = storage.delete = self._refuse  # type: ignore[method-assign]
            store = self._store(process)
            self._replicator, self._running = (
                Replicator(site, store, interval_s=self._period_s, sweep_s=3 * self._period_s),
                process,
            )
            process.run(self._guarded(self._replicator.run()))
            process.run(self._guarded(self._expire(store, self._replicator)))
        self.clock.after(0.3 * self._period_s, self._keep_mirror, process)

    async def _refuse(self, *arguments: Any, **_: Any) -> Any:
        self.fail("the mirror only reads its source", "it has changed %s", arguments[0])

    async def _guarded(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except Exception as error:
            self.unforeseen(error, "the mirror")

    async def _expire(self, store: Store, running: Replicator) -> None:
        while True:
            await asyncio.sleep(self.random.uniform(0, 4 * self._period_s))
            with contextlib.suppress(RemoteStorageError):  # any other error ends the schedule
                await expire(store, self._retention_s, lambda: running.tenants)

    def _finish(self, process: page_store.Process, what: str, *, upload: bool) -> None:
        super()._finish(process, what, upload=upload)
        if upload:
            self._mirror.faults.failure = 0
            deadline = self.clock.now + _PATIENCE_S
            while not self._complete(self._has_everything):
                if self.clock.now > deadline:
                    self.fail("work goes on", "the mirror does not catch up")
            if self.random.random() < 0.2:
                self._destroy_unnoticed()
            self._is_lost = True
            self._running.end()
            self._lose_the_bucket()

    def _destroy_unnoticed(self) -> None:
        """Destroy the pageservers' objects, but leave the control log whole.

        The mirror then goes on, and all but its newest point expire.
        """
        self.let_pass(15)  # restarts that are due
        for node in self.nodes:
            with mock.patch.object(node, "boot"):  # it stays off, or it would repair the bucket
                node.kill(power=True)
        wiped = self.random.choice((0, 0.5, 1))
        sizes = {key: len(content) for key, content in self.bucket.objects.items() if self.random.random() >= wiped}
        self.bucket.replace_objects({})
        for key, size in sizes.items():
            Bucket.store(self.bucket, key, self.random.randbytes(size))  # past the checks of what pageservers write
        self.stats.destroyed, self._period_s = 1, _SLOWER
        self._running.end()
        self.let_pass(_DAY_S)

    def _complete(self, work: Callable[[Process], Coroutine[Any, Any, Any]], requests: float = float("inf")) -> Any:
        """Run the work in a process of its own, and return its result, or None if the process dies first."""
        process = self._process(requests)
        task = process.run(work(process))
        self.until(_PATIENCE_S, lambda: task.done() or not process.alive, "a process ends")
        if task.done() and (error := task.exception()):
            self.fail("a restore point is whole", "%r", error)
        return task.result() if task.done() else None

    async def _has_everything(self, process: Process) -> bool:
        await asyncio.sleep(2)
        point = self._replicator and self._replicator.point
        if not point or "p" not in point.projects:
            return False
        try:
            manifest = await self._store(process).load(point.projects["p"], Manifest)
        except NeonError:  # it has expired since
            return False
        living = {str(i): history for i, history in self.histories.items() if not history.deleted}
        return manifest.timelines.keys() == living.keys() and all(
            manifest.timelines[i].end_lsn >= living[i].end_lsn for i in living
        )

    def _lose_the_bucket(self) -> None:
        self.let_pass(61)  # the dead mirror's last requests land
        numbers = sorted(int(key.removeprefix(POINTS)) for key in self._mirror.objects if key.startswith(POINTS))
        self.stats.expired = self._mirror.deletions
        for number in {numbers[0], *self.random.sample(numbers, min(len(numbers), _POINTS_CHECKED))}:
            self._complete(lambda process, number=number: self._check_point(process, number))  # type: ignore[misc]
        buckets = [self._bucket() for _ in range(3)]
        while not self._complete(lambda process: self._restore(process, buckets, None), self.random.randint(0, 120)):
            self.stats.restore_kills += 1
        for node in self.nodes:
            node.kill(power=True)
        self.bucket.replace_objects(buckets[1].objects)
        for node in self.nodes if self.stats.destroyed else ():
            node.boot()

    async def _restore(self, process: Process, buckets: list[Bucket], at: float | None) -> Site:
        control, pages, wal = map(process.client, buckets)
        target = Site(control, pages, wal, "target")
        await restore(self._store(process), target, at)
        return target

    async def _check_point(self, process: Process, number: int) -> None:
        buckets = [self._bucket() for _ in range(3)]
        target = await self._restore(process, buckets, (await self._store(process).point(number)).at)
        self.stats.points_checked += 1
        for project in (await ControlLog(target.control, writer="simulation").read()).projects.values():
            timelines = [i for i in self.histories if str(i) in project.timelines]
            indexes = {i: await read_index(target.pages, TenantTimelineId(self.shard.tenant_id, i)) for i in timelines}
            for timeline_id, index in indexes.items():
                parsed, where = index.parsed, f"point {number}, {self.histories[timeline_id]}"
                keys = {layer_key(metadata.writer(index.owner), name) for name, metadata in parsed.layers.items()}
                if keys - buckets[1].objects.keys() or index.owner.generation >= project.generation:
                    self.fail("a restore point is whole", "%s lacks layers, or a newer generation", where)
                ancestor = parsed.ancestor_timeline and indexes.get(parsed.ancestor_timeline)
                if parsed.ancestor_timeline and (not ancestor or ancestor.parsed.disk_consistent_lsn < parsed.ancestor_lsn):
                    self.fail("a restore point is whole", "%s lacks what it inherits", where)


_REQUIRED = {
    "mirror_kills": 0.9,
    "restore_kills": 0.3,
    "points_checked": 1.0,
    "expired": 0.4,
    "destroyed": 0.08,
    "branches": 0.5,
    "deletions": 0.15,
}


def _run(seed: int, log: Callable[[str], None] | None) -> PageStoreStats:
    return World(seed, log=log).run()


MIRROR = Subject("python -m simulation.mirror", _run, Stats, _REQUIRED)
