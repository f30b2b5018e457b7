"""Plans the steps that are due for a project, and the change of the log that follows each. It does no I/O.

Requests may land late, when others have been carried out since, and two control planes may do the same work at once. So nodes
are asked what they have, and what differs from the log is done again; and what is deleted is deleted once more after a while.

Invariants: a step is planned until the log says that it is done. A timeline is deleted only when it is in no branch's
history and none begins in it. A pageserver keeps a tenant that has moved until no running compute reads from it.
"""

import math
import time
from collections.abc import Iterator, Set
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from neon_services.control_plane.nodes.attachments import pageserver_connstring
from neon_services.control_plane.nodes.heartbeats import Seen
from neon_services.control_plane.state.endpoints import not_yet_stopped
from neon_services.control_plane.state.history import end_predecessor
from neon_services.control_plane.state.model import PAST_PREFIX, Project, State, Timeline
from neon_services.protocols.row_history import JOB_PREFIX

_REQUEST_LIFE_S = 600.0  # no request to a node lands later than this
_CREATIONS_AT_ONCE = 8


@dataclass(frozen=True, slots=True)
class Attach:
    """The step that attaches the tenant to its pageserver with this generation, and tells the running computes."""

    generation: int


@dataclass(frozen=True, slots=True)
class CreateTimeline:
    """The step that creates a timeline on its pageserver and safekeepers."""

    timeline: str


@dataclass(frozen=True, slots=True)
class CompleteTimeline:
    """The step that gives a timeline to a safekeeper that was absent at its creation, or is among those that ``lost`` it."""

    timeline: str
    safekeeper: int
    lost: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class StopEndpoint:
    """The step that stops a compute on a timeline which its branch has left."""

    endpoint: str


@dataclass(frozen=True, slots=True)
class TellEndpoint:
    """A compute runs and reads from a pageserver that the tenant has left, or has old settings."""

    endpoint: str


@dataclass(frozen=True, slots=True)
class ConfigureEndpoint:
    """The step that gives a compute, if one runs, this version of its configuration."""

    endpoint: str
    version: int


@dataclass(frozen=True, slots=True)
class ChangeCatalog:
    """The step that starts a compute for the changes of roles and databases that a client waits for."""

    endpoint: str


@dataclass(frozen=True, slots=True)
class RemoveEndpoint:
    """The step that stops a compute that has left a host, and deletes its files there."""

    endpoint: str
    host: str


@dataclass(frozen=True, slots=True)
class Detach:
    """The step that drops a tenant from a pageserver after the tenant has moved elsewhere."""

    pageserver: int


@dataclass(frozen=True, slots=True)
class DeleteTimeline:
    """The step that deletes a timeline that is no longer needed."""

    timeline: str


@dataclass(frozen=True, slots=True)
class DeleteTenant:
    """The project is to go, with everything in it."""


@dataclass(frozen=True, slots=True)
class ForgetTenant:
    """The step that removes a deleted tenant from the state, once nothing can bring back a part of it."""


_TimelineStep = CreateTimeline | CompleteTimeline | DeleteTimeline
_EndpointStep = StopEndpoint | TellEndpoint | ConfigureEndpoint | ChangeCatalog | RemoveEndpoint
Step = _TimelineStep | _EndpointStep | Attach | Detach | DeleteTenant | ForgetTenant


def plan(project: Project) -> list[Step]:
    """Return, in order, the project's steps that a client is waiting for."""
    if project.deleting:
        return []
    steps: list[Step] = [StopEndpoint(endpoint_id) for endpoint_id, endpoint in project.endpoints.items() if endpoint.must_stop]
    if project.attached_generation != project.generation:
        steps.append(Attach(project.generation))
    unwanted = project.unwanted_timelines()
    if project.upgrade is not None:  # pg_upgrade makes that one
        unwanted.append(project.upgrade.timeline)
    if project.follow is not None and not project.follow.is_logical:  # its follower makes that one
        unwanted.append(project.follow.timeline)
    for branch_id, filling in project.fillings().items():  # the copy makes these
        unwanted += [project.branches[branch_id].timeline, filling.source]
    # in the order of their creation: ancestors first
    steps += [CreateTimeline(i) for i, timeline in project.timelines.items() if not timeline.ready and i not in unwanted]
    return steps + [ConfigureEndpoint(i, e.version) for i, e in project.endpoints.items() if e.version != e.told_version]


