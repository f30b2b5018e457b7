"""The pageserver process put together: storage engine, WAL redo, WAL receiving, page service, HTTP API.

Order of the start: remote storage, tenants (loading in the background), HTTP, page service. Order of the stop: page service,
tenants (flushed, uploaded if there is time), HTTP last, so that clients see 503 rather than nothing.
"""

import asyncio
import json
import logging
import os
import resource
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from aiohttp import web

from neon_services.ground.cores import usable_cores
from neon_services.ground.disk_gate import serve_from_disk
from neon_services.ground.errors import ConfigError
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.ground.postgres_majors import MAJORS
from neon_services.ground.process import give_back_free_memory
from neon_services.ground.reload import watch
from neon_services.ground.remote_storage import open_remote_storage
from neon_services.ground.supervision import supervise
from neon_services.pageserver import keys
from neon_services.pageserver.api.http_api import ManagementApi
from neon_services.pageserver.compaction.compact_and_gc import steps_of_a_timeline, timelines_at_once
from neon_services.pageserver.layers import native_records
from neon_services.pageserver.layers.layer import LayerEnvironment
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.memory import LayerMemory
from neon_services.pageserver.layers.read_ahead import REQUESTS_MAX, Chunks
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.layers.thread_resources import ThreadResources
from neon_services.pageserver.layers.values import SPARSE_FIELD1
from neon_services.pageserver.maintenance.abandoned_uploads import abort_abandoned_uploads
from neon_services.pageserver.maintenance.busy_timelines import BusyTimelines
from neon_services.pageserver.maintenance.deletion_marks import sweep_deletion_marks
from neon_services.pageserver.maintenance.eviction import evict_when_due
from neon_services.pageserver.maintenance.presence import PresenceCheck
from neon_services.pageserver.maintenance.retired_layers import release_retired_layers
from neon_services.pageserver.maintenance.scheduler import Housekeeper
from neon_services.pageserver.maintenance.scrubber import Pace, Scrubber
from neon_services.pageserver.maintenance.stalls import Stalls
from neon_services.pageserver.metrics import EngineCollector
from neon_services.pageserver.page_service.server import PageService
from neon_services.pageserver.read.reconstruct import Reconstructor
from neon_services.pageserver.settings import Settings
from neon_services.pageserver.tenants.bootstrap import Templates, bootstrap_timeline
from neon_services.pageserver.tenants.first_copy import import_first_copy
from neon_services.pageserver.tenants.import_checks import BackupChecks
from neon_services.pageserver.tenants.import_cluster import import_basebackup
from neon_services.pageserver.tenants.major_upgrade import import_upgrade
from neon_services.pageserver.tenants.manager import TenantManager
from neon_services.pageserver.tenants.timelines import NodeResources, TimelineFactory
from neon_services.pageserver.tenants.upcalls import ControlPlane, UpcallError
from neon_services.pageserver.timeline.flush import LAYERS_AT_A_TIME
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.pageserver.walreceiver.manager import WalReceiver
from neon_services.protocols.broker_client import BrokerClient, broker_endpoints
from neon_services.wal.redo import PAGE_SIZE, RedoHelper, RedoPool, TenantPools
from neon_services.wal.redo_for_threads import ThreadRedoPools

log = logging.getLogger(__name__)

