"""The sizes of all timelines in one response, with the node's free space and its last recovery drill.

Ingest maintains the logical size of a busy timeline. That of an idle one has to be read, possibly from the bucket, so it is
measured only on request: control planes remember it across restarts of this node.
"""

import asyncio
import logging
import shutil
import time
from functools import cached_property, partial
from pathlib import Path
from weakref import WeakKeyDictionary

import msgspec
from aiohttp import web

from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import NeonError
from neon_services.ground.http import ApiError, json_response, optional_field, read_json_object
from neon_services.ground.http_access import Needs, scoped
from neon_services.ground.supervision import supervise
from neon_services.pageserver.keys import PAGE_SIZE
from neon_services.pageserver.tenants.manager import TenantManager
from neon_services.pageserver.timeline.relations import Relations
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.differences import Journal
from neon_services.protocols.health import MESSAGE_CHARACTERS, Cause, Problem
from neon_services.protocols.usage import Disk, DrillResult, PageserverUsage, TimelineUsage

log = logging.getLogger(__name__)

_MEASURING_S = 1.0  # per request, which bounds its share of the CPU
_RETRY_S = 300.0
_DRILL_CURRENT_S = 3 * 86400  # a failure must expire on a pageserver whose drills are turned off, or that has no branch left


class UsageApi:
    """The HTTP handlers for usage and recovery drills."""

    def __init__(self, tenants: TenantManager) -> None:
        self._tenants = tenants
        self._measured: WeakKeyDictionary[Timeline, tuple[int, int]] = WeakKeyDictionary()
        self._retry_at: WeakKeyDictionary[Timeline, float] = WeakKeyDictionary()
        self._journal = Journal[str]()
        self._measuring: asyncio.Task[None] | None = None

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post("/v1/usage", scoped(Needs.SERVICE, self.usage)),
            web.put("/v1/recovery_drill", scoped(Needs.SERVICE, self.record_drill)),
        ]

    async def usage(self, request: web.Request) -> web.Response:
        """Report the usage of all timelines.

        The body ``{"measure": [timeline ids]}`` requests logical sizes; those that take too long are in later responses.
        """
        wanted = set(map(str, optional_field(await read_json_object(request), "measure", list) or ()))
        whole = (tenant for tenant in self._tenants.tenants.values() if tenant.state != "Attaching")
        timelines = [timeline for tenant in whole for timeline in tenant.timelines.values() if timeline.state == "Active"]
        if wanted and (self._measuring is None or self._measuring.done()):
            chosen = [timeline for timeline in timelines if str(timeline.timeline_id) in wanted]
            self._measuring = supervise("measuring logical sizes", partial(self._measure, chosen))
            await asyncio.wait([self._measuring], timeout=_MEASURING_S)
        loaded = (shard for shard, tenant in self._tenants.tenants.items() if tenant.state in ("Active", "Broken"))
        tenants: dict[str, dict[str, TimelineUsage]] = {str(shard): {} for shard in loaded}  # what these lack is lost
        for timeline in timelines:
            tenants.setdefault(str(timeline.tenant_shard_id), {})[str(timeline.timeline_id)] = self._describe(timeline)
        disk = shutil.disk_usage(self._drill_file.parent)
        listed, position = self._journal.since(request.query.get("since", ""), tenants)
        report = PageserverUsage({i: tenants[i] for i in listed}, Disk(disk.free, disk.total), self._drill, **position)
        return json_response(msgspec.to_builtins(report))

    def _describe(self, timeline: Timeline) -> TimelineUsage:
        start = timeline.ancestor_lsn or timeline.initdb_lsn
        cutoff, uploaded = max(start, timeline.retention.cutoff_lsn), max(start, timeline.uploads.remote_consistent_lsn)
        stored = timeline.layer_map.view.stored_bytes
        logical, lost = self._logical_size(timeline), len(timeline.uploads.lost)
        return TimelineUsage(start, cutoff, uploaded, timeline.last_record_lsn, stored, *logical, lost)

    def _logical_size(self, timeline: Timeline) -> tuple[int | None, int]:
        """Return the timeline's last known logical size, and the LSN at which it had that size."""
        if timeline.relations.logical_size is not None:
            return timeline.relations.logical_size, timeline.last_record_lsn
        return self._measured.get(timeline, (None, 0))

    async def _measure(self, timelines: list[Timeline]) -> None:
        deadline, sizes = time.monotonic() + _MEASURING_S, dict[tuple[Timeline | None, int], int]()
        for timeline in timelines:
            lsn = timeline.last_record_lsn
            if self._logical_size(timeline)[1] == lsn or time.monotonic() < self._retry_at.get(timeline, 0):
                continue
            point = timeline.ancestor if lsn == timeline.ancestor_lsn else timeline, lsn  # unchanged siblings share it
            if point not in sizes and time.monotonic() < deadline:
                try:  # not with timeline.relations, which would keep every size in memory
                    sizes[point] = PAGE_SIZE * sum((await Relations(timeline).relation_sizes(lsn)).values())
                except (NeonError, OSError) as error:
                    log.warning("cannot measure the logical size of timeline %s: %s", timeline, error)
                    self._retry_at[timeline] = time.monotonic() + _RETRY_S
                await asyncio.sleep(0)  # reads from the cache never yield
            if point in sizes:
                self._measured[timeline] = sizes[point], lsn

    @property
    def _drill_file(self) -> Path:
        return self._tenants.directory.with_name("recovery_drill.json")

    async def record_drill(self, request: web.Request) -> web.Response:
        """Keep a drill's result on this disk: the bucket may be the reason for a failure."""
        try:
            result = msgspec.convert(await read_json_object(request), DrillResult)
        except msgspec.ValidationError as error:
            raise ApiError(400, str(error)) from None
        await asyncio.to_thread(replace_durably, self._drill_file, msgspec.json.encode(result))
        self._drill = result
        return json_response(None)

    def drill_problems(self) -> list[Problem]:
        if self._drill is None or self._drill.passed or time.time() > self._drill.finished_at + _DRILL_CURRENT_S:
            return []
        message = f"the last recovery drill failed (see RecoveryDrillFails in docs/operate/alerts.md): {self._drill.summary}"
        return [Problem(Cause.BACKUP, message[:MESSAGE_CHARACTERS], blocks_clients=False)]

    @cached_property
    def _drill(self) -> DrillResult | None:
        """Return the stored result of the last drill.

        It is read once, so that the status does not wait for a disk that hangs later.
        """
        try:
            return msgspec.json.decode(self._drill_file.read_bytes(), type=DrillResult)
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            return DrillResult(time.time(), False, f"the result is corrupt ({error}): run the drill again")
