"""The part of the HTTP API by which timelines move: membership, exclude, term_bump, snapshot, pull, restore."""

import asyncio
import contextlib
import logging
import time

from aiohttp import web

from neon_services.ground.errors import NeonError
from neon_services.ground.http import ApiError, read_json_object
from neon_services.ground.http_access import Needs, scoped
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, format_lsn
from neon_services.ground.net import parse_endpoint
from neon_services.ground.openapi import route
from neon_services.protocols.safekeeper_messages import MembershipJson
from neon_services.safekeeper import metrics
from neon_services.safekeeper.api import bodies
from neon_services.safekeeper.api.http_fields import (
    TIMELINE_PATH,
    mconf_field,
    number_field,
    parse_lsn_field,
    read_body,
    ttid_field,
    ttid_of,
)
from neon_services.safekeeper.config import SafekeeperConfig
from neon_services.safekeeper.copies.pull_timeline import PullRequest, TimelinePuller
from neon_services.safekeeper.copies.restore import restore, restore_survivor
from neon_services.safekeeper.copies.snapshot import Snapshot
from neon_services.safekeeper.log.remote_wal import Offloaded, RemoteWal
from neon_services.safekeeper.timelines import Timelines

log = logging.getLogger(__name__)

STALL_TIMEOUT_S = 60.0


