"""The command line and the configuration of each service: the one place where they are written for processes on this machine.

Everything listens on 127.0.0.1 only. A service's files are in ``<base>/<name>``, its log is ``<base>/<name>.log``.
"""

import functools
import hashlib
import json
import secrets
import ssl
import time
import urllib.error
import urllib.request
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from neon_services.ground.errors import ConfigError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.signing import Scope
from neon_services.local.processes import POSTGRES, SCRIPTS, Process, ServiceFailed, make_directory, write_private
from neon_services.local.tokens import Tokens

HOST = "127.0.0.1"
SUPERUSER = "cloud_admin"
ROOT_KEY = "root.key"


def _opener(*handlers: urllib.request.BaseHandler) -> urllib.request.OpenerDirector:
    return urllib.request.build_opener(urllib.request.ProxyHandler({}), *handlers)  # a proxy does not lead to this machine


@functools.cache
def _default_opener() -> urllib.request.OpenerDirector:
    # Without a context, the opener would read all of the system's certificate authorities, although none is for this machine.
    return _opener(urllib.request.HTTPSHandler(context=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)))


def _trusting(ca_file: Path) -> urllib.request.OpenerDirector:
    from neon_services.ground.tls import client_context  # slow to import, and neon-admin needs this module

    return _opener(urllib.request.HTTPSHandler(context=client_context(ca_file)))


def http(
    method: str, url: str, body: Any = None, timeout: float = 60.0, *, token: str | None = None, ca_file: Path | None = None
) -> Any:
    """Send a JSON request and return its JSON answer. Raises urllib.error.HTTPError with the body in its message."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json"} | ({} if token is None else {"Authorization": f"Bearer {token}"})
    request = urllib.request.Request(url, data=data, method=method, headers=headers)
    opener = _default_opener() if ca_file is None else _trusting(ca_file)
    try:
        with opener.open(request, timeout=timeout) as answer:
            text = answer.read().decode()
    except urllib.error.HTTPError as error:
        error.msg = f"{error.msg}: {error.read().decode(errors='replace')[:4000]}"
        raise
    return json.loads(text) if text.strip() else None


def wait_ready(process: Process, url: str, timeout: float = 60.0) -> None:
    """Wait until a service answers at its status URL, and a compute also that it runs. Raises ServiceFailed."""
    began = time.monotonic()
    while process.running and (waited_s := time.monotonic() - began) < timeout:
        try:
            status = (http("GET", url, timeout=2) or {}).get("status", "running")
        except OSError:  # not yet
            status = ""
        if status == "running":
            return
        if status == "failed":
            break
        time.sleep(max(0.005, waited_s / 50))  # on a slow host, frequent polls delay the start
    raise ServiceFailed(process)


def storage_broker(base: Path, port: int, *options: str) -> Process:
    """Return the storage broker's process, not started."""
    argv = [str(SCRIPTS / "storage_broker"), "--listen-addr", f"{HOST}:{port}", *options]
    return Process("broker", argv, base / "broker")


@dataclass
class Safekeeper:
    """One safekeeper process, and the token that it requires, if any."""

    id: int
    pg_port: int
    http_port: int
    process: Process
    token: str | None = None

    @property
    def url(self) -> str:
        return f"http://{HOST}:{self.http_port}"

    def status(self, tenant: TenantId, timeline: TimelineId) -> dict[str, Any]:
        """Return the safekeeper's TimelineStatus."""
        return http("GET", f"{self.url}/v1/tenant/{tenant}/timeline/{timeline}", token=self.token)

    def digest(self, tenant: TenantId, timeline: TimelineId, from_lsn: str, until_lsn: str) -> str:
        """Return the SHA-256 of a range of WAL."""
        query = f"from_lsn={from_lsn}&until_lsn={until_lsn}"
        return http("GET", f"{self.url}/v1/tenant/{tenant}/timeline/{timeline}/digest?{query}", token=self.token)["sha256"]


def safekeeper(base: Path, node_id: int, pg_port: int, http_port: int, broker_port: int, *options: str) -> Process:
    """Return the process of a safekeeper that keeps WAL in the bucket ``<base>/remote-wal``."""
    directory = base / f"safekeeper{node_id}"
    argv = [str(SCRIPTS / "safekeeper"), "-D", str(directory), "--id", str(node_id)]
    argv += ["--listen-pg", f"{HOST}:{pg_port}", "--listen-http", f"{HOST}:{http_port}"]
    argv += ["--broker-endpoint", f"http://{HOST}:{broker_port}", "--availability-zone", f"az{node_id}"]
    argv += ["--remote-storage", bucket_option(base, "remote-wal"), *options]
    return Process(directory.name, argv, directory)


