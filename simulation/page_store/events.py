"""What happens in a schedule, besides writing: each method is one event, drawn by the weights of profile.py."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from neon_services.ground.errors import NeonError
from neon_services.pageserver.compaction.compact_and_gc import forget_history, maintain
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.maintenance.repair import scrub_timeline
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.storage_scrubber.unnamed import find_unnamed
from simulation.bucket import BucketClient
from simulation.page_store.history import History
from simulation.page_store.leases import hold_lease

if TYPE_CHECKING:
    from simulation.page_store.process import Process
    from simulation.page_store.world import World


class Events:
    """The events of one world."""

    def __init__(self, world: "World") -> None:
        self.world = world

    def happen(self) -> None:
        """Run one random event, and schedule the next."""
        world = self.world
        if world.healed:
            return
        weights = world.profile.weights
        (what,) = world.random.choices(list(weights), list(weights.values()))
        getattr(self, what)()
        world.clock.after(world.random.expovariate(1 / world.profile.gap_s), self.happen)

    def _some_timeline(self) -> "tuple[Process, Timeline, History] | None":
        world = self.world
        running = [node.process for node in world.nodes if node.process is not None]
        found = [(p, t, h) for p in running for t in p.timelines() if (h := world.history_of(t)) is not None]
        return world.random.choice(found) if found else None

    def _with_timeline(self, work: "Callable[[Process, Timeline, History], Coroutine[Any, Any, None]]") -> None:
        """Let a process do something with a timeline. What fails is tried again by chance."""
        chosen = self._some_timeline()
        if chosen is None:
            return

        async def attempt() -> None:
            try:
                await work(*chosen)
            except (NeonError, OSError) as error:
                self.world.trace("%s: %s fails: %s", chosen[0].node, work.__name__, error)

        chosen[0].run(attempt())

    # -- reads and rewrites

    def read(self) -> None:
        self._with_timeline(self.world.judge.read_some)

    def scan(self) -> None:
        self._with_timeline(self.world.judge.scan_some)

    def create_images(self) -> None:
        async def create_images(process: "Process", timeline: Timeline, history: History) -> None:
            self.world.stats.images += len(await create_image_layers(timeline))

        self._with_timeline(create_images)

    def maintain(self) -> None:
        async def maintain_all(process: "Process", timeline: Timeline, history: History) -> None:
            while await maintain(timeline):
                self.world.stats.maintained += 1

        self._with_timeline(maintain_all)

    def forget(self) -> None:
        async def forget(process: "Process", timeline: Timeline, history: History) -> None:
            world, tenant = self.world, process.tenant()
            if tenant is not None and tenant.may_forget:
                horizon = world.profile.gc_horizon * world.random.choice((1, 1, 3))
                removed = await forget_history(timeline, horizon_bytes=horizon)
                world.stats.layers_forgotten += len(removed)

        self._with_timeline(forget)

    def evict(self) -> None:
        async def evict(process: "Process", timeline: Timeline, history: History) -> None:
            world = self.world
            world.stats.evictions += sum(x.evict() for x in timeline.layer_map.layers if world.random.random() < 0.5)

        self._with_timeline(evict)

    def scrub(self) -> None:
        """Check all layers, and mend what is damaged."""

        async def scrub(process: "Process", timeline: Timeline, history: History) -> None:
            _, findings = await scrub_timeline(timeline)
            self.world.stats.mended += sum(finding.mended for finding in findings)

        self._with_timeline(scrub)

    def lease(self) -> None:
        """A compute begins to read at a fixed LSN."""
        world, rng = self.world, self.world.random
        histories = [history for history in world.histories.values() if not history.deleted]
        history = rng.choice(histories)
        lsn = rng.choice([history.start_lsn, *(record.lsn for record in history.records[-20:])])
        world.control_plane.loop.create_task(hold_lease(world, history, lsn))

    # -- what breaks

    def damage(self) -> None:
        """A byte of a layer file changes on a disk."""
        chosen = self._some_timeline()
        if chosen is not None:
            process, timeline, _ = chosen
            # soon after a download it would be taken for a damaged object
            layers = [x for x in timeline.layer_map.layers if x.uploaded and x.resident and not x._no_download_before]
            if layers:
                self.world.stats.damaged += process.node.damage(self.world.random.choice(layers).path)

    def kill(self) -> None:
        self.world.random.choice(self.world.nodes).kill(power=False)

    def cut_power(self) -> None:
        self.world.random.choice(self.world.nodes).kill(power=True)

    def fill(self) -> None:
        """A disk is full, for a while."""
        world = self.world
        node = world.random.choice(world.nodes)
        node.faults.full = True
        world.trace("the disk of %s is full", node)
        world.clock.after(world.random.uniform(1, 20), setattr, node.faults, "full", False)

    def outage(self) -> None:
        """The bucket does not answer, for a while."""
        world = self.world
        world.bucket.faults.down = True
        world.stats.bucket_outages += 1
        world.trace("the bucket is down")
        world.clock.after(world.random.uniform(1, 20), setattr, world.bucket.faults, "down", False)

    # -- what an operator does

    def sweep(self) -> None:
        """Delete from the bucket what no index names, without asking the pageservers."""
        world, loop = self.world, self.world.control_plane.loop
        remote = BucketClient(world.bucket, loop, may_be_late=lambda: False)

        async def sweep() -> None:
            grace_s = world.random.choice((0.0, 5.0))
            try:
                unnamed = await find_unnamed(remote, world.shard.tenant_id, [world.shard], grace_s)
                free = [each.stored.key for each in unnamed if not each.kept]
                await remote.delete(free)
                world.stats.swept += len(free)
            except NeonError as error:
                world.trace("the sweep fails: %s", error)

        loop.create_task(sweep())

    # -- what is asked of the control plane

    def move(self) -> None:
        self.world.control_plane.move_to = self.world.random.choice(self.world.nodes)

    def attach_again(self) -> None:
        self.world.control_plane.attach_again = True

    def branch(self) -> None:
        self.world.control_plane.branch_wanted = len([h for h in self.world.histories.values() if not h.deleted]) < 5

    def delete(self) -> None:
        self.world.control_plane.delete_wanted = True

    def detach(self) -> None:
        self.world.control_plane.detach_wanted = True

    def mistake(self) -> None:
        plane = self.world.control_plane
        plane.loop.create_task(plane.attach_by_mistake(self.world.random.choice(self.world.nodes)))


def foreseen(error: BaseException) -> bool:
    """Return whether the error is of a type that operations are documented to raise."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(foreseen, error.exceptions))
    return isinstance(error, NeonError | OSError | asyncio.CancelledError)
