"""Exchange with a broker: announce active timelines, learn other members' positions, answer searches for a timeline.

Invariant: no commit waits for the broker, which may be away. A loop that fails tries again no sooner than after a second.
"""

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from neon_services.consensus.acceptor import PeerInfo
from neon_services.ground.errors import NeonError
from neon_services.ground.supervision import supervise
from neon_services.protocols import broker_messages as bm
from neon_services.protocols.broker_client import RETRY_INTERVAL_S, BrokerClient
from neon_services.safekeeper import metrics
from neon_services.safekeeper.config import SafekeeperConfig
from neon_services.safekeeper.connections import Peer
from neon_services.safekeeper.timeline import Timeline
from neon_services.safekeeper.timelines import Timelines

log = logging.getLogger(__name__)

PUSH_INTERVAL_S = 1.0
UNCHANGED_INTERVAL_S = 2.0  # others forget who is silent for five seconds
QUIET_AFTER_S = 4.0  # without a change, if nothing is to be done
_STUCK_SEGMENTS = 4
SILENCE_WARNING_S = bm.QUIET_INTERVAL_S + 10


def timeline_info(config: SafekeeperConfig, timeline: Timeline, *, with_address: bool = False) -> Any:
    """Return the full snapshot of a timeline's state that is published at the broker.

    The address is left out when only other safekeepers are meant, because pageservers would connect, and evicted WAL would be
    downloaded for them.
    """
    for_all = with_address or timeline.active or timeline.tell_broker_once
    acceptor, mconf = timeline.acceptor, timeline.acceptor.state.mconf
    members = {member.node_id for member in (*mconf.members, *(mconf.new_members or ()))}
    if acceptor.commit_lsn > acceptor.backup_lsn + _STUCK_SEGMENTS * timeline.segment_size and timeline.remote is not None:
        members.clear()  # tell all: members that know different configurations may each have elected another
    return bm.SafekeeperTimelineInfo(
        safekeeper_id=config.node_id,
        tenant_timeline_id=bm.encode_ttid(timeline.ttid),
        term=acceptor.term,
        last_log_term=acceptor.last_log_term,
        flush_lsn=acceptor.flush_lsn,
        commit_lsn=acceptor.commit_lsn,
        backup_lsn=acceptor.backup_lsn,
        remote_consistent_lsn=acceptor.remote_consistent_lsn,
        peer_horizon_lsn=acceptor.peer_horizon_lsn,
        local_start_lsn=acceptor.state.local_start_lsn,
        safekeeper_connstr=config.advertise_pg if for_all else "",
        http_connstr=config.http_connstr,
        https_connstr=config.access.https_connstr,
        availability_zone=config.availability_zone,
        standby_horizon=timeline.standby_horizon,
        wal_needed_lsn=timeline.wal_needed_lsn,
        uploaded_lsn=timeline.uploaded_lsn,
        member_ids=sorted(members and members | {config.node_id}),
    )


