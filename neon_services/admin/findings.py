"""The cluster's health: the control plane's judgement, or the same judgement made here in a cluster without one."""

import msgspec

from neon_services.admin.client import PROBE_TIMEOUT_S, RequestFailed
from neon_services.admin.cluster import Cluster, Node, Tenant, ask_all
from neon_services.ground.signing import Scope
from neon_services.protocols.judgement import Findings, NodeReport, Placement, judge
from neon_services.protocols.node_status import PAGESERVER, Down, NodeStatus, PageserverStatus, SafekeeperStatus, read_status

_Answer = tuple[NodeStatus, set[str] | None, dict[str, int]]  # the status, what the node has, and lost objects by timeline


def findings(cluster: Cluster) -> Findings:
    """Return the control plane's findings, or diagnose the cluster here if it gives none. Raises RequestFailed."""
    if (found := cluster.report("/control/v1/health")) is not None:
        return msgspec.convert(found, Findings)
    return _judge_here(cluster)


def _judge_here(cluster: Cluster) -> Findings:
    reports, losses = [], dict[str, int]()
    for node, answer in ask_all(cluster.nodes(), lambda node: _ask(cluster, node)).items():
        status, has, lost = (Down(str(answer)), None, {}) if isinstance(answer, RequestFailed) else answer
        scheduling = node.scheduling if cluster.control_plane else None
        reports.append(NodeReport(node.kind, node.id, node.http.netloc, node.zone, scheduling, status, has))
        losses |= lost
    # Without a control plane only the pageservers know their tenants.
    are_known = cluster.control_plane or all(one.has is not None for one in reports if one.kind == PAGESERVER)
    return judge(reports, list(map(_placement, cluster.tenants())) if are_known else [], losses)


def _placement(tenant: Tenant) -> Placement:
    timelines = {one.id: () if one.changing else one.safekeepers for one in tenant.timelines}
    return Placement(tenant.id, str(tenant), tenant.pageserver, tenant.attached, timelines)


def _ask(cluster: Cluster, node: Node) -> _Answer:
    call = cluster.client.call
    status = read_status(node.kind, node.id, node.http.url, call(None, "GET", node.http, "/v1/status", None, PROBE_TIMEOUT_S))
    if isinstance(status, SafekeeperStatus):
        listed = call(Scope.SAFEKEEPER_DATA, "GET", node.http, "/v1/tenant/timeline", None, PROBE_TIMEOUT_S)
        lost = {one["timeline_id"]: one["lost_objects"] for one in listed if "lost_objects" in one}
        return status, {one["timeline_id"] for one in listed}, lost
    if isinstance(status, PageserverStatus) and not status.unavailable:
        usage = call(Scope.PAGESERVER_API, "POST", node.http, "/v1/usage", {})["tenants"] if status.lost_objects else {}
        lost = {i: one["lost_objects"] for timelines in usage.values() for i, one in timelines.items() if one["lost_objects"]}
        return status, set(cluster.attached_to(node)), lost
    return status, None, {}
