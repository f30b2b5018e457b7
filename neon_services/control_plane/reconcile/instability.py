"""Problems that no single node can report: a broken link between two machines that both work, and work that keeps moving."""

from collections.abc import Iterator

from neon_services.control_plane.nodes.observations import Observations, address_of, is_broken, machine_of
from neon_services.control_plane.state.draining import nodes_of
from neon_services.protocols.health import Cause, Problem
from neon_services.protocols.links import BROKEN_S, MACHINE

_REPORTED_S = 5.0
_RESTLESS_FAILOVERS, _RESTLESS_WITHIN_S, _RESTLESS_UNTIL_S = 3, 300.0, 60.0


def broken_links(seen: Observations, own_name: str) -> Iterator[Problem]:
    """Yield a problem for each pair of machines with a broken link.

    A node that no witness on another machine hears is reported as down instead.
    """
    nodes = {address_of(node): f"{kind.replace('_', '-')} {i}" for (kind, i), node in nodes_of(seen.state).items()}
    names = nodes | dict.fromkeys(seen.proxies, "the proxy")
    hosts = {machine_of(address_of(node)): name for name, node in seen.state.compute_hosts.items()}
    watched = [(source, target, link) for source, row in seen.rows.items() for target, link in row.items() if target in names]
    alive = _alive(seen)

    def describe(address: str) -> str:
        machine = machine_of(address)
        return f"{hosts[machine]} ({machine})" if machine in hosts else machine

    pairs: dict[tuple[str, ...], str] = {}
    for source, target, link in sorted(watched, key=lambda one: (one[1].startswith(MACHINE), one[:2])):
        if target in alive and is_broken(link, _REPORTED_S) and not link.refuses and machine_of(source) != machine_of(target):
            ends = tuple(sorted((describe(source), describe(target))))
            pairs.setdefault(ends, f"{names[source]} cannot reach {names[target]}")
    for (one, other), example in pairs.items():
        yield Problem(Cause.LINK, f"the link between {one} and {other} is broken: {example}", blocks_clients=False)
    for end in sorted(set(map(describe, _only_others_reach(seen, _REPORTED_S)))):
        message = f"the link between the control plane on {own_name} and {end} is broken: other hosts reach the latter"
        yield Problem(Cause.LINK, message, blocks_clients=False)


def _alive(seen: Observations) -> set[str]:
    heard = (target for row in seen.rows.values() for target, link in row.items() if not is_broken(link) and not link.refuses)
    return {*seen.rows, *seen.own_proxies, *heard}


def _only_others_reach(seen: Observations, for_s: float) -> set[str]:
    """Return the addresses of nodes that work, but have not answered this control plane for ``for_s``."""
    unreached = [address_of(seen.state.compute_hosts[i]) for i, one in seen.hosts.items() if one.silent_s >= for_s]
    unreached += [address_of(seen.state.pageservers[i]) for i, one in seen.pageservers.items() if one.silent_s >= for_s]
    silent = (i for i, one in seen.safekeepers.items() if one.down_s >= for_s and not one.links_error)
    unreached += [address_of(seen.state.safekeepers[i]) for i in silent]
    return _alive(seen).intersection(unreached)


def behind_broken_links(seen: Observations) -> set[tuple[str, str]]:
    """Return the kind and ID of each node that seems down from here although others reach it."""
    addresses = _only_others_reach(seen, BROKEN_S)
    return {(kind.replace("_", "-"), i) for (kind, i), node in nodes_of(seen.state).items() if address_of(node) in addresses}


def failing_witnesses(seen: Observations) -> Iterator[Problem]:
    """Yield a problem for each witness that answers but does not report its links. Failovers may then lack witnesses."""
    witnesses = {f"safekeeper {i}": node for i, node in seen.safekeepers.items()}
    witnesses |= {f"compute host {name}": node for name, node in seen.hosts.items()}
    for name, node in witnesses.items():
        if node.links_error and node.links_age_s >= _REPORTED_S:
            message = f"{name} does not say which nodes it reaches, so failovers may wait: {node.links_error}"
            yield Problem(Cause.FAILOVER, message, blocks_clients=False)


def restless_work(seen: Observations) -> Iterator[Problem]:
    for project_id, project in seen.state.peek():
        parts = {f"endpoint {i}": endpoint.failovers for i, endpoint in project.endpoints.items() if endpoint.failovers}
        for subject, failovers in (parts | {f"project {project_id}": project.failovers}).items():
            ages = [age_s for age_s in map(seen.age_s, failovers) if age_s < _RESTLESS_WITHIN_S]
            if len(ages) >= _RESTLESS_FAILOVERS and min(ages) < _RESTLESS_UNTIL_S:
                message = f"{subject} keeps moving: {len(ages)} failovers in {max(ages):.0f} s; check the hosts and their links"
                yield Problem(Cause.FAILOVER, message, blocks_clients=False)
