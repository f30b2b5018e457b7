"""``proxy``: the front door of all endpoints, with Neon's command line as far as it fits."""

import argparse
import asyncio
import ipaddress
import logging
import os
import re
import socket
import sys
from collections.abc import Callable
from pathlib import Path

import prometheus_client

from neon_services import __version__
from neon_services.ground.auth import TokenSource
from neon_services.ground.cores import usable_cores
from neon_services.ground.errors import ConfigError
from neon_services.ground.net import parse_endpoint, parse_host_port
from neon_services.ground.process import configure_logging, notify_systemd, run_service, wait_for_stop_signal
from neon_services.ground.units import parse_duration_ms
from neon_services.proxy.computes import LimitSettings
from neon_services.proxy.control_plane import TOKEN_VARIABLE
from neon_services.proxy.limits import Rate, parse_rate
from neon_services.proxy.server import ProxyConfig, ProxyServer
from neon_services.proxy.succession import detach

log = logging.getLogger(__name__)

ENDPOINT_RATES = ["500@1s", "300@1m", "200@10m"]
CLIENT_RATES = ["250@1s", "150@1m", "100@10m"]
CLIENT_CONNECTIONS = 1000
_LOOPBACK = ("127.0.0.1", "::1")
#: From so many cores on, the event loop has one for itself, so the default rates double. More would let one client fill it.
_LARGE_HOST_CORES = 8
_ON_LARGE_HOSTS = f"; twice that from {_LARGE_HOST_CORES} cores on"


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "proxy",
        description="Route client connections to endpoints, and start suspended endpoints on demand",
        allow_abbrev=False,
    )
    parser.add_argument(
        "--zone", required=True, metavar="DOMAIN", help="endpoints are reached as ID.DOMAIN, such as db.example.org"
    )
    parser.add_argument(
        "-p",
        "--proxy",
        default="127.0.0.1:4432",
        metavar="HOST:PORT",
        help="listen address for Postgres clients; here and in --wss, the host * means all addresses of IPv4 and IPv6",
    )
    parser.add_argument(
        "--wss",
        metavar="HOST:PORT",
        help="listen address for SQL over HTTPS, WebSocket, /api/v2 and the console; clients expect port 443",
    )
    parser.add_argument(
        "--local-web", metavar="HOST:PORT", help="serve the same as --wss without TLS; only on 127.0.0.1 or ::1"
    )
    parser.add_argument("--http", default="127.0.0.1:7001", metavar="HOST:PORT", help="listen address for /metrics and /status")
    parser.add_argument(
        "-a",
        "--auth-endpoint",
        action="append",
        metavar="URL",
        help="the control plane's API for proxies (default: the control planes' /proxy/api/v1); may be repeated",
    )
    parser.add_argument(
        "--control-plane",
        action="append",
        default=[],
        metavar="URL",
        help="control plane that receives /api/v2 requests, as http://HOST:1234; repeat for each control plane",
    )
    parser.add_argument(
        "--control-plane-token-file",
        type=Path,
        metavar="PATH",
        help=f"file with the token for the control plane (default: the environment variable {TOKEN_VARIABLE})",
    )
    parser.add_argument(
        "-k", "--tls-key", "--ssl-key", type=Path, required=True, metavar="PATH", help="TLS private key for *.DOMAIN (PEM)"
    )
    parser.add_argument(
        "-c",
        "--tls-cert",
        "--ssl-cert",
        type=Path,
        required=True,
        metavar="PATH",
        help="TLS certificate for *.DOMAIN, the same as on computes",
    )
    parser.add_argument(
        "--proxy-protocol-from",
        action="append",
        default=[],
        metavar="NETWORK",
        help="address or network of load balancers, whose connections must begin with a PROXY protocol header; may be repeated",
    )
    parser.add_argument(
        "--floating-address",
        metavar="ADDRESS",
        help="IPv4 address for which this proxy and its --floating-peer elect a holder; needs --run-directory",
    )
    parser.add_argument(
        "--floating-name", metavar="NAME", help="this proxy's unique name in that election (default: the host's name)"
    )
    parser.add_argument(
        "--floating-peer",
        action="append",
        default=[],
        metavar="URL",
        help="another proxy that shares a floating address with this one, as http://HOST:7001; may be repeated",
    )
    parser.add_argument(
        "--run-directory",
        type=Path,
        metavar="PATH",
        help="take over the listening sockets of a running proxy with the same directory, which keeps its sessions",
    )
    parser.add_argument(
        "--encrypted-network",
        action="store_true",
        help="the network to computes is encrypted, as by the mesh: pooled and resumed sessions need no TLS there",
    )
    parser.add_argument("--detach", action="store_true", help="return once the proxy serves, and leave it running")
    parser.add_argument("--allow-cleartext", action="store_true", help="accept clients without TLS; only on 127.0.0.1 or ::1")
    parser.add_argument(
        "--cleartext-anywhere",
        action="store_true",
        help="for development: permit --allow-cleartext and --local-web on other addresses than 127.0.0.1 and ::1",
    )
    parser.add_argument(
        "--default-project",
        default="",
        metavar="ID",
        help="a client that names no endpoint reaches this project's default branch, or the one that options=branch=NAME names",
    )
    parser.add_argument("--handshake-timeout", default="15s", metavar="DURATION", help="time limit for a client's handshake")
    parser.add_argument(
        "--wake-timeout",
        default="60s",
        metavar="DURATION",
        help="time limit for an endpoint's cold start, until it accepts connections",
    )
    parser.add_argument(
        "--drain-timeout",
        metavar="DURATION",
        help="before stopping, wait this long to close each session at an idle moment (default: close all at once)",
    )
    parser.add_argument(
        "--endpoint-rps-limit",
        action="append",
        metavar="RATE@PERIOD",
        help="rate limit: new sessions per second for one endpoint; may be repeated (default: "
        f"{' '.join(ENDPOINT_RATES)}{_ON_LARGE_HOSTS})",
    )
    parser.add_argument(
        "--client-rps-limit",
        action="append",
        metavar="RATE@PERIOD",
        help="rate limit: new connections per second from one client address; may be repeated (default: "
        f"{' '.join(CLIENT_RATES)}{_ON_LARGE_HOSTS})",
    )
    parser.add_argument(
        "--endpoint-max-sessions", type=int, default=4000, metavar="N", help="maximum concurrent direct sessions per endpoint"
    )
    parser.add_argument(
        "--endpoint-max-pooled-sessions",
        type=int,
        default=10_000,
        metavar="N",
        help="maximum concurrent pooled sessions per endpoint",
    )
    parser.add_argument(
        "--client-max-connections",
        type=int,
        metavar="N",
        help=f"maximum concurrent connections per client address (default: {CLIENT_CONNECTIONS} for every"
        f" {_LARGE_HOST_CORES} cores, from {CLIENT_CONNECTIONS} to {4 * CLIENT_CONNECTIONS})",
    )
    parser.add_argument(
        "--log-format", choices=["plain", "json"], default="plain", help="format of log lines (default: %(default)s)"
    )
    parser.add_argument("--version", action="version", version=f"proxy {__version__}")
    return parser


