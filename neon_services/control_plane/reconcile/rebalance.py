"""Chooses the tenants that should move to another pageserver. It does no I/O.

They leave one that is gone, all at once, and one that an operator drains. A new pageserver gets its share in two ways: *busy*
tenants move by the WAL that they write, and the others by their number. Both count in proportion to a pageserver's size.

Invariants: after a move by number, the target is less crowded than the source was, so the tenant never moves back. After a move
by WAL, the target is clearly less busy than the source was, and the tenant stays for a day. It still counts where it
was, so that no quiet tenant moves the other way. Of moves that nobody waits for, a few are under way at a time.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Set
from dataclasses import dataclass
from types import MappingProxyType

from neon_services.control_plane.nodes.attachments import move_project
from neon_services.control_plane.state.failovers import with_failover
from neon_services.control_plane.state.model import Project, State
from neon_services.control_plane.state.placement import (
    NoRoom,
    choose_pageserver,
    crowding,
    pageserver_sizes,
    tenants_by_pageserver,
)

MOVES_AT_ONCE = 8
CALM_S = 300.0  # a pageserver that was gone gets nothing back for so long: it may go again
#: In bytes of WAL a second: from here on a tenant is busy, and a small pageserver is worth relieving.
BUSY_TENANT, BUSY_PAGESERVER = 50_000, 1_000_000
STAY_S = 86400.0
_MARGIN = 0.8  # a move by WAL leaves the target with at most this share of the source's load
Rates = Mapping[str, float]  #: bytes of WAL a second, by project
_NO_RATES: Rates = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class Health:
    """A control plane's view of the pageservers: which are lost, and which have just answered."""

    gone: frozenset[int]
    answering: Set[int]
    doubtful: frozenset[int] = frozenset()  #: the pageservers that are not lost yet, but must get no tenant


def choose_moves(
    state: State, health: Health, now: float, rates: Rates = _NO_RATES, estimates: Rates = _NO_RATES
) -> dict[str, int]:
    """Return the new pageserver of each project that should move. A project stays if no pageserver can take it.

    ``estimates`` stand in while there are no ``rates``. They move no project, but keep a busy one from moving as a quiet one.
    """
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
    busy: dict[int, list[str]] = defaultdict(list)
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
            is_busy = rates.get(project_id, 0) >= BUSY_TENANT
            if is_busy and project.moved_for_wal_at <= now - STAY_S:
                busy[project.pageserver].append(project_id)
            if project.counted_on is None:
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
    if not (moves or under_way) and (relief := _relief(state, busy, fillable, rates)):
        return relief  # alone, because its target must first catch up with its WAL
    while len(moves) < len(lost) + room and (full := [node_id for node_id, there in movable.items() if there]):
        crowded, with_one_more = crowding(state, load), crowding(state, load, 1)
        source, target = max(full, key=crowded), min(fillable, key=with_one_more)
        if not _is_worth_it(crowded(source)[0], with_one_more(target)[0]):
            break
        # If another pageserver gave instead, its tenant would move back once these have become quiet.
        quiet = next((i for i in reversed(movable[source]) if rates.get(i, estimates.get(i, 0)) < BUSY_TENANT), None)
        if quiet is None:
            break
        movable[source].remove(quiet)
        moves[quiet] = target
        load[source] -= 1
        load[target] += 1
    return moves


def _relief(state: State, busy: Mapping[int, list[str]], fillable: Set[int], rates: Rates) -> dict[str, int]:
    """Return at most one move, which relieves the busiest pageserver that can be relieved."""
    sizes, written = pageserver_sizes(state), dict.fromkeys(state.pageservers, 0.0)
    for project_id, project in state.peek() if busy else ():
        written[project.pageserver] += rates.get(project_id, 0)

    def load(node_id: int, more: float = 0) -> float:
        return (written[node_id] + more) / sizes[node_id]

    for source in sorted((node_id for node_id in busy if load(node_id) >= BUSY_PAGESERVER), key=load, reverse=True):
        outcomes = [
            (max(load(source, -rates[project_id]), load(target, rates[project_id])), project_id, target)
            for project_id in busy[source]
            for target in fillable
            if load(target, rates[project_id]) <= _MARGIN * load(source)
            if rates[project_id] * len(busy[source]) >= (1 - _MARGIN) * written[source]  # a small one would not help
        ]
        if outcomes:
            _, project_id, target = min(outcomes)
            return {project_id: target}
    return {}


def _target_of(state: State, project: Project, load: Counter[int], unfit: frozenset[int], leaving: Set[str]) -> int:
    """Choose the pageserver that a project moves to, preferring its secondary. Raises NoRoom."""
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


def _is_worth_it(source: float, target_afterwards: float) -> bool:
    """Return whether a move improves the balance. Both loads are in tenants per unit of pageserver size."""
    return source > target_afterwards


def move_tenants(
    state: State, health: Health, now: float, rates: Rates = _NO_RATES, estimates: Rates = _NO_RATES
) -> dict[str, int]:
    """Apply the moves of ``choose_moves`` to a draft, and return them."""
    moves = choose_moves(state, health, now, rates, estimates)
    for project_id, target in moves.items():
        project = state.projects[project_id]
        if project.pageserver in health.gone:
            state.pageservers[project.pageserver].left_at = now
        source = project.pageserver if project.counted_on is None else project.counted_on
        has_to_leave = project.pageserver in health.gone or state.pageservers[project.pageserver].scheduling == "draining"
        move_project(project, target)
        if rates.get(project_id, 0) >= BUSY_TENANT and not has_to_leave:
            project.moved_for_wal_at, project.counted_on = now, source
    return moves


def reason_to_move(state: State, health: Health, project_id: str, rates: Rates) -> str:
    """Say for the log why a project leaves the pageserver that it has in ``state``."""
    if (source := state.projects[project_id].pageserver) in health.gone:
        return f"pageserver {source} is offline"
    if state.pageservers[source].scheduling == "draining":
        return f"pageserver {source} is being drained"
    if (rate := rates.get(project_id, 0)) >= BUSY_TENANT:
        return f"it writes {rate / 1e6:.2f} MB of WAL a second, and pageserver {source} is busier"
    return f"pageserver {source} has more than its share of the projects"
