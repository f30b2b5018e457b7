"""A proxy process in front of a stock Postgres with TLS, and a control plane that says what a test wants it to say."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import tempfile
import threading
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from neon_services.local.processes import SCRIPTS, Process, give_to_services, make_directory
from neon_services.local.services import wait_ready
from tests.harness.credentials import Authority
from tests.harness.waiting import wait_until
from tests.support.cluster import free_port, installed_major
from tests.support.stock_server import StockServer

ZONE = "db.test"
USER, PASSWORD, DATABASE = "app_owner", "npg_Sécret;1", "app"
SOCKETS_AT_REST = 6  # three that listen, and the event loop's own
ENDPOINT = "ep-quiet-lake-12345678"


@dataclass
class FakeEndpoint:
    """What the control plane says of one endpoint. ``wake`` may do something before it does."""

    port: int
    status: int = 200
    allowed_ips: list[str] = field(default_factory=list)
    wake: Callable[[], None] = lambda: None
    refusal: dict[str, str] = field(default_factory=lambda: {"msg": "not now"})


class _Server(ThreadingHTTPServer):
    """One that also ends connections that wait for their next request."""

    daemon_threads = True

    def __init__(self, *arguments: Any) -> None:
        self.connections: list[socket.socket] = []
        super().__init__(*arguments)

    def get_request(self) -> tuple[socket.socket, Any]:
        connection, address = super().get_request()
        self.connections.append(connection)
        return connection, address

    def stop(self) -> None:
        self.shutdown()
        self.server_close()
        for connection in self.connections:
            with contextlib.suppress(OSError):  # it has ended by itself
                connection.shutdown(socket.SHUT_RDWR)


class FakeControlPlane:
    """Answers over HTTP from a thread, and keeps what it was asked."""

    def __init__(self) -> None:
        self.endpoints: dict[str, FakeEndpoint] = {}
        self.proxies: list[int] = []  #: their HTTP ports
        self.asked: list[tuple[str, dict[str, str]]] = []
        self.api_requests: list[tuple[str, str, dict[str, str], bytes]] = []
        self.api_answer: tuple[int, dict[str, str], bytes] = (200, {"Content-Type": "application/json"}, b"{}")
        plane = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
                if self.path.startswith(("/api/v2", "/console/")):
                    plane.api_requests.append((self.command, self.path, dict(self.headers.items()), body))
                    self.answer(*plane.api_answer)
                    return
                path, _, query = self.path.partition("?")
                status, value = plane.answer(path, dict(urllib.parse.parse_qsl(query)))
                self.answer(status, {"Content-Type": "application/json"}, json.dumps(value).encode())

            do_POST = do_PATCH = do_DELETE = do_PUT = do_GET

            def answer(self, status: int, headers: dict[str, str], body: bytes) -> None:
                self.send_response(status)
                for name, value in headers.items():
                    self.send_header(name, value)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: Any) -> None:
                pass

        self._handler = Handler
        self.port = free_port()
        self.start()

    def start(self) -> None:
        self._server = _Server(("127.0.0.1", self.port), self._handler)
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self._server.stop()

    def answer(self, path: str, query: dict[str, str]) -> tuple[int, dict[str, Any]]:
        request = path.removeprefix("/proxy/api/v1/")
        if request == "moves":
            peers = [f"127.0.0.1:{port}" for port in self.proxies if str(port) != query["port"]]
            return 200, {"moves": {}, "again_in_s": 0.5, "peers": peers}
        self.asked.append((request, query))
        found = self.endpoints.get(query["endpointish"])
        if found is None:
            return 404, {"msg": "no such endpoint"}
        if request == "get_endpoint_access_control":
            return 200, {"role_secret": "", "project_id": "p", "allowed_ips": found.allowed_ips}
        if found.status != 200:
            return found.status, found.refusal
        found.wake()
        return 200, {"address": f"127.0.0.1:{found.port}", "server_name": None, "aux": {"cold_start_info": "warm"}}

    def wakes(self, endpoint: str) -> int:
        """How often this endpoint was asked for."""
        return sum(request == "wake_compute" and query["endpointish"] == endpoint for request, query in self.asked)


@dataclass
class Front:
    """Everything that a test needs."""

    directory: Path
    authority: Authority
    server: StockServer
    plane: FakeControlPlane
    proxy: Process
    port: int
    https_port: int
    http_port: int

    def connstr(self, endpoint: str = ENDPOINT, **more: str) -> str:
        """As `neonctl connection-string` prints it; the address is given because the name is not in the DNS."""
        words = {
            "host": f"{endpoint}.{ZONE}",
            "hostaddr": "127.0.0.1",
            "port": str(self.port),
            "user": USER,
            "password": PASSWORD,
            "dbname": DATABASE,
            "sslmode": "verify-full",
            "channel_binding": "require",
            "sslrootcert": str(self.authority.ca_file),
            "connect_timeout": "20",
        } | more
        return " ".join(f"{name}='{value}'" for name, value in words.items() if value)

    def psql(self, sql: str, endpoint: str = ENDPOINT, **more: str) -> str:
        """What psql prints, errors included."""
        return subprocess.run(
            ["psql", "-XAtq", self.connstr(endpoint, **more), "-c", sql],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=60,
            check=False,
            env={"PATH": os.environ["PATH"], "HOME": str(self.directory)},
        ).stdout.strip()

    def metric(self, name: str) -> float:
        """The sum of a metric's values over its labels."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{self.http_port}/metrics", timeout=10) as answer:
            lines = answer.read().decode().splitlines()
        return sum(float(line.rsplit(" ", 1)[1]) for line in lines if name in (line.split("{")[0], line.split(" ")[0]))

    def backends(self) -> int:
        """Sessions of clients at the server."""
        return self.server.query(f"select count(*) from pg_stat_activity where usename = '{USER}'")[0][0]

    def wait_for_connections(self, count: int) -> None:
        """Until the proxy has so many clients."""
        wait_until(lambda: self.metric("proxy_open_client_connections") == count, f"{count} clients of the proxy", 20)

    def wait_idle(self) -> None:
        """Until nothing is left of any client, neither here nor there."""
        self.wait_for_connections(0)
        wait_until(lambda: self.backends() == 0, "the server's sessions to be over", 20)
        wait_until(lambda: len(self.sockets()) <= SOCKETS_AT_REST, f"sockets to be closed: {len(self.sockets())} are open", 20)
        log = self.proxy.log.read_text()
        assert "Traceback" not in log and "exception" not in log.lower(), log[-5000:]

    def sockets(self) -> set[str]:
        """The proxy's sockets, without connections to the control plane, which are kept for a while."""
        assert self.proxy.popen is not None
        found = set()
        for link in Path(f"/proc/{self.proxy.popen.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # closed since
                found.add(str(link.readlink()))
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
        kept = {f"socket:[{row[9]}]" for row in rows if int(row[2].split(":")[1], 16) == self.plane.port}
        return {name for name in found - kept if name.startswith("socket:")}


def stock_server_with_tls(directory: Path, key: bytes, certificate: bytes) -> StockServer:
    """A Postgres that plays every compute: passwords by SCRAM, and only with TLS."""
    server = StockServer(directory, installed_major())
    server.initialise()
    for name, content in (("server.key", key), ("server.crt", certificate)):
        path = server.pgdata / name
        path.write_bytes(content)
        path.chmod(0o600)
        give_to_services(path)
    with (server.pgdata / "postgresql.conf").open("a") as file:
        file.write("ssl = on\npassword_encryption = 'scram-sha-256'\nfsync = off\nmax_connections = 200\n")
    (server.pgdata / "pg_hba.conf").write_text(
        "local all cloud_admin trust\nhost all cloud_admin 127.0.0.1/32 trust\nhostssl all all 127.0.0.1/32 scram-sha-256\n"
    )
    server.start()
    server.query(f"create role {USER} login password '{PASSWORD}'")
    server.query(f"create database {DATABASE} owner {USER}")
    return server


def proxy_process(directory: Path, plane_ports: list[int], *options: str) -> tuple[Process, int, int, int]:
    """A proxy that is ready, and its three ports. The certificate is in the directory."""
    postgres, https, http = free_port(), free_port(), free_port()
    argv = [str(SCRIPTS / "proxy"), "--zone", ZONE, "--proxy", f"127.0.0.1:{postgres}", "--http", f"127.0.0.1:{http}"]
    argv += ["--tls-key", str(directory / "server.key"), "--tls-cert", str(directory / "server.crt")]
    argv += ["--wss", f"127.0.0.1:{https}"]
    for port in plane_ports:
        argv += ["--control-plane", f"http://127.0.0.1:{port}"]
    process = Process(f"proxy-{postgres}", [*argv, *options], directory / "proxy")
    process.start()
    wait_ready(process, f"http://127.0.0.1:{http}/status", 20)
    return process, postgres, https, http


@contextlib.contextmanager
def running_front(*options: str) -> Iterator[Front]:
    """All of it, gone at the end."""
    directory = Path(tempfile.mkdtemp(prefix="neon-proxy-"))
    directory.chmod(0o755)
    give_to_services(directory)
    authority = Authority(directory)
    authority.install(directory, f"*.{ZONE}")
    give_to_services(directory / "server.key")
    plane = FakeControlPlane()
    server: StockServer | None = None
    proxy: Process | None = None
    try:
        make_directory(directory / "server")
        server = stock_server_with_tls(
            directory / "server", (directory / "server.key").read_bytes(), (directory / "server.crt").read_bytes()
        )
        plane.endpoints[ENDPOINT] = FakeEndpoint(server.port)
        proxy, port, https_port, http_port = proxy_process(directory, [plane.port], *options)
        yield Front(directory, authority, server, plane, proxy, port, https_port, http_port)
    finally:
        if proxy is not None:
            proxy.stop()
        if server is not None:
            server.stop()
        plane.stop()
        shutil.rmtree(directory)


@contextlib.contextmanager
def another_proxy(front: Front, planes: list[int], *options: str) -> Iterator[Front]:
    """In front of the same server."""
    process, port, https_port, http_port = proxy_process(front.directory, planes, *options)
    try:
        yield replace(front, proxy=process, port=port, https_port=https_port, http_port=http_port)
    finally:
        assert process.stop() == 0
