"""Starts, runs and suspends the endpoints of one compute host."""

import argparse
import asyncio
import functools
import logging
import math
import os
import sys
from pathlib import Path

from prometheus_client import REGISTRY

from neon_services import __version__
from neon_services.compute_agent.agent import Agent, EndpointTls
from neon_services.compute_agent.cgroups import CgroupLauncher
from neon_services.compute_agent.http_api import HttpApi
from neon_services.compute_agent.launcher import Launcher, ProcessLauncher
from neon_services.compute_agent.metrics import AgentCollector
from neon_services.compute_agent.sizing import Machine
from neon_services.compute_agent.wanted import PORTS_PER_ENDPOINT, HostSettings
from neon_services.ground.auth import KeyRing
from neon_services.ground.disk_gate import serve_from_disk
from neon_services.ground.errors import ConfigError
from neon_services.ground.libraries import require_a_server
from neon_services.ground.net import parse_host_port
from neon_services.ground.process import PidFile, configure_logging, notify_systemd, run_service, wait_for_stop_signal
from neon_services.ground.reload import watch
from neon_services.ground.supervision import supervise
from neon_services.ground.units import parse_duration_ms

log = logging.getLogger(__name__)

_SOCKET_PATH_MAX = 107
_ENDPOINT_BYTES = 256 << 20


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("compute_agent", description=__doc__.splitlines()[0], allow_abbrev=False)
    parser.add_argument("--id", required=True, help="name of this host in the cluster, such as compute1")
    parser.add_argument(
        "--listen-http",
        default="127.0.0.1:3079",
        metavar="HOST:PORT",
        help="listen address of the HTTP API (default: %(default)s)",
    )
    parser.add_argument("-D", "--workdir", type=Path, required=True, metavar="DIR", help="directory for the files of endpoints")
    parser.add_argument("--advertise-host", required=True, help="address at which endpoints listen and are reached")
    parser.add_argument(
        "--pg-distrib-dir",
        type=Path,
        default=Path("/usr/lib/postgresql"),
        metavar="DIR",
        help="directory of the Postgres installations, as DIR/MAJOR/bin (default: %(default)s)",
    )
    parser.add_argument("--first-port", type=int, default=55433, help="first port for endpoints; each endpoint uses three")
    parser.add_argument(
        "--max-running",
        type=int,
        default=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // _ENDPOINT_BYTES,
        metavar="N",
        help="maximum number of running endpoints (default: one for each 256 MiB of memory)",
    )
    parser.add_argument(
        "--compute-units",
        type=float,
        default=Machine.this().units,
        metavar="N",
        help="sum of the minimums of running endpoints (default: one for each CPU with 4 GiB of memory)",
    )
    parser.add_argument(
        "--cache-limit-mb",
        type=int,
        default=0,
        metavar="N",
        help="disk space for the cache of each endpoint (default: as much as the disk can spare)",
    )
    parser.add_argument("--no-warm-wake", action="store_true", help="keep no cache of suspended endpoints, and prewarm none")
    parser.add_argument(
        "--tls-certificate", type=Path, metavar="FILE", help="TLS certificate (PEM) for Postgres on all endpoints"
    )
    parser.add_argument("--tls-key", type=Path, metavar="FILE", help="private key of --tls-certificate")
    parser.add_argument("--ssl-cert-reload-period", default="60s", metavar="DURATION", help="how often keys are reloaded")
    parser.add_argument(
        "--http-auth-public-key-path", type=Path, metavar="PATH", help="require authentication with tokens signed by these keys"
    )
    parser.add_argument(
        "--launcher",
        choices=["process", "systemd"],
        default="process",
        help="how computes are started; systemd gives each endpoint its own user and resource limits",
    )
    parser.add_argument(
        "--log-format", choices=["plain", "json"], default="plain", help="format of log lines (default: %(default)s)"
    )
    parser.add_argument("--version", action="version", version=f"compute_agent {__version__}")
    return parser