class MembershipApi:
    """The HTTP handlers for membership changes and copies of timelines."""

    def __init__(self, config: SafekeeperConfig, timelines: Timelines) -> None:
        self._config = config
        self._timelines = timelines
        self._puller = TimelinePuller(timelines, config.node_id, sync=config.sync, access=config.access.peers())

    def add_routes(self, router: web.UrlDispatcher) -> None:
        router.add_put(TIMELINE_PATH + "/membership", scoped(Needs.SERVICE, self.membership))
        router.add_put(TIMELINE_PATH + "/exclude", scoped(Needs.SERVICE, self.exclude))
        router.add_post(TIMELINE_PATH + "/term_bump", scoped(Needs.SERVICE, self.term_bump))
        router.add_get(TIMELINE_PATH + "/snapshot/{destination_id}", scoped(Needs.TENANT, self.snapshot), allow_head=False)
        router.add_post("/v1/pull_timeline", scoped(Needs.SERVICE, self.pull_timeline))
        router.add_get(TIMELINE_PATH + "/offloaded_wal", scoped(Needs.TENANT, self.offloaded_wal))
        router.add_post(TIMELINE_PATH + "/restore", scoped(Needs.SERVICE, self.restore))

    @route(body=MembershipJson, errors=[403, 404, 409])
    async def membership(self, request: web.Request) -> bodies.MembershipSwitched:
        """Switch to a newer membership configuration."""
        mconf = mconf_field(await read_json_object(request), "configuration")
        timeline = self._timelines.get(ttid_of(request))
        if not mconf.contains(self._config.node_id):
            raise ApiError(403, f"safekeeper {self._config.node_id} is not a member of generation {mconf.generation}")
        acceptor = timeline.acceptor
        previous = timeline.run(acceptor.membership_switch(mconf))
        return {
            "previous_conf": previous.to_json(),
            "current_conf": acceptor.state.mconf.to_json(),
            "last_log_term": acceptor.last_log_term,
            "flush_lsn": format_lsn(acceptor.flush_lsn),
        }

    @route(body=MembershipJson, errors=[403, 409])
    async def exclude(self, request: web.Request) -> bodies.Deleted:
        """Remove the local copy of a timeline of which this safekeeper is no longer a member."""
        mconf = mconf_field(await read_json_object(request), "configuration")
        if not mconf.generation:
            raise ApiError(400, "configuration: an exclusion needs a membership generation above 0")
        if mconf.contains(self._config.node_id):
            raise ApiError(403, f"safekeeper {self._config.node_id} is still a member of generation {mconf.generation}")
        return {"dir_existed": self._timelines.exclude(ttid_of(request), mconf)}

    @route(body=bodies.TermBumpRequest, errors=[404, 412])
    async def term_bump(self, request: web.Request) -> bodies.TermBumped:
        """Raise the term, which deposes the proposer."""
        body = await read_body(request, bodies.TermBumpRequest) if request.can_read_body else {}
        term = number_field(body, "term", 64) if "term" in body else None
        timeline = self._timelines.get(ttid_of(request))
        if term is None and timeline.acceptor.term == (1 << 64) - 1:
            raise ApiError(412, f"term {timeline.acceptor.term} is the highest possible")
        previous, current = timeline.run(timeline.acceptor.term_bump(term))
        return {"previous_term": previous, "current_term": current}

    @route(body=bodies.PullTimelineRequest, errors=[403, 409, 412])
    async def pull_timeline(self, request: web.Request) -> bodies.Pulled:
        """Copy a timeline from the best of the given members."""
        body = await read_body(request, bodies.PullTimelineRequest)
        hosts = body["http_hosts"]
        if len(set(hosts)) != len(hosts):
            raise ApiError(400, "field 'http_hosts' names a host twice")
        for host in hosts:
            parse_endpoint(host, what="field 'http_hosts'")
        mconf = mconf_field(body["mconf"], "mconf") if "mconf" in body else None
        everybody = body.get("require_all_hosts", False)
        donor = await self._puller.pull(PullRequest(ttid_field(body), tuple(hosts), mconf, everybody))
        return {"safekeeper_host": donor}

    @route()
    async def offloaded_wal(self, request: web.Request) -> bodies.OffloadedWal:
        """End LSN of a timeline's WAL in object storage, also of one that is not here; 0/0 if there is none."""
        ttid, storage = ttid_of(request), self._timelines.storage
        names = [] if storage is None else await RemoteWal(storage, ttid).names()
        return {"end_lsn": format_lsn(Offloaded.of(names, WAL_SEGMENT_SIZE).end_lsn)}

    @route(body=bodies.RestoreRequest, errors=[403, 409, 412])
    async def restore(self, request: web.Request) -> bodies.Restored:
        """Restore a timeline from object storage, when a majority of its members has lost it."""
        body = await read_body(request, bodies.RestoreRequest)
        mconf = mconf_field(body["mconf"], "mconf")
        if mconf.generation and not mconf.contains(self._config.node_id):
            raise ApiError(403, f"mconf: safekeeper {self._config.node_id} is not a member of it")
        pageserver_lsn = parse_lsn_field(body["pageserver_lsn"], "pageserver_lsn")
        ttid, sync = ttid_of(request), self._config.sync
        if body.get("survivor"):
            replaced = await restore_survivor(self._timelines, ttid, mconf, pageserver_lsn, sync=sync)
            return {"kept_lsn": format_lsn(self._timelines.get(ttid).acceptor.flush_lsn), "replaced": replaced}
        kept = await restore(self._timelines, ttid, mconf, pageserver_lsn, sync=sync)
        return {"kept_lsn": format_lsn(kept), "replaced": False}

    @route(returns=str, media_type="application/octet-stream", errors=[404, 412])
    async def snapshot(self, request: web.Request) -> web.StreamResponse:
        """Snapshot of a timeline as a tar stream, for the safekeeper with the given id."""
        destination = request.match_info["destination_id"]
        if not (destination.isascii() and destination.isdecimal() and len(destination) <= 20 and int(destination) < 1 << 64):
            raise ApiError(400, f"destination_id: {destination[:80]!r} is not the id of a safekeeper")
        timeline = self._timelines.get(ttid_of(request))
        started = time.perf_counter()
        async with timeline.residence():
            with timeline.hold_removal():
                archive = Snapshot.of(timeline)
                response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
                await response.prepare(request)
                try:
                    async with contextlib.aclosing(archive.stream()) as pieces:
                        async for piece in pieces:
                            async with asyncio.timeout(STALL_TIMEOUT_S):  # WAL is not kept for ever for a stalled reader
                                await response.write(piece)
                    await response.write_eof()
                except (NeonError, OSError) as error:
                    # the status is out already: only a torn connection says that the copy is not whole
                    log.warning("snapshot of timeline %s for safekeeper %s ended early: %r", timeline.ttid, destination, error)
                    if request.transport is not None:
                        request.transport.abort()
        metrics.MISC_OPERATION_SECONDS.labels("snapshot").observe(time.perf_counter() - started)
        return response
