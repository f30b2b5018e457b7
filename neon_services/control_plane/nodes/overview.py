"""The health of all nodes for operators, as they report it now. They are asked in parallel, so lost ones cost one timeout."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, TypedDict
from urllib.parse import urlsplit

from neon_services.control_plane.nodes.client import NodeClient, NodeError, safekeeper_url
from neon_services.control_plane.nodes.usage import TIMEOUT_S, ask_compute_host, ask_pageserver
from neon_services.control_plane.state.draining import Node, nodes_of
from neon_services.control_plane.state.model import ComputeHost, Pageserver, Safekeeper, State
from neon_services.ground.auth import Scope
from neon_services.ground.lsn import parse_lsn
from neon_services.ground.validation import about
from neon_services.protocols.usage import Disk, DrillResult


class NodeScheduling(TypedDict):
    kind: Annotated[str, about("pageserver, safekeeper or compute_host.")]
    id: str
    scheduling: Annotated[str, about("active, pause or draining.")]


class NodeHealth(NodeScheduling):
    host: str
    zone: str
    reachable: bool
    assigned: Annotated[int, about("Its tenants, timelines or endpoints.")]
    lag_bytes: Annotated[int | None, about("Committed WAL that it lacks. Each figure is null when unknown or not applicable.")]
    backlog_bytes: Annotated[int | None, about("WAL that it has not stored in the bucket yet.")]
    disk_free_bytes: int | None
    disk_total_bytes: int | None


@dataclass(frozen=True, slots=True)
class _Report:
    reachable: bool
    disk: Disk | None = None
    #: Both by timeline.
    positions: Mapping[str, int] | None = None
    backlogs: Mapping[str, int] | None = None
    drill: DrillResult | None = None


async def _ask_safekeeper(nodes: NodeClient, node: Safekeeper) -> _Report:
    urls = [f"{safekeeper_url(node)}/{path}" for path in ("tenant/timeline?backlog=true", "debug/filesystem_usage")]
    timelines, disk = await asyncio.gather(*(nodes.call(Scope.SAFEKEEPER_DATA, "GET", u, timeout_s=TIMEOUT_S) for u in urls))

    def column(name: str) -> dict[str, Any] | None:
        """Return one field of each timeline's status, or None if the safekeeper does not report that field."""
        return {one["timeline_id"]: one[name] for one in timelines} if all(name in one for one in timelines) else None

    commits = column("commit_lsn")
    positions = commits and {i: parse_lsn(lsn) for i, lsn in commits.items()}
    space = Disk(disk["capacity_bytes"] - disk["usage_bytes"], disk["capacity_bytes"])
    return _Report(True, space, positions, column("backlog_bytes"))


async def _ask_within(nodes: NodeClient, node_id: str, node: Node, patience_s: float | None) -> _Report:
    try:
        return await asyncio.wait_for(_ask(nodes, node_id, node), patience_s)
    except TimeoutError:
        return _Report(reachable=False)


async def _ask(nodes: NodeClient, node_id: str, node: Node) -> _Report:
    try:
        match node:
            case ComputeHost():
                return _Report(True, (await ask_compute_host(nodes, node_id, node, 0)).disk)
            case Safekeeper():
                return await _ask_safekeeper(nodes, node)
            case Pageserver():
                usage = await ask_pageserver(nodes, node)
                timelines = [pair for tenant in usage.tenants.values() for pair in tenant.items()]
                backlogs = {i: max(0, one.last_lsn - one.uploaded_lsn) for i, one in timelines}
                return _Report(True, usage.disk, {i: one.last_lsn for i, one in timelines}, backlogs, usage.drill)
    except NodeError as error:
        return _Report(reachable=error.status is not None)


def _sum(figures: Mapping[str, int] | None, timelines: Iterable[str]) -> int | None:
    return None if figures is None else sum(figures.get(i, 0) for i in timelines)


def _lag(positions: Mapping[str, int] | None, committed: Mapping[str, int], timelines: list[str]) -> int | None:
    if positions is None:
        return None
    lags = [max(0, committed[i] - positions[i]) for i in timelines if i in committed and i in positions]
    return sum(lags) if lags or not timelines else None


def _assignments(state: State) -> tuple[Counter[tuple[str, str]], dict[tuple[str, str], list[str]]]:
    """Return for each node the number of its tenants, timelines or endpoints, and the timelines that it stores."""
    counts, stored = Counter[tuple[str, str]](), {key: list[str]() for key in nodes_of(state)}
    for project in (project for _, project in state.peek() if not project.deleting):
        pageserver = "pageserver", str(project.pageserver)
        counts.update([pageserver, *(("compute_host", one.compute_host) for one in project.endpoints.values())])
        for timeline_id, timeline in project.timelines.items():
            if not timeline.deleted_at:
                members = [("safekeeper", str(i)) for i in timeline.safekeepers]
                counts.update(members)
                for key in (pageserver, *members):
                    stored.setdefault(key, []).append(timeline_id)
    return counts, stored


async def survey(
    state: State, client: NodeClient, patience_s: float | None = None
) -> tuple[list[NodeHealth], DrillResult | None]:
    """The nodes as the API shows them, and the last drill. One pageserver's success does not hide another's failure."""
    nodes, (counts, stored) = nodes_of(state), _assignments(state)
    asked = (_ask_within(client, i, node, patience_s) for (_, i), node in nodes.items())
    reports = dict(zip(nodes, await asyncio.gather(*asked), strict=True))
    committed: dict[str, int] = {}
    for positions in (report.positions or {} for (kind, _), report in reports.items() if kind == "safekeeper"):
        committed |= {i: max(lsn, committed.get(i, 0)) for i, lsn in positions.items()}
    rows: list[NodeHealth] = [
        {
            "kind": key[0],
            "id": key[1],
            "host": (urlsplit(node.url).hostname or "") if isinstance(node, ComputeHost) else node.host,
            "zone": node.zone,
            "reachable": report.reachable,
            "scheduling": node.scheduling,
            "assigned": counts[key],
            "lag_bytes": _lag(report.positions, committed, stored[key]),
            "backlog_bytes": _sum(report.backlogs, stored[key]),
            "disk_free_bytes": report.disk.free_bytes if report.disk else None,
            "disk_total_bytes": report.disk.total_bytes if report.disk else None,
        }
        for (key, node), report in zip(nodes.items(), reports.values(), strict=True)
    ]
    drills = {key: report.drill for key, report in reports.items() if report.drill is not None}
    failed = [drill for key, drill in drills.items() if not drill.passed and counts[key]]  # an empty node drills no more
    return rows, max(failed or drills.values(), key=lambda drill: drill.finished_at, default=None)
