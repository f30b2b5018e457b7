"""One endpoint of this host: asleep, or a running compute.

Invariants: there is at most one compute of an endpoint, and whoever changes that holds the lock. Who asks for the endpoint
while it is being suspended waits for the end of that, and starts it again. Whether a compute runs is known from its processes
alone. An endpoint that sleeps has no process, no task and no timer. Its port, and so its user, goes to another
endpoint only when all its processes were killed and no proxy remembers the address.
"""

import asyncio
import logging
import shutil
import time
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import Any

import msgspec

from neon_services.compute_agent.compute import STOP_TIMEOUT_S, Compute, ComputeFailed
from neon_services.compute_agent.directory import Directory
from neon_services.compute_agent.finding import Finding
from neon_services.compute_agent.metering import Reading
from neon_services.compute_agent.place import Place
from neon_services.compute_agent.queries.collector import Occasion
from neon_services.compute_agent.resting_ports import REST_S
from neon_services.compute_agent.schema import dump_schema
from neon_services.compute_agent.sizing import outgrows
from neon_services.compute_agent.template import Start
from neon_services.compute_agent.wanted import (
    TLS_FILE,
    EndpointFile,
    Wanted,
    seconds_until_idle,
)
from neon_services.compute_host.pgbouncer import POOLER_OFFSET
from neon_services.ground.durable import replace_durably, sync_directory
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import ConfigError
from neon_services.ground.http import ApiError
from neon_services.ground.libraries import lib_dir
from neon_services.ground.supervision import supervise
from neon_services.protocols.collations import CollationReport
from neon_services.protocols.follow import Report
from neon_services.protocols.health import MESSAGE_CHARACTERS, Cause, Problem

log = logging.getLogger(__name__)

CONFIG = "endpoint.json"  # compute_ctl's copy of the endpoint's file
_LOOK_TIMEOUT_S = 1.5  # a control plane takes a host for silent that does not list its endpoints in twice that time
_FAILURE_NEWS_S = 600.0  # a failed start that no client has repeated since then says little about the next one
_FAILURE_RETRY_S = 30.0  # without another attempt in this time, no client waits for the endpoint any more
_SLOW_START_S = 12.0
_AWAKE_RETRY_S = 10.0  # between two attempts to suspend an idle endpoint that something keeps awake
_ROOM_BYTES = 4 << 30  # with less on the disk, a start waits for the deletion of old files
_PATIENCE_AT_THE_END_S = 5.0  # its timeline may be deleted already, and without safekeepers it cannot shut down cleanly


@dataclass(frozen=True, slots=True)
class _Failure:
    wanted: Wanted
    at: float
    error: Exception


class _State(Enum):
    """An endpoint's state as the holder of its lock sees it. A start is over before the lock is released."""

    SUSPENDED = auto()  #: the endpoint has no compute
    SERVING = auto()  #: the compute accepts connections
    ENDING = auto()  #: the compute has failed or was asked to stop, and has not been cleared away yet


class _Change(Enum):
    """The effect of a request on a serving compute."""

    REFUSE = auto()  #: the request was made before a failover, and would revert it
    PROMOTE = auto()  #: the standby becomes the primary
    RESTART = auto()  #: a running Postgres cannot take the configuration
    IGNORE = auto()  #: the compute has a newer configuration
    RESIZE = auto()  #: the shared buffers do not fit the new size, which needs a restart too
    CONFIGURE = auto()  #: the compute takes the configuration while it runs


def _change_for(wanted: Wanted, running: EndpointFile) -> _Change:
    """Return the first change that applies to a running compute for this request."""
    if wanted.reverts_failover(running.wanted):
        return _Change.REFUSE
    if wanted.promotes(running.wanted):
        return _Change.PROMOTE
    if wanted.needs_restart(running.wanted):
        return _Change.RESTART
    if wanted.is_outdated(running.wanted):
        return _Change.IGNORE
    if outgrows(running.start_settings, wanted.compute_units):
        return _Change.RESIZE
    return _Change.CONFIGURE