_BOOTSTRAPS_AT_ONCE = 4  # each takes memory, and threads that attachments need
_LAYER_THREADS = max(4, usable_cores() // 2)
_WRITER_THREADS = max(LAYERS_AT_A_TIME + 1, usable_cores() // 2)  # the flushes of one timeline do not take all
_READ_AHEAD_REQUESTS = max(REQUESTS_MAX, min(16, usable_cores() // 2))
_WRITER_NICENESS = 10  # on Linux, of the calling thread alone: reads and ingest go first
_REDO_HELPERS = 2  # per tenant; started when first needed
_THREAD_REDO_TIMEOUT_S = 5.0  # then the pages go to the event loop's helpers, which get all of wal_redo_timeout
_PYTHON_CACHE_SHARE = 4  # of page_cache_size, for the index blocks of scans of keys; the rest is for threads
_IDLE_HELPERS_INTERVAL_S = 1.0
_FREEZE_INTERVAL_S = 1.0
_TRIM_INTERVAL_S = 10.0
_VALIDATION_INTERVAL_S = 2.0
_RELOAD_PERIOD_S = 60.0


async def _return_free_memory(memory: LayerMemory) -> None:
    """Return free heap memory to the system periodically.

    Flushed layers leave holes in the heap, which only further ingest would fill.
    """
    while True:
        await asyncio.sleep(_TRIM_INTERVAL_S)
        if not memory.frozen_bytes:
            await asyncio.to_thread(give_back_free_memory)


class PageserverNode:
    """All components that one pageserver process runs."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.remote = open_remote_storage(settings.remote_storage)
        self.brokers = [
            BrokerClient(endpoint, ca_file=settings.ssl_ca_file, token=settings.safekeeper_token)
            for endpoint in broker_endpoints(settings.broker_endpoint, what="broker_endpoint in pageserver.toml")
        ]
        self._thread_redo = ThreadRedoPools(
            lambda major: RedoHelper.start(self._pg_bin_dir(major), major),
            min(_THREAD_REDO_TIMEOUT_S, settings.wal_redo_timeout_s),
            inline=settings.wal_redo_inline,
        )
        python_cache_bytes = settings.page_cache_bytes // _PYTHON_CACHE_SHARE
        self._thread_resources = ThreadResources(settings.page_cache_bytes - python_cache_bytes, self._thread_redo)
        self.environment = LayerEnvironment(
            LruCache(python_cache_bytes),
            ThreadPoolExecutor(_LAYER_THREADS, thread_name_prefix="layers"),
            ThreadPoolExecutor(
                _WRITER_THREADS, thread_name_prefix="layer-writers", initializer=os.nice, initargs=(_WRITER_NICENESS,)
            ),
            ThreadPoolExecutor(timelines_at_once() * steps_of_a_timeline(), thread_name_prefix="layer-rewriter"),
            self.remote,
            not settings.no_sync,
            memory=LayerMemory(settings.layer_memory_bytes),
            descriptors=LruCache(resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2),  # the others are for connections
            thread_resources=self._thread_resources,
            read_ahead=Chunks(_READ_AHEAD_REQUESTS),
        )
        self._redo_pools = TenantPools(
            lambda major: RedoPool(self._pg_bin_dir(major), major, _REDO_HELPERS, settings.wal_redo_timeout_s)
        )
        self._control_plane: ControlPlane | None = None
        if settings.control_plane_api is not None and not settings.control_plane_emergency_mode:
            self._control_plane = ControlPlane(settings.control_plane_api, settings.control_plane_api_token)
        node = NodeResources(
            self.environment,
            self._reconstructor,
            self.remote,
            self,
            settings.tenant_config,
            needs_validation=self._control_plane is not None,
        )
        self.tenants = TenantManager(node, settings.tenants_dir)
        self.tenants.starting = True
        self.tenants.downloads.has_room = self._has_room_for_copy
        self._bootstraps = asyncio.Semaphore(_BOOTSTRAPS_AT_ONCE)
        self._templates = Templates()
        self._receivers: dict[Timeline, WalReceiver] = {}
        self._busy = BusyTimelines(self.tenants.timelines)
        self._page_service = PageService(
            self.find_timeline,
            settings.pg_keys,
            wait_lsn_timeout_s=settings.wait_lsn_timeout_s,
            upgrade=self._upgrade,
            first_copy=self._first_copy,
        )
        self._http: web.AppRunner | None = None
        self._tasks: list[asyncio.Task[None]] = []

    def _has_room_for_copy(self, size: int) -> bool:
        """Return whether a layer of this size fits on the disk with a margin below the eviction threshold.

        Without the margin, the same layers would be evicted and downloaded in turns.
        """
        used, available = self.environment.disk.usage(self.settings.tenants_dir)
        size += (used + available) // 20
        return size < available and not self.settings.disk_limits.excess_bytes(used + size, available - size)

    # -- life

    async def start(self) -> None:
        """Start everything. Raises ConfigError when an address cannot be listened on."""
        if self._control_plane is None:
            self.tenants.start()
        EngineCollector(self.tenants, self.environment, len(self.settings.ignored)).register()
        stalls, pg_version = Stalls(self._busy_receivers, self.environment), self._default_pg_version()
        api = ManagementApi(self.tenants, self, self.settings.node_id, pg_version, self.settings.http_keys, stalls.problems)
        api.why_no_bucket = partial(stalls.check_bucket, self.remote)
        host, port = self.settings.listen_http
        try:
            self._http = await serve_from_disk(api.application, host, port, self.settings.workdir)
        except OSError as error:
            raise ConfigError(f"listen_http_addr: cannot listen on {host}:{port}: {error.strerror or error}") from error
        host, port = self.settings.listen_pg
        try:
            await self._page_service.start(host, port)
        except OSError as error:
            raise ConfigError(f"listen_pg_addr: cannot listen on {host}:{port}: {error.strerror or error}") from error
        self._tasks.append(supervise("freezing layers", self._freeze_when_due))
        self._tasks.append(supervise("returning free memory", partial(_return_free_memory, self.environment.memory)))
        self._tasks.append(supervise("ending idle redo helpers", self._end_idle_helpers))
        housekeeper = Housekeeper(lambda: list(self.tenants.tenants.values()), busy=self._busy.current)
        self._tasks.append(supervise("housekeeping", housekeeper.run))
        self._tasks.append(supervise("removing deletion marks", partial(sweep_deletion_marks, self.tenants.tenants.values)))
        self._tasks.append(supervise("releasing retired layers", partial(release_retired_layers, self.environment)))
        evicting = partial(
            evict_when_due,
            self.tenants.timelines,
            self.environment,
            self.settings.tenants_dir,
            self.settings.disk_limits,
            self.tenants.copies.values,
        )
        self._tasks.append(supervise("evicting layers", evicting))
        if self.settings.scrub_period_s:
            pace, path = Pace(self.settings.scrub_bytes_per_second), self.settings.workdir / "scrub.json"
            scrubber = Scrubber(self.tenants.timelines, path, self.settings.scrub_period_s, pace)
            scrubber.bytes_per_period = self.settings.scrub_bytes_per_period
            api.scrub_days = scrubber.days_beyond_period
            self._tasks.append(supervise("scrub", scrubber.run))
        validate = None if self._control_plane is None else self._control_plane.validate
        presence = PresenceCheck(self.remote, self.tenants.timelines, validate)
        self._tasks.append(supervise("looking for missing objects", presence.run))
        self._tasks.append(supervise("looking for reads that wait for WAL", stalls.watch_wal))
        self._tasks.append(supervise("looking for reads that wait for the bucket", partial(stalls.watch_bucket, self.remote)))
        self._tasks.append(supervise("aborting abandoned uploads", partial(abort_abandoned_uploads, self.remote)))
        keys = [keys for keys in {self.settings.pg_keys, self.settings.http_keys} if keys is not None]
        if keys:
            self._tasks.append(supervise("reloading of keys", partial(watch, keys, _RELOAD_PERIOD_S)))
        if self._control_plane is not None:
            self._tasks.append(supervise("following the control plane", partial(self._follow, self._control_plane)))
        log.info("pageserver %d: pages on %s:%d, HTTP on %s:%d", self.settings.node_id, host, port, *self.settings.listen_http)

    async def stop(self) -> None:
        """Stop everything; in-memory data is flushed."""
        await self._page_service.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.tenants.shutdown()
        for broker in self.brokers:
            await broker.close()
        await self._redo_pools.close()
        await self._thread_redo.close()
        if self._http is not None:
            await self._http.cleanup()
        await self.remote.close()
        self.environment.threads.shutdown(wait=False)
        self.environment.writers.shutdown(wait=False)
        self.environment.rewriters.shutdown(wait=False)
        self._thread_resources.close()

    async def _follow(self, control_plane: ControlPlane) -> None:
        """Attach the tenants that the control plane assigns; then let it confirm our generations every few seconds."""
        if self.tenants.starting:
            self.tenants.start(await control_plane.re_attach(self.settings.node_id, registration(self.settings)))
        while True:
            await asyncio.sleep(_VALIDATION_INTERVAL_S)
            try:
                await self.tenants.confirm_generations(control_plane, self._busy.current())
            except UpcallError as error:
                log.warning("%s; safekeepers keep their WAL meanwhile", error)

    async def _freeze_when_due(self) -> None:
        while True:
            await asyncio.sleep(_FREEZE_INTERVAL_S)
            for timeline in self._busy.current():
                timeline.freeze_if_due()

    def _busy_receivers(self) -> dict[Timeline, WalReceiver]:
        return {timeline: self._receivers[timeline] for timeline in self._busy.current() if timeline in self._receivers}

    async def _end_idle_helpers(self) -> None:
        while True:
            await asyncio.sleep(_IDLE_HELPERS_INTERVAL_S)
            await self._redo_pools.end_idle()
            await self._thread_redo.tend()

    def _pg_bin_dir(self, pg_version: int) -> Path:
        return self.settings.pg_distrib_dir / str(pg_version) / "bin"

    def _default_pg_version(self) -> int:
        """The newest Postgres major installed below ``pg_distrib_dir``."""
        installed = [m for m in MAJORS if (self._pg_bin_dir(m) / "postgres").exists()]
        if not installed:
            raise ConfigError(
                f"pg_distrib_dir: no Postgres of {tuple(MAJORS)} found in {self.settings.pg_distrib_dir}/<major>/bin"
            )
        return max(installed)

    def _reconstructor(self, tenant: TenantId, pg_version: int) -> Reconstructor:
        return Reconstructor(self._redo_pools.of(tenant, pg_version), native_records.apply)

    async def find_timeline(self, tenant_id: TenantId, timeline_id: TimelineId) -> Timeline:
        """An active timeline of an unsharded tenant. Raises ApiError 404 when it is not here, 503 when it is not active."""
        timeline = await self.tenants.timeline_for_reads(TenantShardId(tenant_id), timeline_id)
        if timeline.state != "Active":
            raise ApiError(503, f"timeline {timeline} is not active, it is {timeline.state}: try again")
        if timeline.is_archived:
            raise ApiError(404, f"timeline {timeline} is archived: unarchive it first")
        return timeline

    # -- what tenants need of the layers above the engine

    async def bootstrap(
        self, shard: TenantShardId, timeline_id: TimelineId, pg_version: int, make: TimelineFactory
    ) -> Timeline:
        """Run initdb and import the data directory."""
        async with self._bootstraps:
            return await bootstrap_timeline(
                tenant_id=shard.tenant_id,
                timeline_id=timeline_id,
                pg_version=pg_version,
                pg_bin_dir=self._pg_bin_dir(pg_version),
                work_dir=self.settings.workdir / "initdb",
                remote=self.remote,
                make=make,
                templates=self._templates,
            )

    async def import_basebackup(
        self, content: AsyncIterator[bytes], checks: BackupChecks | None, make: TimelineFactory
    ) -> Timeline:
        """Let Postgres recover a backup, and import what it has then."""
        work_dir = self.settings.workdir / "initdb"
        return await import_basebackup(content, pg_bin_dir=self._pg_bin_dir, work_dir=work_dir, make=make, checks=checks)

    async def _upgrade(
        self, timeline_id: TimelineId, ancestor: Timeline, lsn: Lsn, major: int, messages: AsyncIterator[bytes]
    ) -> Timeline:
        if major <= ancestor.pg_version:
            raise ApiError(400, f"timeline {ancestor} has Postgres {ancestor.pg_version}, and {major} is not newer")
        self._require_major(major)
        tenant = await self.tenants.active_tenant(ancestor.tenant_shard_id)
        fill = partial(import_upgrade, messages, self.settings.workdir / "initdb", ancestor, lsn, major)
        return await tenant.upgrade_timeline(timeline_id, ancestor, lsn, fill)

    async def _first_copy(self, ttid: TenantTimelineId, major: int, messages: AsyncIterator[bytes]) -> Timeline:
        self._require_major(major)
        tenant = await self.tenants.active_tenant(TenantShardId(ttid.tenant_id))
        return await tenant.import_timeline(ttid.timeline_id, partial(import_first_copy, messages, major))

    def _require_major(self, major: int) -> None:
        if major not in MAJORS or not (self._pg_bin_dir(major) / "postgres").exists():
            raise ApiError(400, f"pageserver {self.settings.node_id} has no Postgres {major}: install it there")

    def activated(self, timeline: Timeline) -> None:
        """Start receiving WAL."""
        settings = self.settings
        receiver = WalReceiver(
            timeline,
            self.brokers,
            settings.node_id,
            settings.availability_zone,
            tls=settings.safekeeper_tls,
            token=settings.safekeeper_token,
            on_work=self._busy.note,
        )
        self._receivers[timeline] = receiver
        receiver.start()

    async def stopping(self, timeline: Timeline) -> None:
        """Stop receiving WAL."""
        receiver = self._receivers.pop(timeline, None)
        if receiver is not None:
            await receiver.stop()

    # -- what the API needs of them

    async def timeline_extra(self, timeline: Timeline, query: dict[str, str]) -> dict[str, Any]:
        """Fields of TimelineInfo about WAL receiving and logical size."""
        relations, receiver = timeline.relations, self._receivers.get(timeline)
        extra: dict[str, Any] = {}
        if receiver is not None:
            received = receiver.last_received_msg_lsn
            extra = {
                "walreceiver_status": receiver.status,
                "wal_source_connstr": receiver.wal_source_connstr,
                "last_received_msg_lsn": None if received is None else format_lsn(received),
                "last_received_msg_ts": receiver.last_received_msg_ts,
            }
        if query.get("force-await-initial-logical-size") == "true":
            await relations.compute_logical_size()
        if relations.logical_size is not None:
            extra |= {"current_logical_size": relations.logical_size, "current_logical_size_is_accurate": True}
        if query.get("include-non-incremental-logical-size") == "true":
            sizes = await relations.relation_sizes(timeline.last_record_lsn)
            extra["current_logical_size_non_incremental"] = PAGE_SIZE * sum(sizes.values())
        return extra

    async def keyspace(self, timeline: Timeline, lsn: Lsn) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
        """Key ranges that exist at an LSN: the relations' blocks and sizes; and the sparse range."""
        dense: list[tuple[int, int]] = []
        for tag, blocks in sorted((await timeline.relations.relation_sizes(lsn)).items()):
            first, size = _join(keys.relation_block(tag, 0)), _join(keys.relation_size(tag))
            if blocks:
                dense.append((first, first + blocks))
            dense.append((size, size + 1))
        return dense, [(SPARSE_FIELD1 << 120, 0x7F << 120)]


def _join(halves: tuple[int, int]) -> int:
    return halves[0] << 64 | halves[1]


def registration(settings: Settings) -> dict[str, Any] | None:
    """Return this node's registration for the control plane, from ``metadata.json`` beside the settings, or None without that
    file.
    """
    path = settings.config_dir / "metadata.json"
    try:
        metadata = json.loads(path.read_text())
        return {
            "node_id": settings.node_id,
            "listen_pg_addr": metadata["host"],
            "listen_pg_port": metadata["port"],
            "listen_http_addr": metadata["http_host"],
            "listen_http_port": metadata["http_port"],
            "availability_zone_id": settings.availability_zone or metadata["availability_zone_id"],
        }
    except FileNotFoundError:
        return None
    except (ValueError, TypeError, KeyError) as error:
        raise ConfigError(f"{path} is not valid: {type(error).__name__} {error}") from error
