"""Checks whether other nodes can take the work of a node that is to be drained. It does no I/O."""

from neon_services.control_plane.state.model import ComputeHost, Missing, Pageserver, Project, Refused, Safekeeper, State
from neon_services.control_plane.state.placement import usable_compute_hosts

Node = Pageserver | Safekeeper | ComputeHost


def nodes_of(state: State) -> dict[tuple[str, str], Node]:
    """Return all nodes by kind and ID."""
    return {
        **{("pageserver", str(i)): state.pageservers[i] for i in sorted(state.pageservers)},
        **{("safekeeper", str(i)): state.safekeepers[i] for i in sorted(state.safekeepers)},
        **{("compute_host", name): state.compute_hosts[name] for name in sorted(state.compute_hosts)},
    }


def _substitutes(state: State, project: Project, kind: str, node_id: str) -> list[set[str]]:
    """Return, for each part of a project on the node, the nodes that could hold that part."""
    if kind == "compute_host":
        majors = [project.major_of(one.branch) for one in project.endpoints.values() if one.compute_host == node_id]
        return [set(usable_compute_hosts(state, major)) for major in majors]
    if kind == "pageserver":
        return [set(map(str, state.pageservers))] if project.pageserver == int(node_id) else []
    timelines = [one for one in project.timelines.values() if int(node_id) in one.safekeepers and not one.deleted_at]
    return [{str(i) for i in state.safekeepers if i not in one.safekeepers} for one in timelines]


def _check_drain(state: State, kind: str, node_id: str) -> None:
    nodes = {i: node for (its_kind, i), node in nodes_of(state).items() if its_kind == kind and i != node_id}
    active, name = {i for i, node in nodes.items() if node.scheduling == "active"}, kind.replace("_", " ")
    draining = {i for i, node in nodes.items() if node.scheduling == "draining"}
    for _, project in state.peek():
        for substitutes in [] if project.deleting else _substitutes(state, project, kind, node_id):
            if project.fixed and kind != "compute_host":
                raise Refused(
                    409, f"project {project.name} has a static compute, which cannot follow: remove that from the inventory"
                )
            needed = 1 + len(draining - substitutes) if kind == "safekeeper" else 1  # other members may be leaving, too
            if len(substitutes & active) < needed:
                raise Refused(
                    409, f"no other {name} can take project {project.name}: add one to the inventory, or activate one"
                )


def set_draining(state: State, kind: str, node_id: str, *, draining: bool, until_restart: bool = False) -> None:
    """Drain or activate a node of a draft. An operator's drain never becomes one ``until_restart``. Raises Missing, Refused."""
    node = nodes_of(state).get((kind, node_id))
    if node is None:
        raise Missing(f"{kind} {node_id} is not registered; there are: {', '.join(map(' '.join, nodes_of(state)))}")
    if draining and node.scheduling != "draining":
        _check_drain(state, kind, node_id)
    if not isinstance(node, Safekeeper):
        node.until_restart = until_restart and (node.until_restart or node.scheduling != "draining")
    node.scheduling = "draining" if draining else "active"
