"""Planted bugs in the control plane: functions that take the place of production code, with one rule broken."""

import asyncio
import json
from collections.abc import Iterator
from typing import Any

import msgspec

from neon_services.consensus.migration import Effect, PullTimeline, Standing, SwitchMembership
from neon_services.control_plane.nodes import timelines
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.memberships import Memberships
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.reconcile import plans, rebalance, recovery
from neon_services.control_plane.reconcile.plans import CreateTimeline, Step
from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.reconcile.recovery import Recovery
from neon_services.control_plane.state import drafts, log
from neon_services.control_plane.state.log import ControlLog, encode_object, entry_key
from neon_services.control_plane.state.model import Project, State, Timeline
from neon_services.ground.lsn import Lsn
from neon_services.ground.remote_storage import RemoteStorageError
from tests.simulation.replacements import Mutants

MUTANTS = Mutants()
_replaces = MUTANTS.replaces

# --- the log

_write = ControlLog._write


@_replaces((ControlLog, "_write"), within=50)
async def takes_its_own_write_for_lost(self: ControlLog, number: int, entry: dict[str, Any], **_: bool) -> bool:
    """Finds an entry where its own was to be, and does not look whose it is: a try without an answer may have worked."""
    while True:
        try:
            if await self.storage.put_new(entry_key(number), encode_object(entry)):
                self._append(number, entry)
                return True
            return False
        except RemoteStorageError:
            await asyncio.sleep(0.2)


@_replaces((ControlLog, "_write"), within=50)
async def writes_without_the_condition(self: ControlLog, number: int, entry: dict[str, Any], **_: bool) -> bool:
    """Writes its entry whether or not there is one."""
    await self.storage.put(entry_key(number), encode_object(entry))
    self._append(number, entry)
    return True


@_replaces((ControlLog, "_write"), within=50)
async def answers_before_it_knows(self: ControlLog, number: int, entry: dict[str, Any], **_: bool) -> bool:
    """Says that something is decided while its entry is on the way."""
    self.late = asyncio.get_running_loop().create_task(_write(self, number, entry))  # type: ignore[attr-defined]
    return True


@_replaces((ControlLog, "_write_snapshot"), within=20)
async def numbers_snapshots_wrongly(self: ControlLog) -> None:
    """Writes a snapshot under the number of the entry that follows."""
    body = {"number": self.number + 1, "document": self.document}
    await self.storage.put(f"{log.SNAPSHOTS}{self.number + 1:012d}.json", encode_object(body))


@_replaces((log, "decode_object"), within=100)
def believes_damaged_snapshots(_: str, content: bytes) -> Any:
    """Does not look at checksums."""
    return json.loads(content)["body"]


@_replaces((drafts, "_copy"), within=50)
def copies_the_surface(entry: Any) -> Any:
    """Gives a rule a copy that shares its inner parts with what others read."""
    return msgspec.structs.replace(entry)


# --- plans


@_replaces((rebalance, "move_project"), within=50)
def moves_in_the_same_generation(project: Project, pageserver: int) -> None:
    """Gives a tenant to another pageserver with the generation of the old one."""
    if project.pageserver != pageserver:
        project.former_pageservers = [*project.former_pageservers, project.pageserver]
        project.pageserver, project.attached_generation = pageserver, 0


@_replaces((Project, "unwanted_timelines"), within=50)
def deletes_ancestors(self: Project) -> list[str]:
    """Deletes a timeline that no branch points to, though another begins in it."""
    needed = {branch.timeline for branch in self.branches.values()} if not self.deleting else set()
    return [timeline_id for timeline_id in self.timelines if timeline_id not in needed]


@_replaces((plans, "_may_be_read"), within=500)
def detaches_before_computes_know(*_: object) -> bool:
    """Lets the former pageserver forget a tenant without asking whether a compute still reads from there."""
    return False


@_replaces((plans, "_corrections"), within=200)
def trusts_the_log(*_: object) -> Iterator[Step]:
    """Takes for granted that nodes still have what they were told once."""
    yield from ()


@_replaces((plans, "_lost"), within=50)
def trusts_disks(*_: object) -> tuple[int, ...]:
    """Takes for granted that safekeepers still have the timelines that they had."""
    return ()


@_replaces((rebalance, "_is_worth_it"), within=50)
def moves_to_and_fro(source: float, target_afterwards: float) -> bool:
    """Moves a tenant to a pageserver that has one fewer, which then has one more."""
    return source >= target_afterwards


# --- membership changes of safekeepers, and recovery from the bucket

_perform = Memberships._perform
_membership_of = timelines.membership_of


@_replaces((Memberships, "_perform"), within=200)
async def takes_silence_for_a_log(self: Memberships, effect: Effect, *arguments: Any) -> Any:
    """Counts a new member that does not answer among those that have the log."""
    try:
        return await _perform(self, effect, *arguments)
    except NodeError:
        if isinstance(effect, PullTimeline):
            return True
        if isinstance(effect, SwitchMembership):
            return Standing(1 << 30, 1 << 30, Lsn(1 << 60))
        raise


@_replaces((timelines, "membership_of"), (recovery, "membership_of"), within=500)
def forgets_that_members_change(state: State, timeline: Timeline) -> dict[str, Any]:
    """Restores a timeline whose members were changing as one whose members are the old ones."""
    return _membership_of(state, msgspec.structs.replace(timeline, new_safekeepers=[]))


_complete = TimelineKeeper.complete


@_replaces((TimelineKeeper, "complete"), within=2000)
async def copies_from_whoever_answers(self: TimelineKeeper, *arguments: Any) -> None:
    """Brings a lost copy back though one of the others, which may have more, does not answer."""
    await _complete(self, *arguments[:4])


_post = Recovery._post


@_replaces((Recovery, "_post"), within=300)
async def is_content_with_one_copy(self: Recovery, url: str, body: Any) -> Any:
    """Brings a timeline back to one safekeeper, and says that everything is back."""
    return None if url.endswith("/pull_timeline") else await _post(self, url, body)


# --- steps

_carry_out = Reconciler._carry_out


@_replaces((Reconciler, "reconcile"), within=50)
async def marks_before_doing(self: Reconciler, project_id: str, **_: bool) -> None:
    """Marks steps as done, and does them then."""
    state = await self._log.read()
    project = state.projects.get(project_id)
    if project is not None:
        steps = plans.plan(project)
        missing: dict[str, list[int]] = {step.timeline: [] for step in steps if isinstance(step, CreateTimeline)}
        await self._mark(project_id, steps, missing, plans.unfinished(project))
        for step in steps:
            await self._carry_out(step, state, project_id, project, missing)


@_replaces((Reconciler, "_carry_out"), within=50)
async def takes_silence_for_consent(self: Reconciler, step: Step, *arguments: Any) -> None:
    """Counts a step as done when its node did not answer."""
    try:
        await _carry_out(self, step, *arguments)
    except NodeError:
        if isinstance(step, CreateTimeline):
            arguments[-1][step.timeline] = []


@_replaces((Computes, "newest_state"), within=50)
async def starts_at_once(self: Computes) -> State:
    """Starts computes on timelines that are still being made."""
    state = msgspec.convert(msgspec.to_builtins(await self._log.read(), str_keys=True), State, str_keys=True)
    for project in state.projects.values():
        for timeline in project.timelines.values():
            timeline.ready = True
    return state
