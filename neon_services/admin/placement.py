"""The commands that change where things are. The control plane does the work, and finishes it when a command is interrupted."""

import time
from collections.abc import Callable
from urllib.parse import quote

from neon_services.admin.cluster import PATHS, Cluster, Node, Tenant
from neon_services.developer.output import Result, listed
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.protocols.node_status import COMPUTE_HOST, PAGESERVER, SAFEKEEPER

_POLL_S = 0.5


def _wait(done: Callable[[], bool], timeout_s: float, message: str) -> Result:
    if not timeout_s:
        return Result(message="The control plane continues in the background.")
    deadline = time.monotonic() + timeout_s
    while not done():
        if time.monotonic() > deadline:
            raise NeonError(
                f"not finished after {timeout_s:g} s. The control plane continues in the background: see `neon-admin status`"
            )
        time.sleep(_POLL_S)
    return Result(message=message)


def _refuse_fixed(tenants: list[Tenant]) -> None:
    if fixed := [str(tenant) for tenant in tenants if tenant.fixed]:
        raise ConfigError(
            f"tenant {', '.join(fixed)} cannot move: its compute is configured in the inventory (compute_tenant_id) and "
            "would not follow the move"
        )


def _schedule(cluster: Cluster, node: Node, *, draining: bool) -> None:
    if node.kind != SAFEKEEPER:
        config = {"scheduling": "Draining" if draining else "Active"}
        cluster.control("PUT", f"/control/v1/{PATHS[node.kind]}/{node.id}/config", config)
    else:
        policy = {"scheduling_policy": "decomissioned" if draining else "active"}  # Neon's spelling
        cluster.control("POST", f"/control/v1/safekeeper/{node.id}/scheduling_policy", policy)


def _users(cluster: Cluster, node: Node) -> list[Tenant]:
    """Return the tenants that depend on a node."""
    if node.kind == COMPUTE_HOST:
        return [t for t in cluster.tenants() if node.id in t.compute_hosts]
    if node.kind == PAGESERVER:
        return [t for t in cluster.tenants() if node.id == t.pageserver or (not t.attached and node.id in t.former_pageservers)]
    return [t for t in cluster.tenants() if any(node.id in timeline.safekeepers for timeline in t.timelines)]


def drain(cluster: Cluster, kind: str, node_id: int | str, timeout_s: float) -> Result:
    cluster.require_control_plane()
    node = cluster.node(kind, node_id)
    users = _users(cluster, node)
    if kind != COMPUTE_HOST:
        _refuse_fixed(users)
    others = {other.id for other in cluster.nodes(kind) if other.id != node.id and other.scheduling == "active"}
    sets = [set(t.safekeepers) for tenant in users for t in tenant.timelines if kind == SAFEKEEPER and node.id in t.safekeepers]
    if users and (not others or any(others <= members for members in sets)):
        raise ConfigError(f"no other {kind} can take the place of {node}: add one to the inventory, or activate one")
    _schedule(cluster, node, draining=True)
    return _wait(lambda: not _users(cluster, node), timeout_s, f"Drained {node}.")


def activate(cluster: Cluster, kind: str, node_id: int | str) -> Result:
    cluster.require_control_plane()
    node = cluster.node(kind, node_id)
    _schedule(cluster, node, draining=False)
    return Result(message=f"Activated {node}.")


def switch_over(cluster: Cluster, endpoint_id: str, host: str | None) -> Result:
    moved = cluster.control(
        "POST", f"/control/v1/endpoint/{quote(endpoint_id, safe='')}/switchover", {"compute_host": host}, 300
    )
    where = f"stays on {moved['to']}" if moved["from"] == moved["to"] else f"has moved from {moved['from']} to {moved['to']}"
    how = "has a new compute" if moved["keep_sessions"] else "has restarted, which ended its sessions: keep_sessions is off"
    return Result(message=f"Endpoint {endpoint_id} {where}. It {how if moved['was_running'] else 'was not running'}.")


def _require_active(cluster: Cluster, kind: str, ids: list[int]) -> None:
    """Raise ConfigError for a draining node, from which the control plane would move the work away again."""
    for node in (cluster.node(kind, node_id) for node_id in ids):
        if node.scheduling == "draining":
            raise ConfigError(f"{node} is draining: run `neon-admin activate {node}` first")
        cluster.client.call(None, "GET", node.http, "/v1/status", timeout_s=10)


def move_tenant(cluster: Cluster, name: str, pageserver: int, timeout_s: float) -> Result:
    cluster.require_control_plane()
    tenant = cluster.tenant(name)
    _refuse_fixed([tenant])
    _require_active(cluster, PAGESERVER, [pageserver])
    cluster.control("PUT", f"/control/v1/tenant/{tenant.id}/migrate", {"node_id": pageserver})

    def arrived() -> bool:
        now = cluster.tenant(tenant.id)
        return now.pageserver == pageserver and now.attached

    return _wait(arrived, timeout_s, f"Tenant {tenant} is on pageserver {pageserver}.")


def move_timeline(cluster: Cluster, name: str, safekeepers: list[int], timeout_s: float) -> Result:
    cluster.require_control_plane()
    tenant, timeline = cluster.timeline(name)
    _refuse_fixed([tenant])
    if len(set(safekeepers)) < (least := min(len(timeline.safekeepers), 3)):
        raise ConfigError(f"--to: name {least} different safekeepers, the complete new set for the timeline")
    _require_active(cluster, SAFEKEEPER, safekeepers)
    cluster.control("POST", f"/v1/tenant/{tenant.id}/timeline/{timeline.id}/safekeeper_migrate", {"new_sk_set": safekeepers})

    def arrived() -> bool:
        _, now = cluster.timeline(f"{tenant.id}/{timeline.id}")
        return set(now.safekeepers) == set(safekeepers) and not now.changing

    return _wait(arrived, timeout_s, f"Timeline {timeline.id} is on safekeepers {listed(sorted(safekeepers))}.")


def deregister(cluster: Cluster, kind: str, node_id: str) -> Result:
    cluster.require_control_plane()
    node = cluster.node(kind, node_id)
    cluster.control("DELETE", f"/control/v1/{PATHS[kind]}/{node.id}")
    return Result(message=f"Deregistered {node}. Take it out of the inventory, or site.yml registers it again.")


def purge(cluster: Cluster, project_id: str) -> Result:
    cluster.require_control_plane()
    tenant = cluster.tenant(project_id)
    if project_id != tenant.project_id:
        raise ConfigError(f"a purge cannot be undone, so it requires the project id: the id of {tenant} is {tenant.project_id}")
    cluster.control("DELETE", f"/control/v1/project/{tenant.project_id}")
    return Result(message=f"The control plane deletes the data of project {tenant} in the background.")