def side_by_side(project: Project, steps: list[Step]) -> list[list[Step]]:
    """Group a plan's steps so that each group can run at once.

    Timelines whose ancestors exist form a group, as in a burst of new branches.
    """

    def is_independent(step: Step) -> bool:
        ancestor = project.timelines[step.timeline].ancestor if isinstance(step, CreateTimeline) else ""
        return ancestor in project.timelines and project.timelines[ancestor].ready

    groups: list[list[Step]] = []
    for step in steps:
        if groups and is_independent(step) and is_independent(groups[-1][0]) and len(groups[-1]) < _CREATIONS_AT_ONCE:
            groups[-1].append(step)
        else:
            groups.append([step])
    return groups


def plan_later(state: State, project_id: str, seen: Seen, now: float) -> list[Step]:
    """Return the steps that can wait until the nodes that they need are up. No step depends on another.

    ``seen`` is what nodes have said since the project was changed last, or nothing.
    """
    project = state.projects[project_id]
    steps: list[Step] = [RemoveEndpoint(endpoint, host) for endpoint, host in project.departed.items()]
    steps += [step for step in _corrections(state, project_id, seen) if step not in steps]
    if project.deleting:
        steps += [Detach(pageserver) for pageserver in project.former_pageservers]
        if not project.deleted_at:
            steps.append(DeleteTenant())
        elif not steps and _is_over(project.deleted_at, now) and seen.locations.keys() >= state.pageservers.keys():
            steps.append(ForgetTenant())
        return steps
    if project.attached_generation == project.generation and Attach(project.generation) not in steps:
        steps += [Detach(i) for i in project.former_pageservers if not _may_be_read(state, project, i, seen)]
    steps += [
        ChangeCatalog(i) for i, e in project.endpoints.items() if project.branches[e.branch].awaited() and not e.read_only
    ]
    unwanted = project.unwanted_timelines()
    for timeline_id, timeline in project.timelines.items():
        if timeline_id not in unwanted:
            steps += [CompleteTimeline(timeline_id, missing) for missing in timeline.safekeepers_missing]
            lost = _lost(timeline_id, timeline, seen)
            steps += [CompleteTimeline(timeline_id, safekeeper, lost) for safekeeper in lost]
        elif not timeline.deleted_at or _is_over(timeline.deleted_at, now):
            steps.append(DeleteTimeline(timeline_id))
    return steps


def _lost(timeline_id: str, timeline: Timeline, seen: Seen) -> tuple[int, ...]:
    """Return the safekeepers that have lost a timeline. A timeline whose members are changing is left to that change."""
    if not timeline.ready or timeline.new_safekeepers:
        return ()
    had = [i for i in timeline.safekeepers if i not in timeline.safekeepers_missing]
    return tuple(i for i in had if i in seen.timelines and timeline_id not in seen.timelines[i])


def _is_over(deleted_at: float, now: float) -> bool:
    """Return whether nothing can come any more that was sent before a deletion."""
    return 0 < deleted_at <= now - _REQUEST_LIFE_S


def _may_be_read(state: State, project: Project, pageserver: int, seen: Seen) -> bool:
    """Return whether a running compute may still read from a pageserver. That is assumed if its host does not answer."""
    if pageserver not in state.pageservers:
        return False
    address = pageserver_connstring(state.pageservers[pageserver])
    for endpoint_id, endpoint in project.endpoints.items():
        if endpoint.compute_host in state.compute_hosts and endpoint.compute_host not in seen.endpoints:
            return True
        found = seen.endpoints.get(endpoint.compute_host, {}).get(endpoint_id)
        if found is not None and found["state"] == "active" and found["pageserver_connstring"] == address:
            return True
    return False


