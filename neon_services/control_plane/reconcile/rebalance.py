"""Which tenants are to be on another pageserver: pure choices.

They leave one that is gone, all at once, and one that an operator drains; and they go from full ones to empty ones, so that a
new pageserver gets its share. Invariants: a tenant is moved for the load's sake only to a pageserver that has at least two
fewer, so never back again. Of moves that nobody waits for a few are under way at a time.
"""

from collections import Counter
from collections.abc import Mapping, Set
from dataclasses import dataclass

from neon_services.control_plane.nodes.attachments import move_project
from neon_services.control_plane.state.failovers import with_failover
from neon_services.control_plane.state.model import Project, State
from neon_services.control_plane.state.placement import NoRoom, choose_pageserver, crowding, tenants_by_pageserver

MOVES_AT_ONCE = 8
CALM_S = 300.0  # a pageserver that was gone gets nothing back for so long: it may go again


@dataclass(frozen=True, slots=True)
class Health:
    """What a control plane knows of pageservers: which are gone, and which have answered just now."""

    gone: frozenset[int]
    answering: Set[int]
    doubtful: frozenset[int] = frozenset()  #: not gone yet, and no place to go to either


def choose_moves(state: State, health: Health, now: float) -> dict[str, int]:
    """Where projects are to go. Without a pageserver to go to they stay."""
    load = tenants_by_pageserver(state)
    lost, drained, under_way = list[str](), list[str](), 0
    rebooting = {node.host for node in state.pageservers.values() if node.until_restart}
    fillable = {
        node_id
        for node_id, node in state.pageservers.items()
        if node.scheduling == "active"
        and node_id in health.answering
        and node.left_at <= now - CALM_S
        and node.host not in rebooting
    }
    movable: dict[int, list[str]] = {node_id: [] for node_id in fillable}
    for project_id, project in state.peek():
        if project.fixed:
            continue
        if project.pageserver in health.gone:
            lost.append(project_id)
        elif state.pageservers[project.pageserver].scheduling == "draining":
            drained.append(project_id)
        elif project.attached_generation != project.generation:
            under_way += 1
        elif project.pageserver in fillable and not project.placed and not project.deleting:
            movable[project.pageserver].append(project_id)
    room = max(MOVES_AT_ONCE - under_way - len(lost), 0)
    # the other processes of a host that has failed, or is being drained, are likely to follow
    leaving = {node.host for i, node in state.pageservers.items() if i in health.gone or node.scheduling == "draining"}
    unfit = health.gone | health.doubtful
    projects = dict(state.peek())
    try:
        moves = {i: _target_of(state, projects[i], load, unfit, leaving) for i in [*lost, *drained[:room]]}
    except NoRoom:
        return {}
    while len(moves) < len(lost) + room and (full := [node_id for node_id, there in movable.items() if there]):
        crowded = crowding(state, load)
        source, target = max(full, key=crowded), min(fillable, key=crowded)
        if not _is_worth_it(load[source], load[target]):
            break
        moves[movable[source].pop()] = target
        load[source] -= 1
        load[target] += 1
    return moves


def _target_of(state: State, project: Project, load: Counter[int], unfit: frozenset[int], leaving: Set[str]) -> int:
    """Its secondary, if possible. Raises NoRoom."""
    secondary = state.pageservers.get(project.secondary) if project.secondary is not None else None
    if secondary is None or secondary.scheduling != "active" or secondary.host in leaving or project.secondary in unfit:
        return choose_pageserver(state, load, but=unfit, avoid_hosts=leaving)
    assert project.secondary is not None
    load[project.secondary] += 1
    return project.secondary


def fail_over_tenants(state: State, rescues: Mapping[str, tuple[Project, Set[int]]], now: float) -> dict[str, int]:
    """Move each project of a draft to one of its pageservers, unless it has moved since it was seen; where they went."""
    load, moves = tenants_by_pageserver(state), {}
    leaving = {state.pageservers[seen.pageserver].host for seen, _ in rescues.values() if seen.pageserver in state.pageservers}
    for project_id, (seen, targets) in rescues.items():
        project = state.projects.get(project_id)
        if project is not None and (project.pageserver, project.generation) == (seen.pageserver, seen.generation):
            moves[project_id] = _target_of(state, project, load, frozenset(state.pageservers.keys() - targets), leaving)
            state.pageservers[project.pageserver].left_at = now
            project.failovers = with_failover(project.failovers, now)
            move_project(project, moves[project_id])
    return moves


def _is_worth_it(source: int, target: int) -> bool:
    """Whether a tenant is to go from a pageserver with so many to one with so many."""
    return source >= target + 2


def move_tenants(state: State, health: Health, now: float) -> dict[str, int]:
    """Do that in a draft."""
    moves = choose_moves(state, health, now)
    for project_id, target in moves.items():
        project = state.projects[project_id]
        if project.pageserver in health.gone:
            state.pageservers[project.pageserver].left_at = now
        move_project(project, target)
    return moves
