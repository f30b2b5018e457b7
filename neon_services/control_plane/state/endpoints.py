"""Endpoints that come and go without a client's request. Pure."""

from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Endpoint, Project, State
from neon_services.control_plane.state.placement import NoRoom, choose_compute_host


def remove_endpoint(project: Project, endpoint_id: str) -> None:
    """Remove an endpoint from a draft; its host is told in the background."""
    project.departed[endpoint_id] = project.endpoints.pop(endpoint_id).compute_host


def ensure_endpoint(state: State, project: Project, branch_id: str, now: float, life_s: float = 0, fallback: str = "") -> str:
    """The primary of a branch of a draft. One without gets an internal endpoint, which lives for at least ``life_s``.

    When no host takes new endpoints, it goes to the host ``fallback``. Raises NoRoom without one.
    """
    if existing := project.primary_of(branch_id):
        return existing
    try:
        host = choose_compute_host(state, project.pg_version)
    except NoRoom:
        if not fallback:
            raise
        host = fallback
    endpoint_id = new_id("ep-")
    project.endpoints[endpoint_id] = Endpoint(branch_id, host, now, now, disabled=True, internal_until=now + life_s)
    return endpoint_id