def has_work(timeline: Timeline) -> bool:
    """Whether members must know which of them are alive: to elect an uploader, or to catch up."""
    acceptor, size = timeline.acceptor, timeline.segment_size
    uploads = timeline.remote is not None and (timeline.upload_lag or acceptor.backup_lsn // size < acceptor.commit_lsn // size)
    return bool(uploads) or any(peer.flush_lsn != acceptor.flush_lsn for peer in timeline.peers.values())


@dataclass(slots=True)
class _Told:
    """The last announcement of one timeline that a broker was sent."""

    content: bytes
    changed_at: float
    sent_at: float = -math.inf
    is_quiet: bool = False


def peer_of(info: Any) -> Peer:
    """A member's snapshot, as it arrived just now."""
    return Peer(
        sk_id=info.safekeeper_id,
        term=info.term,
        flush_lsn=info.flush_lsn,
        local_start_lsn=info.local_start_lsn,
        info=PeerInfo(
            last_log_term=info.last_log_term,
            commit_lsn=info.commit_lsn,
            backup_lsn=info.backup_lsn,
            remote_consistent_lsn=info.remote_consistent_lsn,
            peer_horizon_lsn=info.peer_horizon_lsn,
        ),
        pg_connstr=info.safekeeper_connstr,
        http_connstr=info.http_connstr,
        https_connstr=info.https_connstr if info.HasField("https_connstr") else None,
        wal_needed_lsn=info.wal_needed_lsn,
        uploaded_lsn=info.uploaded_lsn,
        seen_at=time.monotonic(),
        silent_s=bm.QUIET_INTERVAL_S if info.is_quiet else 0,
    )


class Announcements:
    """Timelines that are to be announced once, for each broker: the first broker to take one may not reach the peer."""

    def __init__(self) -> None:
        self._due: list[WeakKeyDictionary[Timeline, bool]] = []

    def add_broker(self) -> WeakKeyDictionary[Timeline, bool]:
        """Register another broker, and return its map of due timelines, each with whether the address is to be sent."""
        self._due.append(WeakKeyDictionary())  # a broker that stays away must not keep deleted timelines in memory
        return self._due[-1]

    def collect(self, timeline: Timeline) -> None:
        """Make what the timeline has requested due at every broker."""
        if timeline.tell_broker_once or timeline.greet_peers_once:
            for due in self._due:
                due[timeline] = timeline.tell_broker_once or due.get(timeline, False)
            timeline.tell_broker_once = timeline.greet_peers_once = False


class BrokerLoops:
    """The three loops between one safekeeper and one broker. The loops of all brokers share the ``announcements``."""

    def __init__(
        self, config: SafekeeperConfig, timelines: Timelines, client: BrokerClient, announcements: Announcements | None = None
    ) -> None:
        self._config = config
        self._timelines = timelines
        self._client = client
        self._announcements = announcements or Announcements()
        self._due = self._announcements.add_broker()

    def start(self) -> list[asyncio.Task[None]]:
        """Begin; cancel the tasks to end."""
        loops = {"pulling from the broker": self._pull, "answering discovery at the broker": self._discover}
        if self._config.periodic_broker_push:
            loops["pushing to the broker"] = self._push
        return [supervise(what, partial(self._again, loop, what)) for what, loop in loops.items()]

    async def _again(self, loop: Callable[[], Awaitable[None]], what: str) -> None:
        """Run a loop again whenever it ends, until cancelled. An unreachable broker is not a failure of this safekeeper."""
        failing = False
        while True:
            started = time.monotonic()
            try:
                await loop()
            except NeonError as error:
                # said once per outage, not once per second
                log.log(logging.DEBUG if failing else logging.WARNING, "%s failed: %s", what, error)
            failing = time.monotonic() - started < RETRY_INTERVAL_S * 10
            await asyncio.sleep(RETRY_INTERVAL_S)

    # -- push

    async def _push(self) -> None:
        await self._client.publish_infos(self._infos())

    async def _infos(self) -> AsyncIterator[Any]:
        told: dict[Timeline, _Told] = {}
        while True:
            started = time.perf_counter()
            pushed = 0
            before, told = told, {}
            lively = [one for one in self._timelines.all() if one.active or one.tell_broker_once or one.greet_peers_once]
            for timeline in dict.fromkeys([*lively, *self._due]):
                self._announcements.collect(timeline)
                if timeline.cancelled:
                    continue
                info = timeline_info(self._config, timeline, with_address=self._due.get(timeline, False))
                content, last = info.SerializeToString(), before.get(timeline)
                last = told[timeline] = last if last and last.content == content else _Told(content, started)
                is_old = started - last.changed_at >= QUIET_AFTER_S and timeline not in self._due
                info.is_quiet = is_old and not has_work(timeline)
                if started - last.sent_at < (bm.QUIET_INTERVAL_S if info.is_quiet and last.is_quiet else UNCHANGED_INTERVAL_S):
                    continue
                last.sent_at, last.is_quiet = started, info.is_quiet
                self._due.pop(timeline, None)
                yield info
                pushed += 1
                metrics.BROKER_PUSHED_UPDATES.inc()
            metrics.BROKER_PUSH_UPDATE_SECONDS.observe(time.perf_counter() - started)
            metrics.BROKER_ITERATION_TIMELINES.observe(pushed)
            await asyncio.sleep(PUSH_INTERVAL_S)

    # -- pull

    async def _pull(self) -> None:
        infos = self._client.subscribe_all(self._config.node_id)
        for known in self._timelines.all():
            self._due.setdefault(known, False)  # greet the peers: they may have gone on without us, and answer then
        silent = False
        while True:
            message = asyncio.ensure_future(anext(infos))
            try:
                while not (await asyncio.wait({message}, timeout=SILENCE_WARNING_S))[0]:
                    if not silent and any(timeline.active for timeline in self._timelines.all()):
                        log.warning("no message from the broker for %.0f s: %s", SILENCE_WARNING_S, self._client.endpoint)
                        silent = True
            finally:
                if not message.done():
                    message.cancel()
            info = message.result()
            silent = False
            timeline = self._timelines.find(bm.ttid_of(info))
            metrics.BROKER_PULLED_UPDATES.labels("not_found" if timeline is None else "ok").inc()
            if timeline is not None:
                timeline.record_peer(peer_of(info))

    # -- discovery

    async def _discover(self) -> None:
        async for message in self._client.subscribe(None, {bm.SAFEKEEPER_DISCOVERY_REQUEST}):
            ttid = bm.ttid_of(message.safekeeper_discovery_request)
            timeline = self._timelines.find(ttid)
            if timeline is not None:
                await self._client.publish_one(
                    bm.SafekeeperDiscoveryResponse(
                        safekeeper_id=self._config.node_id,
                        tenant_timeline_id=bm.encode_ttid(ttid),
                        commit_lsn=timeline.acceptor.commit_lsn,
                        safekeeper_connstr=self._config.advertise_pg,
                        availability_zone=self._config.availability_zone,
                        standby_horizon=0,
                    )
                )
