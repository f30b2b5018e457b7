"""Makes true what the log says: timelines, attachments, and what must end.

``plans.py`` says which steps are due. Each may be repeated, by anybody, and what is done is marked in the log afterwards. So a
control plane may die between any two steps, and another goes on.

Invariant: operations that clients wait for end when everything that the project needed when they began is done.
"""

import asyncio
import contextlib
import logging
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec.structs import replace

from neon_services.control_plane.nodes.attachments import Attachments
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.heartbeats import NOTHING_SEEN, NodeWatch, Seen
from neon_services.control_plane.nodes.memberships import Memberships, needs_work, vacate
from neon_services.control_plane.nodes.metrics import FAILOVERS
from neon_services.control_plane.nodes.timelines import TimelineKeeper, Unconfirmed
from neon_services.control_plane.reconcile.jobs import Jobs
from neon_services.control_plane.reconcile.metrics import FAILING_PROJECTS
from neon_services.control_plane.reconcile.plans import (
    Attach,
    ChangeCatalog,
    CompleteTimeline,
    ConfigureEndpoint,
    CreateTimeline,
    DeleteTenant,
    DeleteTimeline,
    Detach,
    ForgetTenant,
    RemoveEndpoint,
    Step,
    StopEndpoint,
    TellEndpoint,
    mark,
    plan,
    plan_later,
    side_by_side,
    unfinished,
)
from neon_services.control_plane.reconcile.rebalance import Health, choose_moves, move_tenants, reason_to_move
from neon_services.control_plane.reconcile.removal import any_expired, expire_branches, may_expire
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Branch, Handover, Project, State, Takeover
from neon_services.control_plane.state.wal_rates import WalRates
from neon_services.ground.admission import Admission
from neon_services.ground.errors import NeonError

log = logging.getLogger(__name__)

_ROUND_S = 5.0
_PROJECTS_AT_ONCE = 100
_PAUSE_S_PER_PROJECT = 0.0002  # between two rounds: for each, nodes look for changes among all projects
_ATTACHMENTS_AT_ONCE = 64  # of sleeping projects, for each pageserver
_COMPUTE_STOP_S = 6.0  # a compute agent that answers has killed a deleted endpoint's compute by then


def _attach_again(project_id: str, state: State) -> None:
    """Raise the tenant's generation, because a pageserver reads the indexes only at an attachment."""
    state.stored_project(project_id).generation += 1


def _awaited_starts(branch: Branch) -> list[Takeover | Handover]:
    return [due for due in (branch.takeover, branch.handover) if due and due.operation]


def _fails_alone(error: NeonError) -> bool:
    return isinstance(error, Unconfirmed) or (isinstance(error, NodeError) and not error.may_pass)


def _waits(project: Project) -> bool:
    """Return whether work can become due for a project although neither the log nor a node says anything new."""
    timelines = project.timelines.values()
    return project.deleting or may_expire(project) or any(one.deleted_at or needs_work(one) for one in timelines)