def _corrections(state: State, project_id: str, seen: Seen) -> Iterator[Step]:
    """Yield the steps that bring what nodes report back to what the log says."""
    project = state.projects[project_id]
    for host, endpoint_id, found in seen.of_project.get(project_id, ()):
        if step := _correct_compute(state, project, host, endpoint_id, found):
            yield step
    for node_id, locations in seen.locations.items():
        if step := _correct_location(project, node_id, locations.get(project.tenant)):
            yield step


class _Role(Enum):
    """The role that the control log gives to a compute that a host reports."""

    JOB = auto()  #: runs an upgrade, fills a branch or follows a source; who has started it ends it
    PAST = auto()  #: reads at a fixed LSN, and has no entry in the log
    STRAY = auto()  #: the compute's endpoint is deleted, or belongs on another host
    STANDBY = auto()  #: kept up to date by ``failover.py``
    SERVING = auto()  #: the endpoint itself


def _role_of(project: Project, host: str, endpoint_id: str) -> _Role:
    endpoint = project.endpoints.get(endpoint_id)
    upgrades = project.upgrade is not None and endpoint_id == project.upgrade.job_id
    fills = endpoint is None and any(endpoint_id == filling.job_id for filling in project.fillings().values())
    follow = project.follow
    follows = (
        follow is not None and (endpoint_id, host) == (project.follower_id, follow.compute_host) and not follow.is_released
    )
    if upgrades or fills or follows or (endpoint_id.startswith(JOB_PREFIX) and not project.deleting):
        return _Role.JOB
    if endpoint_id.startswith(PAST_PREFIX):
        return _Role.PAST
    if endpoint is None:
        return _Role.STRAY
    if host == endpoint.compute_host:
        return _Role.SERVING
    return _Role.STANDBY if host == endpoint.standby_host else _Role.STRAY


def _correct_compute(state: State, project: Project, host: str, endpoint_id: str, found: dict[str, Any]) -> Step | None:
    match _role_of(project, host, endpoint_id):
        case _Role.STRAY:
            return RemoveEndpoint(endpoint_id, host)
        case _Role.PAST if not _is_past_of_use(state, project, found):
            return RemoveEndpoint(endpoint_id, host)
        case _Role.SERVING if found["state"] == "active" and _is_attached(project):
            return _correct_running_endpoint(state, project, endpoint_id, found)
    return None


def _correct_running_endpoint(state: State, project: Project, endpoint_id: str, found: dict[str, Any]) -> Step | None:
    endpoint = project.endpoints[endpoint_id]
    branch_has_left_timeline = found["timeline_id"] != project.branches[endpoint.branch].timeline
    if branch_has_left_timeline or (project.is_exhausted(time.time()) and not project.branches[endpoint.branch].awaited()):
        return StopEndpoint(endpoint_id)
    reads_former_pageserver = found["pageserver_connstring"] != pageserver_connstring(state.pageservers[project.pageserver])
    missed_configuration = found.get("configuration_version", endpoint.version) != endpoint.version  # its host was silent
    return TellEndpoint(endpoint_id) if reads_former_pageserver or missed_configuration else None


def _correct_location(project: Project, node_id: int, location: dict[str, Any] | None) -> Step | None:
    """Return the step that corrects a pageserver's ``location`` of the tenant, or None."""
    is_owner = node_id == project.pageserver and not project.deleted_at
    if is_owner:
        is_current = (
            location is not None and location["mode"] == "AttachedSingle" and location["generation"] == project.generation
        )
        return Attach(project.generation) if _is_attached(project) and not is_current else None
    if location is None:
        return None
    is_secondary = node_id == project.secondary and not project.deleting and location.get("mode") == "Secondary"
    is_former_owner = node_id in project.former_pageservers  # ``plan_later`` detaches it when no compute reads from it
    return None if is_secondary or is_former_owner else Detach(node_id)


