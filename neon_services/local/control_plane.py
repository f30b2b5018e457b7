"""Control plane, compute agent and proxy as processes of one directory, and the calls that set them up."""

import shlex
import urllib.error
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import NeonError
from neon_services.ground.signing import Scope
from neon_services.local import services
from neon_services.local.certificates import Authority
from neon_services.local.cluster import Cluster
from neon_services.local.processes import (
    SCRIPTS,
    Process,
    Spawn,
    execute,
    give_to_services,
    installed_majors,
    make_directory,
    output_of,
    write_private,
)
from neon_services.local.tokens import Tokens
from neon_services.protocols.development import LOCAL_KEY_NAME, new_api_key

ZONE = "db.localhost"
_OWNER, _DATABASE = "neondb_owner", "neondb"
_DAYS = 3650
_CONSOLE_KEY = "neon-local link"


def for_drivers(uri: str) -> str:
    """Return a URI for the same database without DNS and TLS.

    Drivers agree on no way to resolve a private name or to trust a private CA.
    """
    parts = urlsplit(uri)
    login, _, host = parts.netloc.rpartition("@")
    options = f"sslmode=disable&options=endpoint%3D{host.partition('.')[0]}"
    return f"postgresql://{login}@{services.HOST}:{parts.port or 5432}{parts.path}?{options}"


