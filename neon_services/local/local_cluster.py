"""The processes of one neon-local directory: how they start and stop, and what the user is told about them."""

import shlex
import shutil
import sys
import time
import urllib.error
from pathlib import Path

import msgspec

from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.net import Endpoint as Address
from neon_services.local import services
from neon_services.local.cluster import Cluster
from neon_services.local.control_plane import ControlPlane, for_drivers
from neon_services.local.default_project import FREE_MB_MIN, READY, RECORD, DefaultProject
from neon_services.local.fork_server import FOR_STORAGE, ForkServer
from neon_services.local.postgres_env import PostgresEnv
from neon_services.local.processes import Process, ServiceFailed, write_private
from neon_services.local.state import PORTS, choose_ports, claim, read_state
from neon_services.local.supervisor import Supervisor
from neon_services.local.tokens import Tokens
from neon_services.protocols.oidc_settings import read_oidc_settings

_OIDC_COPY = "control_plane-oidc.json"  # the services' user may be unable to read the original


def drop_old_caches(data: Path) -> None:
    """Delete the caches that killed computes have left, if the disk is nearly full.

    Their next start would do that, but needs free space for WAL first.
    """
    if shutil.disk_usage(data).free >> 20 < FREE_MB_MIN:
        for cache in data.glob("compute_agent/*/pgdata"):
            shutil.rmtree(cache)


