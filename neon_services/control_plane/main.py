"""Assigns work to nodes and serves the management API. Its state is in the bucket: any number may run."""

import argparse
import asyncio
import gc
import logging
import re
import socket
import sys
from functools import partial
from pathlib import Path

from aiohttp import web
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from prometheus_client import REGISTRY

from neon_services import __version__
from neon_services.control_plane.admin_audit import event_of
from neon_services.control_plane.api.access.keys import KeyBody, add_key, keep_saving_key_uses, make_key, save_key_uses
from neon_services.control_plane.api.access.oidc import Provider
from neon_services.control_plane.api.backup_schedule import keep_schedules
from neon_services.control_plane.api.limits import Limits
from neon_services.control_plane.api.refresh import keep_refreshing
from neon_services.control_plane.api.responses import Front
from neon_services.control_plane.api.services import PRELOAD_LIBRARIES, Services
from neon_services.control_plane.certificate import OfferedCertificate
from neon_services.control_plane.nodes.attachments import Attachments
from neon_services.control_plane.nodes.client import NodeClient, Tokens
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.heartbeats import NodeWatch
from neon_services.control_plane.nodes.memberships import Memberships
from neon_services.control_plane.nodes.observations import Patience
from neon_services.control_plane.nodes.probes import Probes
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.reconcile.backup_watch import BackupWatch
from neon_services.control_plane.reconcile.chains import shorten_chains
from neon_services.control_plane.reconcile.commit_watermarks import keep_notes
from neon_services.control_plane.reconcile.diagnosis import Diagnosis
from neon_services.control_plane.reconcile.failover import Failover
from neon_services.control_plane.reconcile.host_drain import HostDrain
from neon_services.control_plane.reconcile.logins import keep_logins_current
from neon_services.control_plane.reconcile.metrics import BranchCollector
from neon_services.control_plane.reconcile.quotas import keep_quotas
from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.reconcile.running_notes import keep_running
from neon_services.control_plane.reconcile.secondaries import Secondaries
from neon_services.control_plane.reconcile.usage_ledger import UsageLedger
from neon_services.control_plane.server import make_server
from neon_services.control_plane.state.audit_log import AuditLog
from neon_services.control_plane.state.configuration import PRELOAD
from neon_services.control_plane.state.key_repair import KeyRepair
from neon_services.control_plane.state.log import ControlLog, check_store
from neon_services.control_plane.state.log_copy import LogCopy
from neon_services.control_plane.state.log_pruning import keep_pruning, refuse_unreadable
from neon_services.control_plane.state.log_repair import LogRepair
from neon_services.control_plane.state.secrets import PasswordSeal
from neon_services.ground.auth import KeyRing
from neon_services.ground.cluster_epoch import wait_for_end
from neon_services.ground.disk_watch import DiskWatch
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.http import serve
from neon_services.ground.net import parse_host_port
from neon_services.ground.process import configure_logging, notify_systemd, run_service
from neon_services.ground.reload import watch as watch_files
from neon_services.ground.remote_storage import RemoteStorage, open_remote_storage, parse_remote_storage_option
from neon_services.ground.storage.encrypted import EncryptedStorage
from neon_services.ground.storage.filling import refuse_incomplete
from neon_services.ground.supervision import supervise
from neon_services.protocols import extensions, shared_options
from neon_services.protocols.admin_commands import Command, operator_name
from neon_services.protocols.development import LOCAL_KEY_NAME, check_given_key, new_api_key
from neon_services.protocols.oidc_settings import read_oidc_settings

log = logging.getLogger(__name__)

_RELOAD_PERIOD_S = 60.0
# Each poll of the nodes allocates several objects for each project. By default that would traverse the whole state every time.
_ALLOCATIONS_PER_COLLECTION = 100_000
_STOP_PATIENCE_S = 2.0
_HANG_S = 10.0  # of a pageserver that takes connections
_OFFLINE_MIN_S = 1.5  # a node that is well can be unheard of for two probes


