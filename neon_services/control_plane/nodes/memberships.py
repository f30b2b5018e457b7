"""Moves timelines between safekeepers, by the algorithm of ``consensus/migration.py``.

Its row is the timeline in the log, so any control plane can go on with a change that another one has begun. Changes run
beside everything else: copying WAL may take long, and a member that is away for days holds up nobody but its own timeline.
"""

import asyncio
import logging
from collections.abc import Set
from functools import partial
from typing import Any

from neon_services.consensus.migration import (
    CompareAndSet,
    Effect,
    Members,
    Migration,
    MigrationConflict,
    PullTimeline,
    Row,
    TellCompute,
    Wait,
)
from neon_services.consensus.migration_requests import carry_out
from neon_services.control_plane.nodes.client import NodeClient, NodeError, safekeeper_url
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import State, Timeline
from neon_services.control_plane.state.placement import NoRoom, choose_substitute, timelines_by_safekeeper
from neon_services.ground.auth import Scope
from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.supervision import supervise
from neon_services.protocols.safekeeper_messages import MembershipConfiguration, SafekeeperId

log = logging.getLogger(__name__)

_RETRY_S = 2.0


def vacate(state: State) -> int:
    """Let timelines of a draft leave the safekeepers that are to go; how many begin to. Without a substitute they stay."""
    begun, load = 0, timelines_by_safekeeper(state)
    leaving = {i for i, node in state.safekeepers.items() if node.scheduling == "draining"}
    for project_id, project in state.peek():
        for timeline_id, timeline in project.timelines.items():
            members = [i for i in timeline.safekeepers if i not in leaving]
            complete = len(members) == len(timeline.safekeepers)
            if complete or timeline.wanted_safekeepers or not timeline.ready or project.deleting or project.fixed:
                continue
            try:
                while len(members) < len(timeline.safekeepers):
                    members.append(choose_substitute(state, members, load))
            except NoRoom as error:
                log.warning("safekeepers %s stay members for now: %s", leaving, error)
                return begun
            state.projects[project_id].timelines[timeline_id].wanted_safekeepers = sorted(members)
            begun += 1
    return begun


def needs_work(timeline: Timeline) -> bool:
    """Whether a change of its members is due, or not finished."""
    changing = timeline.wanted_safekeepers or timeline.new_safekeepers or timeline.former_safekeepers
    return bool(changing) and timeline.ready


