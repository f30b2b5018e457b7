"""Run the whole system on this machine: control plane, proxy, storage, and Postgres on top.

Plain processes on ports of 127.0.0.1, without root, containers or Ansible; the bucket is a directory.
It stays in the foreground until Ctrl-C. The next start continues with the same data, also after a crash.
"""

import argparse
import contextlib
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from neon_services import __version__
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.process import PidFile, adopt_orphans, die_with_parent
from neon_services.local import extensions as local_extensions
from neon_services.local import services
from neon_services.local.cluster import Cluster
from neon_services.local.control_plane import ControlPlane, for_drivers
from neon_services.local.libraries import compile_libraries
from neon_services.local.processes import (
    AS_USER,
    DEFAULT_DATA,
    IN_CLONE,
    LIBRARIES,
    REPOSITORY,
    SCRIPTS,
    USER,
    Process,
    ServiceFailed,
    end_leftovers,
    give_to_services,
    kill_descendants,
    write_private,
)
from neon_services.local.state import choose_ports, claim, read_state
from neon_services.local.tokens import Tokens
from neon_services.protocols.extensions import check_names
from neon_services.protocols.oidc_settings import read_oidc_settings

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_SOCKET_PATH_MAX = 107
_STOP_TIMEOUT_S = 60.0
_OIDC_COPY = "control_plane-oidc.json"  # the services' user may be unable to read the original


def build_parser() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser(
        prog="neon-local",
        description=__doc__,
        epilog=(
            "Ctrl-C stops Postgres first, so that all its WAL is safe, then the rest. A second Ctrl-C kills everything "
            "at\nonce, which loses no committed data. To start from scratch, delete the directory."
        ),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"neon-local {__version__}")
    parser.add_argument(
        "--data",
        type=Path,
        default=DEFAULT_DATA,
        metavar="DIR",
        help="directory for all data, logs and the password (default: %(default)s)",
    )
    parser.add_argument(
        "--cache-limit-mb",
        type=int,
        default=0,
        metavar="MB",
        help="disk space for the cached pages of each endpoint (default: 0, as much as the disk can spare)",
    )
    parser.add_argument(
        "--encrypt",
        action="store_true",
        help="encrypt the bucket of a new directory, with a root key in its file root.key; later starts keep that",
    )
    parser.add_argument(
        "--extension",
        action="append",
        default=[],
        metavar="NAME",
        help="install, allow and preload a supported extension, such as timescaledb; may be repeated; later starts keep it",
    )
    parser.add_argument(
        "--oidc-config", type=Path, metavar="FILE", help="JSON file with the OIDC provider that users sign in with"
    )
    return parser


def prepare_directory(data: Path) -> None:
    """Create the directory; raise ConfigError when the services could not work with it, or with this clone."""
    if not (SCRIPTS / "compute_ctl").exists():
        raise ConfigError(f"{SCRIPTS} has no services: install the package into a virtual environment (in a clone: make local)")
    if len(f"{data}/compute_agent/{'x' * 40}/.s.PGSQL.65535") > _SOCKET_PATH_MAX:
        raise ConfigError(f"{data} is too long a path for Postgres's socket: choose a shorter one with --data")
    if not data.exists():
        data.parent.mkdir(parents=True, exist_ok=True)
        data.mkdir(mode=0o700)
        give_to_services(data)
    for path, mode in ((REPOSITORY, "-x"), (Path(sys.executable), "-x"), (LIBRARIES, "-x"), (data, "-w")):
        if subprocess.run(["test", mode, path], cwd="/", **AS_USER).returncode != 0:
            who = f"the user {USER}, as whom root runs the services," if AS_USER else "you"
            repair = {
                data: "choose another directory with --data",
                Path(
                    sys.executable
                ): f"it is {path.resolve()}, so make the virtual environment with /usr/bin/python3, below /srv",
            }.get(path, "install elsewhere, for example below /srv")
            raise ConfigError(f"{who} may not {'write to' if mode == '-w' else 'enter'} {path}: {repair}")


