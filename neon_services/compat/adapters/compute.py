"""What ``compute`` and the walproposer used to offer."""

import argparse
import contextlib
import itertools
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psycopg

from neon_services.compat.adapters.arguments import Current, by_keywords
from neon_services.compat.adapters.constants import ATTEMPTS
from neon_services.compute.activity import ActivityWatch
from neon_services.compute.datadir import disk_room
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.proposer_child import ProposerProgram
from neon_services.compute.sessions import Server, Session, column, execute, exists
from neon_services.compute.spec import ComputeSpec, PageserverAddress
from neon_services.compute.spec_schema import DeltaOperation
from neon_services.compute.status import ComputeStatus
from neon_services.ground import libraries
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import Lsn
from neon_services.walproposer.catch_up import catch_up


def _add_proposer(options: dict[str, Any]) -> None:
    options["proposer"] = ProposerProgram(options.pop("proposer_command", ()) or default_command())


compute_options = by_keywords("pgdata pgbin connstr_port compute_id privileged_role", "proposer_command", _add_proposer)
data_directory = by_keywords(
    "path base_lsn checkpoint_lsn system_id pg_major relation_forks pushed_pages",
    convert=lambda fields: fields.update(slots=()),
)
first_checkpoint = by_keywords("checkpoint_lsn control segments", convert=lambda fields: fields.update(wal=b""))
postgres_settings = by_keywords("text port socket_directory", convert=lambda fields: fields.update(fixed={}))
walproposer_config = by_keywords(
    "ttid safekeepers generation membership pg_version system_id wal_seg_size bootstrap_lsn reconnect_timeout_s"
    " connect_timeout_s lazy_s gather_s= ring_bytes",
    "tls",
)
proposer_lanes = by_keywords("owner loop gather_s= lazy_s lazy_bytes broadcast_s reserve_bytes")
lanes_worked = by_keywords("commit_moved_s told_postgres=")
member = by_keywords(
    "slot",
    "phase node_id greeted_generation= generation term promised vote start_lsn sent_lsn told_commit_lsn flush_lsn"
    " persisted_commit_lsn hs_feedback",
)


async def watch_activity(status: ComputeStatus, socket_directory: str, port: int) -> None:
    """Keep ``status.last_active`` up to date until cancelled."""
    await ActivityWatch(status).run(socket_directory, port)


def old_trash(path: Path) -> list[Path]:
    """Retired directories that a killed run has left."""
    return sorted(path.parent.glob(f"{path.name}.trash.*"))


def retire_directory(path: Path) -> Path | None:
    """Move an old data directory out of the way; where it is now."""
    if not path.exists():
        return None
    trash = next(name for n in itertools.count() if not (name := path.with_name(f"{path.name}.trash.{n}")).exists())
    disk_room.retire_directory(path)
    return trash


def library_path(major: int) -> Path:
    """The compute's library for this major. Raises ConfigError."""
    return libraries.library_path(major, libraries.COMPUTE)


def default_command() -> list[str]:
    """The walproposer that belongs to this installation."""
    return [sys.executable, "-m", "neon_services.walproposer.main"]


def run(current: Current, arguments: argparse.Namespace) -> Any:
    # With a command, because a process that has an event loop must not fork the walproposer.
    return current(arguments, ProposerProgram([arguments.walproposer] if arguments.walproposer else default_command()))


def start_proposer(
    current: Current, self: object, command: Sequence[str], config_path: Path, environment: dict[str, str]
) -> Any:
    return current(self, ProposerProgram(command), config_path, environment)


def config_of(current: Current, spec: ComputeSpec, pg_version: int) -> dict[str, Any]:
    return {key: value for key, value in current(spec, pg_version, Path()).items() if key != "positions_file"}


def make_pg_hba(current: Current) -> Any:
    return current(SUPERUSER)  # any name gives peer authentication


def make_postgres_settings(
    current: Current, spec: ComputeSpec, *, library: Path, pgdata: Path, connstr_port: int | None
) -> Any:
    return current(spec, library=library, pgdata=pgdata, connstr_port=connstr_port, system_settings={})


def fetch_basebackup(
    current: Current,
    address: PageserverAddress,
    ttid: TenantTimelineId,
    lsn: Lsn,
    token: str | None,
    *,
    first_pause_s: float = 0.5,
) -> Any:
    """Tries for about as long as the released attempts took."""
    return current(address, ttid, lsn, token, patience_s=sum(first_pause_s * 1.5**n for n in range(ATTEMPTS - 1)))


def change_databases(current: Current, session: Session, operations: tuple[DeltaOperation, ...]) -> Any:
    info = session.info
    return current(Server(info.host, info.port, info.server_version // 10000), session, operations)


async def delete_roles(
    current: Current, session: Session, operations: tuple[DeltaOperation, ...], connection_of: dict[str, str]
) -> None:
    """Not by today's function, which cannot use these connection strings and needs the name of the privileged role."""
    for name in (operation.name for operation in operations if operation.action == "delete_role"):
        if not await exists(session, "FROM pg_roles WHERE rolname = %s", name):
            continue
        for database, conninfo in connection_of.items():
            async with await psycopg.AsyncConnection.connect(conninfo, autocommit=True) as inside:
                owners = await column(
                    inside, "SELECT pg_get_userbyid(datdba)::text FROM pg_database WHERE datname = %s", database
                )
                await execute(inside, "REASSIGN OWNED BY {} TO {}", name, next((o for o in owners if o != name), SUPERUSER))
                await execute(inside, "DROP OWNED BY {}", name)
        await execute(session, "DROP ROLE {}", name)


def copy_rows(current: Current, self: Any, database: str, loader: Session) -> Any:
    return current(self, database, loader, {})


def restore(current: Current, self: Any, schema: object, target: object, admin: Session, loader: Session) -> None:
    """Today's class opens and closes the temporary role's sessions itself. ``hand_over`` closed the caller's, too."""
    current(self, schema, target, admin, contextlib.AsyncExitStack())
    hand_over = self.hand_over

    async def close_and_hand_over() -> None:
        await loader.close()
        await hand_over()

    self.hand_over = close_and_hand_over


def send_append(current: Current, self: Any, append: bytes) -> None:
    """A whole message, which the state machine has counted as sent already."""
    self._client.write(append)
    self._mark_sent()


class SafekeeperLink:
    def due_now(self: Any, begin: Lsn) -> bool:
        return bool(self.writable and not self.awaiting and not self.feeding and self.member.sent_lsn == begin)

    async def feed(self: Any) -> None:
        await catch_up(self)


class WalProposer:
    def take_over_timers(self: Any, *, gathered: bool, lazy: bool, broadcast: bool) -> None:
        if gathered:
            for link in self.links:
                self.pump(link.slot)
        self.start_timers(lazy=lazy, broadcast=broadcast)
