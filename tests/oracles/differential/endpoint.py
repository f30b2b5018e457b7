"""The product's side: a project and its endpoints, by the public API and through the proxy."""

import time
import uuid
from pathlib import Path
from typing import Any

from neon_services.control_plane.state.endpoints import move_endpoint
from neon_services.control_plane.state.model import State
from neon_services.local import services
from neon_services.local.processes import Process, descendants, kill
from tests.harness import profile
from tests.harness.waiting import is_running, wait_until
from tests.oracles.differential.difference import Difference
from tests.oracles.differential.server import REPLICA_SETTINGS, TEST_SETTINGS, Server
from tests.oracles.differential.sessions import DEADLINE_S, ROLE
from tests.support.control_plane_support import Whole, create_project, ended_operation, import_project
from tests.support.failover_support import Redundant

_SETTINGS = TEST_SETTINGS | {"neon.verify_interval": "10ms"}
_NEVER = -1


class Project:
    """A new project, or one that is adopted from the stopped cluster ``imported``. It has a superuser."""

    def __init__(self, whole: Whole, imported: Path | None, settings: dict[str, str]) -> None:
        self.whole = whole
        if imported is None:
            wish = {"name": "differential", "pg_version": whole.major}
            project_id = create_project(whole, wish)
        else:
            project_id = import_project(whole, imported)
        self._path = f"/projects/{project_id}"
        defaults = {"suspend_timeout_seconds": _NEVER, "pg_settings": _SETTINGS}
        self.call("PATCH", "", {"project": {"default_endpoint_settings": defaults}})
        (branch,) = self.call("GET", "/branches")["branches"]
        self.main = Endpoint(self, branch["id"])
        self.main.configure(settings)
        role = {"name": ROLE, "superuser": True}
        self.call("POST", f"/branches/{branch['id']}/roles", {"role": role})

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """A request below the project's path; returns when the operations that it began have finished."""
        answer = self.whole.control.call(method, self._path + path, body)
        for operation in (answer or {}).get("operations", []):
            if operation["status"] != "finished":
                self._wait_for(operation)
        return answer

    def _wait_for(self, operation: dict[str, Any]) -> None:
        ended = ended_operation(self.whole.control.call, operation, DEADLINE_S)
        if ended["status"] != "finished":
            raise Difference(f"{operation['action']} fails", ended["error"])

    def branch(self, name: str, parent: "Endpoint", point: dict[str, str]) -> "Endpoint":
        """A new branch. ``point`` has ``lsn`` or ``timestamp``, or is empty for the parent's end."""
        wish = {"name": name, "parent_id": parent.branch_id} | {f"parent_{kind}": value for kind, value in point.items()}
        made = self.call("POST", "/branches", {"branch": wish, "endpoints": [{"type": "read_write"}]})
        return Endpoint(self, made["branch"]["id"])

    def restore(self, target: "Endpoint", source: "Endpoint", point: dict[str, str], kept_name: str) -> "Endpoint":
        """Restore a branch to a point of ``source``; the branch that keeps its former state."""
        wish = {"source_branch_id": source.branch_id, "preserve_under_name": kept_name}
        self.call("POST", f"/branches/{target.branch_id}/restore", wish | {f"source_{k}": v for k, v in point.items()})
        target.sessions.close()
        return self._named(kept_name)

    def upgrade(self, target: "Endpoint", major: int, name: str, *, finalize: bool) -> "Endpoint":
        """The branch that this adds: the rehearsal, or with ``finalize`` the one that keeps the old major."""
        wish = {"pg_version": major, "finalize": finalize, "preserve_under_name" if finalize else "name": name}
        self.call("POST", f"/branches/{target.branch_id}/upgrade", wish)
        if finalize:
            target.sessions.close()
        return self._named(name)

    def _named(self, name: str) -> "Endpoint":
        (found,) = (branch for branch in self.call("GET", "/branches")["branches"] if branch["name"] == name)
        return Endpoint(self, found["id"])

    def kill_pageserver(self) -> None:
        """It loses what it has not written to layers, and ingests that WAL again."""
        process = self.whole.pageserver
        assert process.popen is not None
        helpers = descendants(process.popen.pid)
        process.kill()
        kill(helpers)
        process.start()
        self.whole.wait_services()

    def delete(self) -> None:
        """Delete it with all branches and endpoints, and purge its data."""
        self.whole.control.call("DELETE", self._path)
        self.whole.control.operate("DELETE", self._path.replace("/projects/", "/project/"))