class LocalCluster(Cluster):
    """The cluster of one directory: storage, control plane, one compute host and a proxy."""

    def __init__(self, data: Path, majors: list[int], cache_limit_mb: int = 0) -> None:
        """Read the state, or make a new one. Raises ConfigError."""
        self.state = read_state(data / "state.json", majors)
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
            tokens=tokens,
        )
        mine = (ports[name] for name in ("control plane", "compute agent", "proxy", "proxy http"))
        self.control = ControlPlane(data, tokens, *mine, https_port=ports["proxy https"])
        self.control.agent.argv += [f"--cache-limit-mb={cache_limit_mb}"]
        self.control.proxy.argv += [f"--control-plane={self.control.url}", f"--local-web={services.HOST}:{ports['console']}"]
        self.control_plane_port = self.control.port
        self.started: list[Process] = []
        self.uri = self._console_key = ""

    def enable_sign_in(self, config: Path) -> None:
        """Raises ConfigError."""
        settings = read_oidc_settings(config, f"http://{services.HOST}:{self.state.ports['console']}")
        write_private(self.base / _OIDC_COPY, msgspec.json.encode(settings).decode())
        self.control.process.argv += [f"--oidc-config={self.base / _OIDC_COPY}"]
        print(f"the redirect URI to register at {settings.issuer} is {settings.console_url.rstrip('/')}/api/v2/oauth/callback")

    def start(self) -> None:
        """Start everything, and return when Postgres serves. Raises ServiceFailed."""
        print("starting the control plane, the storage broker, three safekeepers, the pageserver and the proxy")
        self.control.start(self._start)
        self.control.register(self)
        self._console_key = self.control.renew_console_key()
        if self.state.created and not self.control.projects():  # by a version without a control plane
            self.control.adopt(self)
        self.start_services(self._start)
        print(f"starting Postgres {self.major}")
        try:
            self.uri = self.control.connect()
        except TimeoutError as error:
            raise NeonError(
                f"Postgres has not started in time: see the logs in {self.base}. If safekeepers have lost their data, start "
                f"again, and meanwhile run: neon-admin --data {shlex.quote(str(self.base))} recover"
            ) from error

    def _start(self, process: Process) -> None:
        if process.log.exists():
            process.log.replace(process.log.with_suffix(".log.old"))
        self.started.append(process)
        process.start(die_with_parent(os.getpid(), "KILL"))

    def wait(self) -> Process:
        """The first service that ends."""
        while True:
            pid = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT).si_pid  # type: ignore[union-attr]
            for process in self.started:
                if process.popen is not None and process.popen.pid == pid:
                    return process
            os.waitpid(pid, 0)  # an orphan of one of them

    def stop(self) -> None:
        """Stop everything, Postgres first: its last WAL goes to the safekeepers."""
        killed: list[str] = []
        first = [self.control.agent, self.control.proxy, self.control.process]
        for process in [*first, *(other for other in reversed(self.started) if other not in first)]:
            if process.running:
                try:
                    process.stop(_STOP_TIMEOUT_S)
                except subprocess.TimeoutExpired:
                    process.kill()
                    killed.append(f"{process.name} did not stop in {_STOP_TIMEOUT_S:g} s and was killed: see {process.log}")
        if killed:
            raise NeonError("; ".join(killed))

    def describe(self) -> str:
        """How to connect, and where to look."""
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


def run(
    data: Path,
    cache_limit_mb: int = 0,
    *,
    encrypt: bool = False,
    oidc_config: Path | None = None,
    extensions: Sequence[str] = (),
) -> None:
    """Run the cluster until a stop signal. Raises NeonError when something fails or ends by itself."""
    began = time.monotonic()
    if AS_USER:
        os.umask(0o022)  # the services' user must read what root makes for it; secrets get their own modes
    if not IN_CLONE and not os.environ.get("NEON_LIB_DIR"):
        compile_libraries(REPOSITORY / "postgres_ext", services.POSTGRES, LIBRARIES)
    majors = services.installed_majors()
    prepare_directory(data)
    lock = PidFile(data / "lock")
    enabled = local_extensions.enable(data, extensions, majors)
    if encrypt:
        services.make_root_key(data)
    if (data / services.ROOT_KEY).exists():
        print(f"the bucket is encrypted, and cannot be read without {data / services.ROOT_KEY}")
    if AS_USER:
        print(f"the services run as the user {USER}, because Postgres refuses root")
    if end_leftovers(data):
        print("stopped the processes left by an earlier run")
    adopt_orphans()
    try:
        for number in _STOP_SIGNALS:
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup means to go on
                signal.signal(number, signal.default_int_handler)
        cluster = LocalCluster(data, majors, cache_limit_mb)
        cluster.control.process.argv += [f"--extensions={','.join(enabled)}"] if enabled else []
        if oidc_config is not None:
            cluster.enable_sign_in(oidc_config)
        try:
            cluster.start()
            print(f"ready after {time.monotonic() - began:.1f} s\n{cluster.describe()}")
            raise ServiceFailed(cluster.wait())
        finally:
            with contextlib.suppress(OSError):  # the terminal may be gone
                print("\nstopping")
            cluster.stop()
    finally:
        for number in _STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        kill_descendants()
        del lock


def main() -> int:
    """The command."""
    parser = build_parser()
    arguments = parser.parse_args()
    if not 0 <= arguments.cache_limit_mb < 1 << 31:
        parser.error(f"--cache-limit-mb: {arguments.cache_limit_mb} is not a size; 0 means no limit")
    try:
        check_names(arguments.extension)
    except ValueError as error:
        parser.error(f"--extension: {error}")
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    try:
        run(
            arguments.data.resolve(),
            arguments.cache_limit_mb,
            encrypt=arguments.encrypt,
            oidc_config=arguments.oidc_config,
            extensions=arguments.extension,
        )
    except KeyboardInterrupt:
        return 0
    except (NeonError, OSError, subprocess.TimeoutExpired) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2 if isinstance(error, ConfigError) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
