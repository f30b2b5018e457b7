"""Clients of the public API and of proxies. They know what they asked for, and check what they are told against the log."""

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from neon_services.control_plane.api.middleware import format_time
from neon_services.control_plane.state.model import Branch, Project, State
from simulation.control_plane.process import SEAL
from simulation.loop import SimulatedLoop

if TYPE_CHECKING:
    from simulation.control_plane.world import World

_PROJECTS_MAX, _BRANCHES_MAX = 3, 6
_MAY_PASS = (408, 423, 429)
_WEIGHTS = {
    "create_project": 2,
    "delete_project": 0.5,
    "recover_project": 0.5,
    "purge_project": 2,
    "change_project": 0.5,
    "create_branch": 5,
    "delete_branch": 3,
    "recover_branch": 1,
    "restore_branch": 3,
    "choose_default": 0.5,
    "create_role": 1.5,
    "reset_password": 1,
    "create_endpoint": 2,
    "delete_endpoint": 1,
    "change_endpoint": 2,
    "work_with_endpoint": 2,
    "connect": 8,
}


class Clients:
    """The simulated clients, each of which does one operation at a time."""

    def __init__(self, world: "World") -> None:
        self.world = world
        self.random = world.random
        self.loop = SimulatedLoop(world.clock, self.random, lambda: True)  # type: ignore[abstract]
        self._tasks: list[asyncio.Task[None]] = []
        self._names = 0

    @property
    def idle(self) -> bool:
        """Whether nobody waits for an answer."""
        return all(task.done() for task in self._tasks)

    def begin(self) -> None:
        """Start one more client."""
        self._tasks.append(self.loop.create_task(self._run()))

    async def _run(self) -> None:
        try:
            await self._create_project()
            while not self.world.healed:
                (what,) = self.random.choices(list(_WEIGHTS), list(_WEIGHTS.values()))
                await getattr(self, f"_{what}")()
                await asyncio.sleep(self.random.expovariate(1 / self.world.profile.think_s))
        except Exception as error:
            self.world.unforeseen(error, "client")

    # -- asking

    async def _ask(
        self,
        method: str,
        path: str,
        body: Any,
        told: Callable[[State, Any], bool],
        *,
        is_new: Callable[[State], bool] = lambda _: False,
    ) -> bool:
        """Ask for a change; whether it was made.

        ``told``: what the log must say when the answer is a success. ``is_new``: what it must not say when it is a refusal.
        """
        world, since = self.world, len(self.world.judge.states) - 1
        world.stats.requests += 1
        answer = await world.ask(method, f"/api/v2/projects{path}", body)
        world.trace("client: %s %s %s: %s", method, path, body, answer and (answer[0], str(answer[1])[:150]))
        if answer is None or not answer[0] or answer[0] >= 500 or answer[0] in _MAY_PASS:
            if answer is not None and answer[0] == 500:
                world.fail("nothing unforeseen happens", "%s %s: %s", method, path, answer[1])
            world.stats.unanswered += 1
            return False
        if answer[0] >= 400:
            world.stats.refused += 1
            if answer[0] != 404 and is_new(world.judge.state):  # 404: somebody has deleted since what was made
                world.fail("what is refused is not done", "%s %s %s: %s", method, path, body, answer[1])
            return False
        if not world.judge.was(since, lambda state: told(state, answer[1])):
            world.fail("what clients are told is decided", "%s %s %s: %s", method, path, body, answer[1])
        return True

    def _new_name(self) -> str:
        self._names += 1
        return f"name{self._names}"

    # -- what there is

    def _project(self, *, deleted: bool = False) -> tuple[str, Project] | None:
        projects = self.world.judge.state.projects.items()
        found = [(i, project) for i, project in projects if not project.deleting and bool(project.recoverable_until) == deleted]
        return self.random.choice(found) if found else None

    def _branch(self, suits: Callable[[Project, str, Branch], bool] = lambda *_: True) -> tuple[str, Project, str] | None:
        chosen = self._project()
        if chosen is None:
            return None
        project_id, project = chosen
        found = [branch_id for branch_id, branch in project.branches.items() if suits(project, branch_id, branch)]
        return (project_id, project, self.random.choice(found)) if found else None

    def _endpoint(self) -> tuple[str, Project, str] | None:
        chosen = self._project()
        if chosen is None or not chosen[1].public_endpoints():
            return None
        return (*chosen, self.random.choice(chosen[1].public_endpoints()))

    # -- projects

    async def _create_project(self) -> None:
        if len(self.world.judge.state.projects) >= _PROJECTS_MAX:
            return
        name = self._new_name()
        self.world.stats.projects += await self._ask(
            "POST",
            "",
            {"project": {"name": name}},
            lambda state, answer: (found := state.projects.get(answer["project"]["id"])) is not None and found.name == name,
            is_new=lambda state: any(project.name == name for project in state.projects.values()),
        )

    async def _delete_project(self) -> None:
        if (chosen := self._project()) is not None:
            project_id = chosen[0]
            self.world.stats.projects_deleted += await self._ask(
                "DELETE",
                f"/{project_id}",
                None,
                lambda state, _: project_id in state.projects and state.projects[project_id].recoverable_until > 0,
            )

    async def _recover_project(self) -> None:
        if (chosen := self._project(deleted=True)) is not None:
            project_id = chosen[0]

            def told(state: State, _: Any) -> bool:
                found = state.projects.get(project_id)
                return found is not None and not found.recoverable_until and not found.deleting

            await self._ask("POST", f"/{project_id}/recover", None, told)

    async def _purge_project(self) -> None:
        """Purge a deleted project, as an operator would."""
        if (chosen := self._project(deleted=True)) is not None:
            await self.world.ask("DELETE", f"/control/v1/project/{chosen[0]}")

    async def _change_project(self) -> None:
        if (chosen := self._project()) is not None:
            project_id, seconds = chosen[0], self.random.randrange(self.random.choice((10, 1_000_000)))
            await self._ask(
                "PATCH",
                f"/{project_id}",
                {"project": {"history_retention_seconds": seconds}},
                lambda state, _: project_id in state.projects and state.projects[project_id].history_retention_s == seconds,
            )

    # -- branches

    async def _create_branch(self) -> None:
        chosen = self._branch(lambda project, *_: len(project.branches) < _BRANCHES_MAX)
        if chosen is None:
            return
        project_id, _, parent_id = chosen
        name = self._new_name()
        branch: dict[str, Any] = {"name": name, "parent_id": parent_id}
        if self.random.random() < 0.2:
            branch["parent_timestamp"] = format_time(time.time() - 5)
        endpoints = [{"type": "read_write"}] if self.random.random() < 0.6 else []
        self.world.stats.branches += await self._ask(
            "POST",
            f"/{project_id}/branches",
            {"branch": branch, "endpoints": endpoints},
            lambda state, answer: self._has_branch(state, project_id, name),
            is_new=lambda state: self._has_branch(state, project_id, name),
        )

    @staticmethod
    def _has_branch(state: State, project_id: str, name: str) -> bool:
        project = state.projects.get(project_id)
        return project is not None and any(branch.name == name for branch in project.branches.values())

    async def _delete_branch(self) -> None:
        chosen = self._branch(lambda project, branch_id, branch: not branch.default)
        if chosen is not None:
            project_id, _, branch_id = chosen
            self.world.stats.branches_deleted += await self._ask(
                "DELETE",
                f"/{project_id}/branches/{branch_id}?hard_delete={self.random.random() < 0.7}",
                None,
                lambda state, _: project_id not in state.projects or branch_id not in state.projects[project_id].branches,
            )

    async def _recover_branch(self) -> None:
        if (chosen := self._project()) is not None and chosen[1].deleted_branches:
            project_id, branch_id = chosen[0], self.random.choice(list(chosen[1].deleted_branches))
            await self._ask(
                "POST",
                f"/{project_id}/branches/{branch_id}/recover",
                None,
                lambda state, _: project_id in state.projects and branch_id in state.projects[project_id].branches,
            )

    async def _restore_branch(self) -> None:
        chosen = self._branch()
        if chosen is None:
            return
        project_id, project, branch_id = chosen
        source_id, name, before = self.random.choice(list(project.branches)), self._new_name(), project.branches[branch_id]
        body: dict[str, Any] = {"source_branch_id": source_id}
        if self.random.random() < 0.3:
            body["source_timestamp"] = format_time(time.time() - self.random.choice((2, 10, 40)))
        if self.random.random() < 0.5:
            body["preserve_under_name"] = name

        def told(state: State, _: Any) -> bool:
            found = state.projects[project_id].branches.get(branch_id) if project_id in state.projects else None
            return found is not None and found.timeline != before.timeline

        self.world.stats.restored += await self._ask(
            "POST",
            f"/{project_id}/branches/{branch_id}/restore",
            body,
            told,
            is_new=lambda state: self._has_branch(state, project_id, name),
        )

    async def _choose_default(self) -> None:
        if (chosen := self._branch()) is not None:
            project_id, _, branch_id = chosen
            await self._ask(
                "POST",
                f"/{project_id}/branches/{branch_id}/set_as_default",
                None,
                lambda state, _: state.projects[project_id].branches[branch_id].default,
            )

    # -- roles

    def _has_password(self, state: State, project_id: str, branch_id: str, role: Any) -> bool:
        project = state.projects.get(project_id)
        branch = None if project is None else project.branches.get(branch_id)
        if branch is None:
            return False
        due = [change.role for change in branch.catalog_changes.values() if change.name == role["name"] and change.role]
        found = due[-1] if due else branch.roles.get(role["name"])
        return found is not None and SEAL.open(found.password, role["name"]) == role["password"]

    async def _create_role(self) -> None:
        if (chosen := self._branch()) is not None:
            project_id, _, branch_id = chosen
            name = self._new_name()
            self.world.stats.roles += await self._ask(
                "POST",
                f"/{project_id}/branches/{branch_id}/roles",
                {"role": {"name": name}},
                lambda state, answer: self._has_password(state, project_id, branch_id, answer["role"]),
                is_new=lambda state: self._has_role(state, project_id, branch_id, name),
            )

    def _has_role(self, state: State, project_id: str, branch_id: str, name: str) -> bool:
        project = state.projects.get(project_id)
        branch = None if project is None else project.branches.get(branch_id)
        return branch is not None and name in self.world.roles[branch.timeline].verifiers

    async def _reset_password(self) -> None:
        if (chosen := self._branch(lambda _project, _id, branch: bool(branch.roles))) is not None:
            project_id, project, branch_id = chosen
            name = self.random.choice(list(project.branches[branch_id].roles))
            self.world.stats.roles += await self._ask(
                "POST",
                f"/{project_id}/branches/{branch_id}/roles/{name}/reset_password",
                None,
                lambda state, answer: self._has_password(state, project_id, branch_id, answer["role"]),
            )

    # -- endpoints

    async def _create_endpoint(self) -> None:
        chosen = self._branch(lambda project, branch_id, _: not project.endpoints_of(branch_id) or self.random.random() < 0.1)
        if chosen is not None:
            project_id, _, branch_id = chosen
            self.world.stats.endpoints += await self._ask(
                "POST",
                f"/{project_id}/endpoints",
                {"endpoint": {"branch_id": branch_id}},
                lambda state, answer: (
                    project_id in state.projects and answer["endpoint"]["id"] in state.projects[project_id].endpoints
                ),
            )

    async def _delete_endpoint(self) -> None:
        if (chosen := self._endpoint()) is not None:
            project_id, _, endpoint_id = chosen
            self.world.stats.endpoints += await self._ask(
                "DELETE",
                f"/{project_id}/endpoints/{endpoint_id}",
                None,
                lambda state, _: project_id not in state.projects or endpoint_id not in state.projects[project_id].endpoints,
            )

    async def _change_endpoint(self) -> None:
        if (chosen := self._endpoint()) is None:
            return
        project_id, project, endpoint_id = chosen
        wish: dict[str, Any] = {"pg_settings": {"work_mem": f"{self.random.randrange(1000)}MB"}}
        free = [branch_id for branch_id in project.branches if not project.endpoints_of(branch_id)]
        if free and self.random.random() < 0.4:
            wish["branch_id"] = self.random.choice(free)

        judge = self.world.judge
        since = len(judge.states) - 1

        def told(state: State, answer: Any) -> bool:
            found = state.projects[project_id].endpoints.get(endpoint_id) if project_id in state.projects else None
            allowed = [wish["pg_settings"]]
            if judge.shared_an_entry(since, f"change endpoint {endpoint_id}"):
                allowed.append(answer["endpoint"]["settings"]["pg_settings"])
            return found is not None and found.pg_settings in allowed

        self.world.stats.endpoints += await self._ask(
            "PATCH", f"/{project_id}/endpoints/{endpoint_id}", {"endpoint": wish}, told
        )

    async def _work_with_endpoint(self) -> None:
        if (chosen := self._endpoint()) is not None:
            project_id, _, endpoint_id = chosen
            what = self.random.choice(("start", "suspend", "restart"))
            await self._ask("POST", f"/{project_id}/endpoints/{endpoint_id}/{what}", None, lambda *_: True)

    async def _connect(self) -> None:
        if (chosen := self._endpoint()) is not None:
            self.world.stats.connections += await self.wake(chosen[2])

    async def wake(self, endpoint_id: str) -> bool:
        """Wake an endpoint as a proxy does when a client connects, and return whether that succeeded."""
        answer = await self.world.ask("GET", f"/proxy/api/v1/wake_compute?endpointish={endpoint_id}")
        self.world.trace("proxy: %s: %s", endpoint_id, answer)
        return answer is not None and answer[0] == 200

    async def connect_to_all(self) -> None:
        """Every endpoint lets clients in."""
        judge = self.world.judge
        for endpoint_id in [i for project in judge.state.projects.values() for i in project.public_endpoints()]:
            while not await self.wake(endpoint_id):
                if not any(endpoint_id in project.endpoints for project in judge.state.projects.values()):
                    break  # an entry that was on the way has deleted it
                await asyncio.sleep(1)
