"""Which nodes, tenants and timelines there are: according to the control plane, or to the nodes themselves."""

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, TypeVar

from neon_services.admin.client import Client, RequestFailed
from neon_services.ground.errors import ConfigError
from neon_services.ground.net import Endpoint, parse_endpoint
from neon_services.ground.signing import Scope
from neon_services.protocols.node_status import COMPUTE_HOST, PAGESERVER, SAFEKEEPER

T = TypeVar("T")

#: Below /control/v1.
PATHS = {PAGESERVER: "node", SAFEKEEPER: "safekeeper", COMPUTE_HOST: "compute_host"}
_DIAGNOSIS_S = 15.0  # the control plane waits for its nodes


@dataclass(frozen=True)
class Node:
    kind: str
    id: int | str
    http: Endpoint
    pg: Endpoint | None = None  #: the page service of a pageserver
    zone: str = ""
    scheduling: str = "active"

    def __str__(self) -> str:
        return f"{self.kind} {self.id}"


@dataclass(frozen=True)
class Timeline:
    id: str
    branch: str = ""
    safekeepers: list[int] = field(default_factory=list)  #: empty without a control plane
    changing: bool = False  #: the timeline is being created, or moved to other safekeepers
    branch_id: str = ""
    default: bool = False  #: the timeline belongs to its project's default branch


@dataclass(frozen=True)
class Tenant:
    id: str
    pageserver: int
    timelines: list[Timeline]
    project_id: str = ""
    name: str = ""
    fixed: bool = False  #: a compute of the inventory depends on its nodes
    attached: bool = True
    former_pageservers: list[int] = field(default_factory=list)
    deleted: bool = False
    compute_hosts: list[str] = field(default_factory=list)  #: the hosts of the tenant's endpoints

    def __str__(self) -> str:
        return self.name or self.id


def branch_names(projects: Iterable[str], branches: Sequence[str]) -> list[str]:
    return [f"{project}/{branch}" for project in projects for branch in branches]


def ask_all(nodes: Iterable[Node], question: Callable[[Node], T]) -> dict[Node, T | RequestFailed]:
    """Return each node's answer or failure.

    The nodes are asked in parallel, so that dead hosts cost one timeout together.
    """

    def ask(node: Node) -> T | RequestFailed:
        try:
            return question(node)
        except RequestFailed as error:
            return error

    asked = list(nodes)
    with ThreadPoolExecutor(32) as pool:
        return dict(zip(asked, pool.map(ask, asked), strict=True))


