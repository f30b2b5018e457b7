"""Endpoints that come, go or move without a client's request. Pure."""

from collections.abc import Iterable, Set

from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Endpoint, Project, State
from neon_services.control_plane.state.placement import (
    NoRoom,
    choose_compute_host,
    fullness,
    units_by_compute_host,
    usable_compute_hosts,
)


def remove_endpoint(project: Project, endpoint_id: str) -> None:
    """Remove an endpoint from a draft; its host is told in the background."""
    project.departed[endpoint_id] = project.endpoints.pop(endpoint_id).compute_host


def not_yet_stopped(project: Project, endpoint_ids: Iterable[str]) -> dict[str, str]:
    """Return the hosts of those given endpoints that are deleted but may still accept commits."""
    return {i: project.departed[i] for i in endpoint_ids if i in project.departed and i not in project.endpoints}


def ensure_endpoint(state: State, project: Project, branch_id: str, now: float, life_s: float = 0, fallback: str = "") -> str:
    """Return the primary of a branch in a draft.

    A branch without one gets an internal endpoint, which lives for at least ``life_s``.

    When no host takes new endpoints, it goes to the host ``fallback``. Raises NoRoom without one.
    """
    if existing := project.primary_of(branch_id):
        return existing
    try:
        host = choose_compute_host(state, project.major_of(branch_id))
    except NoRoom:
        if not fallback:
            raise
        host = fallback
    endpoint_id = new_id("ep-")
    project.endpoints[endpoint_id] = Endpoint(branch_id, host, now, now, disabled=True, internal_until=now + life_s)
    return endpoint_id


def move_endpoint(project: Project, endpoint_id: str, host: str, now: float) -> None:
    """Put an endpoint on another host in a draft. If its standby is there, the two change places."""
    endpoint = project.endpoints[endpoint_id]
    if not endpoint.standby:
        endpoint.standby_host = ""
    if endpoint.standby_host == host:
        endpoint.standby_host = endpoint.compute_host
    else:
        project.departed[endpoint_id] = endpoint.compute_host
    endpoint.compute_host, endpoint.must_stop, endpoint.leaving_until = host, False, 0
    endpoint.moves, endpoint.moved_at = endpoint.moves + 1, now


def choose_standby_host(state: State, project: Project, endpoint_id: str, answering: Set[str], gone: Set[str]) -> str:
    """Choose the host of an endpoint's standby: in another zone if possible, else its current host, or "" if none fits."""
    endpoint = project.endpoints[endpoint_id]
    own = state.compute_hosts.get(endpoint.compute_host)
    if own is None or not endpoint.standby:
        return ""
    # a host that it has left is about to delete it
    usable = set(usable_compute_hosts(state, project.major_of(endpoint.branch)))
    usable -= {endpoint.compute_host, project.departed.get(endpoint_id)}
    present = usable & {endpoint.standby_host}
    candidates = (usable & answering) | (present - gone) or present
    abroad = {name for name in candidates if state.compute_hosts[name].zone != own.zone} or candidates
    if endpoint.standby_host in abroad or len(abroad) < 2:
        return next(iter(present & abroad or abroad), "")
    return min(abroad, key=fullness(state, units_by_compute_host(state), endpoint.compute_units))
