"""A compute that only reads: a replica that replays its branch's WAL, or the branch as it was at one LSN.

Invariant: it takes part in no election and writes no WAL, so it disturbs no primary, and there is nothing to save at its end.
"""

import asyncio
import json
import logging
import random
import time
from collections.abc import Mapping
from dataclasses import astuple, replace
from pathlib import Path

import psycopg

from neon_services.compute.datadir.datadir import CONTROL_FILE, DataDirectory, standby_settings
from neon_services.compute.datadir.disk_room import make_room
from neon_services.compute.datadir.preparation import Preparation
from neon_services.compute.node.children import fence_orphan
from neon_services.compute.node.following import LOOK_EVERY_S, STALLED_S, Lag, ask_commit_lsns, last_commit, primary_conninfo
from neon_services.compute.node.node import ComputeNode, ComputeOptions, StopRequest
from neon_services.compute.postgres_conf import positions_file
from neon_services.compute.sessions import Server, Session, column
from neon_services.compute.spec import ComputeSpec
from neon_services.compute.start_times import milliseconds_since
from neon_services.compute.status import Status
from neon_services.compute_host.writeback import WritebackWatch
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.ground.process import notify_systemd
from neon_services.protocols.aux_files import HOT_PAGES
from neon_services.wal.control_data import ControlFile

log = logging.getLogger(__name__)

_VERIFIERS_FILE = "neon.verifiers"  # postgres_ext/neon/standby.c
#: The branch's ALTER SYSTEM must not decide how a standby recovers.
_RECOVERY_SETTINGS = ("primary_", "recovery_", "restore_command", "promote_trigger_file", "archive_cleanup_command")
_POSITIONS = "SELECT unnest(ARRAY[l, greatest(pg_last_wal_receive_lsn(), l)])::text FROM pg_last_wal_replay_lsn() l"