class Cluster:
    """A live view of the cluster. Nothing is cached, so commands that wait see the changes."""

    def __init__(self, client: Client, control_plane: Endpoint | None, nodes: Sequence[Node] = ()) -> None:
        """Set up the view. ``nodes`` are used when there is no control plane to ask."""
        self.client = client
        self.control_plane = control_plane
        self._nodes = nodes

    def require_control_plane(self) -> Endpoint:
        """Return the control plane's address. Raises ConfigError if there is none."""
        if self.control_plane is None:
            raise ConfigError("this command needs a control plane: run neon-admin on a host of the group control_plane")
        return self.control_plane

    def control(self, method: str, path: str, body: Any = None, timeout_s: float | None = 60) -> Any:
        """Send a request to the control plane. Raises ConfigError or RequestFailed."""
        try:
            return self.client.call(Scope.ADMIN, method, self.require_control_plane(), path, body, timeout_s)
        except RequestFailed as error:
            raise _of_control_plane(error) from None

    def confirm_commits(self, timeline: Timeline) -> None:
        """Tell the safekeepers of every acknowledged commit, which after a crash starts a compute. Raises RequestFailed."""
        self.control("POST", f"/control/v1/timeline/{timeline.id}/confirm_commits", timeout_s=300)

    def nodes(self, kind: str | None = None) -> list[Node]:
        if self.control_plane is None:
            return [node for node in self._nodes if kind in (None, node.kind)]
        return [
            _node(one, found)
            for one in ([kind] if kind else PATHS)
            for found in sorted(self.control("GET", f"/control/v1/{PATHS[one]}"), key=lambda found: found["id"])
        ]

    def node(self, kind: str, node_id: int | str) -> Node:
        """Return the node of this kind and ID. Raises ConfigError if there is none."""
        known = {str(node.id): node for node in self.nodes(kind)}
        if str(node_id) not in known:
            raise ConfigError(f"there is no {kind} {node_id}; there are: {', '.join(known) or 'none'}")
        return known[str(node_id)]

    def tenants(self) -> list[Tenant]:
        """List the cluster's tenants, or without a control plane those that are attached to this host's pageservers."""
        if self.control_plane is not None:
            return [_tenant(found) for found in self.control("GET", "/control/v1/project") if not found["purging"]]
        return [tenant for node in self.nodes(PAGESERVER) for tenant in self._tenants_of(node)]

    def report(self, path: str) -> Any:
        """Fetch a report from the control plane.

        Return None without a control plane, or if its release lacks this route. Raises RequestFailed.
        """
        try:
            return self.control_plane and self.client.find(Scope.ADMIN, self.control_plane, path, _DIAGNOSIS_S)
        except RequestFailed as error:
            raise _of_control_plane(error) from None

    def settings(self, timeline: Timeline) -> dict[str, str]:
        """Return those settings of the timeline's endpoint that affect query results.

        Only a control plane knows any. Raises RequestFailed.
        """
        return self.report(f"/control/v1/timeline/{timeline.id}/settings") or {}

    def attached_to(self, pageserver: Node) -> list[str]:
        """Return the ids of the tenants that a pageserver serves."""
        locations = self.client.call(Scope.PAGESERVER_API, "GET", pageserver.http, "/v1/location_config", timeout_s=10)
        return [tenant for tenant, conf in locations["tenant_shards"] if conf["mode"].startswith("Attached")]

    def _tenants_of(self, pageserver: Node) -> Iterable[Tenant]:
        for tenant in self.attached_to(pageserver):
            found = self.client.call(Scope.PAGESERVER_API, "GET", pageserver.http, f"/v1/tenant/{tenant}/timeline")
            yield Tenant(tenant, int(pageserver.id), [Timeline(timeline["timeline_id"]) for timeline in found])

    def tenant(self, name: str) -> Tenant:
        """Find a tenant by its ID, or by its project's ID or name. Raises ConfigError."""
        tenants = self.tenants()
        found = [tenant for tenant in tenants if name in (tenant.id, tenant.project_id)]
        return self._only(found or [tenant for tenant in tenants if tenant.name == name], "tenant", name)

    def timeline(self, name: str, among: list[Tenant] | None = None) -> tuple[Tenant, Timeline]:
        """Find a timeline by its ID, or as PROJECT/BRANCH, where each is a name or an ID. Raises ConfigError."""
        found = [
            (tenant, timeline)
            for tenant in (self.tenants() if among is None else among)
            for timeline in tenant.timelines
            if name in (timeline.id, f"{tenant.id}/{timeline.id}")
            or name in branch_names((tenant.name, tenant.project_id), (timeline.branch, timeline.branch_id or timeline.branch))
        ]
        # a deleted project keeps its name, which a repeated import takes again
        return self._only([pair for pair in found if not pair[0].deleted] or found, "timeline", name)

    def _only(self, found: list[T], kind: str, name: str) -> T:
        if len(found) > 1:
            raise ConfigError(f"{len(found)} {kind}s match {name!r}: use the ids that `neon-admin timelines` shows")
        if not found:
            where = "" if self.control_plane else " on this host's pageserver"
            raise ConfigError(f"there is no {kind} {name!r}{where}: `neon-admin timelines` lists them")
        return found[0]


def _of_control_plane(error: RequestFailed) -> RequestFailed:
    if error.status is not None:
        return error
    return RequestFailed(f"the control plane at {error}: start it or neon-local, or run neon-admin on another one")


def _node(kind: str, found: dict[str, Any]) -> Node:
    pg = None
    if kind == COMPUTE_HOST:
        http = parse_endpoint(found["url"], what=f"compute host {found['id']}")
    else:
        http, pg = Endpoint(found.get("http_host", found["host"]), found["http_port"]), Endpoint(found["host"], found["port"])
    return Node(kind, found["id"], http, pg, found.get("zone", ""), found.get("scheduling", "active"))


def _tenant(found: dict[str, Any]) -> Tenant:
    return Tenant(
        found["tenant_id"],
        found["pageserver"],
        [
            Timeline(
                one["timeline_id"],
                one["branch"],
                one["safekeepers"],
                one["changing"],
                one.get("branch_id", ""),
                one.get("default", False),
            )
            for one in found["placement"]
        ],
        found["project_id"],
        found["name"],
        found["fixed"],
        found["attached"],
        found["former_pageservers"],
        deleted=bool(found["recoverable_until"]),
        compute_hosts=found.get("compute_hosts", []),
    )