class Endpoint(Server):
    """A branch with its endpoint, which is created on first use if the branch has none."""

    durable_lsn_sql = (
        "select coalesce(max(flush_lsn), '0/0')::text from pg_stat_replication where application_name = 'walproposer'"
    )

    def __init__(self, project: Project, branch_id: str) -> None:
        super().__init__()
        self._project, self.branch_id = project, branch_id
        self.own_settings: dict[str, str] = {}
        self.own_password = ""
        self._stops = 0
        self._replica: dict[str, Any] | None = None
        self._described: dict[str, Any] | None = None

    @property
    def _endpoint(self) -> dict[str, Any]:
        if self._described is None:
            found = self._project.call("GET", f"/branches/{self.branch_id}/endpoints")["endpoints"]
            wish = {"endpoint": {"branch_id": self.branch_id, "type": "read_write"}}
            self._described = found[0] if found else self._project.call("POST", "/endpoints", wish)["endpoint"]
            self._call("PATCH", body={"endpoint": profile.API_ENDPOINT | {"standby": self.fails_over}})
        return self._described

    def _call(self, method: str, path: str = "", body: Any = None) -> Any:
        return self._project.call(method, f"/endpoints/{self._endpoint['id']}{path}", body)

    def conninfo(self, database: str) -> str:
        address = f"host={self._endpoint['host']} hostaddr={services.HOST} port={self._project.whole.control.proxy_port}"
        if not self.own_password:
            self.own_password = self._project.call("GET", f"/branches/{self.branch_id}/roles/{ROLE}/reveal_password")[
                "password"
            ]
        return f"{address} sslmode=require user={ROLE} password={self.own_password} dbname={database}"

    @property
    def branch_host(self) -> str:
        return f"{self.branch_id}.{self._endpoint['host'].partition('.')[2]}"

    @property
    def pooled_host(self) -> str:
        return str(self._endpoint["host"]).replace(".", "-pooler.", 1)

    def replica_host(self) -> str:
        """Of the branch's replica, which is created on first use and follows the branch from then on."""
        if self._replica is None:
            wish = {"branch_id": self.branch_id, "type": "read_only", "settings": {"pg_settings": REPLICA_SETTINGS}}
            self._replica = self._project.call("POST", "/endpoints", {"endpoint": wish})["endpoint"]
        return str(self._replica["host"])

    def suspend_replica(self) -> None:
        if self._replica is not None:
            self._project.call("POST", f"/endpoints/{self._replica['id']}/suspend")

    def configure(self, settings: dict[str, str]) -> None:
        self.own_settings |= settings
        wish = {"suspend_timeout_seconds": _NEVER, "settings": {"pg_settings": _SETTINGS | self.own_settings}}
        self._call("PATCH", body={"endpoint": wish})

    def start(self) -> None:
        self.sessions.query("select")  # the proxy wakes it

    def stop(self) -> None:
        """Every second start is cold, and the others adopt the cache. Before a cold one, a leaf is deleted and recovered."""
        self._call("POST", "/suspend")
        self._stops += 1
        if self._stops % 2:
            for directory in self._agents():
                (directory / f"_parked.{self._endpoint['id']}/note").unlink(missing_ok=True)
            self._delete_and_recover()
        self.sessions.close()

    def _delete_and_recover(self) -> None:
        path = f"/branches/{self.branch_id}"
        if self._replica or self.fails_over or self._project.call("GET", path)["branch"]["default"] or self.children():
            return
        record = self._project.whole.control.agent.directory / f"{self._endpoint['id']}.json"
        assert record.exists()
        self._project.call("DELETE", path)
        wait_until(lambda: not record.exists(), "the removal of the compute", DEADLINE_S)  # which would end the next one
        self._project.call("POST", f"{path}/recover")

    def _agents(self) -> dict[Path, Process]:
        whole = self._project.whole
        agents = [host.process for host in whole.hosts.values()] if isinstance(whole, Redundant) else [whole.control.agent]
        return {agent.directory: agent for agent in agents}

    @property
    def fails_over(self) -> bool:
        return isinstance(self._project.whole, Redundant)

    def crash(self, victim: str) -> None:
        """SIGKILL for the test's backends, or for compute_ctl with Postgres and the walproposer."""
        whole = self._project.whole
        fails_over = self.fails_over and victim == "compute"
        if fails_over:
            wait_until(lambda: self._call("GET")["endpoint"]["standby_state"] == "active", "the standby", DEADLINE_S)
        self.start()  # so that there is a backend
        self.kill_compute_of(self.sessions.abandon(), backends_only=victim == "backend")
        wait_until(lambda: self._call("GET")["endpoint"]["current_state"] == "idle", "the endpoint to be idle", DEADLINE_S)
        if fails_over:  # as the control plane would if the host were lost, which other branches' endpoints must not be
            whole.decide(self._move_to_standby)
            # The control plane must read that decision to write one of its own. Until then it would wake the former host.
            self._project.call("PATCH", "", {"project": {"name": f"differential-{uuid.uuid4().hex}"}})

    def kill_compute_of(self, backends: list[int], *, backends_only: bool = False) -> None:
        """Return when all processes of the compute have ended."""
        ours = [pid for agent in self._agents().values() if agent.popen for pid in descendants(agent.popen.pid)]
        compute_ctl = _parent(_parent(backends[0]))
        assert compute_ctl in ours, f"process {compute_ctl} is no compute of this test"
        processes = [compute_ctl, *descendants(compute_ctl)]
        kill(backends if backends_only else processes)
        wait_until(lambda: not any(map(is_running, processes)), "the compute's processes to end", DEADLINE_S)

    def _move_to_standby(self, state: State) -> None:
        _, project = state.project_of_endpoint(self._endpoint["id"])
        move_endpoint(project, self._endpoint["id"], project.endpoints[self._endpoint["id"]].standby_host, time.time())

    def children(self) -> list[str]:
        """The names of the branches whose parent this is."""
        branches = self._project.call("GET", "/branches")["branches"]
        return [branch["name"] for branch in branches if branch.get("parent_id") == self.branch_id]

    def delete(self) -> None:
        """Delete the branch."""
        self.sessions.close()
        self._project.call("DELETE", f"/branches/{self.branch_id}?hard_delete=true")


def _parent(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[1])
