"""The commands that show the whole cluster: status, nodes and timelines."""

from pathlib import Path

import msgspec

from neon_services.admin.backup.reports import backup_status
from neon_services.admin.cluster import PATHS, Cluster
from neon_services.admin.findings import findings
from neon_services.developer.output import Result
from neon_services.protocols.judgement import Findings
from neon_services.protocols.node_status import PAGESERVER


def _messages(found: Findings) -> list[str]:
    return list(dict.fromkeys(problem.message for problem in found.all()))


def status(cluster: Cluster, backup_reports: Path | None = None) -> Result:
    found, backups = findings(cluster), backup_status(backup_reports)
    problems = list(dict.fromkeys(_messages(found) + backups.problems))  # a control plane on this host lists them too
    rows = [
        {
            "kind": kind,
            "up": sum(node.state == "up" for node in nodes),
            "down": sum(node.state == "down" for node in nodes),
            "draining": sum(node.scheduling == "draining" for node in nodes),
        }
        for kind in PATHS
        if (nodes := [node for node in found.nodes if node.kind == kind])
    ]
    verdict = "Not healthy." if problems else "Healthy."
    if cluster.control_plane and (found.nodes or not problems):
        verdict = f"Tenants: {found.tenants}, timelines: {found.timelines}. {verdict}"
    elif not cluster.control_plane and all(node.state == "up" for node in found.nodes if node.kind == PAGESERVER):
        verdict = f"Tenants: {found.tenants}, timelines: {found.timelines} (on this host's pageserver). {verdict}"
    lag = [f"The oldest commit that is not in the bucket is {found.upload_lag_s:.0f} s old."] if found.upload_lag_s else []
    return Result(rows, verdict, problems, list(dict.fromkeys(lag + found.notes + backups.notes)))


def nodes(cluster: Cluster) -> Result:
    found = findings(cluster)
    return Result(msgspec.to_builtins(found.nodes), problems=_messages(found))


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