class ReadOnlyNode(ComputeNode):
    """One hot standby, which is started only once."""

    def __init__(self, options: ComputeOptions, spec: ComputeSpec) -> None:
        super().__init__(options, spec)
        if not spec.is_standby:
            options.proposer.discard()
        self._source = random.choice(spec.safekeepers) if spec.is_replica else None
        self._lag = Lag()

    @property
    def server(self) -> Server:
        """Return the server with the data's first superuser, because a read-only compute cannot create cloud_admin."""
        return replace(super().server, superuser=self._first_superuser)

    def figures(self) -> dict[str, float]:
        """Return the compute's figures, including the lag if it is a replica."""
        lag = {"replica_lag_bytes": self._lag.bytes, "replica_lag_seconds": self._lag.seconds}
        return super().figures() | (lag if self.spec.is_replica else {})

    async def _start(self, writeback: WritebackWatch) -> None:
        pgdata = self.options.pgdata
        await asyncio.to_thread(fence_orphan, pgdata)
        await asyncio.to_thread(make_room, pgdata)
        positions_file(pgdata).write_bytes(bytes(16))
        directory = await self._make_directory()
        (pgdata / "standby.signal").touch()
        if not (self.spec.is_replica and self.options.park):
            (pgdata / HOT_PAGES).unlink(missing_ok=True)
        own = self._system_settings
        self._system_settings = {name: value for name, value in own.items() if not name.startswith(_RECOVERY_SETTINGS)}
        self._write_token(self.spec)
        settings = self._configure()
        await self._start_postgres()
        self._attached = True
        log.info("Postgres serves read-only on port %d, from %s", settings.port, format_lsn(directory.base_lsn))
        self._watches.lease(lambda: self.spec)
        self._watches.writeback(writeback)
        self._spawn("the watch of sessions", lambda: self.activity.run(*astuple(self.server)))
        if self.spec.is_replica:
            self._spawn("the watch of replication", self._follow)
        self.watch_disk()
        self.times.total_startup_ms = milliseconds_since(self.times.started_s)
        self.status.change(Status.RUNNING)
        notify_systemd("READY=1")
        log.info("running; start took %s", json.dumps(self.times.describe()))

    async def _build(self) -> DataDirectory:
        preparation = Preparation(self.spec, self.options.pgdata, self.times)
        if self.spec.static_lsn is not None:
            return await preparation.at(self.spec.static_lsn)
        if self.spec.is_standby:  # it serves no client before an election has found the last commit
            return await preparation.at(max((await ask_commit_lsns(self.spec)).values(), default=None))
        return await preparation.at(await last_commit(self.spec))

    def _standby_settings(self, spec: ComputeSpec) -> Mapping[str, str]:
        assert self.directory is not None
        settings = {"hot_standby": "on", "archive_mode": "off", "wal_retrieve_retry_interval": "1d"}
        if spec.is_replica:
            source = primary_conninfo(spec, self._source, self.directory.system_id, self.directory.base_lsn, self._passfile)
            settings |= {"primary_conninfo": source, "wal_retrieve_retry_interval": "500ms"}
        return settings

    @property
    def _passfile(self) -> Path:
        return self.options.pgdata / "neon.pgpass"

    def _write_token(self, spec: ComputeSpec) -> None:
        super()._write_token(spec)
        self._write_file(self._passfile.name, f"*:*:*:*:{spec.storage_auth_token or ''}\n")
        if spec.verifiers is not None:
            self._write_file(_VERIFIERS_FILE, "".join(f"{name}\0{verifier}\0" for name, verifier in spec.verifiers.items()))

    async def _change_safekeepers(self, spec: ComputeSpec) -> None:
        """Do nothing: a read-only compute has no walproposer, and gets its safekeepers through its Postgres settings."""

    async def _apply_spec(self, spec: ComputeSpec) -> None:
        """Do nothing: a read-only compute gets its roles and databases from the primary."""

    async def _keep_local_state(self, cache: object = None) -> None:
        """Do nothing: a read-only compute has no local state to write to the WAL."""

    async def _stop_in_order(self, request: StopRequest) -> int:
        notify_systemd("STOPPING=1")
        await self._stop_postgres(request.mode)
        return 0

    async def _follow(self) -> None:
        while True:
            try:
                async with await self.server.connect() as session:  # one for all looks: a new session counts as use
                    await self._follow_in(session)
                    return
            except psycopg.Error as error:
                log.debug("replication: %s", error)  # Postgres is stopping, or has ended the session for a conflict
            await asyncio.sleep(LOOK_EVERY_S)

    async def _follow_in(self, session: Session) -> None:
        """Measure the lag, leave a safekeeper that stalls, and end when the primary has outgrown this server's settings."""
        last_received, fed_s = Lsn(0), time.monotonic()
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            commits = await ask_commit_lsns(self.spec)
            replayed, received = (parse_lsn(text) for text in await column(session, _POSITIONS))
            best, now_s = max(commits, key=commits.__getitem__, default=None), time.monotonic()
            self._lag.note(commits.get(best or "", replayed), replayed, now_s)
            if best is None or received >= commits[best] or received != last_received:
                last_received, fed_s = received, now_s
            elif now_s - fed_s >= STALLED_S:
                others = [address for address in commits if commits[address] > received and address != self._source]
                self._stream_from(next(iter(others), best))
                fed_s = now_s
                log.warning("no WAL since %s: streaming from safekeeper %s", format_lsn(received), self._source)
            if self._lag.bytes and (outgrown := await self._outgrown(session)):
                self._failed(f"the primary has raised {outgrown}: the next start of this replica follows it")
                await self._stop_at_once()
                return

    def _stream_from(self, source: str | None) -> None:
        self._source = source
        self._write_file("postgresql.conf", self._make_settings(self.spec).text)
        self._postgres.reload()

    async def _outgrown(self, session: Session) -> str | None:
        """Return the setting at whose change replay has paused."""
        control = ControlFile.parse((self.options.pgdata / CONTROL_FILE).read_bytes())
        for name, least in standby_settings(control).items():
            if int((await column(session, f"SHOW {name}"))[0]) < least:
                return name
        return None