def safekeeper_tokens(tokens: Tokens) -> list[str]:
    """Return the options with which a safekeeper asks for tokens, and shows its own."""
    keys = [
        word for option in ("--pg-auth-public-key-path", "--http-auth-public-key-path") for word in (option, str(tokens.keys))
    ]
    return [*keys, "--auth-token-path", str(tokens.file(Scope.SAFEKEEPER_DATA))]


def pageserver(base: Path) -> Process:
    """Return the pageserver's process. Call ``write_pageserver_config`` before it starts."""
    directory = base / "pageserver"
    return Process("pageserver", [str(SCRIPTS / "pageserver"), "-D", str(directory)], directory)


def write_pageserver_config(
    base: Path,
    pg_port: int,
    http_port: int,
    broker_port: int,
    control_plane_port: int | None = None,
    tokens: Tokens | None = None,
) -> None:
    """Write the pageserver's identity and settings. It keeps layers in the bucket ``<base>/remote``."""
    directory = base / "pageserver"
    make_directory(directory)
    control_plane = "control_plane_emergency_mode = true"
    if control_plane_port is not None:
        control_plane = f"control_plane_api = 'http://{HOST}:{control_plane_port}/upcall/v1/'"
        address = {"host": HOST, "port": pg_port, "http_host": HOST, "http_port": http_port, "availability_zone_id": "az1"}
        (directory / "metadata.json").write_text(json.dumps(address))
    (directory / "identity.toml").write_text("id = 1\n")
    (directory / "pageserver.toml").write_text(
        f"listen_pg_addr = '{HOST}:{pg_port}'\n"
        f"listen_http_addr = '{HOST}:{http_port}'\n"
        f"broker_endpoint = 'http://{HOST}:{broker_port}'\n"
        f"pg_distrib_dir = '{POSTGRES}'\n"
        f"remote_storage = {bucket_option(base)}\n"
        f"{control_plane}\n{'' if tokens is None else _pageserver_tokens(tokens)}"
        "[tenant_config]\n"
        "checkpoint_distance = 67108864\n"
    )


def _pageserver_tokens(tokens: Tokens) -> str:
    settings = {
        "pg_auth_type": "NeonJWT",
        "http_auth_type": "NeonJWT",
        "auth_validation_public_key_path": tokens.keys,
        "safekeeper_token_path": tokens.file(Scope.SAFEKEEPER_DATA),
        "control_plane_api_token_path": tokens.file(Scope.GENERATIONS_API),
    }
    return "".join(f"{name} = {json.dumps(str(value), ensure_ascii=False)}\n" for name, value in settings.items())


def bucket_option(base: Path, name: str = "remote") -> str:
    """Return a value of ``--remote-storage``, by default the control plane's.

    It is encrypted if the directory has a root key.
    """
    path, root_key, keys = (json.dumps(str(base / part), ensure_ascii=False) for part in (name, ROOT_KEY, "remote"))
    encryption = f", encryption = {{ root_keys_file = {root_key}, keys = {{ local_path = {keys} }} }}"
    return f"{{ local_path = {path}{encryption if (base / ROOT_KEY).exists() else ''} }}"


def make_root_key(base: Path) -> None:
    """Create the root key that encrypts a new directory's bucket.

    Raises ConfigError if the directory has unencrypted data.
    """
    if not (base / ROOT_KEY).exists():
        if (base / "remote").exists():
            raise ConfigError(f"--encrypt: {base} has a bucket already, and no {ROOT_KEY}: choose a new directory with --data")
        write_private(base / ROOT_KEY, f"{secrets.token_hex(32)}\n")


def control_plane(base: Path, port: int, zone: str, proxy_port: int, *options: str) -> Process:
    """Return the process of a control plane whose log is in the bucket ``<base>/remote``."""
    directory = base / "control_plane"
    make_directory(directory)
    key = directory / "password.key"
    if not key.exists():
        write_private(key, secrets.token_hex(32))
    argv = [str(SCRIPTS / "control_plane"), "run", "--listen", f"{HOST}:{port}", "--remote-storage", bucket_option(base)]
    argv += ["--zone", zone, "--proxy-port", str(proxy_port), "--password-key-file", str(key)]
    argv += ["--state-dir", str(directory), *options]
    return Process("control_plane", argv, directory)