class LocalCluster(Cluster):
    """The cluster of one directory: storage, control plane, one compute host and a proxy."""

    def __init__(
        self,
        data: Path,
        forks: ForkServer,
        majors: list[int],
        cache_limit_mb: int = 0,
        wanted: PostgresEnv | None = None,
        listen: str = services.HOST,
    ) -> None:
        """Read the state, or make a new one. Raises ConfigError."""
        self._forks = forks
        # More safekeepers on the container's one volume would protect nothing, and each needs memory.
        self.state = read_state(data / "state.json", majors, safekeepers=3 if wanted is None else 1)
        if wanted is not None:  # applications rely on these
            self.state.ports |= {"proxy": wanted.port or PORTS["proxy"], "console": PORTS["console"]}
        self.state.ports = choose_ports(self.state.ports, claim)
        self.state.save(data / "state.json")
        ports, tokens = self.state.ports, Tokens(data)
        super().__init__(
            data,
            TenantId.parse(self.state.tenant),
            TimelineId.parse(self.state.timeline),
            major=self.state.pg_major,
            password="",
            port=ports.__getitem__,
            safekeepers=self.state.safekeepers,
            tokens=tokens,
        )
        mine = (ports[name] for name in ("control plane", "compute agent", "proxy", "proxy http"))
        self.control = ControlPlane(data, tokens, *mine, https_port=ports["proxy https"])
        self.control.agent.argv += [f"--cache-limit-mb={cache_limit_mb}"]
        self.control.proxy.argv += [f"--control-plane={self.control.url}", f"--local-web={services.HOST}:{ports['console']}"]
        self.control_plane_port = self.control.port
        self._wanted, self._host = wanted, services.HOST
        self._default = (
            DefaultProject(self.control, wanted, self.major) if wanted is not None or (data / RECORD).exists() else None
        )
        if listen != services.HOST:
            self._listen_on(listen)
        if wanted is not None and wanted.public_port:
            self.control.process.argv += [f"--proxy-port={wanted.public_port}"]
        first = [self.control.agent, self.control.proxy, self.control.process]
        self.supervisor = Supervisor(data, first, {safekeeper.process: safekeeper.url for safekeeper in self.safekeepers})
        self.uri = self._console_key = ""

    def _listen_on(self, host: str) -> None:
        """Make the proxy, and no other service, listen on this address.

        The proxy asks every client for a password or a key. Of a repeated option, the last counts.
        """
        if self._default is None:
            raise ConfigError("--listen needs a password: set POSTGRES_PASSWORD, and start a new directory with --postgres-env")
        options = {"--proxy": "proxy", "--wss": "proxy https", "--local-web": "console"}
        self.control.proxy.argv += [
            f"{option}={Address(host, self.state.ports[name]).netloc}" for option, name in options.items()
        ]
        self.control.proxy.argv += ["--cleartext-anywhere"]
        self._host = "localhost" if host in ("0.0.0.0", "::") else host

    def enable_sign_in(self, config: Path) -> None:
        """Configure the control plane for sign-in through an OIDC provider. Raises ConfigError."""
        settings = read_oidc_settings(config, f"http://{services.HOST}:{self.state.ports['console']}")
        write_private(self.base / _OIDC_COPY, msgspec.json.encode(settings).decode())
        self.control.process.argv += [f"--oidc-config={self.base / _OIDC_COPY}"]
        print(f"the redirect URI to register at {settings.issuer} is {settings.console_url.rstrip('/')}/api/v2/oauth/callback")

    def start(self) -> None:
        """Start everything, and return when Postgres serves. Raises ServiceFailed."""
        safekeepers = "a safekeeper" if len(self.safekeepers) == 1 else "three safekeepers"
        print(f"starting the control plane, the storage broker, {safekeepers}, the pageserver and the proxy")
        for note in self._wanted.notes if self._wanted else ():
            print(f"note: {note}")
        self._start_services()
        if refusal := self.supervisor.wal_refusal():
            raise ConfigError(f"Postgres cannot start, because {refusal}: make room on the volume of {self.base}")
        self._wait_for_tenants()
        print(f"starting Postgres {self.major}")
        try:
            if self._default is None:
                self.uri = self.control.connect()
            else:
                self._start_default_project(self._default)
        except TimeoutError as error:
            raise NeonError(
                f"Postgres has not started in time: see the logs in {self.base}. If safekeepers have lost their data, start "
                f"again, and meanwhile run: neon-admin --data {shlex.quote(str(self.base))} recover"
            ) from error
        self._forks.close()

    def show_log(self) -> None:
        """Copy the log of the default project's Postgres to the output from now on."""
        if self._default is not None:
            self._default.show_log()

    def _start_services(self) -> None:
        """Start the services side by side, and wait until all answer. The proxy of a default project is left for later."""
        control, key = self.control, self._wanted.api_key if self._wanted else ""
        control.offer_first_key(key)
        self._start(control.process)
        self._forks.load(FOR_STORAGE)
        front = [control.agent, *[control.proxy] * (self._default is None)]
        for process in (*front, self.broker, *(safekeeper.process for safekeeper in self.safekeepers)):
            self._start(process)
        self.write_pageserver_config()
        if not self.state.created:
            self._start(self.pageserver)
        control.wait_for(control.process)
        control.register(self)
        control.find_key(key, self._forks.spawn)
        self._console_key = control.renew_console_key()
        if self.state.created:  # by a version without a control plane, whose tenant the pageserver would otherwise detach
            if not control.projects():
                control.adopt(self)
            self._start(self.pageserver)
        for process in front:
            control.wait_for(process)
        self.wait_services()

    def _wait_for_tenants(self) -> None:
        """Wait until the pageserver has attached its tenants.

        It reports its status earlier, but refuses other requests until then.
        """
        deadline = time.monotonic() + self.patience_s
        while time.monotonic() < deadline:
            try:
                self.ask_pageserver("GET", f"/v1/tenant/{TenantId.generate()}")
            except urllib.error.HTTPError as error:
                if error.code != 503:
                    return
            time.sleep(0.005)
        raise ServiceFailed(self.pageserver)

    def _start_default_project(self, default: DefaultProject) -> None:
        """Start the default project, and the proxy last, so that its port is closed until a query succeeds."""
        self._forks.load({"neon_services.proxy.": "main"})  # no other service follows, which would inherit its metrics
        default.start()
        self.control.proxy.argv += default.proxy_options()
        self._start(self.control.proxy)
        self.control.wait_for(self.control.proxy)
        self.uri = default.uri(self._address("proxy"))
        print(READY, file=sys.stderr)

    def _address(self, service: str) -> str:
        return Address(self._host, self.state.ports[service]).netloc

    def _start(self, process: Process) -> None:
        if process.log.exists():
            process.log.replace(process.log.with_suffix(".log.old"))
        self.supervisor.started.append(process)
        process.start(self._forks.spawn)

    def describe(self) -> str:
        """Return the text that tells the user how to connect and where to look."""
        if self._default is not None:
            return self._describe_default_project()
        web = f"{services.HOST}:{self.state.ports['proxy https']}"
        return f"""
  psql '{self.uri}'

The console; this link logs you in until the next start:
  http://{services.HOST}:{self.state.ports["console"]}/#login={self._console_key}

For applications (psql, asyncpg, node-postgres, postgres.js):
  DATABASE_URL='{for_drivers(self.uri)}'

Postgres is suspended after five idle minutes (scale to zero), and starts again when a client connects.
Manage projects and branches with Neon's own tools:
  {self.control.exports()}
  npx neonctl projects list
Neon's serverless driver needs NODE_EXTRA_CA_CERTS={shlex.quote(str(self.base / "tls" / "ca-local.pem"))} and:
  neonConfig.fetchEndpoint = 'https://{web}/sql'; neonConfig.wsProxy = '{web}/v2'
Data, logs, the bucket (remote, remote-wal) and the CA certificate (tls/ca-local.pem) are in {self.base}
Ctrl-C stops everything; the next start continues with the same data."""

    def _describe_default_project(self) -> str:
        web = f"http://{self._address('console')}"
        console = f"The console, where you log in with NEON_API_KEY:\n  {web}/"
        if sys.stdout.isatty():  # CI systems publish any other output of a container
            console = f"The console; this link logs you in until the next start:\n  {web}/#login={self._console_key}"
        return f"""
  psql '{self.uri}'

Another branch is at {self.uri}?options=branch%3DNAME

{console}

For neonctl and the pytest plugin, NEON_API_HOST is {web}/api/v2, and NEON_API_KEY is in {self.base / "api-key"}
Data and logs are in {self.base}"""
