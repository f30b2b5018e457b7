"""One schedule of the page store: pageservers, a bucket, a control plane, WAL; what breaks, and the judge of what is read."""

import gc
import itertools
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from neon_services.ground import supervision
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.compaction import compact_and_gc, plan
from neon_services.pageserver.layers import reader, rows
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.maintenance import scheduler
from neon_services.pageserver.read import thread_reads
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.pageserver.timeline.verifier import Verifier
from simulation import PRODUCTION_CORES
from simulation.bucket import BucketFaults
from simulation.page_store.bucket import PageStoreBucket
from simulation.page_store.control_plane import SimulatedControlPlane
from simulation.page_store.events import Events, foreseen
from simulation.page_store.history import History
from simulation.page_store.judge import HEALING_LIMIT_S, Judge
from simulation.page_store.leases import Lease
from simulation.page_store.process import Node, Process
from simulation.page_store.profile import Profile, Stats
from simulation.schedule import Schedule

#: A server this small compacts one step at a time.
FEW_CORES = 2


class World(Schedule):
    """The world of one seed."""

    def __init__(
        self, seed: int, *, draw: Callable[[random.Random], Profile] = Profile.draw, log: Callable[[str], None] | None = None
    ) -> None:
        super().__init__(seed, log)
        self.profile = profile = draw(self.random)
        self.cores = FEW_CORES if seed % 4 == 2 else PRODUCTION_CORES
        self.stats = Stats()
        faults = BucketFaults(profile.bucket_failure, profile.bucket_hang, profile.bucket_delay_s)
        self.bucket = PageStoreBucket(self.clock, self.random, faults, self.fail)
        self.shard = TenantShardId(TenantId(self.random.randbytes(16)))
        self.root = History(1, TimelineId(self.random.randbytes(16)))
        self.histories: dict[TimelineId, History] = {}
        self.judge = Judge(self)
        self.events = Events(self)
        self.leases: list[Lease] = []
        self.nodes = [Node(self, number + 1) for number in range(profile.nodes)]
        self.control_plane = SimulatedControlPlane(self)
        self.trace("%s", profile)

    # -- what everybody needs

    def history_of(self, timeline: Timeline) -> History | None:
        """Return the model of a timeline, or None if its creation was never acknowledged or it is to be deleted."""
        history = self.histories.get(timeline.timeline_id)
        if history is None or history.deleted:
            return None
        return history if history.parent is None or timeline.ancestor_lsn == history.start_lsn else None

    def is_current(self, timeline: Timeline) -> bool:
        """Return whether the timeline belongs to the newest attachment, and still serves."""
        return timeline.owner.generation == self.control_plane.generation and timeline.state != "Stopping"

    def wal_is_there(self, process: Process, timeline: Timeline, history: History) -> bool:
        """Whether the WAL that follows a timeline's last record is on the safekeepers."""
        there = history.removed_lsn <= timeline.last_record_lsn
        if not there and self.is_current(timeline):
            text = "%s needs WAL of %s from %x on, safekeepers have it from %x"
            self.fail("no WAL is lost", text, process.node, history, timeline.last_record_lsn, history.removed_lsn)
        return there

    def told(self, process: Process, timeline: Timeline, lsn: Lsn) -> None:
        """Let the safekeepers remove the WAL below the LSN up to which a timeline is in the bucket."""
        history = self.history_of(timeline)
        if history is not None and history.remove_below(lsn):
            self.stats.wal_removed += 1
            self.trace("%s: WAL of %s is removed below %x", process.node, history, lsn)

    # -- the schedule

    def run(self) -> Stats:
        """Run the schedule to its end. Raises InvariantViolation."""
        try:
            with self.clock.as_system_time(), self._as_environment():
                self._run()
        finally:
            for node in self.nodes:
                for process in (*node.dead, *filter(None, [node.process])):
                    process.disk.dead = True
                    process.loop.abandon()
            self.control_plane.loop.abandon()
        return self.stats

    @contextmanager
    def _as_environment(self) -> Iterator[None]:
        """Patch the environment: catch reported failures, shrink production's sizes, and keep Python's garbage collector from
        deciding when objects end.
        """

        def report(task: str, error: BaseException, **details: Any) -> None:
            if not foreseen(error):
                self.unforeseen(error, f"{task} {details.get('subject')}")

        with (
            mock.patch.object(compact_and_gc, "usable_cores", lambda: self.cores),
            mock.patch.object(supervision, "report_failure", report),
            mock.patch.object(scheduler, "report_failure", report),
            mock.patch.object(Verifier, "_fail", lambda _, error: self.fail("results pass verification", "%s", error)),
            mock.patch.object(rows, "RECORDS_PER_IMAGE", self.profile.records_per_image),
            mock.patch.object(plan, "_JOINED_MIN", 3),
            # These numbers choose a cache shard, so earlier schedules would decide what this one evicts.
            mock.patch.object(reader, "_file_numbers", itertools.count()),
            mock.patch.object(thread_reads, "_numbers", itertools.count()),
        ):
            gc.disable()
            try:
                yield
            finally:
                gc.enable()

    def _run(self) -> None:
        plane = self.control_plane
        for node in self.nodes:
            node.boot()
        for work in (plane.run(), plane.serve_client()):
            plane.loop.create_task(work)
        self.until(HEALING_LIMIT_S, lambda: bool(self.histories), "the first timeline is made")
        for node in self.nodes:
            node.faults.power_loss, node.faults.sync_failure = self.profile.power_loss, self.profile.sync_failure
            node.faults.short_write = self.profile.short_write
        self.clock.after(0, self._write)
        self.clock.after(0, self.events.happen)
        self.let_pass(self.profile.duration_s)
        self._heal()

    def _write(self) -> None:
        """Every compute writes a record now and then."""
        if self.healed:
            return
        for history in self.histories.values():
            if not history.deleted and self.random.random() < 0.6:
                history.write(self.random)
        self.clock.after(self.random.expovariate(1 / self.profile.write_gap_s), self._write)

    # -- the end

    def _heal(self) -> None:
        """Stop all faults, and check that everything that was written is there and reaches the bucket."""
        self.trace("all faults stop")
        self.healed = True
        plane, faults = self.control_plane, self.bucket.faults
        faults.failure = faults.hang = 0.0
        faults.down = False
        for node in self.nodes:
            node.faults.stop_faults()
            node.boot()
        self.until(HEALING_LIMIT_S, lambda: plane.settled, "the tenant is attached to one node")
        process = plane.holder.process
        assert process is not None
        self._finish(process, "everything is read from a node at rest", upload=True)
        for node in self.nodes:
            node.kill(power=True)
        for history in self.histories.values():
            history.remove_below(history.end_lsn)
        self.stats.alone, self.profile.alone = (
            int(self.profile.alone),
            False,
        )  # whoever starts from the bucket alone needs a new generation
        fresh = Node(self, len(self.nodes) + 1)
        self.nodes.append(fresh)
        plane.move_to = fresh
        fresh.boot()
        self.until(HEALING_LIMIT_S, lambda: plane.holder is fresh and plane.settled, "a fresh node attaches the tenant")
        assert fresh.process is not None
        self._finish(fresh.process, "everything is read from the bucket alone", upload=False)
        self._count()

    def _finish(self, process: Process, what: str, *, upload: bool) -> None:
        self.trace("%s", what)
        self.judge.resting = True
        task = process.run(self.judge.check_all(process, upload=upload))
        self.until(HEALING_LIMIT_S, task.done, what)
        self.judge.resting = False

    def _count(self) -> None:
        stats, bucket = self.stats, self.bucket
        stats.events = self.clock.events
        stats.bucket_failures, stats.late_writes = bucket.failures, bucket.late
        stats.indexes_with_lists = bucket.indexes_with_lists
        for node in self.nodes:
            faults = node.faults
            stats.disk_operations += faults.operations
            stats.disk_failures += faults.failures
            stats.disk_full += faults.refusals
            for process in (*node.dead, *filter(None, [node.process])):
                stats.downloads += process.environment.downloads
                stats.remote_reads += process.environment.remote_reads