def proxy(base: Path, zone: str, port: int, http_port: int, control_plane_port: int, *options: str) -> Process:
    """Return the proxy's process, whose certificate is in ``<base>/tls``."""
    argv = [str(SCRIPTS / "proxy"), "--zone", zone, "--proxy", f"{HOST}:{port}", "--http", f"{HOST}:{http_port}"]
    argv += ["--auth-endpoint", f"http://{HOST}:{control_plane_port}/proxy/api/v1"]
    argv += ["--tls-key", str(base / "tls" / "server.key"), "--tls-cert", str(base / "tls" / "server.crt")]
    return Process("proxy", [*argv, *options], base / "proxy")


def register_timeline(members: Sequence[Safekeeper], tenant: TenantId, timeline: TimelineId, major: int, start: str) -> None:
    """Create an empty timeline that begins at this LSN at its safekeepers."""
    body = {
        "tenant_id": str(tenant),
        "timeline_id": str(timeline),
        "mconf": {
            "generation": 1,
            "members": [{"id": member.id, "host": HOST, "pg_port": member.pg_port} for member in members],
            "new_members": None,
        },
        "pg_version": major * 10000,
        "start_lsn": start,
        "commit_lsn": start,
    }
    for member in members:
        http("POST", f"{member.url}/v1/tenant/timeline", body, token=member.token)


def compute_ctl(base: Path, name: str, major: int, port: int, http_port: int, internal_http_port: int) -> Process:
    """Return a compute's process. Call ``write_compute_config`` before it starts."""
    directory = base / name
    argv = [str(SCRIPTS / "compute_ctl"), "-D", str(directory / "pgdata"), "-i", name, "-c", str(base / f"{name}.json")]
    argv += ["-C", f"postgresql://{SUPERUSER}@localhost:{port}/postgres", "-b", str(POSTGRES / str(major) / "bin" / "postgres")]
    argv += ["--http-host", HOST, "--external-http-port", str(http_port), "--internal-http-port", str(internal_http_port)]
    return Process(name, argv, directory)


def password_hash(password: str, role: str = SUPERUSER) -> str:
    """Return a password's MD5 hash, as specifications carry it."""
    return hashlib.md5(f"{password}{role}".encode()).hexdigest()


def compute_agent(base: Path, http_port: int, first_port: int, *options: str) -> Process:
    """Return the process of the agent that runs endpoints on demand."""
    directory = base / "compute_agent"
    argv = [str(SCRIPTS / "compute_agent"), "--id", "compute1", "-D", str(directory), "--advertise-host", HOST]
    argv += [
        "--listen-http",
        f"{HOST}:{http_port}",
        "--first-port",
        str(first_port),
        "--pg-distrib-dir",
        str(POSTGRES),
        *options,
    ]
    return Process("compute_agent", argv, directory)


def write_compute_config(base: Path, name: str, storage: Mapping[str, Any], password: str, settings: Mapping[str, str]) -> None:
    """Write the configuration of a compute that no agent runs."""
    settings = {"listen_addresses": HOST, "unix_socket_directories": str(base / name), **settings}
    write_private(base / f"{name}.json", json.dumps(compute_config(storage, password, settings)))


def compute_config(storage: Mapping[str, Any], password: str, settings: Mapping[str, str]) -> dict[str, Any]:
    """Return a compute's configuration.

    ``storage`` has the fields of its specification that say where WAL and pages are.
    """
    spec = {
        "format_version": 1.0,
        "operation_uuid": "00000000-0000-0000-0000-000000000001",
        "suspend_timeout_seconds": -1,
        "mode": "Primary",
        **storage,
        "skip_pg_catalog_updates": False,
        "cluster": {
            "roles": [{"name": SUPERUSER, "encrypted_password": password_hash(password), "options": None}],
            "databases": [],
            "settings": [{"name": key, "value": value, "vartype": "string"} for key, value in settings.items()],
        },
    }
    return {"spec": spec, "compute_ctl_config": {"jwks": {"keys": []}}}
