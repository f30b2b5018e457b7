"""A small model of what tells pageservers what to do: it gives the tenant to one node at a time, each time in a new generation.

The node that had the tenant before may go on for a while; it hears late that it should not, or only when it starts again.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from neon_services.ground.errors import NeonError
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.compaction.detach import detach_from_ancestor
from neon_services.pageserver.layers.remote_layout import timeline_prefix
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.location_config import LocationConf
from neon_services.pageserver.tenants.upcalls import Assignment, ControlPlane, UpcallError
from simulation.loop import SimulatedLoop
from simulation.page_store.history import History

if TYPE_CHECKING:
    from simulation.page_store.process import Node, Process
    from simulation.page_store.world import World

PG_VERSION = 15


class SimulatedControlPlane(ControlPlane):
    """Decides the tenant's node and generation, and acts as the client that creates and deletes timelines."""

    def __init__(self, world: "World") -> None:
        self.world = world
        self.random = world.random
        self.loop = SimulatedLoop(world.clock, self.random, lambda: True)  # type: ignore[abstract]
        self.generation = 1
        self.holder: Node = world.nodes[0]
        self._mode = "AttachedSingle"
        self._told: tuple[Process, int, str] | None = None  # what the holder confirmed
        self._stale: dict[Node, float] = {}  # nodes that may still have the tenant, and when they are told
        self.move_to: Node | None = None
        self.attach_again = self.branch_wanted = self.detach_wanted = self.delete_wanted = False
        self.busy = True  # a request of the client is not done

    # -- what pageservers ask

    async def re_attach(self, node: "Node", register: Any = None) -> dict[TenantShardId, Assignment]:  # type: ignore[override]
        await asyncio.sleep(self.random.uniform(0.01, 0.5))
        self._stale.pop(node, None)
        if node is not self.holder:
            return {}
        self.generation += 1
        self._mode = "AttachedSingle"
        return {self.world.shard: Assignment(self._mode, self.generation)}

    async def validate(self, generations: dict[TenantShardId, int]) -> set[TenantShardId]:
        await asyncio.sleep(self.random.uniform(0.01, 0.5))
        if not self.world.healed and self.random.random() < 0.1:
            raise UpcallError("the control plane does not answer")
        valid = {shard for shard, generation in generations.items() if generation == self.generation}
        await asyncio.sleep(self.random.uniform(0.01, 0.5))
        return valid

    # -- what it asks of them

    async def call(self, process: "Process", work: Callable[[], Coroutine[Any, Any, Any]], timeout_s: float = 30.0) -> Any:
        """Run work in a process, and return its result.

        Raises its error, or TimeoutError, after which the work may still be done.
        """
        answer = self.loop.create_future()

        def reply(result: Any, error: Exception | None) -> None:
            if not answer.done():
                if error is None:
                    answer.set_result(result)
                else:
                    answer.set_exception(error)

        async def carry_out() -> None:
            result, error = None, None
            try:
                result = await work()
            except NeonError as raised:
                error = raised
            except OSError as raised:
                error = ApiError(500, str(raised))
            self.world.clock.after(self.random.uniform(0.001, 0.1), reply, result, error)

        process.run(carry_out())
        async with asyncio.timeout(timeout_s):
            return await answer

    async def _try(self, process: "Process | None", work: Callable[[], Coroutine[Any, Any, Any]]) -> bool:
        if process is None or not process.alive:
            return False
        try:
            await self.call(process, work)
        except (NeonError, TimeoutError) as error:
            self.world.trace("%s answers: %s", process.node, str(error) or "nothing")
            return False
        return True

    # -- the tenant's place

    async def run(self) -> None:
        """Bring the tenant to where it should be, again and again."""
        while True:
            await asyncio.sleep(self.random.uniform(0.2, 1.0))
            if self.move_to is not None:
                await self._move(self.move_to)
                self.move_to = None
            if self.attach_again:
                self.attach_again = False
                self.world.stats.attached_again += await self._detach(self.holder)
                self._told = None  # also when it failed: half of it may be done
            await self._attach()
            for node, when in list(self._stale.items()):
                if node is self.holder:
                    del self._stale[node]
                elif (self.world.healed or when <= self.world.clock.now) and await self._detach(node):
                    self.world.stats.stale += 1
                    self._stale.pop(node, None)
            if not self._stale:
                self._mode = "AttachedSingle"

    @property
    def settled(self) -> bool:
        """Whether all is as it should be."""
        told = self.holder.process, self.generation, "AttachedSingle"
        wanted = self.busy or self.attach_again or self.branch_wanted or self.detach_wanted or self.delete_wanted
        wanted = wanted or self.move_to is not None
        return self._told == told and not self._stale and not wanted

    async def _move(self, target: "Node") -> None:
        old, shard, graceful = self.holder, self.world.shard, self.random.random() < 0.5
        if target is old:
            return
        if graceful and old.process is not None:
            process, conf = old.process, LocationConf("AttachedStale", self.generation)
            await self._try(process, lambda: process.tenants.set_location(shard, conf, flush_ms=2000))
        self.holder = target
        self.generation += 1
        self._mode = "AttachedMulti" if graceful else "AttachedSingle"
        self._stale[old] = self.world.clock.now + self.random.choice((0, 5, 40))
        self.world.stats.moves += 1
        self.world.trace("the tenant moves from %s to %s in generation %d, %s", old, target, self.generation, self._mode)

    async def _attach(self) -> None:
        process, generation, mode = self.holder.process, self.generation, self._mode
        if process is None or self._told == (process, generation, mode):
            return
        conf, shard = LocationConf(mode, generation), self.world.shard
        try:
            await self.call(process, lambda: process.tenants.set_location(shard, conf))
        except ApiError as error:
            if error.status == 400 and generation == self.generation:
                self.world.fail(
                    "the newest generation is attached", "%s refuses generation %d: %s", process.node, generation, error
                )
        except (NeonError, TimeoutError):
            pass
        else:
            self._told = process, generation, mode

    async def _detach(self, node: "Node") -> bool:
        process = node.process
        return process is not None and await self._try(process, lambda: process.tenants.set_location(self.world.shard, None))

    async def attach_by_mistake(self, node: "Node") -> None:
        """Attach the tenant with a generation that is too old. The node must not serve old data."""
        process, shard, generation = node.process, self.world.shard, self.generation - 1
        if process is None or node is self.holder or node in self._stale or self.world.bucket.newest_generation <= generation:
            return

        async def attach() -> None:
            await process.tenants.set_location(shard, LocationConf("AttachedSingle", generation))
            await process.tenants.active_tenant(shard)

        self._stale[node] = self.world.clock.now + 20
        if not await self._try(process, attach):
            self.world.stats.mistakes += 1
        else:
            self.world.fail("old generations are refused", "%s serves in generation %d", node, generation)

    # -- the client

    async def serve_client(self) -> None:
        """Make the first timeline, then make and delete branches, one after the other."""
        world = self.world
        await self._until_done(lambda process: self._create(process, world.root.timeline_id, None, None))
        world.histories[world.root.timeline_id] = world.root
        while True:
            self.busy = False
            await asyncio.sleep(0.5)
            self.busy = True
            if self.branch_wanted:
                self.branch_wanted = False
                await self._branch()
            if self.detach_wanted:
                self.detach_wanted = False
                await self._stand_alone()
            if self.delete_wanted:
                self.delete_wanted = False
                await self._delete()

    async def _until_done(self, ask: Callable[["Process"], Coroutine[Any, Any, Any]]) -> Any:
        """Ask the tenant's holder, and repeat until the answer comes from a node that still holds the tenant."""
        while True:
            process, generation = self.holder.process, self.generation
            if process is not None:
                try:
                    answer = await ask(process)
                    if generation == self.generation:
                        return answer
                except (NeonError, TimeoutError) as error:
                    self.world.trace("%s answers the client: %s", process.node, str(error) or "nothing")
                    if isinstance(error, ApiError) and error.status == 406:
                        return None
            await asyncio.sleep(self.random.uniform(0.5, 2))

    async def _create(self, process: "Process", timeline_id: TimelineId, ancestor: TimelineId | None, lsn: Lsn | None) -> Lsn:
        async def create() -> Lsn:
            tenant = await process.tenants.active_tenant(self.world.shard)
            made = await tenant.create_timeline(timeline_id, pg_version=PG_VERSION, ancestor=ancestor, start_lsn=lsn)
            return made.ancestor_lsn

        return await self.call(process, create)

    async def _branch(self) -> None:
        world, rng = self.world, self.random
        parent = rng.choice([h for h in world.histories.values() if not h.deleted])
        lsn = None
        if rng.random() < 0.5:
            lsn = Lsn(rng.randint(parent.start_lsn, parent.end_lsn) & ~7)
        timeline_id = TimelineId(rng.randbytes(16))
        at = await self._until_done(lambda process: self._create(process, timeline_id, parent.timeline_id, lsn))
        if at is not None:
            made = world.histories[timeline_id] = History(len(world.histories) + 1, timeline_id, parent, at)
            world.stats.branches += 1
            world.trace("%s branches from %s at %x", made, parent, at)

    async def _stand_alone(self) -> None:
        world = self.world
        branches = [h for h in world.histories.values() if not (h.deleted or h.detaching or h.parent is None)]
        if not branches:
            return
        chosen = self.random.choice(branches)
        chosen.detaching = True

        async def detach(process: "Process") -> None:
            async def ask() -> None:
                tenant = await process.tenants.active_tenant(world.shard)
                timeline = tenant.get_timeline(chosen.timeline_id)
                tenant.refuse_if_superseded(timeline)
                await detach_from_ancestor(timeline)

            await self.call(process, ask)

        await self._until_done(detach)
        chosen.detached = True
        world.stats.detached += 1
        world.trace("%s needs %s no more", chosen, chosen.parent)

    async def _delete(self) -> None:
        world = self.world
        parents = {h.parent for h in world.histories.values() if not h.deleted and not h.detached}
        leaves = [h for h in world.histories.values() if not h.deleted and h not in parents and h.parent is not None]
        if not leaves:
            return
        doomed = self.random.choice(leaves)
        doomed.deleted = True
        world.bucket.deleted.add(timeline_prefix(world.shard, doomed.timeline_id).rstrip("/"))
        world.trace("%s is to be deleted", doomed)

        async def delete(process: "Process") -> None:
            async def ask() -> None:
                tenant = await process.tenants.active_tenant(world.shard)
                try:
                    await tenant.delete_timeline(doomed.timeline_id)
                except ApiError as error:
                    if error.status != 404 or tenant.generation != self.generation:
                        raise  # an older attachment may never have known it

            await self.call(process, ask)

        await self._until_done(delete)
        world.stats.deletions += 1
