"""Changes of the state that several tests make."""

from neon_services.control_plane.state.model import (
    Branch,
    ComputeHost,
    Endpoint,
    Pageserver,
    Project,
    Role,
    Safekeeper,
    State,
    Timeline,
)


def fill(state: State) -> None:
    state.pageservers[1] = Pageserver("ps", 1, "ps", 2)
    state.safekeepers[1] = Safekeeper("sk", 1, 2)
    state.compute_hosts["ch"] = ComputeHost("http://ch", [15])
    project = state.projects["p"] = Project("p", "tenant", 15, 1, 1, pageserver=1)
    project.timelines = {name: Timeline([1], ready=True) for name in ("first", "second")}
    project.branches["b"] = Branch("main", "first", 1, 1, default=True, roles={"me": Role(1, 1)})
    project.endpoints["e"] = Endpoint("b", "ch", 1, 1)


def counting(state: State) -> int:
    """Add one to a number that is in the state."""
    hosts = state.compute_hosts
    number = len(hosts) + 1
    hosts[f"compute{number}"] = ComputeHost(url="http://127.0.0.1:3079", pg_versions=[15])
    return number
