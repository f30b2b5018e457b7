"""The management API over HTTP: Neon's paths, JSON and status codes."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Protocol

import msgspec
from aiohttp import web

from neon_services.ground.auth import KeyRing
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.http import (
    ApiError,
    bad_request,
    json_response,
    make_application,
    optional_field,
    query_int,
    read_json_object,
    require_field,
)
from neon_services.ground.http_access import Endpoint, Needs, scoped
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.ground.validation import convert
from neon_services.pageserver.api.history_api import HistoryApi, parse_time
from neon_services.pageserver.api.http_access import http_access
from neon_services.pageserver.api.timeline_info import layer_map_info, tenant_info, timeline_info
from neon_services.pageserver.api.usage_api import UsageApi
from neon_services.pageserver.catalogs.timestamps import lsn_at
from neon_services.pageserver.layers.names import parse_layer_name
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.layers.values import MissingKey, format_key, parse_key, split_key
from neon_services.pageserver.location_config import LocationConf, check_tenant_conf
from neon_services.pageserver.tenants.import_checks import BackupChecks
from neon_services.pageserver.tenants.import_cluster import ImportRefused
from neon_services.pageserver.tenants.manager import TenantManager
from neon_services.pageserver.tenants.problems import problems_of
from neon_services.pageserver.tenants.secondary import Heatmap, heatmap_of
from neon_services.pageserver.tenants.tenant import Tenant
from neon_services.pageserver.tenants.timelines import TimelineFactory
from neon_services.pageserver.timeline.lsn_waiters import LsnTimeout
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.differences import Journal
from neon_services.protocols.follow import Consent
from neon_services.protocols.health import Problem

READ_WAIT_LSN_TIMEOUT_S = 10.0

_TENANTS_COUNTED_PER_S = 300


class ApiServices(Protocol):
    """The services that the management API needs from the code above the storage engine."""

    async def timeline_extra(self, timeline: Timeline, query: dict[str, str]) -> dict[str, Any]:
        """Fields of TimelineInfo about WAL receiving and logical size."""

    async def keyspace(self, timeline: Timeline, lsn: Lsn) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
        """Key ranges ``[start, end)`` that exist at an LSN: (dense, sparse)."""

    async def import_basebackup(
        self, content: AsyncIterator[bytes], checks: BackupChecks | None, make: TimelineFactory
    ) -> Timeline:
        """Fill a new timeline with a base backup. Raises ImportRefused."""


class ManagementApi:
    """Handlers; ``application`` is what the server serves."""

    def __init__(
        self,
        tenants: TenantManager,
        services: ApiServices,
        node_id: int,
        default_pg_version: int,
        keys: KeyRing | None = None,
        problems: Callable[[], list[Problem]] = list,
    ) -> None:
        """Create the API. Without ``keys``, requests need no authentication."""
        self._tenants = tenants
        self._counts, self._count_at = dict[str, int](), 0.0
        self._services = services
        self._node_id = node_id
        self._default_pg_version = default_pg_version
        self._keys = keys
        self._problems = problems
        self._usage = UsageApi(tenants)
        self._locations = Journal[TenantShardId]()
        self.scrub_days: Callable[[], int] = int
        #: Returns why the bucket does not answer within the given seconds.
        self.why_no_bucket: Callable[[float], Awaitable[str]] | None = None
        self.application = make_application()
        if keys is not None:
            self.application.middlewares.append(http_access(keys).middleware())
        self._launched = str(int(time.time()))
        self.application.on_response_prepare.append(self._stamp)
        self._route()

    async def _stamp(self, _: web.Request, response: web.StreamResponse) -> None:
        response.headers["PAGESERVER_LAUNCH_TIMESTAMP"] = self._launched

    def _route(self) -> None:
        timeline = "/v1/tenant/{shard}/timeline/{timeline}"
        routes: list[tuple[str, str, Needs, Endpoint]] = [
            ("GET", "/v1/status", Needs.NOTHING, self.status),
            ("POST", "/v1/reload_auth_validation_keys", Needs.SERVICE, self.reload_keys),
            ("POST", "/v1/check_bucket", Needs.SERVICE, self.check_bucket),
            ("GET", "/v1/location_config", Needs.SERVICE, self.list_locations),
            ("GET", "/v1/location_config/{shard}", Needs.TENANT, self.get_location),
            ("PUT", "/v1/tenant/{shard}/location_config", Needs.SERVICE, self.put_location),
            ("GET", "/v1/tenant", Needs.SERVICE, self.list_tenants),
            ("PUT", "/v1/tenant/config", Needs.SERVICE, self.put_tenant_config),
            ("PATCH", "/v1/tenant/config", Needs.SERVICE, self.patch_tenant_config),
            ("GET", "/v1/tenant/{shard}", Needs.TENANT, self.get_tenant),
            ("DELETE", "/v1/tenant/{shard}", Needs.SERVICE, self.delete_tenant),
            ("GET", "/v1/tenant/{shard}/scan_remote_storage", Needs.SERVICE, self.scan_remote_storage),
            ("GET", "/v1/tenant/{shard}/heatmap", Needs.SERVICE, self.get_heatmap),
            ("PUT", "/v1/tenant/{shard}/heatmap", Needs.SERVICE, self.put_heatmap),
            ("POST", "/v1/tenant/{shard}/restore_objects", Needs.SERVICE, self.restore_objects),
            ("GET", "/v1/tenant/{shard}/config", Needs.TENANT, self.get_tenant_config),
            ("POST", "/v1/tenant/{shard}/timeline", Needs.TENANT, self.create_timeline),
            ("GET", "/v1/tenant/{shard}/timeline", Needs.TENANT, self.list_timelines),
            ("GET", "/v1/tenant/{shard}/timeline_and_offloaded", Needs.TENANT, self.list_timelines_and_offloaded),
            ("GET", timeline, Needs.TENANT, self.get_timeline),
            ("DELETE", timeline, Needs.SERVICE, self.delete_timeline),
            ("PUT", timeline + "/import_basebackup", Needs.SERVICE, self.import_basebackup),
            ("GET", timeline + "/layer", Needs.TENANT, self.list_layers),
            ("GET", timeline + "/layer/{layer}", Needs.SERVICE, self.download_layer),
            ("DELETE", timeline + "/layer/{layer}", Needs.SERVICE, self.evict_layer),
            ("GET", timeline + "/keyspace", Needs.TENANT, self.keyspace),
            ("GET", timeline + "/getpage", Needs.TENANT, self.getpage),
        ]
        for method, path, needed, handler in routes:
            self.application.router.add_route(method, path, scoped(needed, handler))
        self.application.add_routes(self._usage.routes())
        HistoryApi(self._tenant, self._timeline).add_routes(self.application.router, timeline)

    # -- the request's subject

    async def _tenant(self, request: web.Request) -> Tenant:
        return await self._tenants.active_tenant(_shard(request))

    async def _timeline(self, request: web.Request) -> Timeline:
        timeline = (await self._tenant(request)).get_timeline(TimelineId.parse(request.match_info["timeline"]))
        if timeline.state != "Active":
            raise ApiError(503 if timeline.state == "Loading" else 404, f"timeline {timeline} is {timeline.state}")
        return timeline

    async def _info(self, timeline: Timeline, request: web.Request) -> dict[str, Any]:
        return timeline_info(timeline, await self._services.timeline_extra(timeline, dict(request.query)))

    # -- node

    async def status(self, _: web.Request) -> web.Response:
        if time.monotonic() >= self._count_at:  # control planes ask every 2 s, and these look at all timelines
            self._counts = {"lost_objects": self._tenants.lost_objects(), "scrub_days": self.scrub_days()}
            self._count_at = time.monotonic() + len(self._tenants.tenants) // _TENANTS_COUNTED_PER_S
        found = self._problems() + problems_of(self._tenants.tenants.values()) + self._usage.drill_problems()
        problems = {
            "unavailable": self._tenants.why_unavailable(),
            "is_full": self._tenants.disk_is_full(),
            **self._counts,
            "problems": msgspec.to_builtins(found),
        }
        return json_response({"id": self._node_id} | {name: value for name, value in problems.items() if value})

    async def reload_keys(self, _: web.Request) -> web.Response:
        """Follow the files of public keys at once."""
        if self._keys is None:
            raise ApiError(400, "authentication is disabled: http_auth_type is 'Trust'")
        await asyncio.to_thread(self._keys.reload)
        return json_response(None)

    async def check_bucket(self, _: web.Request) -> web.Response:
        """Answer 503 if the bucket is unreachable. A control plane asks this before it moves tenants here."""
        if self.why_no_bucket is not None and (reason := await self.why_no_bucket(1.5)):
            raise ApiError(503, reason)
        return json_response(None)

    # -- tenants

    async def list_locations(self, request: web.Request) -> web.Response:
        """List the tenant locations on this node.

        Control planes take the response as a heartbeat: without one they move the tenants to another node.
        """
        if reason := self._tenants.why_unavailable():
            raise ApiError(503, reason)
        confs = {shard: tenant.conf for shard, tenant in self._tenants.tenants.items()} | self._tenants.secondaries
        if "since" not in request.query:
            return json_response({"tenant_shards": sorted((str(shard), conf.to_response()) for shard, conf in confs.items())})
        roles = {shard: (conf.mode, conf.generation) for shard, conf in confs.items()}
        shards, position = self._locations.since(request.query["since"], roles)
        return json_response({"tenant_shards": [(str(shard), confs[shard].to_response()) for shard in shards], **position})

    async def get_location(self, request: web.Request) -> web.Response:
        shard = _shard(request)
        secondary = self._tenants.secondaries.get(shard)
        return json_response((secondary or self._tenants.tenant_here(shard).conf).to_response())

    async def put_location(self, request: web.Request) -> web.Response:
        shard = _shard(request)
        body = await read_json_object(request)
        conf = LocationConf.from_request(body)
        flush_ms = query_int(request, "flush_ms")
        await self._tenants.set_location(shard, conf, flush_ms=flush_ms)
        if conf is None:
            return json_response(None)
        return json_response({"shards": [{"shard_id": str(shard), "node_id": self._node_id}], "stripe_size": None})

    async def get_heatmap(self, request: web.Request) -> web.Response:
        """The layers that a secondary location should have."""
        return json_response(msgspec.to_builtins(heatmap_of((await self._tenant(request)).timelines.values())))

    async def put_heatmap(self, request: web.Request) -> web.Response:
        """Be a secondary location, and download these layers in the background."""
        heatmap = convert(await read_json_object(request), Heatmap, error=bad_request)
        try:
            await self._tenants.follow_heatmap(_shard(request), heatmap)
        except ValueError as error:
            raise ApiError(400, str(error)) from None
        return json_response(None, 202)

    async def restore_objects(self, request: web.Request) -> web.Response:
        """Upload the timelines' objects that the bucket lacks from this node's files.

        The body is ``{"generation": 3, "timelines": [ids]}``.
        """
        body = await read_json_object(request)
        timelines = {TimelineId.parse(str(name)) for name in require_field(body, "timelines", list)}
        generation: int = require_field(body, "generation", int)
        return json_response(await self._tenants.restore_objects(_shard(request), generation, timelines))

    async def list_tenants(self, _: web.Request) -> web.Response:
        return json_response([tenant_info(tenant) for _, tenant in sorted(self._tenants.tenants.items())])

    async def get_tenant(self, request: web.Request) -> web.Response:
        tenant = self._tenants.tenant_here(_shard(request))
        return json_response(tenant_info(tenant) | {"walredo": None, "timelines": [str(t) for t in sorted(tenant.timelines)]})

    async def delete_tenant(self, request: web.Request) -> web.Response:
        await self._tenants.delete_tenant(_shard(request))
        return json_response(None)

    async def scan_remote_storage(self, request: web.Request) -> web.Response:
        """Report the tenant's generation in remote storage, or 404 if the tenant has no data there."""
        shard = _shard(request)
        generation = await self._tenants.remote_generation(shard)
        if generation is None:
            raise ApiError(404, f"remote storage has no data for tenant {shard}")
        return json_response({"shards": [{"tenant_shard_id": str(shard), "generation": generation}]})

    async def put_tenant_config(self, request: web.Request) -> web.Response:
        body = await read_json_object(request)
        tenant_id = TenantId.parse(require_field(body, "tenant_id", str))
        overrides = check_tenant_conf({k: v for k, v in body.items() if k != "tenant_id"}, "tenant config")
        await self._set_overrides(tenant_id, lambda _: overrides)
        return json_response(None)

    async def patch_tenant_config(self, request: web.Request) -> web.Response:
        body = await read_json_object(request)
        tenant_id = TenantId.parse(require_field(body, "tenant_id", str))
        changes = {k: v for k, v in body.items() if k != "tenant_id"}
        check_tenant_conf(changes, "tenant config")

        def patched(current: dict[str, Any]) -> dict[str, Any]:
            return {k: v for k, v in (current | changes).items() if v is not None}

        await self._set_overrides(tenant_id, patched)
        return json_response(None)

    async def _set_overrides(self, tenant_id: TenantId, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
        tenants = self._tenants.shards_of(tenant_id)
        if not tenants:
            raise ApiError(404, f"tenant {tenant_id} was not found on this pageserver", ErrorCode.TENANT_NOT_ATTACHED)
        for tenant in tenants:
            await self._tenants.set_overrides(tenant.shard, change(tenant.conf.tenant_conf))

    async def get_tenant_config(self, request: web.Request) -> web.Response:
        tenant = self._tenants.tenant_here(_shard(request))
        return json_response(
            {"tenant_specific_overrides": tenant.conf.tenant_conf, "effective_config": tenant.effective.values}
        )

    # -- timelines

    async def create_timeline(self, request: web.Request) -> web.Response:
        tenant = await self._tenant(request)
        body = await read_json_object(request)
        timeline_id = TimelineId.parse(require_field(body, "new_timeline_id", str))
        for unsupported in ("import_pgdata", "existing_initdb_timeline_id"):
            if body.get(unsupported) is not None:
                raise ApiError(400, f"field {unsupported!r} is not supported")
        ancestor = optional_field(body, "ancestor_timeline_id", str)
        start_lsn = optional_field(body, "ancestor_start_lsn", str)
        start_time = optional_field(body, "ancestor_start_timestamp", str)
        if start_time is not None:
            if ancestor is None or start_lsn is not None:
                raise ApiError(400, "ancestor_start_timestamp needs ancestor_timeline_id, and no ancestor_start_lsn")
            begun = tenant.get_timeline(TimelineId.parse(ancestor))
            await begun.latest_lsn(READ_WAIT_LSN_TIMEOUT_S)  # what was committed before that moment may be on its way
            start_lsn = format_lsn(await lsn_at(begun, parse_time(start_time, "field 'ancestor_start_timestamp'")))
        pg_version = optional_field(body, "pg_version", int, self._default_pg_version)
        pg_version = pg_version // 10000 if pg_version >= 10000 else pg_version
        timeline = await tenant.create_timeline(
            timeline_id,
            pg_version=pg_version,
            ancestor=None if ancestor is None else TimelineId.parse(ancestor),
            start_lsn=None if start_lsn is None else parse_lsn(start_lsn),
            committed_lsn=parse_lsn(optional_field(body, "ancestor_committed_lsn", str, "0/0")),
        )
        return json_response(await self._info(timeline, request), 201)

    async def import_basebackup(self, request: web.Request) -> web.Response:
        """The body is what ``pg_basebackup --format=tar --wal-method=fetch --pgdata=-`` writes.

        With the parameter ``consent``, a ``Consent`` as JSON, the pageserver checks what the caller could not ask the source.
        """
        try:
            consent = msgspec.json.decode(request.query.get("consent", "null"), type=Consent | None)
        except msgspec.DecodeError as error:
            raise ApiError(400, f"consent: {error}") from None
        checks = None if consent is None else BackupChecks(consent)
        tenant = await self._tenant(request)
        timeline_id = TimelineId.parse(request.match_info["timeline"])
        try:
            fill = partial(self._services.import_basebackup, request.content.iter_chunked(1 << 20), checks)
            timeline = await tenant.import_timeline(timeline_id, fill)
        except ImportRefused as error:
            raise ApiError(400, str(error)) from error
        return json_response(await self._info(timeline, request) | ({"warnings": checks.warnings} if checks else {}), 201)

    async def list_timelines(self, request: web.Request) -> web.Response:
        return json_response(await self._timeline_infos(request))

    async def list_timelines_and_offloaded(self, request: web.Request) -> web.Response:
        return json_response({"timelines": await self._timeline_infos(request), "offloaded": []})

    async def _timeline_infos(self, request: web.Request) -> list[dict[str, Any]]:
        tenant = await self._tenant(request)
        return [await self._info(timeline, request) for _, timeline in sorted(tenant.timelines.items())]

    async def get_timeline(self, request: web.Request) -> web.Response:
        tenant = await self._tenant(request)
        timeline = tenant.get_timeline(TimelineId.parse(request.match_info["timeline"]))
        return json_response(await self._info(timeline, request))

    async def delete_timeline(self, request: web.Request) -> web.Response:
        shard = _shard(request)
        if shard not in self._tenants.tenants:
            raise ApiError(412, f"tenant {shard} is not attached to this pageserver")
        tenant = await self._tenant(request)
        await tenant.delete_timeline(TimelineId.parse(request.match_info["timeline"]))
        return json_response(None, 202)

    # -- layers and keys

    async def list_layers(self, request: web.Request) -> web.Response:
        return json_response(layer_map_info(await self._timeline(request)))

    async def download_layer(self, request: web.Request) -> web.Response:
        layer = await self._layer(request)
        return json_response(None, 200 if await layer.download() else 304)

    async def evict_layer(self, request: web.Request) -> web.Response:
        timeline = await self._timeline(request)
        layer = await self._layer(request)
        await timeline.uploads.wait()  # what is only here must not be dropped
        return json_response(None, 200 if layer.evict() else 304)

    async def _layer(self, request: web.Request) -> Any:
        timeline = await self._timeline(request)
        name, _ = parse_layer_name(request.match_info["layer"])
        layer = timeline.layer_map.get(name)
        if layer is None:
            raise ApiError(400, f"timeline {timeline} has no layer {name}")
        return layer

    async def keyspace(self, request: web.Request) -> web.Response:
        timeline = await self._timeline(request)
        lsn = await _read_lsn(timeline, request.query.get("at_lsn"))
        dense, sparse = await self._services.keyspace(timeline, lsn)

        def ranges(items: list[tuple[int, int]]) -> list[list[str]]:
            return [[format_key(start), format_key(end)] for start, end in items]

        return json_response({"keys": ranges(dense), "sparse_keys": ranges(sparse), "at_lsn": format_lsn(lsn)})

    async def getpage(self, request: web.Request) -> web.Response:
        timeline = await self._timeline(request)
        if "key" not in request.query:
            raise ApiError(400, "query parameter 'key' is missing")
        hi, lo = split_key(parse_key(request.query["key"]))
        lsn = await _read_lsn(timeline, request.query.get("lsn"))
        try:
            value = await timeline.get(hi, lo, lsn)
        except MissingKey as error:
            raise ApiError(404, str(error)) from error
        return web.Response(body=value, content_type="application/octet-stream")


async def _read_lsn(timeline: Timeline, text: str | None) -> Lsn:
    """The tip, at once; or the LSN that was asked for, when the timeline has reached it."""
    if text is None:
        return timeline.last_record_lsn
    lsn = parse_lsn(text)
    try:
        await timeline.wait_lsn(lsn, READ_WAIT_LSN_TIMEOUT_S)
    except LsnTimeout as error:
        raise ApiError(503, str(error)) from None
    return lsn


def _shard(request: web.Request) -> TenantShardId:
    return TenantShardId.parse(request.match_info["shard"])
