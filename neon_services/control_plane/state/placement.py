"""Where new work goes: pure choices by load and zone.

Whoever places many at once counts the load once; each choice of a pageserver or safekeeper adds to it.
"""

from collections import Counter
from collections.abc import Callable, Set
from itertools import chain

from neon_services.control_plane.state.model import Project, Refused, State, Upgrade
from neon_services.ground.errors import NeonError

SAFEKEEPERS_PER_TIMELINE = 3
_CORES_OF_A_SMALL_PAGESERVER = 4


class NoRoom(NeonError):
    """No node can take the new work. The message says what to add."""


def tenants_by_pageserver(state: State) -> Counter[int]:
    """Count each pageserver's tenants. A tenant that has moved because of its WAL rate still counts where it was."""
    return Counter(one.counted_on if one.counted_on in state.pageservers else one.pageserver for _, one in state.peek())


def timelines_by_safekeeper(state: State) -> Counter[int]:
    """Count each safekeeper's timelines."""
    timelines = chain.from_iterable(project.timelines.values() for _, project in state.peek())
    return Counter(chain.from_iterable(timeline.safekeepers for timeline in timelines))


def units_by_compute_host(state: State) -> Counter[str]:
    """Sum the compute units of each host's endpoints."""
    units: Counter[str] = Counter()
    for _, project in state.peek():
        for endpoint in project.endpoints.values():
            units[endpoint.compute_host] += endpoint.compute_units  # type: ignore[assignment]
    return units


def pageserver_sizes(state: State) -> dict[int, float]:
    """Return how many small pageservers each pageserver counts as, by its share of its host's cores.

    All count alike while one that runs has not told its cores, so that a rolling upgrade moves nothing.
    """
    nodes = state.pageservers
    processes, are_known = Counter(node.host for node in nodes.values()), all(n.cores for n in nodes.values() if n.started)
    cores = {i: node.cores / processes[node.host] if are_known else 0 for i, node in nodes.items()}
    return {i: max(1, own / _CORES_OF_A_SMALL_PAGESERVER) for i, own in cores.items()}


def crowding(state: State, load: Counter[int], more: int = 0) -> Callable[[int], tuple[float, int, int]]:
    """Return a sort key for pageservers: by their tenants and ``more`` for their size, then by the tenants of their host."""
    hosts: Counter[str] = Counter()
    sizes = pageserver_sizes(state)
    for node_id, node in state.pageservers.items():
        hosts[node.host] += load[node_id]
    return lambda node_id: ((load[node_id] + more) / sizes[node_id], hosts[state.pageservers[node_id].host], node_id)


def choose_pageserver(
    state: State, load: Counter[int] | None = None, *, but: frozenset[int] = frozenset(), avoid_hosts: Set[str] = frozenset()
) -> int:
    """Return the least crowded pageserver; one of ``avoid_hosts`` only if there is no other. Raises NoRoom."""
    tenants = tenants_by_pageserver(state) if load is None else load
    usable = [node_id for node_id, node in state.pageservers.items() if node.scheduling == "active" and node_id not in but]
    if not usable:
        raise NoRoom("no pageserver accepts tenants: register one, or activate one that is paused")
    nodes, crowded = state.pageservers, crowding(state, tenants, 1)
    chosen = min(usable, key=lambda i: (not nodes[i].started, nodes[i].host in avoid_hosts, crowded(i)))
    tenants[chosen] += 1
    return chosen


def choose_safekeepers(state: State) -> list[int]:
    """Choose three safekeepers in as many zones as there are, those with the fewest timelines first. Raises NoRoom."""
    load, chosen = timelines_by_safekeeper(state), list[int]()
    is_standalone = [node.standalone for node in state.safekeepers.values()] == [True]  # as in the container
    while len(chosen) < (1 if is_standalone else SAFEKEEPERS_PER_TIMELINE):
        chosen.append(choose_substitute(state, chosen, load))
    return sorted(chosen)


def choose_substitute(state: State, members: list[int], load: Counter[int]) -> int:
    """Choose one more safekeeper beside these members. Raises NoRoom."""
    zones = Counter(state.safekeepers[node_id].zone for node_id in members)
    usable = {i: node for i, node in state.safekeepers.items() if node.scheduling == "active" and i not in members}
    if not usable:
        raise NoRoom(f"a timeline needs {SAFEKEEPERS_PER_TIMELINE} safekeepers that accept timelines: register more")
    chosen = min(usable, key=lambda node_id: (zones[usable[node_id].zone], load[node_id], node_id))
    load[chosen] += 1
    return chosen


def usable_compute_hosts(state: State, pg_version: int) -> list[str]:
    """Return the compute hosts that accept endpoints of this Postgres major."""
    hosts = state.compute_hosts.items()
    return [name for name, host in hosts if host.scheduling == "active" and pg_version in host.pg_versions]


def upgrade_hosts(state: State, project: Project, upgrade: Upgrade) -> list[str]:
    """Return the hosts that can run pg_upgrade, the host of the branch's primary first. Raises Refused if there is none."""
    old, new = project.timeline_major(upgrade.source), upgrade.pg_version
    both = set(usable_compute_hosts(state, old)) & set(usable_compute_hosts(state, new))
    if not both:
        raise Refused(422, f"pg_version: no compute host has both Postgres {old} and {new}: install them on one")
    primary = project.endpoints.get(project.primary_of(upgrade.branch) or "")
    return sorted(both, key=lambda name: (primary is None or name != primary.compute_host, name))


def fullness(state: State, load: Counter[str], more: float) -> Callable[[str], tuple[float, int, str]]:
    """Return a sort key for compute hosts: by their units and ``more`` for each core.

    All count alike while any cores are unknown.
    """
    hosts = state.compute_hosts
    are_known = all(host.cores > 0 for host in hosts.values())
    cores = {name: host.cores if are_known else 1 for name, host in hosts.items()}
    return lambda name: ((load[name] + more) / cores[name], -cores[name], name)


def choose_compute_host(
    state: State, pg_version: int, load: Counter[str] | None = None, *, but: frozenset[str] = frozenset(), units: float = 0
) -> str:
    """Return the compute host with the fewest compute units for its size, once it also has these ``units``.

    Raises NoRoom.
    """
    usable = set(usable_compute_hosts(state, pg_version)) - but
    if not usable:
        raise NoRoom(f"no compute host accepts endpoints of Postgres {pg_version}: register another")
    return min(usable, key=fullness(state, units_by_compute_host(state) if load is None else load, units))
