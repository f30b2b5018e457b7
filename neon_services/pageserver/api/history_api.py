"""The part of the management API that is about a timeline's history: leases, times, catalogs, compaction and checks."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from datetime import datetime
from typing import Any

import msgspec
from aiohttp import web

from neon_services.ground.http import ApiError, json_response, optional_field, query_flag, read_json_object, require_field
from neon_services.ground.http_access import Needs, scoped
from neon_services.ground.lsn import Lsn, branch_lsn, format_lsn, parse_lsn
from neon_services.ground.pgtime import precise_time
from neon_services.pageserver.catalogs.shared_catalogs import read_shared_catalogs
from neon_services.pageserver.catalogs.timestamps import find_lsn, newest_commit_us
from neon_services.pageserver.catalogs.unlogged import lacking_unlogged
from neon_services.pageserver.compaction.compact_and_gc import forget_history, maintain
from neon_services.pageserver.compaction.detach import detach_from_ancestor
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.maintenance.repair import scrub_timeline
from neon_services.pageserver.page_service.basebackup import BasebackupOptions, BasebackupRefused, basebackup
from neon_services.pageserver.tenants.tenant import Tenant
from neon_services.pageserver.timeline.aux_files import read_aux_file
from neon_services.pageserver.timeline.retention import GarbageCollected
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.aux_files import SOURCE_STATE

log = logging.getLogger(__name__)

_WAIT_FOR_WAL_S = 20.0
_STALL_TIMEOUT_S = 600.0  # a reader holds back garbage collection


class HistoryApi:
    """The HTTP handlers for a timeline's history. The callables look up the tenant and the timeline of a request."""

    def __init__(
        self,
        tenant_of: Callable[[web.Request], Awaitable[Tenant]],
        timeline_of: Callable[[web.Request], Awaitable[Timeline]],
    ) -> None:
        self._tenant_of = tenant_of
        self._timeline_of = timeline_of

    def add_routes(self, router: web.UrlDispatcher, timeline: str) -> None:
        """Register the handlers below ``timeline``, which is the URL path of a timeline."""
        router.add_put(timeline + "/checkpoint", scoped(Needs.SERVICE, self.checkpoint))
        router.add_put(timeline + "/compact", scoped(Needs.SERVICE, self.compact))
        router.add_put(timeline + "/resume_compaction", scoped(Needs.SERVICE, self.resume_compaction))
        router.add_put(timeline + "/do_gc", scoped(Needs.SERVICE, self.do_gc))
        router.add_put(timeline + "/scrub", scoped(Needs.SERVICE, self.scrub))
        router.add_put(timeline + "/detach_ancestor", scoped(Needs.SERVICE, self.detach_ancestor))
        router.add_put(timeline + "/archival_config", scoped(Needs.SERVICE, self.archival_config))
        router.add_post(timeline + "/lsn_lease", scoped(Needs.TENANT, self.lsn_lease))
        router.add_get(timeline + "/fullbackup", scoped(Needs.SERVICE, self.fullbackup), allow_head=False)
        router.add_get(timeline + "/catalog", scoped(Needs.SERVICE, self.catalog))
        router.add_get(timeline + "/source_state", scoped(Needs.SERVICE, self.source_state))
        router.add_get(timeline + "/unlogged", scoped(Needs.SERVICE, self.unlogged))
        router.add_get(timeline + "/get_lsn_by_timestamp", scoped(Needs.TENANT, self.get_lsn_by_timestamp))
        router.add_get(timeline + "/get_timestamp_of_lsn", scoped(Needs.TENANT, self.get_timestamp_of_lsn))

    async def checkpoint(self, request: web.Request) -> web.Response:
        """Flush in-memory data to layer files, and on request also do what ``compact`` does."""
        timeline = await self._timeline_of(request)
        if query_flag(request, "wait_until_flushed", True):
            await timeline.freeze_and_flush()
        else:
            timeline.freeze()
        return await self._rewrite(timeline, request, by_default=False)

    async def compact(self, request: web.Request) -> web.Response:
        """Run the due compaction now, or write images of all keys."""
        return await self._rewrite(await self._timeline_of(request), request, by_default=True)

    async def resume_compaction(self, request: web.Request) -> web.Response:
        """Resume compaction after a failed verification. The response has that failure, or null."""
        verifier = (await self._timeline_of(request)).verifier
        if failure := verifier.failure:
            await verifier.resume()
        return json_response({"failure": failure or None})

    async def _rewrite(self, timeline: Timeline, request: web.Request, *, by_default: bool) -> web.Response:
        if query_flag(request, "force_image_layer_creation", False):
            await create_image_layers(timeline)
        if query_flag(request, "compact", by_default):
            while await maintain(timeline):
                pass
        if query_flag(request, "wait_until_uploaded", False):
            await timeline.uploads.wait()
        return json_response(None)

    async def detach_ancestor(self, request: web.Request) -> web.Response:
        """Let a branch stand on its own, so that its ancestor can be deleted."""
        tenant, timeline = await self._tenant_of(request), await self._timeline_of(request)
        tenant.refuse_if_superseded(timeline)
        await detach_from_ancestor(timeline)
        return json_response({"reparented_timelines": []})

    async def archival_config(self, request: web.Request) -> web.Response:
        """Archive or unarchive a timeline. The body is ``{"state": "Archived" | "Unarchived"}``."""
        state = require_field(await read_json_object(request), "state", str)
        if state not in ("Archived", "Unarchived"):
            raise ApiError(400, f"state must be 'Archived' or 'Unarchived', not {state!r}")
        tenant, timeline = await self._tenant_of(request), await self._timeline_of(request)
        await tenant.archive_timeline(timeline.timeline_id, archived=state == "Archived")
        return json_response(None)

    async def do_gc(self, request: web.Request) -> web.Response:
        """Run garbage collection now. Like the background run, it does nothing while garbage collection is not allowed."""
        tenant, timeline = await self._tenant_of(request), await self._timeline_of(request)
        horizon = optional_field(await read_json_object(request), "gc_horizon", int)
        started = time.monotonic()
        total = len(timeline.layer_map.view.layers)
        removed = await forget_history(timeline, horizon_bytes=horizon) if tenant.may_forget else []
        elapsed = time.monotonic() - started
        return json_response(
            {
                "layers_total": total,
                "layers_removed": len(removed),
                "elapsed": {"secs": int(elapsed), "nanos": int(elapsed % 1 * 1e9)},
            }
        )

    async def scrub(self, request: web.Request) -> web.Response:
        """Check all layers and the index, locally and in the bucket, without a rate limit, and repair what can be repaired."""
        layers, findings = await scrub_timeline(await self._timeline_of(request), is_assigned=True)
        return json_response({"layers": layers, "damage": [asdict(finding) for finding in findings]})

    async def lsn_lease(self, request: web.Request) -> web.Response:
        timeline = await self._timeline_of(request)
        lsn = parse_lsn(require_field(await read_json_object(request), "lsn", str))
        return json_response({"valid_until": _lease(timeline, lsn)})

    async def fullbackup(self, request: web.Request) -> web.StreamResponse:
        """The page service's ``fullbackup`` at ``lsn``, for hosts that reach only this port."""
        timeline = await self._timeline_of(request)
        lsn = parse_lsn(request.query.get("lsn", ""))
        if lsn > timeline.last_record_lsn:
            raise ApiError(400, f"lsn {format_lsn(lsn)} is after the last record, {format_lsn(timeline.last_record_lsn)}")
        response = web.StreamResponse(headers={"Content-Type": "application/x-tar"})
        try:
            async with contextlib.aclosing(basebackup(timeline, lsn, BasebackupOptions(full=True))) as chunks:
                async for chunk in chunks:
                    await response.prepare(request)  # only now, so that a refusal has a status
                    async with asyncio.timeout(_STALL_TIMEOUT_S):
                        await response.write(chunk)
        except Exception as error:
            if not response.prepared:
                if isinstance(error, BasebackupRefused):
                    raise ApiError(412, str(error)) from error
                raise
            # The status is sent already: only a torn connection tells the client that the archive is incomplete.
            log.warning("fullbackup of %s at %s ended early: %r", timeline, format_lsn(lsn), error)
            if request.transport is not None:
                request.transport.abort()
        return response

    async def catalog(self, request: web.Request) -> web.Response:
        """Roles and databases at ``lsn``, or at the end once that has reached ``committed_lsn``."""
        timeline = await self._timeline_of(request)
        if "lsn" in request.query:
            lsn = branch_lsn(parse_lsn(request.query["lsn"]))  # as for a branch
            await timeline.wait_lsn(lsn, _WAIT_FOR_WAL_S)
        else:
            lsn = await timeline.latest_lsn(_WAIT_FOR_WAL_S, parse_lsn(request.query.get("committed_lsn", "0/0")))
        catalog = await read_shared_catalogs(timeline, lsn)
        return web.Response(body=msgspec.json.encode(catalog), content_type="application/json")

    async def source_state(self, request: web.Request) -> web.Response:
        """The last note of a logical follower up to ``lsn``, which is empty if there is none."""
        timeline, lsn = await self._timeline_of(request), branch_lsn(parse_lsn(request.query.get("lsn", "")))
        await timeline.wait_lsn(lsn, _WAIT_FOR_WAL_S)
        with timeline.retention_at(lsn).reading(lsn):
            return json_response({"note": (await read_aux_file(timeline, SOURCE_STATE, lsn)).decode(errors="replace")})

    async def unlogged(self, request: web.Request) -> web.Response:
        """The unlogged tables and sequences whose contents a backup lacks, at ``lsn`` or at the end; and that LSN."""
        timeline = await self._timeline_of(request)
        if "lsn" in request.query:
            await timeline.wait_lsn(lsn := parse_lsn(request.query["lsn"]), _WAIT_FOR_WAL_S)
        else:
            lsn = await timeline.latest_lsn(_WAIT_FOR_WAL_S, parse_lsn(request.query.get("committed_lsn", "0/0")))
        return json_response({"lsn": format_lsn(lsn), "lacking": await lacking_unlogged(timeline, lsn)})

    async def get_lsn_by_timestamp(self, request: web.Request) -> web.Response:
        timeline = await self._timeline_of(request)
        # what was committed before that moment may be on its way
        await timeline.latest_lsn(_WAIT_FOR_WAL_S, parse_lsn(request.query.get("committed_lsn", "0/0")))
        found = await find_lsn(timeline, parse_time(request.query.get("timestamp"), "query parameter 'timestamp'"))
        answer: dict[str, Any] = {"lsn": format_lsn(found.lsn), "kind": found.kind}
        if query_flag(request, "with_lease", False):
            answer["valid_until"] = _lease(timeline, found.lsn)
        return json_response(answer)

    async def get_timestamp_of_lsn(self, request: web.Request) -> web.Response:
        timeline = await self._timeline_of(request)
        lsn = parse_lsn(request.query.get("lsn", ""))
        found = await newest_commit_us(timeline, min(lsn, timeline.last_record_lsn))
        if found is None:
            raise ApiError(412, f"no commit is known at or before {format_lsn(lsn)}")
        return json_response(_format_time(found))


def parse_time(text: str | None, what: str) -> int:
    """A moment as RFC 3339 says it, in microseconds since 1970. Raises ApiError."""
    try:
        moment = datetime.fromisoformat(text or "")
        if moment.tzinfo is None:
            raise ValueError
    except ValueError:
        raise ApiError(400, f"{what} must be a time like 2026-01-31T15:00:00Z, not {text!r}") from None
    return round(moment.timestamp() * 1_000_000)


def _format_time(time_us: int) -> str:
    return precise_time(time_us / 1e6)


def _lease(timeline: Timeline, lsn: Lsn) -> str:
    until_ms = timeline.grant_lease(lsn)
    if until_ms is None:
        raise ApiError(406, str(GarbageCollected(lsn, timeline.retention_at(lsn).cutoff_lsn)))
    return _format_time(until_ms * 1000)
