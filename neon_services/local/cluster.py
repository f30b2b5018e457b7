"""The storage as processes of one directory, with one tenant, and computes on it: what ``make local`` and the tests share."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.signing import Scope
from neon_services.local import services
from neon_services.local.processes import Process
from neon_services.local.tokens import Tokens


class Cluster:
    """Broker, safekeepers and a pageserver. ``port`` says where each listens, by its name and by its name with ``http``."""

    patience_s = 60.0  #: how long a service may take to start, and the pageserver to answer

    def __init__(
        self,
        base: Path,
        tenant: TenantId,
        timeline: TimelineId,
        *,
        major: int,
        password: str,
        port: Callable[[str], int],
        safekeepers: int = 3,
        voters: int | None = None,
        safekeeper_options: Sequence[str] = (),
        tokens: Tokens | None = None,
    ) -> None:
        """Set up the storage's processes. Without ``tokens`` no service requires authentication."""
        keys = [] if tokens is None else ["--auth-public-key-path", str(tokens.keys)]
        if tokens is not None:
            safekeeper_options = [*safekeeper_options, *services.safekeeper_tokens(tokens)]
        self.tokens = tokens
        self.base = base
        self.tenant = tenant
        self.timeline = timeline
        self.major = major
        self.password = password
        self.generation = 1
        #: Where the pageserver asks for its tenants; None: it keeps those that it was given.
        self.control_plane_port: int | None = None
        self.broker_port = port("broker")
        self.broker = services.storage_broker(base, self.broker_port, *keys)
        self.safekeepers = []
        for node_id in range(1, safekeepers + 1):
            pg_port, http_port = port(f"safekeeper{node_id}"), port(f"safekeeper{node_id} http")
            process = services.safekeeper(base, node_id, pg_port, http_port, self.broker_port, *safekeeper_options)
            self.safekeepers.append(
                services.Safekeeper(node_id, pg_port, http_port, process, self.token(Scope.SAFEKEEPER_DATA))
            )
        self.voters = self.safekeepers[:voters]  # members of new timelines
        self.ps_pg_port, self.ps_http_port = port("pageserver"), port("pageserver http")
        self.pageserver_api = f"http://{services.HOST}:{self.ps_http_port}"
        self.pageserver = services.pageserver(base)

    def token(self, scope: Scope, tenant: TenantId | None = None, **claims: str) -> str | None:
        """Return a token of this scope, or None if the services require no authentication."""
        return None if self.tokens is None else self.tokens.token(scope, tenant, **claims)

    def ask_pageserver(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request to the pageserver's HTTP API."""
        return services.http(
            method, f"{self.pageserver_api}{path}", body, self.patience_s, token=self.token(Scope.PAGESERVER_API)
        )

    @property
    def services(self) -> list[Process]:
        """Return all processes but computes, in the order of their start."""
        return [self.broker, *(safekeeper.process for safekeeper in self.safekeepers), self.pageserver]

    def write_pageserver_config(self) -> None:
        """Write the pageserver's identity and settings; done again after its disk was wiped."""
        services.write_pageserver_config(
            self.base, self.ps_pg_port, self.ps_http_port, self.broker_port, self.control_plane_port, self.tokens
        )

    def start_services(self, start: Callable[[Process], None] = Process.start) -> None:
        """Start everything but computes. Raises ServiceFailed when one of them does not get ready."""
        self.write_pageserver_config()
        for process in self.services:
            start(process)
        self.wait_services()

    def wait_services(self) -> None:
        """Wait until every service that was started answers. Raises ServiceFailed."""
        urls = [f"http://{services.HOST}:{self.broker_port}/status"]
        urls += [f"{safekeeper.url}/v1/status" for safekeeper in self.safekeepers]
        for process, url in zip(self.services, [*urls, f"{self.pageserver_api}/v1/status"], strict=True):
            if process.popen is not None:
                services.wait_ready(process, url, self.patience_s)

    def attach_tenant(self, generation: int | None = None) -> None:
        """Attach the tenant to the pageserver with a generation."""
        self.generation = generation or self.generation
        body = {"mode": "AttachedSingle", "generation": self.generation, "tenant_conf": {}}
        self.ask_pageserver("PUT", f"/v1/tenant/{self.tenant}/location_config", body)

    def timeline_detail(self, timeline: TimelineId | None = None) -> dict[str, Any]:
        """Return the pageserver's TimelineInfo."""
        found: dict[str, Any] = self.ask_pageserver("GET", f"/v1/tenant/{self.tenant}/timeline/{timeline or self.timeline}")
        return found

    def create_timeline(self, timeline: TimelineId, *, ancestor: TimelineId | None = None, lsn: str | None = None) -> None:
        """Create a timeline at the pageserver (bootstrap, or a branch) and at its safekeepers.

        When that was cut off it can be done again, as long as nothing has written to the timeline.
        """
        body: dict[str, Any] = {"new_timeline_id": str(timeline), "pg_version": self.major}
        if ancestor is not None:
            body |= {"ancestor_timeline_id": str(ancestor)} | ({} if lsn is None else {"ancestor_start_lsn": lsn})
        self.ask_pageserver("POST", f"/v1/tenant/{self.tenant}/timeline", body)
        start = self.timeline_detail(timeline)["last_record_lsn"]
        services.register_timeline(self.voters, self.tenant, timeline, self.major, start)

    def storage_of(self, timeline: TimelineId, safekeeper_ports: Sequence[int] | None = None) -> dict[str, Any]:
        """Return the fields of a compute's specification that say where WAL and pages of a timeline are."""
        ports = safekeeper_ports or [member.pg_port for member in self.voters]
        return {
            "tenant_id": str(self.tenant),
            "timeline_id": str(timeline),
            "pageserver_connstring": f"postgresql://no_user@{services.HOST}:{self.ps_pg_port}",
            "safekeeper_connstrings": [f"{services.HOST}:{port}" for port in ports],
            "safekeepers_generation": 1,
            "storage_auth_token": self.token(Scope.TENANT, self.tenant, timeline_id=str(timeline)),
        }

    def compute(
        self,
        name: str,
        timeline: TimelineId,
        ports: tuple[int, int, int],
        *,
        settings: Mapping[str, str] | None = None,
        safekeeper_ports: Sequence[int] | None = None,
    ) -> Process:
        """Return a compute of a timeline, not started, with its ports for SQL, the HTTP API, and the internal one."""
        storage = self.storage_of(timeline, safekeeper_ports)
        services.write_compute_config(self.base, name, storage, self.password, settings or {})
        return services.compute_ctl(self.base, name, self.major, *ports)