class ControlPlane:
    """The control plane, compute agent and proxy, on top of storage services that are started elsewhere."""

    def __init__(
        self,
        base: Path,
        tokens: Tokens,
        port: int,
        agent_port: int,
        proxy_port: int,
        proxy_http_port: int,
        first_port: int = 55433,
        *,
        https_port: int | None = None,
    ) -> None:
        self.base = base
        self._tokens = tokens
        self.port = port
        self.proxy_port = proxy_port
        self.url = f"http://{services.HOST}:{port}"
        self._make_certificate()
        signing = ("--auth-private-key-file", str(tokens.signing_key), "--auth-public-key-path", str(tokens.keys))
        self.process = services.control_plane(base, port, ZONE, proxy_port, *signing)
        keys = ("--http-auth-public-key-path", str(tokens.keys))
        self.agent = services.compute_agent(base, agent_port, first_port, *keys)
        token = ("--control-plane-token-file", str(tokens.file(Scope.PROXY)))
        web = () if https_port is None else ("--wss", f"{services.HOST}:{https_port}", "--allow-cleartext")
        self.proxy = services.proxy(base, ZONE, proxy_port, proxy_http_port, port, *token, *web)
        self._urls = {
            self.process: f"{self.url}/status",
            self.agent: f"http://{services.HOST}:{agent_port}/v1/status",
            self.proxy: f"http://{services.HOST}:{proxy_http_port}/status",
        }
        self._agent_url = f"http://{services.HOST}:{agent_port}"
        self.key = ""

    def _make_certificate(self) -> None:
        directory = self.base / "tls"
        if not (directory / "server.crt").exists() or not (directory / "server.crt").stat().st_size:
            make_directory(directory)
            key, certificate, _ = Authority(directory, "local", days=_DAYS).issue(f"*.{ZONE}", services.HOST)
            give_to_services(directory / "ca-local.pem")
            write_private(directory / "server.key", key.decode())
            replace_durably(directory / "server.crt", certificate)  # last: it says that the others are there

    def start(self, start: Callable[[Process], None] = Process.start) -> None:
        """Start the processes. Raises ServiceFailed when one does not get ready."""
        for process in self._urls:
            start(process)
        for process in self._urls:
            self.wait_for(process)
        self.find_key()

    def offer_first_key(self, key: str) -> None:
        """Have a new directory's control plane begin with this API key, or with a random one.

        Adding a key later takes a second process, which imports as much as the control plane.
        """
        if not (path := self.base / "api-key").exists():
            write_private(path, f"{key or new_api_key()}\n")
            self.process.argv += [f"--first-api-key-file={path}"]

    def find_key(self, key: str = "", spawn: Spawn = execute) -> None:
        """Take the directory's API key, or make one. ``key`` replaces it."""
        path = self.base / "api-key"
        stored = path.read_text().strip() if path.exists() else ""
        self.key = key or stored
        if not self._is_key_known():  # it is new, or a user has revoked it
            self.key = self._add_key(key, spawn)
            if key:
                self._revoke_earlier_keys(LOCAL_KEY_NAME)
        if self.key != stored:
            write_private(path, f"{self.key}\n")

    def wait_for(self, process: Process) -> None:
        """Wait until the process is ready. Raises ServiceFailed."""
        services.wait_ready(process, self._urls[process])

    def _is_key_known(self) -> bool:
        try:
            return bool(self.key and self.call("GET", "/auth"))
        except urllib.error.HTTPError as error:
            if error.code != 401:
                raise
            return False

    def _add_key(self, given: str, spawn: Spawn) -> str:
        command = [str(SCRIPTS / "control_plane"), "api-key", "--name", LOCAL_KEY_NAME, *(["--stdin"] if given else [])]
        command += ["--remote-storage", services.bucket_option(self.base)]
        try:
            return output_of(spawn, command, given)
        except NeonError as error:
            raise NeonError(f"could not create an API key: {error}") from None

    def _revoke_earlier_keys(self, name: str) -> None:
        for key_id in sorted(key["id"] for key in self.call("GET", "/api_keys") if key["name"] == name)[:-1]:
            self.call("DELETE", f"/api_keys/{key_id}")

    def wake(self, endpoint: str) -> int:
        """Start an endpoint, and return the port of its Postgres."""
        url = f"{self.url}/proxy/api/v1/wake_compute?endpointish={endpoint}"
        return int(services.http("GET", url, token=self._tokens.token(Scope.PROXY))["address"].rpartition(":")[2])

    def operate(self, method: str, path: str, body: Any = None, timeout: float = 60.0) -> Any:
        """Send a request to the operator's API, ``/control/v1``."""
        token = self._tokens.token(Scope.INFRA)
        return services.http(method, f"{self.url}/control/v1{path}", body, timeout, token=token)

    def register(self, cluster: Cluster) -> None:
        """Tell the control plane which nodes there are."""
        pageserver = {"node_id": 1, "listen_pg_addr": services.HOST, "listen_pg_port": cluster.ps_pg_port}
        pageserver |= {"listen_http_addr": services.HOST, "listen_http_port": cluster.ps_http_port}
        self.operate("POST", "/node", pageserver)
        for member in cluster.safekeepers:
            body = {"host": services.HOST, "port": member.pg_port, "http_port": member.http_port}
            place = {"availability_zone_id": f"az{member.id}", "standalone": len(cluster.safekeepers) == 1}
            self.operate("POST", f"/safekeeper/{member.id}", body | place)
        body = {"url": self._agent_url, "pg_versions": sorted(installed_majors())}
        self.operate("POST", "/compute_host/compute1", body)

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request to ``/api/v2``."""
        return services.http(method, f"{self.url}/api/v2{path}", body, token=self.key)

    def renew_console_key(self) -> str:
        """Create a key for the printed login link.

        Terminals and browsers remember links, so the keys of earlier starts are revoked.
        """
        made = self.call("POST", "/api_keys", {"key_name": _CONSOLE_KEY})
        self._revoke_earlier_keys(_CONSOLE_KEY)
        return str(made["key"])

    def projects(self) -> list[dict[str, Any]]:
        """List the projects, newest first."""
        found: list[dict[str, Any]] = self.call("GET", "/projects?limit=400")["projects"]
        return found

    def adopt(self, earlier: Cluster) -> None:
        """Make a project of the tenant that was there before there was a control plane."""
        members = [member.id for member in earlier.safekeepers]
        timeline = {"timeline_id": str(earlier.timeline), "name": "main", "safekeepers": members}
        body = {
            "name": "local",
            "tenant_id": str(earlier.tenant),
            "pg_version": earlier.major,
            "pageserver": 1,
            "generation": 1,
        }
        self.operate("POST", "/project", body | {"timelines": [timeline]})

    def connect(self) -> str:
        """Start the endpoint of the oldest project, creating a project if there is none.

        Return the connection string of its database.
        """
        if not self.projects():
            self.call("POST", "/projects", {"project": {"name": "local"}})
        project = f"/projects/{self.projects()[-1]['id']}"
        branch = self.call("GET", f"{project}/branches?sort_order=asc")["branches"][0]["id"]
        path = f"{project}/branches/{branch}"
        if not self.call("GET", f"{path}/endpoints")["endpoints"]:  # it was adopted
            self.call("POST", f"{project}/endpoints", {"endpoint": {"branch_id": branch}})
        endpoint = self.call("GET", f"{path}/endpoints")["endpoints"][0]
        self.call("POST", f"{project}/endpoints/{endpoint['id']}/start")
        if not any(role["name"] == _OWNER for role in self.call("GET", f"{path}/roles")["roles"]):
            self.call("POST", f"{path}/roles", {"role": {"name": _OWNER}})
        owned = [found["name"] for found in self.call("GET", f"{path}/databases")["databases"] if found["owner_name"] == _OWNER]
        if not owned and not self._has(f"{path}/databases/{_DATABASE}"):
            self.call("POST", f"{path}/databases", {"database": {"name": _DATABASE, "owner_name": _OWNER}})
        database = quote(owned[0], safe="") if owned and _DATABASE not in owned else _DATABASE
        query = f"branch_id={branch}&database_name={database}&role_name={_OWNER}"
        if self._has(f"{path}/roles/{_OWNER}/reveal_password"):
            return f"{self.call('GET', f'{project}/connection_uri?{query}')['uri']}&hostaddr={services.HOST}"
        # SQL has changed the password, so psql has to ask for it
        options = f"sslmode=require&channel_binding=require&hostaddr={services.HOST}"
        return f"postgresql://{_OWNER}@{endpoint['host']}:{self.proxy_port}/{database}?{options}"

    def _has(self, path: str) -> bool:
        try:
            self.call("GET", path)
        except urllib.error.HTTPError as error:
            if error.code not in (404, 412):
                raise
            return False
        return True

    def exports(self) -> str:
        """Return the shell's export command for Neon's tools. With it, the zone's names reach this machine without DNS."""
        port = "" if self.proxy_port == 5432 else f" PGPORT={self.proxy_port}"
        key = f"NEON_API_KEY=$(cat {shlex.quote(str(self.base / 'api-key'))})"
        return f"export NEON_API_HOST={self.url}/api/v2 {key} PGHOSTADDR={services.HOST}{port}"
