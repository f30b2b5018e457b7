"""The HTTP API of a safekeeper (port 7676), with Neon's paths, bodies and statuses."""

import asyncio
import contextlib
import hashlib
import os
import time
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Required

from aiohttp import web

from neon_services.consensus.acceptor import AcceptorState, PeerInfo
from neon_services.ground.errors import Cancelled, StaleGeneration
from neon_services.ground.http import ApiError, make_application
from neon_services.ground.http_access import HttpAccess, Needs, scoped
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.lsn import INVALID_LSN, WAL_SEGMENT_SIZE, Lsn, format_lsn
from neon_services.ground.openapi import Json, route
from neon_services.ground.validation import about
from neon_services.lanes.structures import why_unavailable
from neon_services.protocols import links
from neon_services.protocols.differences import Journal
from neon_services.protocols.safekeeper_messages import NO_MEMBERSHIP
from neon_services.safekeeper.api import bodies
from neon_services.safekeeper.api.admin_api import AdminApi
from neon_services.safekeeper.api.http_fields import (
    TIMELINE_PATH,
    flag_parameter,
    mconf_field,
    number_field,
    parse_id,
    parse_lsn_field,
    read_body,
    ttid_field,
    ttid_of,
)
from neon_services.safekeeper.api.membership_api import MembershipApi
from neon_services.safekeeper.api.openapi_document import describe
from neon_services.safekeeper.api.status import (
    config_dump,
    disk_content,
    memory_dump,
    now_text,
    timeline_status,
    wal_last_modified,
)
from neon_services.safekeeper.config import SafekeeperConfig
from neon_services.safekeeper.copies.pull_timeline import NotMember, PullFailed
from neon_services.safekeeper.copies.restore import NothingToRestore, RestoreRefused
from neon_services.safekeeper.copies.snapshot import SnapshotAborted, SnapshotRefused
from neon_services.safekeeper.diagnostics.debug_http import DebugApi
from neon_services.safekeeper.diagnostics.metrics_cache import MetricsCache
from neon_services.safekeeper.log.wal_reader import WalNotHere
from neon_services.safekeeper.offload.partial_backup import backlog_bytes, reset_partial_backup
from neon_services.safekeeper.offload.remote_deletion import RemoteDeletion
from neon_services.safekeeper.timeline import Timeline
from neon_services.safekeeper.timelines import TimelineAwaited, TimelineBroken, TimelineDeleted, TimelineNotFound, Timelines

_DUMP_FLAGS = ("all", "control_file", "memory", "disk_content", "term_history", "wal_last_modified")
DIGEST_CHUNK_BYTES = 1024 * 1024
_OVERDUE_S = 60
_RANGE = {"from_lsn": Required[bodies.LsnString], "until_lsn": Required[bodies.LsnString]}
Endpoint = Callable[[web.Request], Awaitable[web.StreamResponse]]


@web.middleware
async def _status_of_errors(request: web.Request, handler: Endpoint) -> web.StreamResponse:
    """Errors of the safekeeper become the statuses that Neon's clients expect."""
    try:
        return await handler(request)
    except (TimelineNotFound, WalNotHere) as error:
        raise ApiError(404, str(error)) from error
    except NotMember as error:
        raise ApiError(403, str(error)) from error
    except (TimelineDeleted, StaleGeneration) as error:
        raise ApiError(409, str(error)) from error
    except (PullFailed, SnapshotRefused, SnapshotAborted, TimelineAwaited, NothingToRestore, RestoreRefused) as error:
        raise ApiError(412, str(error)) from error
    except TimelineBroken as error:
        raise ApiError(500, str(error)) from error
    except Cancelled as error:
        raise ApiError(503, str(error)) from error


