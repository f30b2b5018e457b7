"""``storage_scrubber``: is everything in the bucket whole? It needs no running service, and may run beside all of them."""

import argparse
import contextlib
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from neon_services import __version__
from neon_services.ground.errors import ConfigError
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.ground.process import configure_logging, run_service
from neon_services.ground.remote_storage import RemoteStorage, open_remote_storage, parse_remote_storage_option
from neon_services.ground.units import parse_duration_ms
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.protocols import shared_options
from neon_services.storage_scrubber.findings import Damage, Findings
from neon_services.storage_scrubber.pages import check_shard
from neon_services.storage_scrubber.unnamed import find_unnamed
from neon_services.storage_scrubber.wal import check_wal

EXIT_DAMAGED = 3
T = TypeVar("T")

_EPILOG = """\
--pages is what pageserver.toml has as remote_storage, --wal what safekeepers have as --remote-storage; credentials come from
the environment variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. For example:

  storage_scrubber --pages "{local_path='/srv/neon/pageserver'}" --wal "{local_path='/srv/neon/safekeeper'}"

Exit codes: 0 everything is intact, 3 something is corrupt or missing, 1 the check could not be done, 2 wrong options."""

_REPAIR = """\
A pageserver that has a good copy of a layer on its disk uploads it again in the background, or at once by
PUT /v1/tenant/TENANT/timeline/TIMELINE/scrub. Restore other objects from an earlier version or a backup of the bucket."""


def make_parser() -> argparse.ArgumentParser:
    """The options."""
    parser = argparse.ArgumentParser(
        "storage_scrubber",
        description="Check every index, layer and WAL segment in object storage for corruption, and report what is lost",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--pages", metavar="TOML", help="object storage of the pageservers' layers")
    add("--wal", metavar="TOML", help="object storage of the safekeepers' WAL")
    shared_options.bucket_check(parser)
    add("--version", action="version", version=f"storage_scrubber {__version__}")
    return parser


@dataclass(slots=True)
class _Run:
    """The checks of one call, and their sum. Damage is printed when it is found: a large bucket takes hours."""

    tenant: TenantId | None
    grace_s: float
    delete: bool
    damaged: int = 0
    pages_lsns: dict[TenantTimelineId, Lsn] = field(default_factory=dict)
    with_objects: set[TenantTimelineId] = field(default_factory=set)

    async def pages(self, remote: RemoteStorage) -> None:
        """Check all objects of the pageservers."""
        shards = _parsed(TenantShardId.parse, await remote.list_directories("tenants/"))
        tenants = {shard.tenant_id for shard in shards if self.tenant in (None, shard.tenant_id)}
        if not tenants:
            raise ConfigError("--pages: found no pageserver data, or none of this tenant: check the bucket and prefix")
        for tenant in sorted(tenants):
            mine = [shard for shard in shards if shard.tenant_id == tenant]
            for shard in mine:
                found = await check_shard(remote, shard)
                self._print(f"tenant {shard}: {len(found.indexes)} timelines, {found.objects} indexes and layers", found)
                self.with_objects |= {TenantTimelineId(tenant, timeline_id) for timeline_id in found.timelines}
                for timeline_id, index in found.indexes.items():
                    ttid = TenantTimelineId(tenant, timeline_id)
                    self.pages_lsns[ttid] = min(index.disk_consistent_lsn, self.pages_lsns.get(ttid, index.disk_consistent_lsn))
                    print(f"  timeline {timeline_id}: pages up to {format_lsn(index.disk_consistent_lsn)}")
            await self._unnamed(remote, tenant, mine)

    async def _unnamed(self, remote: RemoteStorage, tenant: TenantId, shards: Iterable[TenantShardId]) -> None:
        unnamed = await find_unnamed(remote, tenant, shards, self.grace_s)
        for each in unnamed:
            print(f"  orphaned object {each.stored.key} ({_size(each.stored.size)}): {each.kept or 'it may be deleted'}")
        free = [each.stored for each in unnamed if not each.kept]
        if free and self.delete:
            await remote.delete([stored.key for stored in free])
            print(f"  deleted {len(free)} of them ({_size(sum(stored.size for stored in free))})")
        elif free:
            print(f"  --delete-unnamed deletes {len(free)} of them ({_size(sum(stored.size for stored in free))})")

    async def wal(self, remote: RemoteStorage, *, pages_are_known: bool) -> None:
        """Check all objects of the safekeepers."""
        tenants = [id_ for id_ in _parsed(TenantId.parse, await remote.list_directories("")) if self.tenant in (None, id_)]
        if not tenants:
            raise ConfigError("--wal: found no safekeeper data, or none of this tenant: check the bucket and prefix")
        for tenant in tenants:
            for timeline in _parsed(TimelineId.parse, await remote.list_directories(f"{tenant}/")):
                ttid = TenantTimelineId(tenant, timeline)
                found = await check_wal(remote, ttid, self.pages_lsns.get(ttid))
                if pages_are_known and ttid not in self.with_objects:
                    lost = "the timeline, unless it was created during this check or its tenant is being deleted"
                    found.damage.append(Damage(f"{ttid}/", "it has WAL, and neither an index nor layers", lost))
                self._print(f"WAL of {ttid}: {found.objects} segments", found)

    def _print(self, title: str, found: Findings) -> None:
        print(f"{title}, {_size(found.bytes)}: {len(found.damage) or 'nothing'} corrupt")
        for note in found.notes:
            print(f"  {note}")
        for damage in found.damage:
            print(f"  CORRUPT {damage.key}: {damage.what}\n    lost: {damage.lost}")
        self.damaged += len(found.damage)


def _parsed(parse: Callable[[str], T], names: Iterable[str]) -> list[T]:
    """Return the parsed IDs, skipping the names that are not IDs."""
    found = []
    for name in names:
        with contextlib.suppress(ValueError):  # not ours
            found.append(parse(name))
    return found


def _open(option: str, text: str) -> RemoteStorage:
    table = parse_remote_storage_option(text)
    if isinstance(table, dict) and "local_path" in table and not Path(table["local_path"]).is_dir():
        raise ConfigError(f"{option}: there is no directory {table['local_path']}")
    return open_remote_storage(table)


def _size(count: int) -> str:
    return f"{count / 1024**2:,.1f} MiB"


async def _check(arguments: argparse.Namespace) -> int:
    if arguments.pages is None and arguments.wal is None:
        raise ConfigError("give --pages, --wal or both: there is nothing to check")
    if arguments.delete_unnamed and arguments.pages is None:
        raise ConfigError("--delete-unnamed needs --pages: WAL is deleted by safekeepers only")
    try:
        tenant = None if arguments.tenant is None else TenantId.parse(arguments.tenant)
    except ValueError as error:
        raise ConfigError(f"--tenant: {error}") from error
    grace_s = parse_duration_ms(arguments.grace_period, what="--grace-period") / 1000
    run = _Run(tenant, grace_s, arguments.delete_unnamed)
    if arguments.pages is not None:
        remote = _open("--pages", arguments.pages)
        await run.pages(remote)
        await remote.close()
    if arguments.wal is not None:
        remote = _open("--wal", arguments.wal)
        await run.wal(remote, pages_are_known=arguments.pages is not None)
        await remote.close()
    if run.damaged:
        print(f"{run.damaged} corrupt or missing. {_REPAIR}")
        return EXIT_DAMAGED
    print("everything is intact")
    return 0


def main(argv: list[str] | None = None) -> int:
    """Entry point."""
    arguments = make_parser().parse_args(argv)
    configure_logging()
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    return run_service(lambda: _check(arguments))


if __name__ == "__main__":
    sys.exit(main())
