"""The whole system on loopback: storage, control plane, one compute host and a proxy; and projects in it."""

import asyncio
import contextlib
import os
import subprocess
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import psycopg

from neon_services.control_plane.reconcile.commit_watermarks import read_notes
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import State
from neon_services.ground.auth import Scope
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.local import services
from neon_services.local.control_plane import ControlPlane
from neon_services.local.processes import give_to_services, kill, make_directory
from neon_services.local.tokens import Tokens
from tests.harness.ports import first_agent_port
from tests.harness.waiting import wait_until
from tests.support.cluster import Cluster, descendants, free_port


class Whole(Cluster):
    """Storage with a control plane, one compute host and a proxy.

    Without ``agent_options`` every start is cold, so that what a test reads after a suspension comes from the storage.
    """

    def __init__(self, base: Path, agent_options: Sequence[str] = ("--no-warm-wake",), proxy_port: int = 0) -> None:
        make_directory(base)
        tokens = Tokens(base)
        super().__init__(base, safekeepers=4, tokens=tokens)
        self.control = ControlPlane(
            base, tokens, free_port(), free_port(), proxy_port or free_port(), free_port(), first_port=first_agent_port()
        )
        self.control.agent.argv += agent_options
        self.control_plane_port = self.control.port

    def start(self) -> None:
        self.control.start()
        self.control.register(self)
        self.start_services()

    def close(self) -> None:
        for process in (self.control.proxy, self.control.agent, self.control.process):
            if process.popen is not None:
                pids = descendants(process.popen.pid)
                process.kill()
                kill(pids)
        super().close()

    def state(self) -> State:
        """What the log of decisions says."""
        return asyncio.run(ControlLog(LocalFsStorage(self.base / "remote"), writer="tests").read())

    def branch_of(self, project: str, branch: str) -> tuple[str, str]:
        """Tenant and timeline behind a branch, as the log of decisions says."""
        found = self.state().project(project.rpartition("/")[2])
        return found.tenant, found.branch(branch).timeline

    def decide(self, change: Callable[[State], object]) -> None:
        """Write a decision that the API would refuse, as an earlier release may have."""
        asyncio.run(ControlLog(LocalFsStorage(self.base / "remote"), writer="tests").decide("by a test", change))
        control = self.base / "remote" / "control"  # its temporary files come and go
        for entry in (*control.glob("log/*.json"), *control.glob("snapshot"), *control.glob("snapshot/*.json")):
            give_to_services(entry)

    def offloaded(self, project: str, branch: str) -> int:
        """Up to where the bucket has the WAL of a branch."""
        tenant, timeline = self.branch_of(project, branch)
        parts = (self.base / "remote-wal" / tenant / timeline).glob("*.partial")
        return max((int(path.name.split("_")[2], 16) for path in parts), default=0)

    def noted(self, project: str, branch: str) -> int:
        """Up to where the bucket knows that a branch was committed."""
        note = asyncio.run(read_notes(LocalFsStorage(self.base / "remote"))).latest.get(self.branch_of(project, branch)[1])
        return 0 if note is None else note.lsn

    def members(self, tenant: str, timeline: str) -> list[int]:
        """The safekeepers of a timeline, once no change is under way."""
        projects = self.state().projects.values()
        found = next(project for project in projects if project.tenant == tenant).timelines[timeline]
        return [*found.safekeepers, *found.new_safekeepers]

    def logs(self) -> str:
        ours = [self.control.process, self.control.agent, self.control.proxy]
        return "\n".join([super().logs(), *(f"--- {p.name}\n{p.tail(25)}" for p in ours)])


class LikeLocal(Whole):
    """Its proxy also serves HTTPS, and takes clients without TLS, as that of neon-local does."""

    def __init__(self, base: Path, proxy_port: int = 0, https_port: int = 0) -> None:
        super().__init__(base, (), proxy_port)
        self.https_port = https_port or free_port()
        self.control.proxy.argv += ["--wss", f"127.0.0.1:{self.https_port}", "--allow-cleartext"]
        self.control.proxy.argv += [f"--control-plane={self.control.url}"]


def ended_operation(api: Callable[[str, str], Any], operation: dict[str, Any], timeout: float) -> dict[str, Any]:
    """Return the operation as it is when it has finished or failed."""
    path = f"/projects/{operation['project_id']}/operations/{operation['id']}"

    def ended() -> dict[str, Any] | None:
        found: dict[str, Any] = api("GET", path)["operation"]
        return None if found["status"] == "running" else found

    return dict(wait_until(ended, f"the end of {operation['action']}", timeout))


def create_project(whole: Whole, wish: dict[str, Any]) -> str:
    """Return its ID when it is ready. On a slow machine the API answers earlier, with operations that still run."""
    made = whole.control.call("POST", "/projects", {"project": wish})
    project_id: str = made["project"]["id"]
    for operation in made["operations"]:
        ended = ended_operation(whole.control.call, operation, 180)
        assert ended["status"] == "finished", ended
    return project_id