class HttpApi:
    """The handlers of the safekeeper's HTTP API."""

    def __init__(self, config: SafekeeperConfig, timelines: Timelines, remote_deletion: RemoteDeletion | None = None) -> None:
        self._config = config
        self._slow_path = why_unavailable()
        self._timelines = timelines
        self._membership = MembershipApi(config, timelines)
        self._admin = AdminApi(config, timelines)
        self._remote_deletion = remote_deletion
        self._journal = Journal[Timeline]()
        self._links = links.LinkWatch()
        self.metrics = MetricsCache(collect_on_scrape=config.force_metric_collection_on_scrape)

    def application(self, access: HttpAccess | None = None) -> web.Application:
        """The aiohttp application; without ``access`` everybody is trusted."""
        application = make_application(self.metrics.metrics)
        if access is not None:
            application.middlewares.append(access.middleware())
        application.middlewares.append(_status_of_errors)
        router = application.router
        router.add_get("/v1/openapi.json", scoped(Needs.NOTHING, self.openapi))
        router.add_get("/v1/status", scoped(Needs.NOTHING, self.status))
        router.add_get("/v1/utilization", scoped(Needs.SERVICE, self.utilization))
        router.add_post("/v1/links", scoped(Needs.SERVICE, self.watch_links))
        router.add_get("/v1/debug/filesystem_usage", scoped(Needs.SERVICE, self.filesystem_usage))
        router.add_get("/v1/debug_dump", scoped(Needs.SERVICE, self.debug_dump))
        router.add_post("/v1/tenant/timeline", scoped(Needs.TENANT, self.create_timeline))
        router.add_get("/v1/tenant/timeline", scoped(Needs.SERVICE, self.list_timelines))
        router.add_delete("/v1/tenant/{tenant_id}", scoped(Needs.SERVICE, self.delete_tenant))
        router.add_get(TIMELINE_PATH, scoped(Needs.TENANT, self.timeline_status))
        router.add_delete(TIMELINE_PATH, scoped(Needs.SERVICE, self.delete_timeline))
        self._membership.add_routes(router)
        self._admin.add_routes(router)
        DebugApi().add_routes(router)
        router.add_post(TIMELINE_PATH + "/checkpoint", scoped(Needs.SERVICE, self.checkpoint))
        router.add_get(TIMELINE_PATH + "/digest", scoped(Needs.TENANT, self.digest))
        router.add_get(TIMELINE_PATH + "/wal", scoped(Needs.SERVICE, self.wal))
        router.add_post(TIMELINE_PATH + "/backup_partial_reset", scoped(Needs.SERVICE, self.backup_partial_reset))
        router.add_post(
            "/v1/record_safekeeper_info/{tenant_id}/{timeline_id}", scoped(Needs.SERVICE, self.record_safekeeper_info)
        )
        return application

    # -- the process

    @route()
    async def openapi(self, request: web.Request) -> Json:
        """This document."""
        return describe(request.app.router)

    @route()
    async def status(self, _: web.Request) -> bodies.Status:
        """Node id, the reason if WAL is being refused, and how far uploads lag."""
        status: bodies.Status = {"id": self._config.node_id, "wal_refused": self._timelines.disk_refusal}
        now = time.monotonic()
        if lag_s := max((timeline.upload_lag.age_s(now) for timeline in self._timelines.all()), default=0):
            status["upload_lag_s"] = round(lag_s, 1)
            status["upload_overdue"] = lag_s > self._config.offload.upload_interval_s + _OVERDUE_S
        if diverged := sum(timeline.acceptor.diverged for timeline in self._timelines.all()):
            status["diverged_timelines"] = diverged
        if self._slow_path:
            status["slow_path"] = self._slow_path
        return status

    @route()
    async def utilization(self, _: web.Request) -> bodies.Utilization:
        """Number of timelines."""
        return {"timeline_count": len(self._timelines.all())}

    @route(body=links.Question)
    async def watch_links(self, request: web.Request) -> links.Answer:
        """Watch these addresses as a witness for failovers, and report which of them answer."""
        return self._links.answer(await read_body(request, links.Question))

    @route()
    async def filesystem_usage(self, _: web.Request) -> bodies.FilesystemUsage:
        """Capacity and usage of the data directory's file system."""
        found = os.statvfs(self._config.datadir)
        capacity = found.f_blocks * found.f_frsize
        usage = capacity - found.f_bavail * found.f_frsize
        return {"data_dir": str(self._config.datadir), "capacity_bytes": capacity, "usage_bytes": usage}

    @route(query={**{f"dump_{name}": bodies.Flag for name in _DUMP_FLAGS}, "tenant_id": bodies.Id, "timeline_id": bodies.Id})
    async def debug_dump(self, request: web.Request) -> bodies.DebugDump:
        """Dump the state of timelines for debugging."""
        query = _DumpQuery(request.query)
        started = now_text()
        found = [t for t in self._timelines.all() if query.wants(t.ttid)]
        timelines = []
        for timeline in found:
            entry: dict[str, Any] = {
                "tenant_id": str(timeline.ttid.tenant_id),
                "timeline_id": str(timeline.ttid.timeline_id),
            }
            if query.control_file:
                entry["control_file"] = timeline.control.to_json()
                if not query.term_history:
                    entry["control_file"]["acceptor_state"]["term_history"] = []
            if query.memory:
                entry["memory"] = memory_dump(timeline)
            if query.disk_content:
                entry["disk_content"] = await asyncio.to_thread(disk_content, timeline.directory)
            if query.wal_last_modified:
                entry["wal_last_modified"] = await asyncio.to_thread(wal_last_modified, timeline.directory)
            timelines.append(entry)
        return {
            "start_time": started,
            "finish_time": now_text(),
            "timelines": timelines,
            "timelines_count": len(self._timelines.all()),
            "config": config_dump(self._config),
        }

    # -- timelines

    @route(body=bodies.TimelineCreateRequest, errors=[403, 409, 412])
    async def create_timeline(self, request: web.Request) -> None:
        """Create a timeline; succeeds if it already exists."""
        body = await read_body(request, bodies.TimelineCreateRequest)
        ttid = ttid_field(body)
        mconf = mconf_field(body["mconf"], "mconf") if "mconf" in body else NO_MEMBERSHIP
        if mconf.generation and not mconf.contains(self._config.node_id):
            raise ApiError(403, f"mconf: safekeeper {self._config.node_id} is not a member of it")
        start_lsn = parse_lsn_field(body["start_lsn"], "start_lsn")
        commit_lsn = parse_lsn_field(body.get("commit_lsn", body["start_lsn"]), "commit_lsn")
        if start_lsn == INVALID_LSN:
            raise ApiError(400, "start_lsn: a timeline cannot begin at 0/0")
        if commit_lsn < start_lsn:
            raise ApiError(400, f"commit_lsn: {format_lsn(commit_lsn)} is before start_lsn {format_lsn(start_lsn)}")
        segment_size = body.get("wal_seg_size", WAL_SEGMENT_SIZE)
        if not 1 << 20 <= segment_size <= 1 << 30 or segment_size & (segment_size - 1):
            raise ApiError(400, f"wal_seg_size: {segment_size} is not a power of two between 1 MiB and 1 GiB")
        state = AcceptorState.create(
            mconf,
            pg_version=body["pg_version"],
            system_id=number_field(body, "system_id", 64, 0),
            wal_seg_size=segment_size,
            start_lsn=start_lsn,
            commit_lsn=commit_lsn,
        )
        await self._timelines.look_for_history(ttid, start_lsn, segment_size, time.time() - body.get("id_drawn_at", 0))
        self._timelines.create(ttid, state)

    @route(query={"backlog": bodies.Flag, "since": Annotated[str, about("A cursor or nothing, for a list of differences.")]})
    async def list_timelines(self, request: web.Request) -> list[bodies.ListedTimeline] | bodies.ChangedTimelines:
        """List all timelines.

        Neon's list has no ``commit_lsn``, ``backlog`` or ``since``.
        """
        with_backlog = flag_parameter(request.query, "backlog")

        def listed(timeline: Timeline) -> bodies.ListedTimeline:
            entry: bodies.ListedTimeline = {
                "tenant_id": str(timeline.ttid.tenant_id),
                "timeline_id": str(timeline.ttid.timeline_id),
                "commit_lsn": format_lsn(timeline.acceptor.commit_lsn),
            }
            if timeline.lost_objects:
                entry["lost_objects"] = len(timeline.lost_objects)
            return entry | {"backlog_bytes": backlog_bytes(timeline)} if with_backlog else entry

        if "since" in request.query:
            positions = {one: (one.acceptor.commit_lsn, len(one.lost_objects)) for one in self._timelines.all()}
            changed, position = self._journal.since(request.query["since"], positions)
            return bodies.ChangedTimelines(timelines=list(map(listed, changed)), **position)
        return [listed(timeline) for timeline in sorted(self._timelines.all(), key=lambda timeline: timeline.ttid)]

    @route(errors=[404])
    async def timeline_status(self, request: web.Request) -> bodies.TimelineStatus:
        """Status of a timeline."""
        return timeline_status(self._timelines.get(ttid_of(request)), self._config.heartbeat_timeout_s)

    @route(query={"only_local": bodies.Flag})
    async def delete_timeline(self, request: web.Request) -> bodies.Deleted:
        """Delete a timeline, and unless only_local its objects in the background."""
        only_local = flag_parameter(request.query, "only_local")
        ttid = ttid_of(request)
        timeline = self._timelines.find(ttid)
        existed = self._timelines.delete(ttid)
        if not only_local:
            self._delete_objects(timeline)
        return {"dir_existed": existed}

    def _delete_objects(self, timeline: Timeline | None) -> None:
        # a safekeeper that never had the timeline, was excluded from it, or only removes a broken copy, must not delete the
        # objects that all members share
        if timeline is not None and self._remote_deletion is not None:
            self._remote_deletion.schedule(timeline.ttid, timeline)

    @route(query={"only_local": bodies.Flag})
    async def delete_tenant(self, request: web.Request) -> dict[str, bodies.Deleted]:
        """Delete a tenant's timelines, and unless only_local their objects in the background."""
        only_local = flag_parameter(request.query, "only_local")
        tenant_id = parse_id(TenantId, request.match_info["tenant_id"], "tenant_id")
        timelines = [timeline for timeline in self._timelines.all() if timeline.ttid.tenant_id == tenant_id]
        removed = self._timelines.delete_tenant(tenant_id)
        if not only_local:
            for timeline in timelines:
                self._delete_objects(timeline)
        return {str(timeline_id): {"dir_existed": existed} for timeline_id, existed in removed.items()}

    # -- one timeline's state

    @route(errors=[404])
    async def checkpoint(self, request: web.Request) -> None:
        """Save the control file."""
        timeline = self._timelines.get(ttid_of(request))
        timeline.run(timeline.acceptor.persist_volatile())

    @route(query=_RANGE, errors=[404])
    async def digest(self, request: web.Request) -> bodies.Digest:
        """SHA-256 of a range of WAL."""
        timeline = self._timelines.get(ttid_of(request))
        from_lsn, until_lsn = _range_of(request, "flush_lsn", timeline.acceptor.flush_lsn)
        digest = hashlib.sha256()
        await _read_wal(timeline, from_lsn, until_lsn, digest.update)
        return {"sha256": digest.hexdigest()}

    @route(query=_RANGE, returns=str, media_type="application/octet-stream", errors=[404, 410])
    async def wal(self, request: web.Request) -> web.StreamResponse:
        """Return up to 16 MiB of committed WAL, from this disk or from object storage."""
        timeline = self._timelines.get(ttid_of(request))
        from_lsn, until_lsn = _range_of(request, "commit_lsn", timeline.acceptor.commit_lsn)
        if from_lsn < (start_lsn := timeline.acceptor.state.timeline_start_lsn):
            raise ApiError(410, f"the timeline's WAL begins at {format_lsn(start_lsn)}")
        if until_lsn - from_lsn > WAL_SEGMENT_SIZE:
            raise ApiError(400, f"the range has {until_lsn - from_lsn} bytes, and at most {WAL_SEGMENT_SIZE} are allowed")
        parts: list[bytes] = []
        try:
            await _read_wal(timeline, from_lsn, until_lsn, parts.append)
        except WalNotHere as error:
            raise ApiError(410, str(error)) from error
        return web.Response(body=await asyncio.to_thread(b"".join, parts), content_type="application/octet-stream")

    @route(errors=[404, 412])
    async def backup_partial_reset(self, request: web.Request) -> list[str]:
        """Delete this safekeeper's partial segments in object storage, and list them."""
        timeline = self._timelines.get(ttid_of(request))
        if timeline.remote is None:
            raise ApiError(412, "this safekeeper has no --remote-storage")
        async with timeline.residence():
            return await timeline.unbroken(reset_partial_backup(timeline))

    @route(body=bodies.PeerReport, errors=[404])
    async def record_safekeeper_info(self, request: web.Request) -> None:
        """Record a peer's timeline state as if it came from the broker, for tests."""
        body = await read_body(request, bodies.PeerReport)
        self._timelines.get(ttid_of(request)).learn(
            PeerInfo(
                last_log_term=number_field(body, "last_log_term", 64, 0),
                commit_lsn=parse_lsn_field(body["commit_lsn"], "commit_lsn"),
                backup_lsn=parse_lsn_field(body["backup_lsn"], "backup_lsn"),
                remote_consistent_lsn=parse_lsn_field(body["remote_consistent_lsn"], "remote_consistent_lsn"),
                peer_horizon_lsn=parse_lsn_field(body["peer_horizon_lsn"], "peer_horizon_lsn"),
            )
        )