class Endpoint:
    """An endpoint, known to this host once it has a file."""

    def __init__(self, endpoint_id: str, directory: Path, place: Place) -> None:
        self.id = endpoint_id
        self.users = 0  # requests that are under way; the agent's to count
        self.file: EndpointFile | None = None
        self.ended_at = time.monotonic()  #: no compute has run since then, unless one runs now
        self._directory = Directory(directory)
        self._file_path = directory.with_suffix(".json")
        self._fence = directory.with_suffix(".fence")
        self._jobs_file = directory.with_suffix(".jobs")
        self._finding = Finding(directory.with_suffix(".difference"))
        self._place = place
        self._lock = asyncio.Lock()
        self._dumping = asyncio.Lock()  # a dump takes the agent's memory
        self._compute: Compute | None = None
        self._starting: Compute | None = None
        self._watcher: asyncio.Task[None] | None = None
        self._tls = b""  # what its compute was given
        self._used_at = 0.0  # somebody asked for it then
        self._failure: _Failure | None = None  # of the last start
        self._error: str | None = None  # of the last compute
        self._has_adopted = False  # its compute runs on parked files

    # -- what others ask for

    async def find(self) -> None:
        """Read the file of an earlier agent, and take over the compute that it may have left running."""
        async with self._lock:
            try:
                self.file = EndpointFile.parse(self._file_path.read_text())
            except (OSError, UnicodeError, ConfigError) as error:  # it is not synced: the next start writes it again
                log.warning("%s: %s", self.id, error)
            self._note_jobs(self.file is not None and self._jobs_file.exists())
            try:
                compute = Compute(self._directory, self._place.launcher)
            except OSError:  # it sleeps and has no directory, or a superuser has spoilt that
                was_suspended, log_file = not self._directory.path.exists(), self._file_path.with_suffix(".log")
                await self._ended(crashed=True)
                if was_suspended and log_file.exists():  # its last lines are of the shutdown
                    self.ended_at -= max(0, time.time() - log_file.stat().st_mtime)
                return
            if not await compute.find_running() or self.file is None:
                await compute.stop(_PATIENCE_AT_THE_END_S)
                await self._ended(crashed=True)
                return
            self._compute, self._used_at = compute, time.time()
            self._place.running.add(self.id)
            self._place.reserved[self.id] = self.file.reserved_units
            if compute.serves and self._directory.owner == self._place.launcher.user(self.file.first_port):
                self._place.launcher.limit(self.id, self.file.wanted.compute_units, self.file.reserved_units)
                self.reload()
            else:
                compute.ask_to_stop()  # nobody waits for it, except who wakes it
            log.info("%s %s", self.id, "runs" if compute.serves else "is ending")
            self._watch(compute)

    async def wake(self, wanted: Wanted) -> dict[str, Any]:
        """Run the endpoint with this configuration, and return once it accepts connections.

        Raises ApiError, ComputeFailed, ConfigError.
        """
        asked_at = self._used_at = time.time()
        if self.file is not None and wanted.follows_move(self.file.wanted):
            self._abort_stuck_start()
        async with self._lock:
            self._refuse_if_fenced(wanted)
            if wanted.only_if_running and (self.file is None or not self.serves or wanted.needs_restart(self.file.wanted)):
                raise ApiError(503, f"endpoint {self.id} does not run with this configuration", ErrorCode.NOT_RUNNING)
            if self._state is _State.SERVING:
                await self._change(wanted)  # this may stop the compute
            cold = self._state is not _State.SERVING
            if cold:
                self._repeat_failure(wanted, since=asked_at)
                await self._stop()  # waits for one that is ending
                await self._start(wanted)
            assert self._compute is not None and self.file is not None
            self._finding.end_if_accepted(self.file.wanted)
            if cold and wanted.change_ids:
                await self._compute.ask_outcomes()
            outcomes = {i: outcome for i, outcome in (self._compute.outcomes or {}).items() if i in wanted.change_ids}
            return {**self.describe(), "cold": cold, "catalog_changes": msgspec.to_builtins(outcomes)}

    async def suspend(self, *, keep_cache: bool = True) -> str:
        """Shut the endpoint down cleanly, and return what this stop has dropped."""
        async with self._lock:
            compute = self._compute
            self._note_jobs(False)
            await self._stop()
            if not keep_cache:
                self._drop_cache()
            return "" if compute is None else compute.dropped or compute.error or ""

    async def fence(self, version: int) -> None:
        """Stop the endpoint cleanly, and never start it with an earlier configuration: a control plane may act on a stale
        state.
        """
        async with self._lock:
            version = max(version, int(self._fence.read_text()) if self._fence.exists() else 0)
            await asyncio.to_thread(replace_durably, self._fence, str(version).encode())
            self._note_jobs(False)
            await self._stop()

    async def start_pooler(self) -> int:
        """Start the endpoint's PgBouncer, and return its port. Raises ApiError, ComputeFailed."""
        compute, file = self._serving()
        if not await compute.start_pooler():
            raise ApiError(501, f"endpoint {self.id} has no pooler")
        return file.first_port + POOLER_OFFSET

    async def checkpoint(self) -> None:
        """Ask the running compute for a checkpoint. Raises ApiError, ComputeFailed."""
        await self._serving()[0].checkpoint()

    async def verifier(self, role: str) -> str:
        """Return the verifier against which a proxy checks a pooled client's password. Raises ApiError, ComputeFailed."""
        return await self._serving()[0].verifier(role)

    async def collations(self, refreshed: str) -> CollationReport:
        """Return the collation mismatches, after a refresh of the named database's versions. Raises ApiError, ComputeFailed."""
        return await self._serving()[0].collations(refreshed)

    async def follow(self, wanted: Wanted, request: dict[str, Any]) -> Report:
        """Pass on an order of logical replication. Raises ApiError, ComputeFailed."""
        return await self._serving()[0].follow(request | {"spec": wanted.config["spec"]})

    @property
    def stale_indexes(self) -> str:
        """Return the compute's outdated indexes, for the alert on collation mismatches."""
        return "" if self._compute is None else self._compute.stale_indexes

    def _serving(self) -> tuple[Compute, EndpointFile]:
        if self._compute is None or self.file is None or not self.serves:
            raise ApiError(409, f"endpoint {self.id} is suspended: start it first")
        return self._compute, self.file

    @property
    def serves(self) -> bool:
        """Return whether the endpoint's compute accepts connections."""
        return self._state is _State.SERVING

    @property
    def _state(self) -> _State:
        if self._compute is None:
            return _State.SUSPENDED
        return _State.SERVING if self._compute.serves else _State.ENDING

    async def schema(self, database: str) -> str:
        """Return the schema of a database. Raises ApiError."""
        async with self._dumping:
            _, file = self._serving()
            program = self._place.settings.pg_distrib_dir / str(file.wanted.pg_version) / "bin" / "pg_dump"
            pg_dump = [*self._place.launcher.wrapper(self._directory.path), str(program)]
            return await dump_schema(pg_dump, self._directory.path, file.first_port, database, file.wanted.pg_version)

    async def delete(self) -> None:
        """Stop the endpoint, and delete all its files on this host."""
        self._abort_stuck_start()
        async with self._lock:
            await self._stop(_PATIENCE_AT_THE_END_S)
            await self._clear(crashed=False)
            self._forget()

    async def close(self, *, stop: bool) -> None:
        """Release the endpoint when the agent ends. With ``stop``, its compute is stopped too."""
        async with self._lock:
            if stop:
                await self._stop()
            elif self._compute is not None:
                self._unwatch()
                self._compute.detach()

    def release_port(self) -> bool:
        """Give up the port and the cache, if no proxy can remember the address. The next start is like a first one."""
        is_gone = not self._lock.locked() and self._compute is None and not self._directory.path.exists()
        if self.file is None or time.monotonic() < self.ended_at + REST_S or not is_gone or self._finding.problem:
            return False
        self._drop_cache()
        self._file_path.unlink(missing_ok=True)
        sync_directory(self._file_path.parent)  # or two files could name the port after a power loss
        self.file = None
        return True

    def reload(self) -> None:
        """Give its Postgres, if that runs, the certificate of now."""
        if self._compute is not None and self._tls != self._place.tls():
            try:
                self._give_certificate()
                self._compute.reload()
            except OSError as error:
                log.error("%s keeps its certificate until its next start: %s", self.id, error)

    def _give_certificate(self) -> None:
        if content := self._place.tls():
            self._directory.write(TLS_FILE, content)
            self._tls = content

    async def look(self) -> None:
        """Ask its compute when it was last used."""
        compute = self._compute
        if compute is not None and compute.serves:
            try:
                await compute.ask_last_active(_LOOK_TIMEOUT_S)
            except ComputeFailed as error:  # it may be ending just now
                log.info("%s: %s", self.id, error)

    async def measure(self, *, sample: bool) -> None:
        """Count what its compute has used, if it has one."""
        compute, file, metering = self._compute, self.file, self._place.metering
        if compute is None or file is None or metering is None or not compute.has_served:
            return
        at, measured = time.time(), await compute.measure()
        if self._compute is compute:  # else the run has had its last reading
            project, branch = (str(file.wanted.config["spec"].get(name) or "") for name in ("project_id", "branch_id"))
            reading = Reading(project, branch, file.wanted.compute_units, compute.started_at, at, *measured)
            metering.count(self.id, reading)
            if sample and compute.serves and not file.wanted.is_standby:
                metering.add_sample(self.id, reading)

    async def collect(self, occasion: Occasion) -> None:
        """Add what its compute has recorded to the query history."""
        if self._compute is not None and self.file is not None and self._place.query_history is not None:
            await self._place.query_history.collect(self.id, self._compute, self.file.wanted, occasion)

    def describe(self) -> dict[str, Any]:
        """Return the endpoint as the API shows it."""
        compute = self._compute
        active = compute is not None and compute.serves
        assert self.file is not None
        spec = self.file.wanted.config["spec"]
        return {
            "endpoint_id": self.id,
            **{name: spec.get(name) for name in ("project_id", "branch_id", "timeline_id", "pageserver_connstring")},
            "configuration_version": spec.get("configuration_version") or 0,
            "state": "active" if active else "idle",
            "is_stopping": compute is not None and not active,
            "standby": self.file.wanted.is_standby,
            "outdated": active and self.file.release not in ("", str(lib_dir())) and not self._finding.problem,
            "host": self._place.settings.advertise_host,
            "port": self.file.first_port,
            "http_port": self.file.first_port + 1,
            "started_at": int(compute.started_at) if active and compute else None,
            "last_active": int(compute.last_active) if active and compute and compute.last_active else None,
            "kept_awake_by": list(compute.kept_awake_by) if active and compute else [],
            "error": compute.error if compute else self._error,
            "problem": problem.message if (problem := self.problem()) else None,
        }

    def problem(self) -> Problem | None:
        """Return why the endpoint's clients fail or have failed recently, without asking the compute."""
        now, trouble = time.time(), self._compute.trouble if self._compute is not None and self.serves else None
        if trouble is not None and trouble.cause == Cause.HANG:
            return trouble
        if self.file is not None and self.id in self._place.running and (lost := self._place.reach.problem(self.file.wanted)):
            return lost
        if self._starting is not None and now > max(self._starting.started_at, self._starting.advanced_at) + _SLOW_START_S:
            return Problem(Cause.START, f"it has been starting for over {_SLOW_START_S:g} s; its log says what it waits for")
        if self._failure is not None and now < self._failure.at + _FAILURE_NEWS_S:
            is_tried = self._starting is not None or now < self._failure.at + _FAILURE_RETRY_S
            return Problem(Cause.START, f"it cannot start: {self._failure.error}"[:MESSAGE_CHARACTERS], is_tried)
        return trouble or self._finding.problem

    def kill_if_hung(self) -> None:
        if self._compute is not None:
            self._compute.kill_if_hung()

    def _abort_stuck_start(self) -> None:
        """Abort a stuck start of an endpoint that has left this host.

        If the start went on one day, it would fence the new primary.
        """
        if self._starting is not None and self.problem() not in (None, self._finding.problem):
            self._starting.abort()

    @property
    def used_at(self) -> float | None:
        """Return when the endpoint was last requested or seen in use, or None unless it runs."""
        return None if self._compute is None else max(self._used_at, self._compute.last_active or 0.0)

    def figures(self) -> dict[str, float]:
        """Return the endpoint's figures for metrics, which are empty unless it runs."""
        if self._compute is None or self.file is None:
            return {}
        return self._compute.figures | {"missing_units": self.file.wanted.min_compute_units - self.file.reserved_units}

    def _on_stale_files(self) -> None:
        if self._compute is not None and self._has_adopted:
            log.error("%s: stopping at once: a write to the files that it has adopted may be lost", self.id)
            self._compute.abort()

    # -- with the lock

    def _refuse_if_fenced(self, wanted: Wanted) -> None:
        if self._fence.exists() and wanted.configuration_version < int(self._fence.read_text()):
            raise ApiError(423, f"the branch of endpoint {self.id} was to be upgraded since this request was made")

    def _repeat_failure(self, wanted: Wanted, *, since: float) -> None:
        """Raise the error of a failed start again for the requests with the same configuration that queued behind it."""
        failure = self._failure
        if failure is not None and failure.at >= since and failure.wanted == wanted:
            raise failure.error

    async def _change(self, wanted: Wanted) -> None:
        """Apply a request to the compute that serves, or stop that so that a start applies it."""
        compute = self._compute
        assert compute is not None and self.file is not None
        match _change_for(wanted, self.file):
            case _Change.REFUSE:
                raise ApiError(409, f"endpoint {self.id} has failed over since this request was made")
            case _Change.PROMOTE:
                await self._promote(compute, wanted)
            case _Change.RESTART:
                log.info("%s: the new configuration needs a restart", self.id)
                if wanted.is_standby:  # it is fenced, or about to be: a clean stop would wait in vain
                    compute.abort()
                await self._stop()
            case _Change.RESIZE:
                log.info("%s: its shared buffers do not fit its new size, which needs a restart", self.id)
                await self._stop()
            case _Change.CONFIGURE:
                await self._configure(compute, wanted)
            case _Change.IGNORE:
                pass

    def _note_jobs(self, has_jobs: bool) -> None:
        """Record whether the endpoint is to be started again after a crash or a reboot, as stock Postgres would be."""
        if has_jobs:
            self._jobs_file.touch()
            self._place.scheduling.add(self.id)
        else:
            self._jobs_file.unlink(missing_ok=True)
            self._place.scheduling.discard(self.id)

    def _forget(self) -> None:
        self._note_jobs(False)
        self._finding.note("")
        self._drop_cache()
        self._leave_port()
        self.file = None
        for suffix in (".log", ".log.old", ".log.new", ".new", ".fence", ".json"):
            self._file_path.with_suffix(suffix).unlink(missing_ok=True)
        if self._place.metering is not None:
            self._place.metering.delete_samples(self.id)

    def _drop_cache(self) -> None:
        if self._place.parking is not None:
            self._place.parking.drop(self.id)

    def _reservable(self, wanted: Wanted) -> float:
        """Return the compute units to reserve: the endpoint's minimum if that fits, or else at most what it has now."""
        fits = wanted.min_compute_units <= self._place.free_units(but=self.id)
        return wanted.min_compute_units if fits else min(self._place.reserved.get(self.id, 0), wanted.min_compute_units)

    async def _promote(self, standby: Compute, wanted: Wanted) -> None:
        """Stop a standby so that the next start adopts its cache. If that fails, the start is cold."""
        assert self.file is not None
        log.info("%s: promoting the standby", self.id)
        if self._place.parking is not None:
            try:
                await standby.promote(replace(self.file, wanted=wanted).text(self._place.settings, self._directory.path))
            except ComputeFailed as error:
                log.warning("%s starts cold: %s", self.id, error)
        await self._stop()

    async def _start(self, wanted: Wanted) -> None:
        place = self._place
        if len(place.running) >= place.most:
            raise ApiError(507, f"{len(place.running)} endpoints run on this compute host, which is its limit (--max-running)")
        reserved = self._reservable(wanted)
        if reserved < wanted.min_compute_units:
            shortage = f"{max(0, place.free_units()):g} compute units are free here, and it needs {wanted.min_compute_units:g}"
            if not wanted.overcommit:
                raise ApiError(507, f"endpoint {self.id} does not fit this compute host: {shortage}")
            log.warning("%s starts without its minimum: %s", self.id, shortage)
        compute, began = None, time.monotonic()
        place.running.add(self.id)
        place.reserved[self.id] = reserved
        try:
            log.info("%s: starting", self.id)
            await self._prepare(wanted, reserved)
            compute = self._starting = Compute(self._directory, place.launcher)
            postgres = self._postgres(wanted.pg_version)
            start = Start(str(self._directory.path), str(postgres), self._arguments(postgres), compute.environment())
            compute.watch(await place.launcher.launch(start))
            self._place.launcher.limit(self.id, wanted.compute_units, reserved)
            await compute.wait_ready()
        except BaseException as error:
            if compute is not None:
                await compute.stop()
            await self._ended(crashed=True)
            self._error = str(error)
            if isinstance(error, Exception):  # else its request was cancelled
                self._failure = _Failure(wanted, time.time(), error)
            raise
        finally:
            self._starting = None
        log.info("%s: active after %.0f ms", self.id, 1000 * (time.monotonic() - began))
        self._compute, self._used_at, self._failure = compute, time.time(), None
        self._watch(compute)
        self._note_jobs(wanted.may_run_jobs)
        self.reload()

    async def _prepare(self, wanted: Wanted, reserved_units: float) -> None:
        """Choose a port, and prepare a directory with everything that compute_ctl needs."""
        await self._clear(crashed=True)
        if shutil.disk_usage(self._file_path.parent).free < _ROOM_BYTES:
            await self._place.trash.empty()
        if self._place.parking is not None:
            await self._place.parking.make_room()
        # A promotion writes out a standby's buffers and then discards them, so more of them would only prolong a failover.
        machine, for_buffers = self._place.settings.machine, 0 if wanted.is_standby else reserved_units
        sized = machine.start_settings(for_buffers, wanted.compute_units, is_always_on=wanted.idle_timeout_s is None)
        before = None if self.file is None else self.file.first_port
        file = EndpointFile(wanted, self._place.choose_port(self.id, before), reserved_units, sized, str(lib_dir()))
        if before != file.first_port:
            self._leave_port()
        self._save(file)
        self._directory.make(self._place.launcher.user(file.first_port))
        parking = self._place.parking
        if wanted.is_standby:
            self._drop_cache()
        self._has_adopted = parking is not None and parking.restore(self._directory, wanted.timeline)
        self._directory.write(CONFIG, self._file_path.read_bytes())
        self._give_certificate()

    def _leave_port(self) -> None:
        if self.file is not None:
            self._place.left_ports.add(self.file.first_port)

    def _save(self, file: EndpointFile) -> None:
        staged = self._file_path.with_suffix(".new")
        staged.touch(mode=0o600)
        staged.write_text(file.text(self._place.settings, self._directory.path))
        staged.rename(self._file_path)
        self.file = file

    def _postgres(self, major: int) -> Path:
        return self._place.settings.pg_distrib_dir / str(major) / "bin" / "postgres"

    def _arguments(self, postgres: Path) -> list[str]:
        assert self.file is not None
        settings, port, directory = self._place.settings, self.file.first_port, self._directory.path
        return [
            *("-D", str(directory / "pgdata"), "-i", self.id, "-c", str(directory / CONFIG), "-b", str(postgres)),
            *("-C", f"postgresql://cloud_admin@localhost:{port}/postgres", "--http-host", settings.advertise_host),
            *("--external-http-port", str(port + 1), "--internal-http-port", str(port + 2)),
            *("--http-socket", str(directory / "api"), "--pooler-port", str(port + POOLER_OFFSET)),
            *(["--park"] if self._place.parking is not None else []),
            *(["--adopt"] if self._has_adopted else []),
        ]

    async def _configure(self, compute: Compute, wanted: Wanted) -> None:
        assert self.file is not None
        unfinished = wanted.change_ids - (compute.outcomes or {}).keys()
        reserved = self._place.reserved[self.id] = self._reservable(wanted)
        file = replace(self.file, wanted=wanted, reserved_units=reserved)
        if file == self.file and not unfinished:
            return
        if (wanted.config, wanted.compute_units) != (self.file.wanted.config, self.file.wanted.compute_units) or unfinished:
            await compute.configure(file.text(self._place.settings, self._directory.path))
        self._place.launcher.limit(self.id, wanted.compute_units, reserved)
        self._save(file)  # only now: what could not be applied is tried again by the next agent, too
        self._watch(compute)  # the timeout may be another

    async def _stop(self, patience_s: float = STOP_TIMEOUT_S) -> None:
        compute = self._compute
        if compute is None:
            return
        await asyncio.gather(self.measure(sample=False), self.collect("last"))
        self._unwatch()
        in_order = compute.serves
        await compute.stop(patience_s)
        self._compute, self._error = None, compute.error
        await self._ended(crashed=not in_order or bool(self._error))
        log.info("%s: %s%s", self.id, "suspended" if in_order else "ended", f": {self._error}" if self._error else "")

    async def _ended(self, *, crashed: bool) -> None:
        self.ended_at = time.monotonic()
        self._place.running.discard(self.id)
        self._place.reserved.pop(self.id, None)
        if self._place.query_history is not None:
            self._place.query_history.end_run(self.id)
        try:
            await self._clear(crashed=crashed)
            # no control plane will ask for the deletion of these
            if self.file is not None and self.file.wanted.is_transient:
                self._place.trash.take(self._directory.path)
                self._forget()
        except OSError as error:
            log.error("%s: its leftovers remain until it is started or deleted: %s", self.id, error)

    async def _clear(self, *, crashed: bool) -> None:
        if await self._place.launcher.clear(self._directory.path, crashed=crashed):
            if not crashed and self._place.parking is not None and self.file is not None and self._directory.path.exists():
                self._place.parking.park(self._directory, self.file.wanted.timeline, self._on_stale_files)
            self._place.trash.take(self._directory.path)

    # -- suspension when idle

    def _watch(self, compute: Compute) -> None:
        self._unwatch()
        compute.on_difference = self._finding.note
        self._watcher = supervise("endpoint", lambda: self._suspend_when_idle(compute), subject=self.id)

    def _unwatch(self) -> None:
        if self._watcher is not None and self._watcher is not asyncio.current_task():
            self._watcher.cancel()
        self._watcher = None

    def _seconds_until_idle(self, compute: Compute) -> float | None:
        assert self.file is not None
        # its files may be the only good copy
        used_at = time.time() if self._finding.problem else max(self._used_at, compute.last_active or 0.0)
        return seconds_until_idle(time.time(), used_at, self.file.wanted.idle_timeout_s)

    async def _suspend_when_idle(self, compute: Compute) -> None:
        """Suspend the compute when it is idle, and return when it ends for any reason.

        The compute is asked only when it could be idle.
        """
        wait_s = self._seconds_until_idle(compute)
        while not await compute.wait_end(wait_s):
            async with self._lock:
                if self._compute is not compute or self.file is None:
                    return
                await compute.ask_last_active()
                if (wait_s := self._seconds_until_idle(compute)) == 0 and (
                    idle_s := self.file.wanted.idle_timeout_s
                ) is not None:
                    if await compute.seal(idle_s):
                        log.info("%s: idle", self.id)
                        self._note_jobs(False)
                        await self._stop()
                        return
                    wait_s = max(1.0, min(idle_s, _AWAKE_RETRY_S))
        async with self._lock:
            if self._compute is compute:
                await self._stop()