class Memberships:
    """The changes that this control plane works on."""

    def __init__(self, control_log: ControlLog, nodes: NodeClient, computes: Computes) -> None:
        self._log = control_log
        self._nodes = nodes
        self._computes = computes
        self._running: dict[str, asyncio.Task[None]] = {}

    def begin(self, state: State) -> None:
        """Work on whatever is due and not worked on yet."""
        for project_id, project in state.projects.items():
            for timeline_id, timeline in project.timelines.items() if not project.deleting else ():
                if needs_work(timeline) and timeline_id not in self._running:
                    work = partial(self._work, project_id, timeline_id)
                    task = supervise("change of safekeepers", work, subject=timeline_id)
                    self._running[timeline_id] = task
                    task.add_done_callback(lambda _, done=timeline_id: self._running.pop(done, None))  # type: ignore[misc]

    async def stop(self) -> None:
        """Leave them to the others."""
        for task in list(self._running.values()):
            task.cancel()
        await asyncio.gather(*self._running.values(), return_exceptions=True)

    async def _work(self, project_id: str, timeline_id: str) -> None:
        try:
            await self._change(project_id, timeline_id)
        except NeonError as error:  # the next round begins anew from the log
            log.warning("members of timeline %s: %s", timeline_id, error)
            await asyncio.sleep(_RETRY_S)

    async def _change(self, project_id: str, timeline_id: str) -> None:
        state = await self._log.read()
        project = state.stored_project(project_id)
        timeline = project.timelines.get(timeline_id)
        if timeline is None or not needs_work(timeline):  # since
            return
        ttid = TenantTimelineId(TenantId.parse(project.tenant), TimelineId.parse(timeline_id))
        wanted = _members(state, timeline.wanted_safekeepers) if not timeline.new_safekeepers else ()
        steps = Migration().change(_row(state, timeline), wanted or None)
        result: Any = None
        having: set[int] = set()  # new members that have the timeline
        while True:
            try:
                effect: Effect = steps.send(result)
            except StopIteration as done:
                log.info("timeline %s is with safekeepers %s", timeline_id, [m.node_id for m in done.value.mconf.members])
                return
            try:
                result = await self._perform(effect, project_id, timeline_id, ttid, having)
                if isinstance(effect, PullTimeline):
                    having.add(effect.node.node_id)
            except (NodeError, ProtocolViolation) as error:
                if isinstance(error, NodeError) and error.status in (400, 401, 403, 409):
                    raise MigrationConflict(str(error)) from error
                log.info("timeline %s: membership change is not complete yet: %s", timeline_id, error)
                result = None

    async def _perform(
        self, effect: Effect, project_id: str, timeline_id: str, ttid: TenantTimelineId, having: Set[int]
    ) -> Any:
        if isinstance(effect, CompareAndSet):
            return await self._compare_and_set(effect, project_id, timeline_id, having)
        if isinstance(effect, TellCompute):
            return await self._tell(project_id, timeline_id)
        if isinstance(effect, Wait):
            log.info("timeline %s waits: %s", timeline_id, effect.text)
            await asyncio.sleep(_RETRY_S)
            return None

        def url_of(member: SafekeeperId) -> str:
            safekeeper = self._log.state.safekeepers.get(member.node_id)
            if safekeeper is None:
                raise NodeError(f"safekeeper {member.node_id} is not registered any more")
            return safekeeper_url(safekeeper).removesuffix("/v1")

        async def call(member: SafekeeperId, method: str, path: str, body: Any, timeout_s: float) -> Any:
            return await self._nodes.call(Scope.SAFEKEEPER_DATA, method, url_of(member) + path, body, timeout_s=timeout_s)

        return await carry_out(effect, ttid, url_of, call)

    async def _compare_and_set(self, effect: CompareAndSet, project_id: str, timeline_id: str, having: Set[int]) -> bool:
        def store(state: State) -> bool:
            timeline = state.stored_project(project_id).timelines.get(timeline_id)
            mconf = effect.row.mconf
            if timeline is None or _row(state, timeline) != effect.expected:
                return False
            new = {member.node_id for member in mconf.new_members or ()}
            if new and not timeline.new_safekeepers and new != set(timeline.wanted_safekeepers):
                return False  # it would begin, and others are wanted by now: one of these may be gone for good
            timeline.safekeepers_generation = mconf.generation
            timeline.safekeepers = [member.node_id for member in mconf.members]
            timeline.new_safekeepers = [member.node_id for member in mconf.new_members or ()]
            timeline.former_safekeepers = [member.node_id for member in effect.row.pending_exclude]
            missing = timeline.safekeepers_missing
            if effect.expected.mconf.new_members is not None:  # a majority was enough; the others get it later
                missing = [i for i in timeline.safekeepers if i not in having]
                timeline.wanted_safekeepers = []  # only here: during the cleanup it may be the request for the next change
            timeline.safekeepers_missing = [i for i in missing if i in timeline.safekeepers]
            return True

        return await self._log.decide(f"members of timeline {timeline_id}: generation {effect.row.mconf.generation}", store)

    async def _tell(self, project_id: str, timeline_id: str) -> bool:
        """Running computes of the timeline take the new list; the others get it when they start."""
        state = self._log.state
        project = state.stored_project(project_id)
        for endpoint_id, seen in (await self._computes.look(state, project)).items():
            branch = project.branches.get(project.endpoints[endpoint_id].branch)
            if branch is not None and branch.timeline == timeline_id and seen["state"] == "active":
                await self._computes.wake(project_id, endpoint_id)
        return True


def _members(state: State, ids: list[int]) -> Members:
    return tuple(SafekeeperId(i, state.safekeepers[i].host, state.safekeepers[i].port) for i in ids)


def _row(state: State, timeline: Timeline) -> Row:
    new = _members(state, timeline.new_safekeepers) or None
    mconf = MembershipConfiguration(timeline.safekeepers_generation, _members(state, timeline.safekeepers), new)
    return Row(mconf, _members(state, sorted(timeline.former_safekeepers)))
