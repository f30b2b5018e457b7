"""All endpoints of one compute host."""

import asyncio
import contextlib
import logging
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from neon_services.compute_agent.compute import ComputeFailed
from neon_services.compute_agent.directory import Trash
from neon_services.compute_agent.endpoint import Endpoint
from neon_services.compute_agent.follower import FollowerJob
from neon_services.compute_agent.history import HistoryJobs
from neon_services.compute_agent.installation import Installation
from neon_services.compute_agent.launcher import Launcher
from neon_services.compute_agent.log_files import read_page
from neon_services.compute_agent.metering import INTERVAL_S, Metering
from neon_services.compute_agent.parking import Parking
from neon_services.compute_agent.place import Place
from neon_services.compute_agent.queries.collector import QueryHistory
from neon_services.compute_agent.resting_ports import RestingPorts
from neon_services.compute_agent.upgrade import Upgrade
from neon_services.compute_agent.wanted import ENDPOINT_ID, HostSettings, Wanted
from neon_services.compute_host import hangs
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.http import ApiError
from neon_services.ground.tls import ServerTls
from neon_services.protocols.collations import CollationReport
from neon_services.protocols.follow import Report
from neon_services.protocols.health import Problem
from neon_services.protocols.query_history import READING_S, Question
from neon_services.protocols.usage import METERS_PER_PAGE, Disk, HostUsage, LogPage, Samples

log = logging.getLogger(__name__)

PAST_MAX = 4  #: computes at fixed LSNs of one project
PAST_PORTS_MAX = 1000  #: the port of a compute of the past rests for an hour after use, and endpoints need the other ports
_PAST_IN_USE_S = 3.0
_STATUS_OF_FAILURE: dict[str, int] = {ErrorCode.REPLICA_NEEDS_PRIMARY: 424, ErrorCode.POSTGRES_CANNOT_START: 422}
_START_BYTES = 64 << 20  # of the disk, for a data directory with its first segments of WAL


class EndpointTls(ServerTls):
    """The certificate of all endpoints. Postgres reads a new one when it is told to, and not by itself."""

    def __init__(self, key_file: Path, cert_file: Path) -> None:
        """Load the key and the certificate. Raises ConfigError for files that do not belong together."""
        self.on_change: Callable[[], object] = lambda: None
        self.pem = b""  #: key and certificate
        super().__init__(key_file, cert_file)

    def _apply(self, content: Any) -> None:
        super()._apply(content)
        self.pem = b"\n".join(content)
        self.on_change()


