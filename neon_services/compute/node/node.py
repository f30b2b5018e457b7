"""The life of one compute: election, basebackup, data directory, Postgres, and an end with one reason.

The basebackup is taken during the election, at the pageserver's latest LSN, and again if the election gives another.

Invariants: Postgres starts only at the LSN at which the walproposer won, so no other compute can commit behind it;
Postgres never runs on a directory of an earlier run; when either process ends, the other one is ended too.
"""

import asyncio
import contextlib
import json
import logging
import os
import shutil
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from neon_services.compute.activity import ActivityWatch
from neon_services.compute.catalog.apply_spec import apply_spec
from neon_services.compute.catalog.catalog_changes import CatalogChanges
from neon_services.compute.catalog.collations import Collations
from neon_services.compute.catalog.index_rebuild import IndexRebuild
from neon_services.compute.catalog.takeover import ARCHIVE_SETTINGS, adopt_outside_data, store_system_settings
from neon_services.compute.datadir.archive_queue import restore_archive_queue
from neon_services.compute.datadir.block_map import MAP_FILE, CacheState, LocalForks, read_cache_state
from neon_services.compute.datadir.clean_stop import keep_local_state, stopped_cleanly, unlogged_epoch
from neon_services.compute.datadir.datadir import DataDirectory
from neon_services.compute.datadir.disk_room import delete_retired, make_room
from neon_services.compute.datadir.hot_pages import list_hot_pages
from neon_services.compute.datadir.parked_files import find_parked, park, retire_parked, take_stock
from neon_services.compute.datadir.preparation import Preparation
from neon_services.compute.datadir.slot_wal import drop_former_proposer_slots, fetch_slot_wal
from neon_services.compute.node.children import fence_orphan, place_dynamic_shared_memory, remove_stale_socket_lock
from neon_services.compute.node.drain import drain, wait_for_removal
from neon_services.compute.node.fallback_settings import fallback_settings
from neon_services.compute.node.hang_watch import Progress
from neon_services.compute.node.keep_awake import KeepAwake
from neon_services.compute.node.pooler import Pooler
from neon_services.compute.node.postgres_process import PostgresProcess, server_version
from neon_services.compute.node.watches import Watches
from neon_services.compute.postgres_conf import (
    SUPERUSER,
    PostgresSettings,
    find_system_user,
    make_pg_hba,
    make_pg_ident,
    make_postgres_settings,
    make_system_settings,
    positions_file,
    read_system_settings,
)
from neon_services.compute.proposer_child import ProposerChild, ProposerFailed, ProposerProgram, config_of
from neon_services.compute.queries.recorder import Recorder
from neon_services.compute.sessions import Server
from neon_services.compute.spec import ComputeSpec
from neon_services.compute.start_times import StartTimes, milliseconds_since
from neon_services.compute.status import TERMINATING, ComputeStatus, Status, WrongStatus
from neon_services.compute_host.writeback import WritebackWatch
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.libraries import COMPUTE, library_path
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.ground.process import give_back_free_memory, notify_systemd
from neon_services.protocols.aux_files import HOT_PAGES
from neon_services.protocols.catalogs import Outcome
from neon_services.protocols.collations import REBUILD_SETTING

log = logging.getLogger(__name__)

_HOLD_FILE = "neon.hold"  # while it exists, no client logs in and no background worker runs (postgres_ext/neon/hold.c)

SUPERSEDED = 4  #: the exit code of a compute that gave way to another one: it is not to be started again
STOP_TIMEOUT_S = 30.0
SHORT_STOP_S = 2.0
_SLOTS_PATIENCE_S = _HOT_LIST_S = 5.0


@dataclass(frozen=True, slots=True)
class ComputeOptions:
    """The options of compute_ctl's command line."""

    pgdata: Path
    pgbin: str
    connstr_port: int | None
    compute_id: str
    privileged_role: str
    proposer: ProposerProgram
    give_way: bool = False
    park: bool = False
    adopt: bool = False
    pooler_port: int | None = None
    writeback_reports: int | None = None


@dataclass(frozen=True, slots=True)
class StopRequest:
    """A request to stop the compute, by a signal or by ``POST /terminate``."""

    mode: str  # "fast" or "immediate"
    by_http: bool


async def _first_of(*futures: asyncio.Future[Any]) -> None:
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