class Reconciler:
    """Carries out the plans, one at a time for each project."""

    def __init__(
        self,
        control_log: ControlLog,
        attachments: Attachments,
        timelines: TimelineKeeper,
        computes: Computes,
        memberships: Memberships,
        watch: NodeWatch,
        wal_rates: WalRates | None = None,
    ) -> None:
        self._log = control_log
        self._attachments = attachments
        self._watch = watch
        self._memberships = memberships
        self._timelines = timelines
        self._computes = computes
        self._locks: dict[str, asyncio.Lock] = {}
        self._busy: set[str] = set()  # projects that are looked after now
        self._failures: dict[str, list[str]] = {}  # by project, of the last round
        self._settled: dict[str, Project] = {}  # nothing was to do for them, and rounds skip them until anything changes
        self._settled_nodes: object = None
        self._hint = asyncio.Event()
        self._urgent: Jobs | None = None
        computes.on_wake = self._prefer
        #: Corrects what this control plane's own questions say about pageservers; see ``failover.py``.
        self.confirm: Callable[[State, Health], Awaitable[Health]] | None = None
        self.wal_rates = WalRates() if wal_rates is None else wal_rates
        self._attachment_turns: dict[int, Admission] = defaultdict(lambda: Admission(_ATTACHMENTS_AT_ONCE))

    async def run(self) -> None:
        """Look after all projects for ever. What fails is logged, and tried again in the next round."""
        async with asyncio.TaskGroup() as work:  # so nobody waits for the nodes of others
            self._urgent = Jobs(work, at_once=_ATTACHMENTS_AT_ONCE, retry_s=1)
            try:
                await self._run_rounds(work)
            finally:
                self._urgent = None

    async def _run_rounds(self, work: asyncio.TaskGroup) -> None:
        while True:
            try:
                await self._begin_round(work)
            except NeonError as error:
                log.warning("cannot update the desired state now: %s", error)
            pause_s = min(_ROUND_S, len(self._log.state.projects) * _PAUSE_S_PER_PROJECT)
            await asyncio.sleep(pause_s)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._hint.wait(), _ROUND_S - pause_s)
            self._hint.clear()

    async def _begin_round(self, work: asyncio.TaskGroup) -> None:
        before = await self._log.read()
        seen = await self._watch.look(before)
        self._forget_settled(before, seen)
        state = await self._log.read()
        health, now = Health(self._watch.silent(state), seen.locations.keys()), time.time()
        rates, estimates = self.wal_rates.by_project, self.wal_rates.estimates
        if (moves := choose_moves(state, health, now, rates, estimates)) and self.confirm is not None:
            health = await self.confirm(state, health)
            moves = choose_moves(state, health, now, rates, estimates)
        if moves:
            move = partial(move_tenants, health=health, now=now, rates=rates, estimates=estimates)
            moves = await self._log.decide("tenants move", move)
            for project_id in filter(state.projects.__contains__, moves):
                is_failover = state.projects[project_id].pageserver in health.gone
                FAILOVERS.labels("tenant").inc(is_failover)
                reason = reason_to_move(state, health, project_id, rates)
                level = logging.WARNING if is_failover else logging.INFO
                log.log(level, "project %s moves to pageserver %d, because %s", project_id, moves[project_id], reason)
        if any(node.scheduling == "draining" for node in state.safekeepers.values()):
            await self._log.decide("timelines leave safekeepers that are to go", vacate)
        unsettled = replace(self._log.state, projects=self._unsettled(self._log.state))
        self._memberships.begin(unsettled)
        if any_expired(unsettled, time.time()):
            await self._log.decide("branches expire", lambda draft: expire_branches(draft, time.time()))
        state = self._log.state
        for project_id in seen.of_project.keys() - state.projects.keys():  # they were in the log before any host heard of them
            for host, endpoint_id, _ in seen.of_project[project_id]:
                work.create_task(self._remove_stray(state, endpoint_id, host))
        for number, (project_id, project) in enumerate(self._unsettled(state).items()):
            if number % _PROJECTS_AT_ONCE == 0:
                await asyncio.sleep(0)  # there may be many, and others wait for answers
            unchanged = project is before.projects.get(project_id)
            later = plan_later(state, project_id, seen if unchanged else NOTHING_SEEN, time.time())
            if project_id in self._busy:
                continue
            if not (later or plan(project) or unfinished(project)):
                self._report(project_id, [])
                if unchanged and not _waits(project):
                    self._settled[project_id] = project
            else:
                self._busy.add(project_id)
                runs = any(found["state"] == "active" for _, _, found in seen.of_project.get(project_id, ()))
                task = work.create_task(self._look_after_in_turn(project_id, project, later, runs=runs))
                task.add_done_callback(lambda _, done=project_id: self._busy.discard(done))  # type: ignore[misc]
        self._locks = {i: lock for i, lock in self._locks.items() if i in self._log.state.projects}
        for project_id in self._failures.keys() - state.projects.keys():
            self._report(project_id, [])
        FAILING_PROJECTS.set(len(self._failures))

    def _forget_settled(self, state: State, seen: Seen) -> None:
        """Stop treating as settled the projects whose plan could come out differently now."""
        nodes, changed = (state.pageservers, state.compute_hosts), seen.changed
        if changed is None or nodes != self._settled_nodes:
            self._settled, self._settled_nodes = {}, nodes
        else:
            self._settled = {
                i: project
                for i, project in self._settled.items()
                if state.projects.get(i) is project and i not in changed and project.tenant not in changed
            }

    def _unsettled(self, state: State) -> dict[str, Project]:
        return {i: project for i, project in state.peek() if self._settled.get(i) is not project}

    async def _remove_stray(self, state: State, endpoint_id: str, host: str) -> None:
        try:
            await self._computes.remove(state, endpoint_id, host)
        except NeonError as error:
            log.warning("endpoint of a deleted project: %s", error)

    async def _look_after_in_turn(self, project_id: str, project: Project, later: list[Step], *, runs: bool) -> None:
        """Reconcile a project, but queue the attachment of an idle one.

        After a pageserver's restart or failover all its projects must be attached, and most are suspended.
        """
        can_wait = not runs and not unfinished(project) and Attach(project.generation) in (*plan(project), *later)
        async with self._attachment_turns[project.pageserver].take(project_id) if can_wait else contextlib.nullcontext():
            await self._look_after(project_id, project, later)

    async def _look_after(self, project_id: str, project: Project, later: list[Step]) -> None:
        failures: list[str] = []
        try:
            if plan(project) or unfinished(project):
                await self.reconcile(project_id)
        except NeonError as error:
            failures.append(str(error))
        try:
            failures += await self._do_later(project_id, project, later)
        except NeonError as error:
            failures.append(str(error))
        self._report(project_id, failures)

    def _report(self, project_id: str, failures: list[str]) -> None:
        """Log what is new: the same line in each round would hide all others."""
        before = self._failures.pop(project_id, [])
        for failure in failures:
            if failure not in before:
                log.warning("project %s: %s; retrying until it succeeds", project_id, failure)
        if failures:
            self._failures[project_id] = failures
        elif before:
            log.info("project %s: reconciliation succeeds again", project_id)

    def hurry(self) -> None:
        """Begin the next round now."""
        self._hint.set()

    def _prefer(self, project_id: str) -> None:
        """Attach a project ahead of its turn, because a compute needs it."""
        for turns in self._attachment_turns.values():
            turns.hurry(project_id)
        project = self._log.state.projects.get(project_id)
        if self._urgent is not None and project is not None and project.attached_generation != project.generation:
            self._urgent.begin(f"attaching project {project_id}", partial(self.reconcile, project_id))

    async def reconcile(self, project_id: str, *, has_just_decided: bool = False) -> None:
        """Carry out a project's steps that a client waits for.

        Raises the error that stopped them, after recording those that were done.

        The writer of the log's last entry has the newest state, and saves a round trip to the bucket.
        """
        async with self._locks.setdefault(project_id, asyncio.Lock()):
            state = self._log.state if has_just_decided else await self._log.read()
            project = state.projects.get(project_id)
            if project is None:
                return
            done, missing, failure = list[Step](), dict[str, list[int]](), None
            impossible: set[str] = set()
            for steps in side_by_side(project, plan(project)):
                asked: list[Awaitable[object]] = [self._carry_out(step, state, project_id, project, missing) for step in steps]
                if isinstance(first := steps[0], CreateTimeline) and project.timelines[first.timeline].ancestor:
                    asked.append(self._log.prepare())  # for the mark, which reads again if this fails
                may_go_on = True
                for step, error in zip(steps, await asyncio.gather(*asked, return_exceptions=True), strict=False):
                    if error is None:
                        done.append(step)
                    elif not isinstance(error, NeonError):
                        assert isinstance(error, BaseException)
                        raise error
                    elif isinstance(step, CreateTimeline) and _fails_alone(error):
                        log.error("project %s: %s", project_id, error)
                        impossible.add(step.timeline)  # the others do not wait for that
                    else:
                        # The host of an endpoint may be gone, and no other step needs it.
                        failure, may_go_on = error, isinstance(step, StopEndpoint | ConfigureEndpoint)
                if not may_go_on:
                    break
            await self._mark(project_id, done, missing, [] if failure else unfinished(project, impossible))
            if failure is not None:
                raise failure

    async def start_restored(self, project_id: str) -> None:
        """Start the endpoints that restores and handovers wait for, ahead of the next round. Raises NodeError."""
        if (project := self._log.state.projects.get(project_id)) is None:
            return
        # The default branch comes last, because its handover waits for the others.
        for endpoint_id, endpoint in sorted(
            project.endpoints.items(), key=lambda item: project.branches[item[1].branch].default
        ):
            if _awaited_starts(project.branches[endpoint.branch]) and not endpoint.read_only:
                await self._change_catalog(project_id, project, endpoint_id)

    async def _change_catalog(self, project_id: str, project: Project, endpoint_id: str) -> None:
        """Wake the endpoint to apply its catalog changes.

        A restore or handover fails if Postgres refuses to start on its data. Raises NodeError.
        """
        branch_id = project.endpoints[endpoint_id].branch
        numbers = {due.number for due in _awaited_starts(project.branches[branch_id])}
        try:
            await self._computes.wake(project_id, endpoint_id)
        except NodeError as error:
            if error.may_pass or not numbers:
                raise
            problem = f"cannot start: {error.reason}. Fix that, or restore it to another time"

            def fail(draft: State) -> None:
                changed = draft.stored_project(project_id)
                for due in _awaited_starts(changed.branch(branch_id)):
                    if due.number in numbers:
                        done = (
                            "the branch was restored, but"
                            if isinstance(due, Takeover)
                            else "the default has moved, but the branch"
                        )
                        changed.finish(due.operation, f"{done} {problem}", 422)
                        due.operation = ""

            await self._log.decide(f"the branch {branch_id} cannot start", fail)

    async def stop_deleted(self, project_id: str, hosts: dict[str, str]) -> None:
        """Remove deleted endpoints from their ``hosts``.

        This takes no lock, so a silent host delays no other change. Later rounds retry.
        """
        steps: list[Step] = [RemoveEndpoint(endpoint_id, host) for endpoint_id, host in hosts.items()]
        for failure in await self._do_side_by_side(self._log.state, project_id, steps):
            log.warning("project %s: a deleted endpoint may still run: %s", project_id, failure)

    async def _do_later(self, project_id: str, planned: Project, steps: list[Step]) -> list[str]:
        """Carry out the steps that can wait, beside the urgent work of other tasks, and return the failures.

        A project that has changed since is left to the next round.
        """
        state = await self._log.read()
        if not steps or state.projects.get(project_id) is not planned:
            return []
        return await self._do_side_by_side(state, project_id, steps)

    async def _do_side_by_side(self, state: State, project_id: str, steps: list[Step]) -> list[str]:
        removals: set[Step] = {step for step in steps if isinstance(step, RemoveEndpoint)}
        all_removed = asyncio.Event()

        async def carry_out(step: Step) -> None:
            if removals and isinstance(step, DeleteTimeline | DeleteTenant):
                # A compute needs its safekeepers to shut down. An agent that refuses the connection may be stopping it too.
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(all_removed.wait(), _COMPUTE_STOP_S)
            await self._carry_out(step, state, project_id, state.projects[project_id], {})
            removals.discard(step)
            if not removals:
                all_removed.set()

        answers = await asyncio.gather(*map(carry_out, steps), return_exceptions=True)
        for answer in answers:
            if answer is not None and not isinstance(answer, NeonError):
                raise answer
        await self._mark(project_id, [step for step, answer in zip(steps, answers, strict=True) if answer is None], {}, [])
        return [str(answer) for answer in answers if answer is not None]

    async def _mark(self, project_id: str, done: list[Step], missing: dict[str, list[int]], operations: list[str]) -> None:
        if done or operations:
            what = ", ".join(dict.fromkeys(type(step).__name__ for step in done)) or "nothing was left to do"
            await self._log.decide(f"{project_id}: {what}", lambda draft: mark(draft, project_id, done, missing, operations))

    async def _carry_out(
        self, step: Step, state: State, project_id: str, project: Project, missing: dict[str, list[int]]
    ) -> None:
        match step:
            case Attach():
                await self._attachments.attach(state, project)
                await self._tell_computes(state, project_id, project)
                await self._attachments.settle(state, project)
            case CreateTimeline(timeline):
                missing[timeline] = await self._timelines.create(state, project, timeline)
            case CompleteTimeline(timeline, safekeeper, lost):
                await self._timelines.complete(state, project, timeline, safekeeper, lost)
            case StopEndpoint(endpoint_id):
                await self._computes.stop_stray(state, project, endpoint_id)
            case TellEndpoint(endpoint_id):
                await self._computes.wake(project_id, endpoint_id)
            case ChangeCatalog(endpoint_id):
                await self._change_catalog(project_id, project, endpoint_id)
            case ConfigureEndpoint(endpoint_id):
                await self._configure(state, project_id, project, endpoint_id)
            case RemoveEndpoint(endpoint_id, host):
                await self._computes.remove(state, endpoint_id, host, has_moved=endpoint_id in project.endpoints)
            case Detach(pageserver):
                generation = project.generation
                if await self._attachments.restore_objects(state, project, pageserver):  # its files may be the only copy
                    await self._log.decide(f"{project_id} has restored timelines", partial(_attach_again, project_id))
                    generation += 1
                now = (await self._log.read()).projects.get(project_id)  # that may have taken a minute
                if now is not None and not now.deleting and now.generation != generation:
                    raise NodeError(f"the tenant has moved while pageserver {pageserver} was to detach it", 409)
                await self._attachments.detach(state, project, pageserver)
            case DeleteTimeline(timeline):
                await self._timelines.delete(state, project, timeline)
            case DeleteTenant():
                await self._attachments.attach(state, project)  # what is not attached is not deleted
                await self._timelines.delete_tenant(state, project)
                await self._log.storage.destroy_key(project.tenant)
            case ForgetTenant():
                await self._timelines.delete_wal(state, project)
                await self._log.storage.destroy_key(project.tenant)  # a late writer may have stored it again

    async def _configure(self, state: State, project_id: str, project: Project, endpoint_id: str) -> None:
        """Reconfigure a running compute.

        A suspended compute, or one whose host is silent, gets its configuration with the next connection.
        """
        if (await self._computes.look(state, project)).get(endpoint_id, {}).get("state") != "active":
            return
        try:
            await self._computes.wake(project_id, endpoint_id)
        except NodeError as error:
            if error.may_pass:
                raise
            reason = f"endpoint {endpoint_id} does not run with its new configuration: {error.reason}"

            def fail(draft: State) -> None:
                for operation_id in unfinished(project):
                    operation = project.operations[operation_id]
                    if operation.action == "apply_config" and operation.endpoint in ("", endpoint_id):
                        draft.stored_project(project_id).finish(operation_id, reason)

            log.error("%s", reason)
            await self._log.decide(f"{endpoint_id} refuses its configuration", fail)

    async def _tell_computes(self, state: State, project_id: str, project: Project) -> None:
        """Tell running computes where their pages are now. Suspended ones learn that when they start."""
        found = await self._computes.look(state, project)
        if any(seen["state"] == "active" for seen in found.values()):
            await self._attachments.load(state, project)
        for endpoint_id, seen in found.items():
            wanted = project.timelines[project.branch(project.endpoint(endpoint_id).branch).timeline]
            if seen["state"] == "active" and wanted.ready:  # else it is on one that its branch has left, and is stopped later
                try:
                    await self._computes.wake(project_id, endpoint_id)
                except NodeError as error:
                    if error.may_pass:
                        raise
                    log.error("endpoint %s keeps its old configuration: %s", endpoint_id, error)
