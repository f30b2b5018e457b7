"""Runs one stateless Postgres on the storage, from a configuration file to its exit code."""

import argparse
import asyncio
import contextlib
import logging
import os
import re
import signal
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

from aiohttp import web
from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict

from neon_services import __version__
from neon_services.compute.http_api import ExternalApi, errors, internal_application
from neon_services.compute.jobs.copy_job import run_copy
from neon_services.compute.jobs.follow.logical import LogicalFollower
from neon_services.compute.jobs.follow.orders import Orders, job_orders
from neon_services.compute.jobs.history.job import run_history
from neon_services.compute.jobs.upgrade_job import UpgradeJob
from neon_services.compute.node.node import ComputeNode, ComputeOptions
from neon_services.compute.node.read_only_node import ReadOnlyNode
from neon_services.compute.node.standby_node import StandbyNode
from neon_services.compute.proposer_child import ProposerProgram
from neon_services.compute.spec import ComputeSpec, read_config
from neon_services.compute.status import Status
from neon_services.compute.tokens import TokenVerifier
from neon_services.ground.errors import ConfigError
from neon_services.ground.http import serve, serve_unix
from neon_services.ground.process import PidFile, configure_logging, notify_systemd, run_service, wait_for_stop_signal
from neon_services.protocols.follow import Order

log = logging.getLogger(__name__)

LINGER_S = 30.0  # how long /status can be read after a failed start or a termination


def build_parser() -> argparse.ArgumentParser:
    """Build the parser of the command line, which is upstream Neon's."""
    parser = argparse.ArgumentParser(prog="compute_ctl", description=__doc__.splitlines()[0], allow_abbrev=False)
    parser.add_argument("--version", action="version", version=f"compute_ctl {__version__}")
    parser.add_argument("-D", "--pgdata", type=Path, required=True, help="data directory, recreated at each start")
    parser.add_argument("-C", "--connstr", required=True, help="superuser's connection URL; its port is the default port")
    parser.add_argument("-b", "--pgbin", default=os.environ.get("POSTGRES_PATH", "postgres"), help="the postgres program")
    parser.add_argument("-i", "--compute-id", required=True, help="identity that tokens are checked against")
    parser.add_argument("-c", "--config", type=Path, help="configuration file (JSON)")
    parser.add_argument("-p", "--control-plane-uri", help="not supported yet: use --config")
    parser.add_argument(
        "--external-http-port", type=int, default=3080, help="port of the external HTTP API (default: %(default)s)"
    )
    parser.add_argument(
        "--internal-http-port", type=int, default=3081, help="port of the internal HTTP API (default: %(default)s)"
    )
    parser.add_argument(
        "--http-port", type=int, help="set the external HTTP port to this, and the internal one to the next port"
    )
    parser.add_argument("--http-host", default="", help="address of the external API (default: all)")
    parser.add_argument(
        "--http-socket",
        type=Path,
        help="Unix socket that serves the external API without authentication, for the compute agent",
    )
    parser.add_argument(
        "--privileged-role-name",
        default="neon_superuser",
        help="role whose members are the owners of the project (default: %(default)s)",
    )
    parser.add_argument("--walproposer", default="", help="the walproposer program (default: the one of this installation)")
    parser.add_argument(
        "--give-way",
        action="store_true",
        help="fencing: exit with code 4 if another compute has taken over the timeline since this one last ran "
        "(recorded in PGDATA.term)",
    )
    parser.add_argument(
        "--park", action="store_true", help="leave the cache in PGDATA.parked at a clean stop, and list it for prewarming"
    )
    parser.add_argument(
        "--adopt",
        action="store_true",
        help="use PGDATA.parked if it is current; for the compute agent",
    )
    parser.add_argument(
        "--pooler-port", type=int, help="port of PgBouncer, which POST /pooler starts; it replaces an internal API on that port"
    )
    parser.add_argument(
        "--upgrade-pgbin", type=Path, help="do not serve: upgrade to the major of this postgres program; for the compute agent"
    )
    parser.add_argument(
        "--writeback-reports", type=int, help="descriptor of a pipe that reports lost writes; for the compute agent"
    )
    parser.add_argument("--dev", action="store_true", help="accepted for compatibility")
    for option in ("--remote-ext-base-url", "--installed-extensions-collection-interval", "--pg-init-timeout"):
        parser.add_argument(option, help=argparse.SUPPRESS)
    parser.add_argument("-r", dest="remote_ext_base_url", help=argparse.SUPPRESS)
    return parser


def _options(arguments: argparse.Namespace, proposer: ProposerProgram) -> ComputeOptions:
    if arguments.control_plane_uri is not None:
        raise ConfigError("--control-plane-uri: fetching the specification is not supported yet; give --config FILE")
    if arguments.config is None:
        raise ConfigError("--config: a configuration file is needed")
    if not re.fullmatch(r"[a-z_]+", arguments.privileged_role_name):
        raise ConfigError(f"--privileged-role-name: {arguments.privileged_role_name!r} may have only a-z and _")
    try:
        port = conninfo_to_dict(arguments.connstr).get("port")
    except ProgrammingError as error:
        raise ConfigError(f"--connstr: {arguments.connstr!r} is not a connection string: {str(error).strip()}") from None
    return ComputeOptions(
        pgdata=arguments.pgdata.absolute(),
        pgbin=arguments.pgbin,
        connstr_port=int(port) if port else None,
        compute_id=arguments.compute_id,
        privileged_role=arguments.privileged_role_name,
        proposer=proposer,
        give_way=arguments.give_way,
        park=arguments.park,
        adopt=arguments.adopt,
        pooler_port=arguments.pooler_port,
        writeback_reports=arguments.writeback_reports,
    )


