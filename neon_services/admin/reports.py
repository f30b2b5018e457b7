"""The commands that show the whole cluster: status, nodes and timelines."""

import re
from dataclasses import dataclass, field
from pathlib import Path

from neon_services.admin.backup.reports import backup_status
from neon_services.admin.client import PROBE_TIMEOUT_S, RequestFailed
from neon_services.admin.cluster import PAGESERVER, PATHS, SAFEKEEPER, Cluster, Node, Tenant, ask_all
from neon_services.admin.output import Result
from neon_services.ground.auth import Scope

_DIVERGED = re.compile(rb"(?m)^safekeeper_diverged_timelines [1-9]")


@dataclass
class _Health:
    """What a node says about itself."""

    load: int  #: tenants, timelines or running endpoints
    has: set[str] = field(default_factory=set)  #: ids of tenants or timelines
    problems: list[str] = field(default_factory=list)
    upload_lag_s: float = 0


def _probe(cluster: Cluster, node: Node) -> _Health:
    status = cluster.client.call(None, "GET", node.http, "/v1/status", timeout_s=PROBE_TIMEOUT_S)
    if not isinstance(status, dict) or status.get("id") != node.id:
        raise RequestFailed(f"another service answers at {node.http.url}")
    if node.kind == PAGESERVER:
        tenants = set(cluster.attached_to(node))
        problems = [f"{node}: {problem['message']}" for problem in status.get("problems", ())]
        return _Health(len(tenants), tenants, problems + (_lost_objects(cluster, node) if status.get("lost_objects") else []))
    if node.kind == SAFEKEEPER:
        found = cluster.client.call(Scope.SAFEKEEPER_DATA, "GET", node.http, "/v1/tenant/timeline", timeout_s=PROBE_TIMEOUT_S)
        problems = [f"{node} refuses WAL: {status['wal_refused']}"] if status.get("wal_refused") else []
        problems += [
            _loss(timeline["timeline_id"], timeline["lost_objects"]) for timeline in found if "lost_objects" in timeline
        ]
        if _DIVERGED.search(cluster.client.send(None, "GET", node.http, "/metrics", None, PROBE_TIMEOUT_S)):
            problems.append(f"{node} has commits that the others lack: see SafekeepersDiverged in docs/operate/alerts.md")
        if status.get("upload_overdue") and cluster.control_plane is None:  # a control plane reports it itself
            problems.append(f"{node} has commits of {status['upload_lag_s']:.0f} s ago that are not in the bucket")
        return _Health(len(found), {timeline["timeline_id"] for timeline in found}, problems, status.get("upload_lag_s", 0))
    return _Health(status.get("running", 0), problems=[f"the disk of {node} is full"] if status.get("max_running") == 0 else [])


def _loss(timeline: str, count: int) -> str:
    return f"timeline {timeline} has lost objects in the bucket ({count}): see docs/operate/corruption.md"


def _lost_objects(cluster: Cluster, node: Node) -> list[str]:
    usage = cluster.client.call(Scope.PAGESERVER_API, "POST", node.http, "/v1/usage", {})
    return [
        _loss(timeline, found["lost_objects"])
        for timelines in usage["tenants"].values()
        for timeline, found in timelines.items()
        if found["lost_objects"]
    ]


def _survey(cluster: Cluster) -> tuple[dict[Node, _Health | None], list[str]]:
    """The health of all nodes, None for those that are down; and their problems."""
    answers = ask_all(cluster.nodes(), lambda node: _probe(cluster, node))
    problems = [
        text
        for node, answer in answers.items()
        for text in (answer.problems if isinstance(answer, _Health) else [f"{node} is down: {answer}"])
    ]
    return {node: answer if isinstance(answer, _Health) else None for node, answer in answers.items()}, problems


def _missing(tenants: list[Tenant], health: dict[Node, _Health | None]) -> list[str]:
    """What running nodes should have and do not."""
    has = {(node.kind, node.id): found.has for node, found in health.items() if found}
    problems = []
    for tenant in tenants:
        if tenant.attached and tenant.id not in has.get((PAGESERVER, tenant.pageserver), {tenant.id}):
            problems.append(f"pageserver {tenant.pageserver} has not attached tenant {tenant}")
        for timeline in tenant.timelines:
            if not timeline.changing:
                lacking = [i for i in timeline.safekeepers if timeline.id not in has.get((SAFEKEEPER, i), {timeline.id})]
                problems += [f"safekeeper {i} lacks timeline {timeline.id} of {tenant}" for i in lacking]
    return problems


def status(cluster: Cluster, backup_reports: Path | None = None) -> Result:
    diagnosed, of_control_plane = cluster.diagnosis()
    if diagnosed and not cluster.reads_bucket():
        return Result([], "Not healthy.", diagnosed)
    health, problems = _survey(cluster)
    # Without a control plane only the pageservers know their tenants.
    known = cluster.control_plane or all(found for node, found in health.items() if node.kind == PAGESERVER)
    tenants = cluster.tenants() if known else []
    problems = list(dict.fromkeys(problems + _missing(tenants, health) + cluster.waiting_failovers() + diagnosed))
    backups = backup_status(backup_reports)
    problems += backups.problems
    rows = [
        {
            "kind": kind,
            "up": sum(health[node] is not None for node in nodes),
            "down": sum(health[node] is None for node in nodes),
            "draining": sum(node.scheduling == "draining" for node in nodes),
        }
        for kind in PATHS
        if (nodes := [node for node in health if node.kind == kind])
    ]
    counts = f"Tenants: {len(tenants)}, timelines: {sum(len(tenant.timelines) for tenant in tenants)}"
    scope = "" if cluster.control_plane else " (on this host's pageserver)"
    verdict = f"{counts}{scope}. {'Not healthy' if problems else 'Healthy'}." if known else "Not healthy."
    lag_s = max((found.upload_lag_s for found in health.values() if found), default=0)
    notes = [f"The oldest commit that is not in the bucket is {lag_s:.0f} s old."] if lag_s else []
    return Result(rows, verdict, problems, notes + of_control_plane + backups.notes)


def nodes(cluster: Cluster) -> Result:
    health, problems = _survey(cluster)
    rows = [
        {
            "kind": node.kind,
            "id": node.id,
            "address": node.http.netloc,
            "zone": node.zone,
            "state": "up" if found else "down",
            "scheduling": node.scheduling if cluster.control_plane else None,
            "load": found.load if found else None,
        }
        for node, found in health.items()
    ]
    return Result(rows, problems=problems)


def timelines(cluster: Cluster, name: str | None = None) -> Result:
    only = None if name is None else cluster.timeline(name)
    rows = [
        {
            "project": tenant.name,
            "project_id": tenant.project_id,
            "branch": timeline.branch,
            "tenant": tenant.id,
            "timeline": timeline.id,
            "pageserver": tenant.pageserver,
            "safekeepers": timeline.safekeepers,
            "state": "deleted" if tenant.deleted else "changing" if timeline.changing or not tenant.attached else "ready",
        }
        for tenant in cluster.tenants()
        for timeline in tenant.timelines
        if only is None or (tenant.id, timeline.id) == (only[0].id, only[1].id)
    ]
    return Result(rows, "" if rows else "There are no timelines.")