def _names(text: str) -> tuple[str, ...]:
    names = tuple(name.strip() for name in text.split(",") if name.strip())
    if bad := next((name for name in names if not re.fullmatch(r"[\w-]+", name, re.ASCII)), None):
        raise argparse.ArgumentTypeError(f"{bad!r} is not a name: give names separated by commas, without paths")
    return names


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("control_plane", description=__doc__, allow_abbrev=False)
    parser.add_argument("--version", action="version", version=f"control_plane {__version__}")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    run = commands.add_parser("run", help="run the control plane until it receives a stop signal")
    key = commands.add_parser("api-key", help="create an API key and print it")
    for command in (run, key):
        command.add_argument(
            "--remote-storage",
            required=True,
            metavar="TABLE",
            help="object storage that holds the control log, as remote_storage in pageserver.toml",
        )
    run.add_argument(
        "-l",
        "--listen",
        default="127.0.0.1:1234",
        metavar="HOST:PORT",
        help="listen address of the HTTP API (default: %(default)s)",
    )
    run.add_argument(
        "--zone", required=True, metavar="NAME", help="DNS zone of the endpoints: the DNS record *.NAME points to the proxies"
    )
    run.add_argument("--proxy-port", type=int, default=5432, help="port of the proxies, for connection strings")
    run.add_argument(
        "--password-key-file",
        type=Path,
        required=True,
        metavar="FILE",
        help="key that encrypts stored passwords; generate it with openssl rand -hex 32",
    )
    run.add_argument(
        "--state-dir",
        type=Path,
        metavar="DIR",
        help="keep a copy of the state here, to restore a lost control log",
    )
    run.add_argument(
        "--first-api-key-file", type=Path, metavar="FILE", help="API key that an empty control log begins with, for neon-local"
    )
    run.add_argument("--auth-private-key-file", type=Path, metavar="FILE", help="Ed25519 key that signs tokens for services")
    run.add_argument(
        "--auth-public-key-path",
        type=Path,
        metavar="PATH",
        help="public keys that verify the authentication tokens of services",
    )
    run.add_argument(
        "--max-offline-interval",
        type=float,
        metavar="SECONDS",
        help="how long a pageserver or compute host may be unreachable before failover (default: 1 to 10, by the failure)",
    )
    run.add_argument(
        "--no-secondaries", action="store_true", help="keep no copies of a project's hot layers on a second pageserver"
    )
    run.add_argument(
        "--mirror-url", default="", metavar="URL", help="of neon-mirror, whose status is then part of the cluster's"
    )
    shared_options.backup_reports(run)
    run.add_argument(
        "--oidc-config", type=Path, metavar="FILE", help="JSON file with the OIDC provider that users sign in with"
    )
    usual = Limits()
    for option, default, what in (
        ("--projects-limit", usual.projects_limit, "maximum number of projects"),
        ("--branches-limit", usual.branches_limit, "maximum number of branches and snapshots per project"),
        ("--max-autoscaling-limit", usual.max_autoscaling_limit, "maximum compute units per endpoint"),
    ):
        run.add_argument(option, type=type(default), default=default, metavar="N", help=f"{what} (%(default)g)")
    run.add_argument(
        "--preload-libraries",
        type=_names,
        default=PRELOAD_LIBRARIES,
        metavar="A,B",
        help=f"libraries that projects may preload ({','.join(PRELOAD_LIBRARIES)})",
    )
    run.add_argument(
        "--allowed-extensions",
        type=_names,
        metavar="A,B",
        help="extensions that the owner of a project may create, besides those that Postgres trusts (docs/use/extensions.md)",
    )
    run.add_argument(
        "--extensions",
        type=_extension_names,
        default=(),
        metavar="A,B",
        help="supported extensions to allow and to preload by default; compute hosts need their packages",
    )
    key.add_argument("--version", action="version", version=f"neon-api-key {__version__}")
    shared_options.api_key(key)
    key.add_argument("--stdin", action="store_true", help="read the key from standard input instead of generating one")
    return parser


def _extension_names(text: str) -> tuple[str, ...]:
    try:
        extensions.check_names(names := _names(text))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return names


def _cluster_settings(arguments: argparse.Namespace) -> dict[str, str]:
    allowed = arguments.allowed_extensions
    lent_trust = [name for name in arguments.extensions if extensions.SUPPORTED[name].needs_trust]
    lists = {"neon.enabled_extensions": lent_trust, PRELOAD: extensions.preloaded(arguments.extensions)}
    settings = {name: ",".join(values) for name, values in lists.items() if values}
    return settings | ({} if allowed is None else {"neon.allowed_extensions": ",".join(allowed)})


def _open_storage(text: str) -> RemoteStorage:
    return open_remote_storage(parse_remote_storage_option(text))