def _log_failure(task: "asyncio.Task[None]") -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("could not replace the walproposer: %s", error)


class ComputeNode:
    """One compute, which is started only once."""

    def __init__(self, options: ComputeOptions, spec: ComputeSpec) -> None:
        if os.geteuid() == 0:
            raise ConfigError("compute_ctl must not run as root: Postgres refuses it; use the user postgres")
        self.options = options
        self.spec = spec
        self._may_keep_sessions = spec.keep_sessions  # sessions stay kept when the setting is turned off
        self.pg_version = server_version(options.pgbin)
        self.library = library_path(self.pg_version // 10000, COMPUTE, options.pgbin)
        self.status = ComputeStatus()
        self.activity = ActivityWatch(self.status)
        self.keep_awake = KeepAwake(self.status, self.activity, options.pgdata)
        self.recorder = Recorder(lambda: self.activity.connect_unnoticed(self.server, "postgres"))
        self.collations = Collations(self.activity)
        self.pooler = Pooler(options.pgdata, options.pooler_port)
        self.times = StartTimes()
        self.commit_lsn = Lsn(0)
        self.final_lsn: Lsn | None = None
        self.settings: PostgresSettings | None = None
        self.directory: DataDirectory | None = None
        self._system_settings: dict[str, str] = {}
        self._changes: CatalogChanges | None = None
        self._stop: asyncio.Future[StopRequest] = asyncio.get_running_loop().create_future()
        #: Done when Postgres and walproposer have ended.
        self.finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._proposer = ProposerChild(self._committed)
        self._postgres = PostgresProcess(options.pgbin, options.pgdata, self.pooler.note_stale_plan)
        self._handover: asyncio.Task[None] | None = None  # the last change of the walproposer
        self._terms: set[int] = set()  # in which our walproposers were elected
        self._attached = False  # commits can be acknowledged from here on
        self._parks = False
        self._watches = Watches(options.pgdata, self._failed, self._stop_at_once)
        self._spawn = self._watches.spawn

    # -- what others ask for

    def request_stop(self, mode: str, *, by_http: bool = False) -> None:
        """Ask the compute to stop. The first request counts, except that ``immediate`` overrides ``fast``."""
        self.pooler.close()
        pending = Status.TERMINATION_PENDING_IMMEDIATE if mode == "immediate" else Status.TERMINATION_PENDING_FAST
        with contextlib.suppress(WrongStatus):
            self.status.change(pending)
        if not self._stop.done():
            self._stop.set_result(StopRequest(mode, by_http))
        elif mode == "immediate" and self._postgres.running:
            self._spawn("stopping Postgres", self._stop_at_once)

    @property
    def stopped_by_http(self) -> bool:
        """Return whether the stop came by ``POST /terminate``, whose caller waits for the answer."""
        return self._stop.done() and self._stop.result().by_http

    @property
    def server(self) -> Server:
        """Return where the compute's Postgres listens. Postgres must be configured already."""
        assert self.settings is not None
        return Server(self.settings.socket_directory, self.settings.port, self.pg_version // 10000)

    @property
    def _first_superuser(self) -> str:
        return (self.directory and self.directory.stand_in) or SUPERUSER

    def figures(self) -> dict[str, float]:
        """Return the compute's figures for the metrics of its host."""
        if self.status.current is not Status.RUNNING:
            return {}
        cache = self.cache_state()
        pages = {"cache_bytes": cache.cached_bytes, "fetched_pages": cache.fetched_pages, "evicted_pages": cache.evicted_pages}
        pages |= {"verified_pages": cache.verified_pages, "cache_hits": cache.hits, "cache_misses": cache.misses}
        pages |= {"cache_limit_bytes": cache.capacity_bytes, "working_set_bytes": cache.working_set_bytes}
        if size := int.from_bytes(positions_file(self.options.pgdata).read_bytes()[16:24], "little"):  # see PositionsFile
            pages["size_bytes"] = size
        return {**pages, **self.activity.figures, "sent_bytes": cache.sent_bytes, "pooler_failed": int(self.pooler.has_failed)}

    def outcomes(self) -> dict[int, Outcome]:
        """Return the outcomes of those catalog changes of the specification that have ended."""
        return {} if self._changes is None else self._changes.outcomes(self.spec.catalog_changes)

    async def prepare_handover(self) -> None:
        """Save the list of hot pages if sessions are kept, and checkpoint, while clients still work. Raises NeonError."""
        if self.spec.keep_sessions and not self.spec.is_read_only:
            (request := self.options.pgdata / f"{HOT_PAGES}.wanted").touch()
            await wait_for_removal([request], _HOT_LIST_S)
        await self.server.checkpoint()

    async def _stop_at_once(self) -> None:
        await self._postgres.stop("immediate")

    async def reconfigure(self, spec: ComputeSpec) -> None:
        """Apply another specification to the running compute. Raises WrongStatus, ConfigError, NeonError."""
        if self.status.current is not Status.RUNNING or self.settings is None:
            raise WrongStatus(f"invalid compute status for configuration request: {self.status.current.value}")
        if (spec.is_replica, spec.static_lsn) != (self.spec.is_replica, self.spec.static_lsn):
            raise ConfigError("spec.mode: another mode needs another compute")
        if spec.ttid != self.spec.ttid:
            raise ConfigError(f"spec: the compute runs on timeline {self.spec.ttid}; another one needs another compute")
        settings = self._make_settings(spec)
        self.status.change(Status.CONFIGURATION_PENDING)
        self.status.change(Status.CONFIGURATION)
        try:
            self._write_token(spec)
            if (spec.safekeepers, spec.safekeepers_generation) != (self.spec.safekeepers, self.spec.safekeepers_generation):
                await self._change_safekeepers(spec)
            self._write_file("postgresql.conf", settings.text)
            self._postgres.reload()
            await self.pooler.release_backends(self.server)  # idle ones would be in the way of changes to their database
            if not spec.skip_pg_catalog_updates:
                await self._apply_spec(spec)
            problem = None
            if self._changes and spec.catalog_changes:
                self._changes.copy_key = spec.copy_key  # a project gets its key with its first copy
                problem = await self._changes.apply(spec.catalog_changes, is_starting=False)
        except (NeonError, OSError) as error:
            if self.status.current is Status.CONFIGURATION:
                # it still serves with what it has; the caller learns why the rest did not work
                self.status.change(Status.RUNNING, str(error))
            raise
        self.spec, self._may_keep_sessions = spec, self._may_keep_sessions or spec.keep_sessions
        if self.status.current is Status.CONFIGURATION:
            self.status.change(Status.RUNNING, problem)

    async def _apply_spec(self, spec: ComputeSpec) -> None:
        server = self.server
        await apply_spec(spec, self.options.privileged_role, server.socket_directory, server.port, server.major)

    async def _change_safekeepers(self, spec: ComputeSpec) -> None:
        await asyncio.shield(self._hand_over(spec))

    def _hand_over(self, spec: ComputeSpec) -> "asyncio.Task[None]":
        """Let another walproposer, elected by the safekeepers of this specification, go on with the running Postgres's WAL.

        Commits wait meanwhile. Its election ends the one before. The task raises ProposerFailed when that did not work.
        """
        self._handover = asyncio.get_running_loop().create_task(self._elect_successor(spec, self._handover))
        self._handover.add_done_callback(_log_failure)
        return self._handover

    async def _elect_successor(self, spec: ComputeSpec, earlier: "asyncio.Task[None] | None") -> None:
        if earlier is not None:
            await asyncio.wait([earlier])
        while True:
            successor = ProposerChild(self._committed)
            try:
                await self._take_over(successor, spec)
                log.info("safekeepers %s continue with term %d", ", ".join(spec.safekeepers), successor.term)
                return
            except BaseException:
                await successor.kill()
                if successor.donor_term in self._terms:  # elected, and ended before it could do anything
                    self._terms.add(successor.term)
                if not successor.retry:
                    raise

    async def _take_over(self, successor: ProposerChild, spec: ComputeSpec) -> None:
        assert self.settings is not None
        await successor.start(ProposerProgram.to_execute(), self._write_proposer_config(spec), self._environment())
        lsn = await successor.ready()
        await self._proposer.kill()
        if successor.donor_term not in self._terms:  # the log goes on where another Postgres has left it
            raise ProposerFailed(f"another compute was elected with term {successor.donor_term}: this one is out of date")
        self._terms.add(successor.term)
        await successor.attach(self.settings.socket_directory, self.settings.port, SUPERUSER, lsn)
        self._proposer = successor
        # It needs catalog pages. If the pageserver is gone, only the next configuration can help, so it must not block that.
        dropping = self._spawn("dropping old slots", lambda: drop_former_proposer_slots(self.server))
        await asyncio.wait([dropping], timeout=_SLOTS_PATIENCE_S)

    # -- the life

    async def run(self) -> int:
        """Run the compute until it ends, and return the exit code."""
        loop = asyncio.get_running_loop()
        writeback = WritebackWatch(self.options.pgdata.parent, self.options.writeback_reports)  # before the first write
        starting = loop.create_task(self._start(writeback))
        try:
            await _first_of(starting, self._stop, self._proposer.ended)
            if not starting.done():
                starting.cancel()
                await asyncio.gather(starting, return_exceptions=True)
                return await self._interrupted_start()
            try:
                starting.result()
            except (NeonError, OSError) as error:
                await self._end_early()
                return self._failed(f"{error}", error.code if isinstance(error, NeonError) else "")
            return await self._serve()
        finally:
            starting.cancel()
            self.pooler.close()
            self._watches.cancel()
            writeback.close()
            if not self.finished.done():
                self.finished.set_result(None)

    def _failed(self, reason: str, code: str = "") -> int:
        log.error("%s", reason)
        with contextlib.suppress(WrongStatus):
            self.status.change(Status.FAILED, reason)
        if self.status.current is Status.FAILED and self.status.error and self.status.error != reason:
            reason, code = self.status.error, ""  # the first reason is the cause, and the end of Postgres its consequence
        notify_systemd(f"STOPPING=1\nSTATUS={' '.join(reason.split())}\nX_ERROR_CODE={code}")
        return SUPERSEDED if self._proposer.superseded else 1

    async def _interrupted_start(self) -> int:
        """End a start that a stop request or the walproposer's exit has interrupted, and return the exit code."""
        if self._stop.done():
            log.info("asked to stop while starting")
            if self._attached:  # it serves already: clients may have commits
                return await self._serve()
            await self._end_early()
            return 0
        await self._end_early()
        return self._failed(f"the compute cannot start: {self._proposer.reason}")

    async def _end_early(self) -> None:
        """Give up a start: nothing was acknowledged to anybody that a stop at once could lose."""
        if self._postgres.running:
            await self._postgres.stop("immediate")
        await self._keep_local_state()  # when nobody has used it, the next start finds what this one has found
        await self._proposer.kill()
        if self.status.current in TERMINATING:
            self.status.change(Status.TERMINATED)

    async def _serve(self) -> int:
        """Wait for whatever ends the running Postgres, and return the exit code."""
        proposer = None
        while proposer is not self._proposer:  # another one may have taken over
            proposer = self._proposer
            await _first_of(self._postgres.ended, proposer.ended, self._stop)
            if proposer.ended.done() and not self._postgres.ended.done() and not self._stop.done():
                if proposer.retry and (self._handover is None or self._handover.done()):
                    self._hand_over(self.spec)
                if self._handover is not None:
                    await _first_of(self._postgres.ended, self._handover, self._stop)
        if self._stop.done():
            code = await self._stop_in_order(self._stop.result())
            self.status.change(Status.TERMINATED)
            return code
        if self._postgres.ended.done():
            code = self._postgres.ended.result()
            await self._keep_local_state()
            self.final_lsn = await self._proposer.stop(STOP_TIMEOUT_S)
            reason = f"Postgres ended with exit code {code}" if code >= 0 else f"Postgres was killed by signal {-code}"
            self._failed(reason)
            return 128 - code if code < 0 else code or 1
        # no commit can be acknowledged any more: what Postgres has not acknowledged must not be seen
        await self._postgres.stop("immediate")
        return self._failed(f"the compute was stopped: {self._proposer.reason}")

    async def _stop_in_order(self, request: StopRequest) -> int:
        notify_systemd("STOPPING=1")
        stopping = asyncio.get_running_loop().create_task(self._stop_postgres(request.mode))
        if request.mode == "immediate":
            await stopping
        # in a fast shutdown Postgres ends only when walproposer has got the shutdown checkpoint
        await _first_of(stopping, self._proposer.ended)
        if not stopping.done():
            log.error("walproposer ended before Postgres: %s", self._proposer.reason)
            await self._postgres.stop("immediate")
        code = await stopping
        cache = await self._take_stock() if code == 0 else None
        await self._keep_local_state(cache)
        # a Postgres that had to be stopped at once leaves nothing to wait for
        self.final_lsn = await self._proposer.stop(STOP_TIMEOUT_S if code == 0 else SHORT_STOP_S)
        log.info("stopped at %s", format_lsn(self.final_lsn) if self.final_lsn else "an unknown LSN")
        if cache is not None and self.final_lsn and not self._watches.files_are_stale:
            await asyncio.to_thread(park, self.options.pgdata, cache, self.spec.ttid, self.final_lsn)
        if request.mode == "fast" and code != 0:
            notify_systemd("STATUS=Postgres did not shut down cleanly, so the next start behaves as after a crash")
        return 0 if request.mode == "fast" and code == 0 else int(request.mode == "fast" and code != 0)

    async def _stop_postgres(self, mode: str) -> int:
        if mode == "fast" and self._may_keep_sessions and not self.spec.is_standby:
            await asyncio.wait([self._postgres.ended], timeout=await drain(self.server, self.options.pgdata))
        return await self._postgres.stop(mode)

    async def _take_stock(self) -> LocalForks | None:
        return await asyncio.to_thread(take_stock, self.options.pgdata) if self._parks else None

    async def _keep_local_state(self, cache: LocalForks | None = None) -> None:
        if self.directory is not None and not self._watches.files_are_stale:
            hot = None if cache is None else list_hot_pages(cache, self.spec.setting("effective_cache_size"))
            if dropped := await keep_local_state(self.directory, self._proposer, hot):
                notify_systemd(f"X_DROPPED={' '.join('; '.join(dropped).split())}")

    # -- the start

    async def _start(self, writeback: WritebackWatch) -> None:
        fenced = await asyncio.to_thread(fence_orphan, self.options.pgdata)
        if fenced is not None:
            log.info("the earlier Postgres (pid %d) has ended", fenced)
        await asyncio.to_thread(make_room, self.options.pgdata)
        base_lsn = (await self._make_directory()).base_lsn
        # before anybody can change anything: from here on the mark of the last clean stop is void (protocols/clean_stop.py)
        assert self.directory is not None
        await self._proposer.append(base_lsn, self.directory.first_wal, self.directory.path)
        stops_archiving = self._leave_sources_archive_alone()
        archive_mode = self._system_settings.get("archive_mode", self.spec.setting("archive_mode"))
        await restore_archive_queue(self.directory, self._proposer, archive_mode)
        settings = self._configure()
        hold = self.options.pgdata / _HOLD_FILE
        runs_jobs = "pg_cron" in settings.fixed["shared_preload_libraries"]
        # Parked files come from this host since its last boot, and their compute has found no index to rebuild.
        rebuilds = not self.times.adopted and self.spec.setting(REBUILD_SETTING) != "off"
        if is_held := self.directory.is_branch or bool(self.spec.catalog_changes) or runs_jobs or rebuilds:
            hold.touch()
        await self._start_postgres()
        log.info("Postgres serves on port %d, reading at %s", settings.port, format_lsn(base_lsn))
        if self.directory.stand_in:
            stand_in = replace(self.server, superuser=self.directory.stand_in)
            await adopt_outside_data(stand_in, lambda: self._attach(settings, base_lsn), self.options.privileged_role)
            self._write_access(SUPERUSER)
            self._postgres.reload()
        else:
            await self._attach(settings, base_lsn)
        self._watches.lease(lambda: self.spec)
        self._watches.writeback(writeback)
        started = time.monotonic()
        self._changes = CatalogChanges(self.server, self.options.privileged_role, self.spec.copy_key)
        new_branch = str(self.spec.ttid.timeline_id) if self.directory.is_branch else ""
        if stops_archiving:
            await store_system_settings(self.server)
        problem = None
        if is_held or not self.times.adopted:  # else only the privileges are left to check, as the last run has done
            problem = await self._changes.apply(self.spec.catalog_changes, new_branch, runs_jobs=runs_jobs)
        rebuild = IndexRebuild()
        if has_mismatch := rebuilds and await rebuild.lock(self.server):
            self._spawn("the rebuild of indexes", rebuild.run)
        self._parks = self.options.park and problem is None and not has_mismatch  # the next start has to try again
        hold.unlink(missing_ok=True)
        if not self.spec.skip_pg_catalog_updates:
            try:
                await self._apply_spec(self.spec)
            except NeonError as error:
                problem = str(error)
        if problem:  # anybody who may write can bring that about: no reason not to serve
            log.error("%s; the compute keeps serving", problem)
        self.times.config_ms = milliseconds_since(started)
        self.times.total_startup_ms = milliseconds_since(self.times.started_s)
        self.status.change(Status.RUNNING, problem)
        self._spawn(
            "the watch of sessions", lambda: self.activity.run(settings.socket_directory, settings.port, self.server.major)
        )
        self.watch_disk()
        self._spawn("the watch of jobs and unlogged tables", lambda: self.keep_awake.watch(self.server))
        self._spawn("the check of collations", lambda: self.collations.watch(self.server))
        notify_systemd(f"READY=1\nSTATUS={' '.join((problem or '').split())}")
        log.info(
            "running%s; start took %s", " on parked files" if self.times.adopted else "", json.dumps(self.times.describe())
        )
        give_back_free_memory()  # the buffers of the basebackup are not needed again

    def _leave_sources_archive_alone(self) -> bool:
        """Drop ALTER SYSTEM's archive settings at a takeover, and return whether there were any.

        The pageserver does this for a new timeline, but not for a kept branch.
        """
        before = self._system_settings
        if any(change.action == "take_over" for change in self.spec.catalog_changes):
            self._system_settings = {name: value for name, value in before.items() if name not in ARCHIVE_SETTINGS}
        return self._system_settings != before

    async def _elect(self) -> Lsn:
        started = time.monotonic()
        positions_file(self.options.pgdata).write_bytes(bytes(16))
        self._write_token(self.spec)
        await self._proposer.start(self.options.proposer, self._write_proposer_config(self.spec), self._environment())
        lsn = await self._proposer.ready()
        self._terms.add(self._proposer.term)
        self.times.sync_safekeepers_ms = milliseconds_since(started)
        return lsn

    def _write_proposer_config(self, spec: ComputeSpec) -> Path:
        path = self.options.pgdata.with_name(f"{self.options.pgdata.name}.walproposer.json")
        config = config_of(spec, self.pg_version, positions_file(self.options.pgdata)) | {"token_file": str(self._token_file)}
        if self.options.give_way:
            config["term_file"] = str(self.options.pgdata.with_name(f"{self.options.pgdata.name}.term"))
        path.write_text(json.dumps(config))
        return path

    async def _build(self) -> DataDirectory:
        spec, pgdata = self.spec, self.options.pgdata
        parked = find_parked(pgdata, spec.ttid) if self.options.adopt else None
        directory = await Preparation(spec, pgdata, self.times).beside(self._elect(), parked)
        retire_parked(pgdata)
        self.times.adopted = parked is not None and parked.is_adopted and parked.lsn == directory.base_lsn
        if self.times.adopted or not self.options.park:
            (pgdata / HOT_PAGES).unlink(missing_ok=True)
        return directory

    async def _make_directory(self) -> DataDirectory:
        spec, self.directory = self.spec, await self._build()
        if self.directory.pg_major != self.pg_version // 10000:
            raise NeonError(
                f"timeline {spec.ttid} is of Postgres {self.directory.pg_major}, but --pgbin {self.options.pgbin} is "
                f"{self.pg_version // 10000}"
            )
        self._system_settings = read_system_settings(self.directory.system_settings)
        if self.directory.slots:
            keep_size = self._system_settings.get("max_slot_wal_keep_size", spec.setting("max_slot_wal_keep_size"))
            await fetch_slot_wal(self.directory, self._proposer, keep_size)
        return self.directory

    def _make_settings(self, spec: ComputeSpec) -> PostgresSettings:
        return make_postgres_settings(
            spec,
            library=self.library,
            pgdata=self.options.pgdata,
            connstr_port=self.options.connstr_port,
            system_settings=self._system_settings,
            major=self.pg_version // 10000,
            needed=self.directory.needed_settings if self.directory else {},
            privileged_role=self.options.privileged_role,
            disk_bytes=shutil.disk_usage(self.options.pgdata.parent).total,
            standby=self._standby_settings(spec),
        )

    def _standby_settings(self, spec: ComputeSpec) -> Mapping[str, str]:
        return {}

    def _configure(self) -> PostgresSettings:
        settings = self._write_settings()
        self._write_access(self._first_superuser)
        place_dynamic_shared_memory(self.options.pgdata)
        remove_stale_socket_lock(settings.socket_directory, settings.port)
        return settings

    def _write_access(self, superuser: str) -> None:
        user = find_system_user(self.server.socket_directory)
        self._write_file("pg_hba.conf", make_pg_hba(user, library_asks=self.spec.verifiers is not None, superuser=superuser))
        self._write_file("pg_ident.conf", make_pg_ident(user, superuser))

    def _write_settings(self) -> PostgresSettings:
        self.settings = self._make_settings(self.spec)
        self._write_file("postgresql.conf", self.settings.text)
        (self.options.pgdata / "postgresql.auto.conf").write_bytes(make_system_settings(self._system_settings))
        return self.settings

    @property
    def _token_file(self) -> Path:
        return self.options.pgdata.with_name(f"{self.options.pgdata.name}.token")

    def _write_token(self, spec: ComputeSpec) -> None:
        """Write the storage token's file.

        Postgres and the walproposer read it for each connection, so the token can change while they run.
        """
        self._write_file(str(self._token_file), spec.storage_auth_token or "")

    def _write_file(self, name: str, text: str) -> None:
        path = self.options.pgdata / name
        staged = path.with_name(f"{path.name}.new")
        descriptor = os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with open(descriptor, "w") as file:
            file.write(text)
        staged.rename(path)

    def _environment(self) -> dict[str, str]:
        environment = dict(os.environ)
        environment.pop("NOTIFY_SOCKET", None)  # readiness is ours to tell
        return environment | {"NEON_AUTH_TOKEN_FILE": str(self._token_file)}  # for our library in Postgres

    async def _start_postgres(self) -> None:
        started = time.monotonic()
        assert self.settings is not None
        environment = self._environment() | {"NEON_UNLOGGED_EPOCH": unlogged_epoch(self.options.pgdata)}
        whole, fixed = self._system_settings, self.settings.fixed
        fallbacks = fallback_settings(whole)
        self.recorder.prepare(self.options.pgdata, self.server.major, fixed["shared_preload_libraries"])
        while True:
            try:
                await self._postgres.start(environment, fixed)
                await self._postgres.wait_ready()
                break
            except NeonError as error:
                if (fewer := next(fallbacks, None)) is None or not stopped_cleanly(self.options.pgdata):
                    raise
                log.error("%s. Trying with fewer of the settings of ALTER SYSTEM", error)
            self._system_settings = fewer
            self._postgres = PostgresProcess(self.options.pgbin, self.options.pgdata, self.pooler.note_stale_plan)
            fixed = self._write_settings().fixed
        if left_out := sorted(whole.keys() - self._system_settings.keys()):
            log.error("Postgres runs without what ALTER SYSTEM has set for %s", ", ".join(left_out))
            # ALTER SYSTEM rewrites this file, so taking the bad setting back would lose the others
            (self.options.pgdata / "postgresql.auto.conf").write_bytes(make_system_settings(whole))
        self.times.start_postgres_ms = milliseconds_since(started)
        self._watches.hangs(self._postgres, self.server, self._progress)
        if self.spec.endpoint_id and self.spec.static_lsn is None and not self.spec.is_standby:
            self._spawn("the query history", lambda: self.recorder.run(self.status))

    async def _attach(self, settings: PostgresSettings, base_lsn: Lsn) -> None:
        attaching = asyncio.get_running_loop().create_task(
            self._proposer.attach(settings.socket_directory, settings.port, SUPERUSER, base_lsn)
        )
        await _first_of(attaching, self._postgres.ended)
        if not attaching.done():
            attaching.cancel()
            raise self._postgres.start_failure()
        attaching.result()
        self._attached = True
        # old directories only now: deleting files makes creating files slow on some file systems
        self._spawn("deleting old directories", lambda: asyncio.to_thread(delete_retired, self.options.pgdata))

    # -- in the background

    def watch_disk(self) -> None:
        """End the compute when it has filled its disk."""
        self._watches.disk()

    def cache_state(self) -> CacheState:
        """Read the state of the local cache. Raises OSError before there is a data directory."""
        return read_cache_state(self.options.pgdata / MAP_FILE)

    def _progress(self) -> Progress:
        return Progress(self._proposer.pid, self.commit_lsn, self.activity.has_waiting_commits, self.activity.query_number)

    def _committed(self, lsn: Lsn) -> None:
        self.commit_lsn = max(self.commit_lsn, lsn)