def _range_of(request: web.Request, limit_name: str, limit: Lsn) -> tuple[Lsn, Lsn]:
    lsns = []
    for name in _RANGE:
        if name not in request.query:
            raise ApiError(400, f"query parameter {name!r} is missing")
        lsns.append(parse_lsn_field(request.query[name], name))
    from_lsn, until_lsn = lsns
    if from_lsn > until_lsn:
        raise ApiError(400, f"from_lsn {format_lsn(from_lsn)} is after until_lsn {format_lsn(until_lsn)}")
    if until_lsn > limit:
        raise ApiError(400, f"until_lsn {format_lsn(until_lsn)} is after {limit_name} {format_lsn(limit)}")
    return from_lsn, until_lsn


async def _read_wal(timeline: Timeline, position: int, until_lsn: Lsn, take: Callable[[bytes], None]) -> None:
    async with timeline.residence():
        with contextlib.closing(timeline.reader()) as reader:
            while position < until_lsn:
                data = await reader.read(position, min(DIGEST_CHUNK_BYTES, until_lsn - position))
                await asyncio.to_thread(take, data)
                position += len(data)


class _DumpQuery:
    """The query parameters that select the contents of a debug dump."""

    def __init__(self, query: Any) -> None:
        everything = flag_parameter(query, "dump_all")
        self.control_file = flag_parameter(query, "dump_control_file", everything)
        self.memory = flag_parameter(query, "dump_memory", everything)
        self.disk_content = flag_parameter(query, "dump_disk_content", everything)
        self.term_history = flag_parameter(query, "dump_term_history", True)
        self.wal_last_modified = flag_parameter(query, "dump_wal_last_modified", everything)
        self._tenant_id = parse_id(TenantId, query["tenant_id"], "tenant_id") if "tenant_id" in query else None
        self._timeline_id = parse_id(TimelineId, query["timeline_id"], "timeline_id") if "timeline_id" in query else None

    def wants(self, ttid: TenantTimelineId) -> bool:
        """Whether the timeline belongs into the dump."""
        return self._tenant_id in (None, ttid.tenant_id) and self._timeline_id in (None, ttid.timeline_id)