class Agent:
    """The endpoints in one directory. Each has a file ID.json, and while it runs a directory ID."""

    def __init__(
        self, directory: Path, settings: HostSettings, launcher: Launcher, tls: EndpointTls | None, first_port: int, most: int
    ) -> None:
        self._directory = directory
        trash = Trash(directory / "_trash")
        left = RestingPorts(directory)
        self._parking = Parking(directory, trash)
        self._metering = Metering(directory / "_usage")
        self._query_history = QueryHistory(directory / "_queries")
        self._place = Place(
            settings,
            launcher,
            lambda: tls.pem if tls else b"",
            trash,
            first_port,
            self._taken_ports,
            most,
            left_ports=left,
            parking=self._parking if settings.warm_wake else None,
            metering=self._metering,
            query_history=self._query_history,
            reclaim_port=self._reclaim_port,
        )
        self._endpoints: dict[str, Endpoint] = {}
        self.history = HistoryJobs(self._use)
        self._past_starts = asyncio.Lock()
        self._was_full = False
        self.links = self._place.reach.links
        self.installation = Installation(settings.pg_distrib_dir, directory / "_settings")

    def _taken_ports(self) -> set[int]:
        return {endpoint.file.first_port for endpoint in self._endpoints.values() if endpoint.file is not None}

    def _reclaim_port(self) -> bool:
        """Take the port of the endpoint that has been suspended longest; False if none may give it up."""
        return any(endpoint.release_port() for endpoint in sorted(self._endpoints.values(), key=lambda one: one.ended_at))

    async def start(self) -> None:
        """Find the endpoints of an earlier agent, and what of them still runs."""
        self._parking.forget_earlier()
        self._place.trash.empty_soon()
        names = {path.stem for path in self._directory.glob("*.json")} | self._place.launcher.endpoints()
        endpoints = [Endpoint(name, self._directory / name, self._place) for name in filter(ENDPOINT_ID.fullmatch, names)]
        await asyncio.gather(*(endpoint.find() for endpoint in endpoints))
        self._endpoints = {endpoint.id: endpoint for endpoint in endpoints if endpoint.file is not None}

    async def keep_measuring(self) -> None:
        """Sample the running endpoints and save their meters periodically, until cancelled."""
        while True:
            began = time.monotonic()
            self._endpoints = {i: endpoint for i, endpoint in self._endpoints.items() if endpoint.file or endpoint.users}
            self._metering.prune(self._place.running, time.time())
            await asyncio.gather(*(endpoint.measure(sample=True) for endpoint in self._endpoints.values() if endpoint.serves))
            await asyncio.shield(self._metering.save())  # its thread must not overlap with the save in close()
            await asyncio.sleep(began + INTERVAL_S - time.monotonic())

    async def keep_collecting(self) -> None:
        """Collect the query history of the running endpoints periodically, until cancelled."""
        while True:
            began = time.monotonic()
            await asyncio.gather(*(endpoint.collect("periodic") for endpoint in self._endpoints.values() if endpoint.serves))
            await self._query_history.tidy()
            await asyncio.sleep(began + INTERVAL_S - time.monotonic())

    async def excerpt(self, endpoint_id: str, question: Question) -> bytes:
        """Return a part of an endpoint's query history, which is empty if it has not run on this host. Raises ApiError."""
        if not ENDPOINT_ID.fullmatch(endpoint_id):
            raise ApiError(400, f"{endpoint_id!r} is not the id of an endpoint")
        if (endpoint := self._endpoints.get(endpoint_id)) and question.end > time.time() - READING_S:
            await endpoint.collect("read")
        return await self._query_history.excerpt(endpoint_id, question)

    async def keep_watching(self) -> None:
        """Kill hung computes and keep the probes of storage nodes up to date, until cancelled."""
        while True:
            running = list(filter(None, map(self._endpoints.get, self._place.running)))
            for endpoint in running:
                endpoint.kill_if_hung()
            self._place.reach.watch(endpoint.file.wanted for endpoint in running if endpoint.file is not None)
            await asyncio.sleep(hangs.PERIOD_S)

    def problems(self, among: Iterable[str] | None = None) -> dict[str, Problem]:
        """Return the known problems of these endpoints, or of all, without asking any compute."""
        endpoints = self._endpoints.values() if among is None else filter(None, map(self._endpoints.get, among))
        return {endpoint.id: problem for endpoint in endpoints if (problem := endpoint.problem())}

    def held_back(self) -> list[str]:
        return self._metering.held_back(time.time())

    def usage(self, changed_within_s: int | None = None, after: str | None = None) -> HostUsage:
        """Return the host's usage without asking any compute.

        With ``after``, the meters are one page of those with higher IDs.
        """
        disk, since = shutil.disk_usage(self._directory), 0 if changed_within_s is None else time.time() - changed_within_s
        ids = [i for i, meter in self._metering.meters.items() if meter.changed_at > since]
        page = ids if after is None else sorted(i for i in ids if i > after)[:METERS_PER_PAGE]
        return HostUsage({i: self._metering.meters[i] for i in page}, Disk(disk.free, disk.total))

    async def samples(self, endpoint_id: str, hours: int = 1) -> Samples:
        """Return an endpoint's samples, which are empty if it has not run on this host."""
        if hours > 1 and ENDPOINT_ID.fullmatch(endpoint_id):
            return await self._metering.history(endpoint_id, time.time() - hours * 3600)
        return self._metering.samples(endpoint_id, time.time())

    async def log_page(self, endpoint_id: str, limit: int, cursor: str) -> LogPage:
        """Return a page of an endpoint's log, which is empty if it has not run on this host."""
        if not ENDPOINT_ID.fullmatch(endpoint_id):
            return LogPage([])
        return await asyncio.to_thread(read_page, self._directory / f"{endpoint_id}.log", limit, cursor)

    def reload(self) -> None:
        """Give every Postgres the certificate of now."""
        for endpoint in self._endpoints.values():
            endpoint.reload()

    async def close(self) -> None:
        """Stop the computes, or leave them to the next agent."""
        stop = self._place.launcher.computes_end()
        await asyncio.gather(*(endpoint.close(stop=stop) for endpoint in self._endpoints.values()))
        await self._metering.save()
        await self._query_history.settle()

    @contextlib.contextmanager
    def _use(self, endpoint_id: str, kind: type[Endpoint] = Endpoint) -> Iterator[Endpoint]:
        """Yield the endpoint, creating it if needed. It is dropped afterwards if nothing has come of it."""
        if not ENDPOINT_ID.fullmatch(endpoint_id):
            raise ApiError(400, f"{endpoint_id!r} is not the id of an endpoint: it may have a-z, 0-9 and -, at most 40 of them")
        endpoint = self._endpoints.get(endpoint_id)
        if endpoint is None:
            endpoint = self._endpoints[endpoint_id] = kind(endpoint_id, self._directory / endpoint_id, self._place)
        endpoint.users += 1
        try:
            yield endpoint
        finally:
            endpoint.users -= 1
            if not endpoint.users and endpoint.file is None:
                del self._endpoints[endpoint_id]

    def _known(self, endpoint_id: str) -> Endpoint:
        endpoint = self._endpoints.get(endpoint_id)
        if endpoint is None or endpoint.file is None:
            raise ApiError(404, f"endpoint {endpoint_id} is not on this host")
        return endpoint

    async def wake(self, endpoint_id: str, wanted: Wanted) -> dict[str, Any]:
        """Run the endpoint with this configuration, and return its description once it accepts connections."""
        with self._use(endpoint_id) as endpoint:
            try:
                if wanted.past_of is not None and endpoint.used_at is None:
                    async with self._past_starts:
                        await self._make_room_for_past(endpoint, wanted.past_of)
                        return await endpoint.wake(wanted)
                return await endpoint.wake(wanted)
            except (OSError, ComputeFailed) as error:  # only now: a start begins by deleting the files of the last one
                if self._disk_is_full():
                    raise ApiError(507, f"the disk of {self._directory} on this compute host is full: {error}") from error
                if isinstance(error, ComputeFailed) and error.code in _STATUS_OF_FAILURE:
                    raise ApiError(_STATUS_OF_FAILURE[error.code], str(error), error.code) from error
                raise

    async def _make_room_for_past(self, new: Endpoint, tenant: str) -> None:
        """Limit the computes at a fixed LSN, because a client starts one before it has logged in. Raises ApiError."""
        if len(self._place.left_ports.now()) >= PAST_PORTS_MAX:
            raise ApiError(422, "too many moments of the past were read on this compute host within an hour: create a branch")
        others = [e for e in self._endpoints.values() if e is not new and e.file and e.file.wanted.past_of == tenant]
        await asyncio.gather(*(other.look() for other in others))
        running = sorted((other for other in others if other.used_at), key=lambda other: other.used_at or 0)
        if len(running) >= PAST_MAX:
            if time.time() - (running[0].used_at or 0) < _PAST_IN_USE_S:
                message = f"{PAST_MAX} moments of this project are being read: try again when one is idle"
                raise ApiError(422, message, ErrorCode.TOO_MANY_PAST_READS)
            await running[0].suspend()

    def _disk_is_full(self) -> bool:
        return shutil.disk_usage(self._directory).free < _START_BYTES

    def _stays_full(self) -> bool:
        """Return whether the disk counts as full, with hysteresis.

        Services free a little space when the disk is full and take it again, which does not end the fault.
        """
        self._was_full = shutil.disk_usage(self._directory).free < _START_BYTES * (2 if self._was_full else 1)
        return self._was_full

    async def suspend(self, endpoint_id: str, *, keep_cache: bool = True) -> dict[str, Any]:
        """Shut an endpoint down cleanly."""
        warning = await self._known(endpoint_id).suspend(keep_cache=keep_cache)
        return self._known(endpoint_id).describe() | {"warning": warning}  # raises if another request has deleted it

    async def fence(self, endpoint_id: str, version: int) -> None:
        """Fence an endpoint (``Endpoint.fence``), even one whose first start request is still on its way."""
        with self._use(endpoint_id) as endpoint:
            await endpoint.fence(version)

    async def upgrade(self, job_id: str, wanted: Wanted, pg_version: int) -> None:
        """Run a major upgrade job (``Upgrade.run``)."""
        with self._use(job_id, Upgrade) as job:
            if not isinstance(job, Upgrade) or wanted.past_of is None:
                raise ApiError(400, "an upgrade needs a fixed LSN, and an id that no endpoint has")
            await job.run(wanted, pg_version)

    async def copy(self, job_id: str, wanted: Wanted) -> str | None:
        """Run the job that fills a schema-only or masked branch (``Upgrade.copy``)."""
        with self._use(job_id, Upgrade) as job:
            if not isinstance(job, Upgrade) or not wanted.is_copy:
                raise ApiError(400, "a copy needs spec.copy, and an id that no endpoint has")
            return await job.copy(wanted)

    async def follow(self, endpoint_id: str, wanted: Wanted, request: dict[str, Any]) -> Report:
        """Pass an order to a follower's job, or to a running endpoint."""
        if not wanted.is_follower:
            return await self._known(endpoint_id).follow(wanted, request)
        with self._use(endpoint_id, FollowerJob) as job:
            if not isinstance(job, FollowerJob):
                raise ApiError(400, "a follower needs an id that no endpoint has")
            return await job.follow(wanted, request)

    async def schema(self, endpoint_id: str, database: str) -> str:
        """Return the schema of a database of a running endpoint."""
        return await self._known(endpoint_id).schema(database)

    async def collations(self, endpoint_id: str, refreshed: str) -> CollationReport:
        """Return the collation mismatches of a running endpoint."""
        return await self._known(endpoint_id).collations(refreshed)

    def stale_indexes(self) -> dict[str, str]:
        """Return the indexes to rebuild, of the endpoints that have some."""
        return {i: endpoint.stale_indexes for i, endpoint in self._endpoints.items() if endpoint.stale_indexes}

    async def start_pooler(self, endpoint_id: str) -> int:
        """Start a running endpoint's PgBouncer, and return its port."""
        return await self._known(endpoint_id).start_pooler()

    async def checkpoint(self, endpoint_id: str) -> None:
        """Tell a running endpoint to write its dirty buffers."""
        await self._known(endpoint_id).checkpoint()

    async def verifier(self, endpoint_id: str, role: str) -> str:
        """Return a role's verifier in a running endpoint."""
        return await self._known(endpoint_id).verifier(role)

    def running(self) -> dict[str, Any]:
        """Return the ports of the serving endpoints, the standbys, and the causes of problems, without asking any compute."""
        endpoints = filter(None, map(self._endpoints.get, self._place.running))
        files = {endpoint.id: endpoint.file for endpoint in endpoints if endpoint.serves and endpoint.file is not None}
        return {
            "ports": {i: file.first_port for i, file in files.items() if not file.wanted.is_standby},
            "standbys": [i for i, file in files.items() if file.wanted.is_standby],
            "troubles": {i: problem.cause for i, problem in self.problems(self._place.running).items()},
            "is_full": self._stays_full(),
            "interrupted": sorted(self._place.scheduling - self._place.running),
        }

    async def delete(self, endpoint_id: str, *, has_moved: bool = False) -> None:
        """Stop an endpoint and delete its files, if there are any. The query history stays, as it may explain the move."""
        with self._use(endpoint_id) as endpoint:
            await endpoint.delete()
        if not has_moved:
            await self._query_history.delete(endpoint_id)

    def room(self) -> dict[str, float]:
        """Return the host's capacity and its use, in running endpoints and in compute units."""
        place = self._place
        return {
            "running": len(place.running),
            "max_running": 0 if self._disk_is_full() else place.most,
            "parked": len(self._parking),
            "units": place.settings.units,
            "free_units": max(0.0, place.free_units()),
        }

    def figures(self) -> dict[str, dict[str, float]]:
        """Return each endpoint's figures for metrics, by endpoint ID."""
        return {endpoint_id: endpoint.figures() for endpoint_id, endpoint in self._endpoints.items()}

    async def describe(self, endpoint_id: str) -> dict[str, Any]:
        """Refresh and describe the state of one endpoint."""
        await self._known(endpoint_id).look()
        return self._known(endpoint_id).describe()

    async def describe_all(self, tenant: str | None = None) -> list[dict[str, Any]]:
        """Describe all endpoints, or those of one tenant."""
        chosen = [
            e for e in self._endpoints.values() if e.file and tenant in (None, e.file.wanted.config["spec"].get("tenant_id"))
        ]
        chosen = [e for e in chosen if not (isinstance(e, FollowerJob) and e.is_inspection)]  # no project knows of these
        await asyncio.gather(*(endpoint.look() for endpoint in chosen if endpoint.serves))
        return [endpoint.describe() for endpoint in sorted(chosen, key=lambda one: one.id) if endpoint.file is not None]