def read_config(arguments: argparse.Namespace) -> ProxyConfig:
    """Check the options. Raises ConfigError."""
    zone = arguments.zone.lower().strip(".")
    if not re.fullmatch(r"[a-z0-9-]+(\.[a-z0-9-]+)*", zone):
        raise ConfigError(f"--zone: {arguments.zone!r} is not a domain (for example db.example.org)")
    per_client = arguments.client_max_connections
    if per_client is None:
        per_client = CLIENT_CONNECTIONS * max(1, min(4, usable_cores() // _LARGE_HOST_CORES))
    for option, value in (
        ("--endpoint-max-sessions", arguments.endpoint_max_sessions),
        ("--endpoint-max-pooled-sessions", arguments.endpoint_max_pooled_sessions),
        ("--client-max-connections", per_client),
    ):
        if value < 1:
            raise ConfigError(f"{option}: {value} is less than 1")
    control_planes = tuple(_url(text, "--control-plane") for text in arguments.control_plane)
    auth_endpoints = tuple(_url(text, "--auth-endpoint") for text in arguments.auth_endpoint or ())
    if not auth_endpoints and not control_planes:
        raise ConfigError("no control plane to ask: give --control-plane http://HOST:1234, once for each")
    postgres = parse_host_port(arguments.proxy, what="--proxy")
    if arguments.allow_cleartext and postgres[0] not in _LOOPBACK and not arguments.cleartext_anywhere:
        raise ConfigError(f"--allow-cleartext would send passwords over the network: use --proxy 127.0.0.1:{postgres[1]}")
    local_web = None if arguments.local_web is None else parse_host_port(arguments.local_web, what="--local-web")
    if local_web is not None and local_web[0] not in _LOOPBACK and not arguments.cleartext_anywhere:
        raise ConfigError(f"--local-web would send passwords over the network: use 127.0.0.1:{local_web[1]}, or --wss")
    token = TokenSource(arguments.control_plane_token_file, TOKEN_VARIABLE)
    token.read()  # one that is missing is found now, not by the first client
    return ProxyConfig(
        zone=zone,
        postgres=postgres,
        local_web=local_web,
        allow_cleartext=arguments.allow_cleartext,
        https=None if arguments.wss is None else parse_host_port(arguments.wss, what="--wss"),
        http=parse_host_port(arguments.http, what="--http"),
        auth_endpoints=auth_endpoints or tuple(f"{url}/proxy/api/v1" for url in control_planes),
        control_planes=control_planes,
        token=token,
        tls_key=arguments.tls_key,
        tls_cert=arguments.tls_cert,
        limits=LimitSettings(
            endpoint_rates=_rates(arguments.endpoint_rps_limit, ENDPOINT_RATES, "--endpoint-rps-limit"),
            client_rates=_rates(arguments.client_rps_limit, CLIENT_RATES, "--client-rps-limit"),
            sessions_per_endpoint=arguments.endpoint_max_sessions,
            connections_per_client=per_client,
            pooled_sessions_per_endpoint=arguments.endpoint_max_pooled_sessions,
        ),
        handshake_timeout_s=_seconds(arguments.handshake_timeout, "--handshake-timeout"),
        wake_timeout_s=_seconds(arguments.wake_timeout, "--wake-timeout"),
        balancers=tuple(map(_balancers, arguments.proxy_protocol_from)),
        floating_peers=tuple(_url(text, "--floating-peer") for text in arguments.floating_peer),
        floating_address=_floating_address(arguments),
        floating_name=arguments.floating_name or socket.gethostname(),
        drain_timeout_s=_seconds(arguments.drain_timeout, "--drain-timeout") if arguments.drain_timeout else 0,
        run_directory=arguments.run_directory,
        network_is_encrypted=arguments.encrypted_network,
        default_project=arguments.default_project,
    )


def _floating_address(arguments: argparse.Namespace) -> str:
    if arguments.floating_address is None:
        return ""
    if arguments.run_directory is None:
        raise ConfigError("--floating-address needs --run-directory, where the proxy publishes its lease")
    try:
        return str(ipaddress.IPv4Address(arguments.floating_address))
    except ValueError as error:
        raise ConfigError(f"--floating-address: {arguments.floating_address!r} is not an IPv4 address") from error


def _balancers(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    try:
        network = ipaddress.ip_network(text)
    except ValueError as error:
        raise ConfigError(f"--proxy-protocol-from: {error}: give an address, or a network such as 192.0.2.0/28") from error
    if network.prefixlen == 0:
        raise ConfigError(f"--proxy-protocol-from: {text} would let every client choose its address: name the load balancers")
    return network


def _url(text: str, option: str) -> str:
    """Validate and normalize an option's URL, which may have a path. Raises ConfigError."""
    scheme, separator, rest = text.partition("://")
    netloc, slash, path = rest.partition("/")
    if separator != "://" or re.search(r"[?#\s]", path):
        raise ConfigError(f"{option}: {text!r} is not a URL such as http://HOST:1234/proxy/api/v1")
    return (parse_endpoint(f"{scheme}://{netloc}", what=option).url + slash + path).rstrip("/")


def _rates(texts: list[str] | None, defaults: list[str], option: str) -> tuple[Rate, ...]:
    factor = 2 if not texts and usable_cores() >= _LARGE_HOST_CORES else 1
    rates = (parse_rate(text, what=option) for text in texts or defaults)
    return tuple(Rate(factor * rate.count, rate.period_s) for rate in rates)


def _seconds(text: str, option: str) -> float:
    duration = parse_duration_ms(text, what=option)
    if duration <= 0:
        raise ConfigError(f"{option} must be longer than 0")
    return duration / 1000


async def _serve(arguments: argparse.Namespace, on_ready: Callable[[], None] | None = None) -> int:
    # systemd would take the end of this process for that of the service, which another process may be running.
    systemd = os.environ.pop("NOTIFY_SOCKET", "")
    config = read_config(arguments)
    server = ProxyServer(config)
    await server.start()
    log.info("serving *.%s on %s:%d", config.zone, config.postgres[0], server.postgres_port)
    notify_systemd(f"MAINPID={os.getpid()}\nREADY=1", address=systemd)
    signalled = asyncio.create_task(wait_for_stop_signal())
    await server.retire_predecessors()
    if on_ready is not None:
        on_ready()
    await asyncio.wait([signalled, asyncio.create_task(server.wait_until_unused())], return_when=asyncio.FIRST_COMPLETED)
    log.info("%s, stopping", f"got {signalled.result().name}" if signalled.done() else "the last connection has ended")
    await server.drain()
    await server.stop()
    return 0


def main(argv: list[str] | None = None) -> int:
    """Run the proxy. The exit code is 0 after a stop signal, 2 for wrong options, and 1 for anything else."""
    arguments = make_parser().parse_args(argv)
    configure_logging(arguments.log_format)
    prometheus_client.disable_created_metrics()
    on_ready = detach() if arguments.detach else None
    return run_service(lambda: _serve(arguments, on_ready))


if __name__ == "__main__":
    sys.exit(main())
