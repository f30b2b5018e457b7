"""The simulated operator, who replaces safekeepers, moves timelines and tenants, and recovers the cluster from the bucket."""

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from simulation.control_plane.world import World

_PATIENCE_S = 120.0


class Operator:
    """The simulated operator, who runs one operation of each kind at a time, and sees it through."""

    def __init__(self, world: "World") -> None:
        self.world = world
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._replacing = asyncio.Lock()  # hosts

    @property
    def idle(self) -> bool:
        """Whether nothing is left to do."""
        return all(task.done() for task in self._tasks.values())

    def begin(self, what: str) -> None:
        """Do something, unless that is under way."""
        if what not in self._tasks or self._tasks[what].done():
            self._tasks[what] = self.world.clients.loop.create_task(self._run(what))

    async def _run(self, what: str) -> None:
        try:
            await getattr(self, f"_{what}")()
        except Exception as error:
            self.world.unforeseen(error, "operator")

    async def _ask(self, method: str, path: str, body: Any = None, *, patience_s: float = _PATIENCE_S) -> bool:
        """Ask until it is done or refused; whether it was done."""
        until = self.world.clock.now + patience_s
        while True:
            answer = await self.world.ask(method, path, body, timeout_s=60)
            self.world.trace("operator: %s %s %s: %s", method, path, body, answer)
            status = 0 if answer is None else answer[0]
            if status in (200, 202) or (method == "DELETE" and status == 404):  # an earlier try may have worked
                return True
            if status in (400, 404):
                return False
            if self.world.clock.now > until:
                return False
            await asyncio.sleep(2)

    async def _replace_safekeeper(self) -> None:
        """Move all timelines off one safekeeper, sometimes because it is permanently lost."""
        async with self._replacing:
            if not self.world.healed:
                await self._replace(self.world.judge.state.safekeepers)

    async def _replace(self, registered: Iterable[int]) -> None:
        world = self.world
        there = [world.safekeepers[number - 1] for number in registered]
        chosen = world.random.choice(there)
        for_good = len(there) > 3 and world.judge.may_lose_disk() and world.random.random() < 0.5
        for_good = for_good and chosen.up  # one that is away already would come back when that ends
        if for_good:
            world.trace("%s is gone for good", chosen)
            chosen.vanish(float("inf"), restart=True)
            chosen.lose_disk()
        path = f"/control/v1/safekeeper/{chosen.number}"
        while not await self._ask("POST", f"{path}/scheduling_policy", {"scheduling_policy": "decomissioned"}):
            pass
        if for_good:
            while not await self._ask("DELETE", path):  # 409 while somebody counts on it
                pass
        else:
            for _ in range(int(_PATIENCE_S)):  # it stays where there is no other one
                if not chosen.timelines:
                    break
                await asyncio.sleep(1)
            while not await self._ask("POST", f"{path}/scheduling_policy", {"scheduling_policy": "active"}):
                pass
        world.stats.replaced += 1

    async def _move_timeline(self) -> None:
        """Give a timeline other safekeepers."""
        world = self.world
        projects = [project for project in world.judge.state.projects.values() if project.timelines and not project.deleting]
        if projects:
            project = world.random.choice(projects)
            timeline = world.random.choice(list(project.timelines))
            members = world.random.sample(list(world.judge.state.safekeepers), 3)
            if not world.healed and world.random.random() < 0.3:  # by chance alone two new members are seldom away just now
                for number in members[:2]:
                    world.safekeepers[number - 1].vanish(world.random.uniform(5, 30), restart=False)
            await self._ask(
                "POST", f"/v1/tenant/{project.tenant}/timeline/{timeline}/safekeeper_migrate", {"new_sk_set": members}
            )

    async def _move_tenant(self) -> None:
        """Put a tenant on some pageserver."""
        world = self.world
        if projects := list(world.judge.state.projects.values()):
            tenant, node = world.random.choice(projects).tenant, world.random.choice(world.pageservers)
            await self._ask("PUT", f"/control/v1/tenant/{tenant}/migrate", {"node_id": node.number})

    async def _lose_everything(self) -> None:
        """Destroy all hosts, and recover from the bucket. The new hosts have the numbers and addresses of the old ones."""
        world = self.world
        async with self._replacing:
            if not world.healed:
                world.lose_everything()
                while not await self._ask("POST", "/control/v1/recover"):
                    pass
                world.trace("everything is back")
                world.lost = False
                world.stats.recoveries += 1
