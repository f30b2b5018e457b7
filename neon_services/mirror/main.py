"""Keep a copy of a cluster's bucket at another site, with restore points, and fill a new prefix from it."""

import argparse
import sys
from datetime import datetime
from typing import Any

from neon_services import __version__
from neon_services.ground.errors import ConfigError
from neon_services.ground.net import parse_host_port
from neon_services.ground.process import configure_logging, run_service
from neon_services.ground.remote_storage import RemoteStorage, open_remote_storage, open_store, parse_remote_storage_option
from neon_services.ground.storage.encrypted import EncryptedStorage
from neon_services.ground.storage.filling import read_filling
from neon_services.ground.units import parse_duration_ms
from neon_services.mirror.migration import migrate
from neon_services.mirror.replicator import INTERVAL_S, Replicator
from neon_services.mirror.restore import choose_point, format_time, restore, verify
from neon_services.mirror.service import Mirror
from neon_services.mirror.site import Site, place_of
from neon_services.mirror.store import Store
from neon_services.protocols import shared_options

_PARTS = {"control": "control planes", "pages": "pageservers", "wal": "safekeepers"}
_RETENTION_MIN_S = 3600


def make_parser() -> argparse.ArgumentParser:
    """The command line."""
    epilog = "A TABLE is a remote_storage table, such as \"{local_path='/srv/mirror'}\". See docs/operate/mirror.md."
    parser = argparse.ArgumentParser("neon-mirror", description=__doc__, epilog=epilog, allow_abbrev=False)
    parser.add_argument("--version", action="version", version=f"neon-mirror {__version__}")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    run = commands.add_parser("run", help="follow the cluster's bucket until a stop signal arrives")
    points = commands.add_parser("points", help="show the times that can be restored")
    check = commands.add_parser("verify", help="read all objects of a restore point and check their digests")
    fill = commands.add_parser("restore", help="fill an empty prefix from a restore point")
    move = commands.add_parser("migrate", help="copy a plain prefix to an encrypted one, and make it read-only")
    for command in (run, points, check, fill):
        command.add_argument("--mirror", required=True, metavar="TABLE", help="object storage of the mirror")
    for command, prefix, which in ((run, "", "the"), (fill, "", "the new"), (move, "old-", "the old"), (move, "", "the new")):
        for part, owners in _PARTS.items():
            command.add_argument(f"--{prefix}{part}", required=True, metavar="TABLE", help=f"{which} storage of {owners}")
    for command in (check, fill):
        shared_options.restore_point(command)
    fill.add_argument("--hosts-have-data", action="store_true", help="refuse, unless this restore is complete already")
    add = run.add_argument
    add("--retention", default="14d", metavar="DURATION", help="keep restore points this long (default: %(default)s)")
    add("--interval", default=f"{INTERVAL_S:g}s", metavar="DURATION", help="time between two points (default: %(default)s)")
    add(
        "--listen", default="127.0.0.1:7690", metavar="HOST:PORT", help="address of /status and /metrics (default: %(default)s)"
    )
    return parser


def _tables(arguments: argparse.Namespace, prefix: str = "") -> list[dict[str, Any]]:
    return [parse_remote_storage_option(getattr(arguments, prefix + part)) for part in _PARTS]


def _time(text: str | None) -> float | None:
    if text is None:
        return None
    try:
        moment = datetime.fromisoformat(text.strip())
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        raise ConfigError(f"--time: {text!r} is not a time with a zone, such as 2026-12-30T12:00:00Z")
    return moment.timestamp()


def _keep_encryption(source: RemoteStorage, target: RemoteStorage, option: str) -> None:
    if isinstance(source, EncryptedStorage) and not isinstance(target, EncryptedStorage):
        raise ConfigError(f"{option} would get encrypted data as plain text: add the table encryption to it")


async def _follow(arguments: argparse.Namespace, store: Store) -> None:
    retention_s = parse_duration_ms(arguments.retention, what="--retention") / 1000
    interval_s = parse_duration_ms(arguments.interval, what="--interval") / 1000
    if retention_s < _RETENTION_MIN_S or interval_s < 1:
        raise ConfigError("--retention must be an hour at least, and --interval a second")
    if {"log", "snapshot"} & {*await store.storage.list_directories("control/")}:
        raise ConfigError("--mirror has a cluster's objects: choose another bucket or prefix")
    site = Site.open(*_tables(arguments))
    _keep_encryption(site.control, store.storage, "--mirror")
    replicator = Replicator(site, store, interval_s)
    await Mirror(replicator, store, retention_s).run(*parse_host_port(arguments.listen, what="--listen"))


async def _run(arguments: argparse.Namespace) -> None:
    if arguments.command == "migrate":
        control, pages, wal = tables = _tables(arguments, "old_")
        old = Site(open_store(control), open_store(pages), open_store(wal), place_of(*tables))
        print("migrated" if await migrate(old, Site.open(*_tables(arguments))) else "the migration was complete already")
        return
    store = Store(open_remote_storage(parse_remote_storage_option(arguments.mirror)))
    if arguments.command == "run":
        await _follow(arguments, store)
    elif arguments.command == "restore":
        target = Site.open(*_tables(arguments))
        for part, storage in zip(_PARTS, (target.control, target.pages, target.wal), strict=True):
            _keep_encryption(store.storage, storage, f"--{part}")
        if arguments.hosts_have_data and not ((filling := await read_filling(target.control)) and filling.complete):
            raise ConfigError(
                "the hosts have a cluster's data, which are not those of the restore point: use new hosts, or purge these "
                "with playbooks/uninstall.yml"
            )
        print("\n".join(await restore(store, target, _time(arguments.time))))
    elif arguments.command == "verify":
        point = await choose_point(store, _time(arguments.time))
        print(f"restore point {point.number} of {format_time(point.at)} is intact: {await verify(store, point):,} bytes")
    else:
        newest, numbers = await choose_point(store, None), await store.numbers()
        oldest = await store.point(numbers[0])
        print(f"{len(numbers)} restore points from {format_time(oldest.at)} to {format_time(newest.at)}")


def main(argv: list[str] | None = None) -> int:
    """The console script."""
    arguments = make_parser().parse_args(argv)
    configure_logging()
    return run_service(lambda: _run(arguments))


if __name__ == "__main__":
    sys.exit(main())