class Project:
    """A project, by the API."""

    def __init__(self, whole: Whole, name: str) -> None:
        self._open(whole, create_project(whole, {"name": name}))

    @classmethod
    def existing(cls, whole: Whole, project_id: str) -> "Project":
        """One that somebody else has made."""
        found = cls.__new__(cls)
        found._open(whole, project_id)
        return found

    def _open(self, whole: Whole, project_id: str) -> None:
        self.api, self.path = whole.control.call, f"/projects/{project_id}"
        branches = self.api("GET", f"{self.path}/branches")["branches"]
        self.main: str = next(branch["id"] for branch in branches if branch["default"])

    def uri(self, branch: str | None = None, **parameters: str) -> str:
        """The connection string of a branch; the zone's names lead to this machine."""
        query = f"branch_id={branch or self.main}&database_name=neondb&role_name=neondb_owner"
        more = "".join(f"&{name}={value}" for name, value in parameters.items())
        return f"{self.api('GET', f'{self.path}/connection_uri?{query}')['uri']}&hostaddr=127.0.0.1{more}"

    def query(self, sql: str, branch: str | None = None, uri: str | None = None) -> list[tuple[Any, ...]]:
        """Rows, by a new connection through the proxy."""
        with psycopg.connect(uri or self.uri(branch), autocommit=True, connect_timeout=60) as session:
            cursor = session.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def endpoint_uri(self, endpoint_id: str) -> str:
        query = f"endpoint_id={endpoint_id}&database_name=neondb&role_name=neondb_owner"
        return f"{self.api('GET', f'{self.path}/connection_uri?{query}')['uri']}&hostaddr=127.0.0.1"

    def add_replica(self, branch: str | None = None, **wish: Any) -> str:
        """Its id."""
        body = {"endpoint": {"branch_id": branch or self.main, "type": "read_only", **wish}}
        endpoint_id: str = self.api("POST", f"{self.path}/endpoints", body)["endpoint"]["id"]
        return endpoint_id

    def endpoint(self, branch: str | None = None) -> dict[str, Any]:
        found: dict[str, Any] = self.api("GET", f"{self.path}/branches/{branch or self.main}/endpoints")["endpoints"][0]
        return found

    def make_branch(self, name: str, **wish: str) -> str:
        """A branch with an endpoint; its id."""
        body = {"branch": {"name": name, **wish}, "endpoints": [{"type": "read_write"}]}
        made = self.api("POST", f"{self.path}/branches", body)
        assert {operation["status"] for operation in made["operations"]} == {"finished"}
        branch_id: str = made["branch"]["id"]
        return branch_id


@contextlib.contextmanager
def running_whole(name: str, next_keys: bytes = b"", kind: type[Whole] = Whole, **options: Any) -> Iterator[Whole]:
    """Everything started, and at the end stopped and removed. ``next_keys``: services accept tokens of these, too."""
    base = Path(f"/tmp/neon-{name[:13]}-{os.getpid()}")  # the paths of sockets below it must fit with any process ID
    running = kind(base, **options)
    assert running.tokens is not None
    running.tokens.keys.write_bytes(running.tokens.public_pem + next_keys)
    try:
        running.start()
        yield running
    except BaseException:
        print(running.logs())
        raise
    finally:
        running.close()
        subprocess.run(["rm", "-rf", str(base)], check=True)


def import_project(whole: Whole, data: Path) -> str:
    """Import a stopped cluster as a new tenant, and have the control plane adopt that; the project's id."""
    tenant, timeline = TenantId.generate(), TimelineId.generate()
    attachment = {"mode": "AttachedSingle", "generation": 1, "tenant_conf": {}}
    whole.ask_pageserver("PUT", f"/v1/tenant/{tenant}/location_config", attachment)
    path = f"/v1/tenant/{tenant}/timeline/{timeline}"
    backup = subprocess.run(["tar", "-c", "-C", data, "."], capture_output=True, check=True).stdout
    headers = {"Authorization": f"Bearer {whole.token(Scope.PAGESERVER_API)}"}
    request = urllib.request.Request(f"{whole.pageserver_api}{path}/import_basebackup", backup, headers, method="PUT")
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=600).close()
    members = whole.safekeepers[:3]
    services.register_timeline(members, tenant, timeline, whole.major, whole.ask_pageserver("GET", path)["last_record_lsn"])
    main = {"timeline_id": str(timeline), "name": "main", "safekeepers": [member.id for member in members]}
    tenancy = {"tenant_id": str(tenant), "pg_version": whole.major, "pageserver": 1, "generation": 1}
    project_id: str = whole.control.operate("POST", "/project", tenancy | {"name": "imported", "timelines": [main]})[
        "project_id"
    ]
    return project_id


def restart(member):
    member.process.start()
    services.wait_ready(member.process, f"{member.url}/v1/status")