def _settings(arguments: argparse.Namespace) -> HostSettings:
    if os.geteuid() == 0:
        raise ConfigError("compute_agent must not run as root: Postgres refuses it; use the user postgres")
    if not arguments.workdir.is_dir():
        raise ConfigError(f"--workdir: {arguments.workdir} is not a directory")
    if len(f"{arguments.workdir.absolute()}/{'x' * 40}/.s.PGSQL.65535") > _SOCKET_PATH_MAX:
        raise ConfigError(f"--workdir: {arguments.workdir.absolute()} is too long a path for Postgres's sockets")
    if not 1024 <= arguments.first_port < 65536 - PORTS_PER_ENDPOINT:
        raise ConfigError(f"--first-port: {arguments.first_port} is outside the port range that a service may use")
    if (arguments.tls_certificate is None) != (arguments.tls_key is None):
        raise ConfigError("--tls-certificate and --tls-key: give both or none")
    if arguments.max_running < 1:
        raise ConfigError(f"--max-running: {arguments.max_running} is too few")
    if not 0 <= arguments.compute_units < math.inf:
        raise ConfigError(f"--compute-units: {arguments.compute_units} is not a number of units")
    if not 0 <= arguments.cache_limit_mb < 1 << 31:
        raise ConfigError(f"--cache-limit-mb: {arguments.cache_limit_mb} is not a size; 0 means no limit")
    return HostSettings(
        arguments.advertise_host,
        arguments.pg_distrib_dir.absolute(),
        tls=arguments.tls_key is not None,
        units=arguments.compute_units,
        cache_limit_mb=arguments.cache_limit_mb,
        warm_wake=not arguments.no_warm_wake,
        limits_memory=arguments.launcher == "systemd",
    )


async def _serve(arguments: argparse.Namespace, launcher: Launcher | None) -> int:
    host, port = parse_host_port(arguments.listen_http, what="--listen-http")
    settings, workdir = _settings(arguments), arguments.workdir.absolute()
    period_s = parse_duration_ms(arguments.ssl_cert_reload_period, what="--ssl-cert-reload-period") / 1000
    if period_s <= 0:
        raise ConfigError("--ssl-cert-reload-period must be longer than 0")
    require_a_server(settings.pg_distrib_dir)
    pid_file = PidFile(workdir / "compute_agent.pid")
    key_path = arguments.http_auth_public_key_path
    keys = None if key_path is None else KeyRing(key_path, "--http-auth-public-key-path")
    certificate = EndpointTls(arguments.tls_key.absolute(), arguments.tls_certificate.absolute()) if settings.tls else None
    launcher = launcher or CgroupLauncher()
    agent = Agent(workdir, settings, launcher, certificate, arguments.first_port, arguments.max_running)
    await agent.start()
    REGISTRY.register(AgentCollector(agent))
    loop = asyncio.get_running_loop()
    if certificate is not None:
        certificate.on_change = functools.partial(loop.call_soon_threadsafe, agent.reload)
    reloading = loop.create_task(watch([item for item in (keys, certificate) if item is not None], period_s))
    measuring = supervise("measuring of endpoints", agent.keep_measuring)
    collecting = supervise("collecting of the query history", agent.keep_collecting)
    watching = supervise("watching of endpoints", agent.keep_watching)
    server = await serve_from_disk(HttpApi(agent, arguments.id, settings.pg_distrib_dir).application(keys), host, port, workdir)
    log.info("listening on %s:%d", host, port)
    notify_systemd("READY=1")
    try:
        received = await wait_for_stop_signal()
        log.info("got %s, stopping", received.name)
    finally:
        notify_systemd("STOPPING=1")
        reloading.cancel()
        measuring.cancel()
        collecting.cancel()
        watching.cancel()
        await server.cleanup()
        await agent.close()
        launcher.close()
        del pid_file
    return 0


def main(argv: list[str] | None = None) -> int:
    """Run the agent. The exit code is 0 after a stop signal, 2 for wrong options, and 1 for anything else."""
    arguments = make_parser().parse_args(argv)
    configure_logging(arguments.log_format)
    launcher = ProcessLauncher() if arguments.launcher == "process" else None
    return run_service(lambda: _serve(arguments, launcher))


if __name__ == "__main__":
    sys.exit(main())