async def _stop_on_signal(node: ComputeNode, signalled: asyncio.Event) -> None:
    """Stop the compute at each stop signal.

    SIGTERM asks for a fast shutdown, however often it comes: a manager and the kernel may both send it. SIGQUIT, and a second
    SIGINT from a user at a terminal, ask for an immediate one.
    """
    interrupted = False
    while True:
        number = await wait_for_stop_signal()
        mode = "immediate" if number == signal.SIGQUIT or (interrupted and number == signal.SIGINT) else "fast"
        interrupted = interrupted or number == signal.SIGINT
        log.info("%s: %s shutdown", number.name, mode)
        node.request_stop(mode)
        signalled.set()


async def run(arguments: argparse.Namespace, proposer: ProposerProgram) -> int:
    """Run the compute and its HTTP servers."""
    options = _options(arguments, proposer)
    config = read_config(arguments.config)
    if arguments.upgrade_pgbin is not None:
        proposer.discard()
        job = UpgradeJob(config.spec, options.pgdata.with_name("up"), Path(options.pgbin), arguments.upgrade_pgbin)
        return await _until_signal(asyncio.create_task(job.run(options.privileged_role)))
    if config.spec.copy is not None:
        return await _until_signal(asyncio.create_task(run_copy(options, config.spec, config.spec.copy)))
    if config.spec.history is not None:
        proposer.discard()
        options = replace(options, proposer=ProposerProgram.to_execute())
        return await _until_signal(asyncio.create_task(run_history(options, config.spec, config.spec.history)))
    if config.spec.follow:
        proposer.discard()
        return await _until_signal(asyncio.create_task(_follow(options, arguments.http_socket)))
    external = arguments.external_http_port if arguments.http_port is None else arguments.http_port
    internal = arguments.internal_http_port if arguments.http_port is None else arguments.http_port + 1
    verifier = TokenVerifier(config.jwks, options.compute_id) if config.jwks else None
    kind = StandbyNode if config.spec.is_standby else ReadOnlyNode if config.spec.is_read_only else ComputeNode
    node = kind(options, config.spec)
    options.pgdata.parent.mkdir(parents=True, exist_ok=True)
    lock = PidFile(options.pgdata.with_name(f"{options.pgdata.name}.lock"))
    signalled = asyncio.Event()
    signals = asyncio.get_running_loop().create_task(_stop_on_signal(node, signalled))
    servers: list[web.AppRunner] = []
    orders = Orders(partial(_subscriber, node))
    try:
        api = ExternalApi(node, verifier, obeys_this_machine=arguments.http_socket is None)
        servers.append(await serve(api.application(), arguments.http_host or None, external))  # type: ignore[arg-type]
        if internal != options.pooler_port:
            servers.append(await serve(internal_application(node), "127.0.0.1", internal))
        if arguments.http_socket is not None:
            for_agent = ExternalApi(node, None).application()
            for_agent.router.add_post("/follow", orders.handle)
            servers.append(await serve_unix(for_agent, arguments.http_socket))
        code = await node.run()
        await _linger(node, signalled)
        return code
    finally:
        signals.cancel()
        await orders.close()
        for server in servers:
            await server.cleanup()
        del lock


def _subscriber(node: ComputeNode, order: Order, spec: ComputeSpec) -> LogicalFollower:
    if order.task != "subscribe" or node.spec.is_read_only or spec.ttid != node.spec.ttid:
        raise ConfigError("only the primary of the following branch can subscribe")
    options = node.options
    return LogicalFollower(order, options.pgdata, node.server, Path(options.pgbin).parent, options.privileged_role)


async def _follow(options: ComputeOptions, socket: Path | None) -> int:
    if socket is None:
        raise ConfigError("spec.follow needs --http-socket")
    orders, application = job_orders(options.pgdata, options.pgbin), web.Application(middlewares=[errors])
    application.router.add_post("/follow", orders.handle)
    server = await serve_unix(application, socket)
    notify_systemd("READY=1")
    try:
        await orders.until_idle()
        return 0
    finally:
        await orders.close()
        await server.cleanup()


async def _until_signal(work: "asyncio.Task[int]") -> int:
    stop = asyncio.create_task(wait_for_stop_signal())
    await asyncio.wait([work, stop], return_when=asyncio.FIRST_COMPLETED)
    for task in (work, stop):
        task.cancel()
    await asyncio.wait([work, stop])
    return 1 if work.cancelled() else work.result()


async def _linger(node: ComputeNode, signalled: asyncio.Event) -> None:
    """Wait a while after a failed start or a termination by HTTP, so that the manager can still read /status."""
    failed_start = node.status.current is Status.FAILED and node.times.total_startup_ms == 0
    if not failed_start and not node.stopped_by_http:
        return
    log.info("exiting in %.0f s, or at the next signal", LINGER_S)
    with contextlib.suppress(TimeoutError):  # a manager that has heard of the failure may have sent its signal already
        await asyncio.wait_for(signalled.wait(), LINGER_S)


def main() -> int:
    arguments = build_parser().parse_args()
    configure_logging()
    proposer = ProposerProgram([arguments.walproposer] if arguments.walproposer else [])
    return run_service(lambda: run(arguments, proposer))


if __name__ == "__main__":
    sys.exit(main())