def _is_attached(project: Project) -> bool:
    """Return whether the log says that the tenant's pageserver has the newest generation, and is to keep it."""
    return project.attached_generation == project.generation and not project.deleting


def _is_past_of_use(state: State, project: Project, found: dict[str, Any]) -> bool:
    """Return whether a compute at a fixed LSN may still run. After a change of its pageserver, a client starts it again."""
    return (
        not (project.deleting or project.recoverable_until or project.is_exhausted(time.time()))
        and found.get("branch_id") in project.branches
        and found.get("configuration_version", math.inf) >= project.branches[found["branch_id"]].revocations
        and found["timeline_id"] not in project.unwanted_timelines()
        and found["pageserver_connstring"] == pageserver_connstring(state.pageservers[project.pageserver])
    )


def mark(state: State, project_id: str, done: list[Step], missing: dict[str, list[int]], operations: list[str]) -> None:
    """Mark in a draft what was done. It may be newer than the state that the plan was made from."""
    project = state.projects.get(project_id)
    if project is None:
        return
    for step in done:
        match step:
            case ForgetTenant():
                del state.projects[project_id]
                return
            case DeleteTenant():
                project.deleted_at = project.deleted_at or time.time()
            case Attach(generation):
                project.attached_generation = max(project.attached_generation, generation)
            case CreateTimeline(timeline) if timeline in project.timelines and not project.timelines[timeline].ready:
                created = project.timelines[timeline]  # with the members that were asked: they stay until it is ready
                created.ready, created.safekeepers_missing = True, missing[timeline]
                end_predecessor(project, timeline, time.time())
            case CompleteTimeline(timeline, safekeeper) if timeline in project.timelines:
                others = [other for other in project.timelines[timeline].safekeepers_missing if other != safekeeper]
                project.timelines[timeline].safekeepers_missing = others
            case StopEndpoint(endpoint) if endpoint in project.endpoints:
                project.endpoints[endpoint].must_stop = False
            case ConfigureEndpoint(endpoint, version) if endpoint in project.endpoints:
                project.endpoints[endpoint].told_version = max(project.endpoints[endpoint].told_version, version)
            case RemoveEndpoint(endpoint, host) if project.departed.get(endpoint) == host:
                del project.departed[endpoint]
            case Detach(pageserver):
                project.former_pageservers = [other for other in project.former_pageservers if other != pageserver]
            case DeleteTimeline(timeline) if timeline in project.timelines:
                deleted = project.timelines[timeline]
                if _is_over(deleted.deleted_at, time.time()):
                    del project.timelines[timeline]
                else:
                    deleted.ready, deleted.deleted_at = False, deleted.deleted_at or time.time()
    for operation in operations:
        project.finish(operation)
    project.forget_old_operations()


def unfinished(project: Project, impossible: Set[str] = frozenset()) -> list[str]:
    """Return the operations that end when the plan is done.

    Those of impossible timelines and those that wait for a compute are left out.
    """
    waiting = {branch_id for branch_id, branch in project.branches.items() if branch.timeline in impossible or branch.filling}
    waiting |= {snapshot.parent for snapshot in project.snapshots.values() if snapshot.timeline in impossible}
    running = [
        i
        for i, operation in project.operations.items()
        if not operation.finished_at
        and waiting.isdisjoint((operation.branch, operation.copy))
        and not not_yet_stopped(project, operation.stops)
    ]
    awaited = {i for branch in project.branches.values() for i in branch.awaited()} if running else set()
    return [i for i in running if i not in awaited and not (project.upgrade and i == project.upgrade.operation)]