def _tokens(path: Path | None) -> Tokens:
    if path is None:
        return Tokens()
    try:
        key = load_pem_private_key(path.read_bytes(), None)
    except (OSError, ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise ConfigError(f"--auth-private-key-file: {path}: {error}") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise ConfigError(
            f"--auth-private-key-file: {path} is not an Ed25519 key (generate one with openssl genpkey -algorithm ed25519)"
        )
    return Tokens(key)


async def _run(arguments: argparse.Namespace) -> int:
    host, port = parse_host_port(arguments.listen, what="--listen")
    if arguments.state_dir is not None and not arguments.state_dir.is_dir():
        raise ConfigError(f"--state-dir: {arguments.state_dir} is not a directory: create it")
    seal, nodes = PasswordSeal.read(arguments.password_key_file), NodeClient(_tokens(arguments.auth_private_key_file))
    keys = None if arguments.auth_public_key_path is None else KeyRing(arguments.auth_public_key_path, "--auth-public-key-path")
    provider = None if arguments.oidc_config is None else Provider(read_oidc_settings(arguments.oidc_config))
    storage = _open_storage(arguments.remote_storage)
    await refuse_incomplete(storage)
    await check_store(storage)
    control_log = ControlLog(storage, writer=f"{socket.gethostname()}:{port}")
    await control_log.read()
    copy = None if arguments.state_dir is None else LogCopy(control_log, arguments.state_dir, arguments.remote_storage)
    if copy is not None:
        await copy.restore()
    await refuse_unreadable(control_log)
    offline_s = arguments.max_offline_interval
    probes = Probes(nodes, Patience() if offline_s is None else Patience(*[max(offline_s, _OFFLINE_MIN_S)] * 5))
    computes = Computes(control_log, nodes, _cluster_settings(arguments), probes)
    timelines = TimelineKeeper(nodes, computes)
    watch = NodeWatch(nodes, patience_s=_HANG_S if offline_s is None else offline_s)
    memberships = Memberships(control_log, nodes, computes)
    REGISTRY.register(BranchCollector(control_log))
    front = Front(arguments.zone, arguments.proxy_port)
    limits = Limits(arguments.projects_limit, arguments.branches_limit, arguments.max_autoscaling_limit)
    usage, audit_log, log_repair = UsageLedger(), AuditLog(storage), LogRepair(control_log)
    await usage.load(storage)
    if arguments.first_api_key_file is not None and not control_log.number:  # a key that was revoked must not come back
        first = check_given_key(arguments.first_api_key_file.read_text().strip())
        await _store_key(control_log, audit_log, first, KeyBody(LOCAL_KEY_NAME))
    reconciler = Reconciler(control_log, Attachments(nodes), timelines, computes, memberships, watch, usage.wal_rates)
    failover = Failover(control_log, probes, computes, reconciler)
    diagnosis = Diagnosis(control_log, nodes, watch, usage, log_repair, lambda: failover.waits)
    diagnosis.mirror_url = arguments.mirror_url
    libraries = (*arguments.preload_libraries, *extensions.preloaded(arguments.extensions))
    services = Services(control_log, nodes, timelines, computes, reconciler, seal, front, limits, libraries, usage, diagnosis)
    certificate = OfferedCertificate()
    REGISTRY.register(certificate)
    server: web.AppRunner = await serve(make_server(services, keys, audit_log, failover, provider, certificate), host, port)
    work = [supervise("reconciling", reconciler.run), supervise("noting of commits", partial(keep_notes, storage, watch))]
    work += [supervise("writing the audit log", audit_log.keep_writing), supervise("audit retention", audit_log.keep_pruning)]
    work += [supervise("repair of the control log", log_repair.run), supervise("audit repair", audit_log.keep_present)]
    work.append(supervise("pruning of the control log", partial(keep_pruning, storage)))
    work += [supervise("failover", failover.run), supervise("diagnosis", diagnosis.run)]
    work.append(supervise("noting of running endpoints", partial(keep_running, storage, probes)))
    secondaries = Secondaries(control_log, nodes, watch, enabled=not arguments.no_secondaries, usage=services.usage)
    secondaries.probes = probes
    work.append(supervise("secondaries", secondaries.run))
    work.append(supervise("polling of usage", partial(services.usage.keep_polling, control_log, nodes, watch)))
    work.append(supervise("saving of usage", partial(services.usage.keep_saving, control_log)))
    work.append(supervise("draining of compute hosts", HostDrain(control_log, nodes, computes).run))
    work.append(supervise("freeing of old timelines", partial(shorten_chains, control_log, timelines)))
    work.append(supervise("scheduled snapshots", partial(keep_schedules, services)))
    work.append(supervise("scheduled refreshes", partial(keep_refreshing, services)))
    work.append(supervise("following of sources", services.following.run))
    work.append(supervise("saving the use of keys", partial(keep_saving_key_uses, services)))
    work.append(supervise("revoking of personal logins", partial(keep_logins_current, control_log, reconciler)))
    work.append(supervise("enforcing of quotas", partial(keep_quotas, control_log, usage, reconciler)))
    backups = BackupWatch(arguments.backup_reports)
    work.append(supervise("reading of backup reports", backups.run))
    diagnosis.of_backups = lambda: backups.problems
    diagnosis.of_sources, diagnosis.of_failover = services.following.findings, failover.problems
    diagnosis.behind_broken_links = failover.behind_broken_links
    REGISTRY.register(services.following)
    if isinstance(storage, EncryptedStorage):
        diagnosis.key_repair = KeyRepair(control_log, storage)
        work.append(supervise("repair of encryption keys", diagnosis.key_repair.run))
    if copy is not None:
        work.append(supervise("copying the control log to the disk", copy.run))
        work.append(supervise("reading of the ACME certificate", partial(certificate.follow, arguments.state_dir)))
        diagnosis.disk = DiskWatch(arguments.state_dir)
        diagnosis.disk.start()
    if keys is not None:
        work.append(supervise("reloading of keys", partial(watch_files, [keys], _RELOAD_PERIOD_S)))
    log.info("serving on %s, control log at entry %d", arguments.listen, control_log.number)
    notify_systemd("READY=1")
    try:
        log.info("got %s, stopping", (await wait_for_end(storage.check_cluster)).name)
        await _save_key_uses(services)
    finally:
        notify_systemd("STOPPING=1")
        for task in work:
            task.cancel()
        await asyncio.gather(*work, return_exceptions=True)
        await memberships.stop()
        await server.cleanup()
        await audit_log.close()
        await probes.close()
        await nodes.close()
        await storage.close()
        if copy is not None and not (diagnosis.disk and diagnosis.disk.problem()):
            await copy.save()
    return 0


async def _save_key_uses(services: Services) -> None:
    try:
        await asyncio.wait_for(save_key_uses(services), _STOP_PATIENCE_S)
    except (NeonError, TimeoutError) as error:
        log.warning("the last uses of API keys are not stored: %s", str(error) or "the bucket does not answer")


async def _store_key(control_log: ControlLog, audit_log: AuditLog, key: str, wish: KeyBody) -> None:
    made = make_key(key, wish)
    await control_log.decide(f"API key {wish.key_name}", lambda state: add_key(state, made, control_log.number))
    command = Command("neon-api-key", operator_name(), subject=wish.key_name, project=made.project, outcome="succeeded")
    audit_log.record(event_of(command, audit_log.new_id(), control_log.state))


async def _make_key(arguments: argparse.Namespace) -> int:
    key = check_given_key(sys.stdin.read().strip()) if arguments.stdin else new_api_key()
    storage = _open_storage(arguments.remote_storage)
    control_log = ControlLog(storage, writer=f"{socket.gethostname()} api-key")
    await refuse_unreadable(control_log)
    wish = KeyBody(
        arguments.name, arguments.project, arguments.read_only, arguments.role, arguments.expires_at, arguments.branch
    )
    audit_log = AuditLog(storage)
    await _store_key(control_log, audit_log, key, wish)
    print(key)
    if arguments.project == "":
        print("warning: --project is empty, so this key is for all projects", file=sys.stderr)
    await audit_log.close()
    await storage.close()
    return 0


def main(argv: list[str] | None = None) -> int:
    arguments = make_parser().parse_args(argv)
    if arguments.command == "api-key":
        return run_service(lambda: _make_key(arguments))
    configure_logging()
    gc.set_threshold(_ALLOCATIONS_PER_COLLECTION)
    return run_service(lambda: _run(arguments))


if __name__ == "__main__":
    sys.exit(main())
