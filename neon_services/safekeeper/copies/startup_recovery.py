"""A safekeeper with an empty disk asks the control plane which timelines it should hold, and copies them from their members.

The control plane's answer (Neon's shape) to ``GET /control/v1/safekeeper/<id>/timelines?id=<id>``::

    {"timelines": [{"tenant_id": "...", "timeline_id": "...", "peers": [1, 2, 3]}],
     "safekeeper_peers": [{"node_id": 1, "listen_http_addr": "10.0.0.1", "http_port": 7676, "https_port": 7677}]}

``https_port`` is ours, and needed with ``--use-https-safekeeper-api``.

Invariant: a disk that was lost took promises with it, so a timeline that this node should hold and does not have is never made
here as a new one: it is copied when all its other members answer, with the highest term that any of them has promised
(pull_timeline.py says why that suffices), or admitted as new when every one of them says that it does not have it either and
there is nothing of it in object storage.
Until the answer is known that goes for every timeline that is not here. Neon copies from any one member, and after a
hundred failures goes on without the copy; here there is no giving up, and nothing else waits for it.
"""

import asyncio
import logging
import os
from dataclasses import dataclass
from typing import Any

import aiohttp
from msgspec import Struct

from neon_services.ground import backoff
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.lsn import INVALID_LSN, WAL_SEGMENT_SIZE
from neon_services.ground.net import Endpoint
from neon_services.ground.tls import client_context
from neon_services.ground.validation import U64, Name, Port, convert
from neon_services.safekeeper.copies.pull_timeline import PullRequest, TimelinePuller
from neon_services.safekeeper.peer_client import CONNECT_TIMEOUT_S, PeerAccess, PeerClient, PeerError
from neon_services.safekeeper.timelines import TimelineDeleted, Timelines

log = logging.getLogger(__name__)

FIRST_RETRY_S, MAX_RETRY_S = 1.0, 30.0
TOKEN_VARIABLE = "HCC_AUTH_TOKEN"


@dataclass(frozen=True, slots=True)
class Assigned:
    """A timeline that this node should hold, and where its other members answer; None: nobody knows where one does."""

    ttid: TenantTimelineId
    hosts: tuple[str, ...] | None


class _Peer(Struct):
    node_id: U64
    listen_http_addr: Name
    http_port: Port
    https_port: Port | None = None


class _Timeline(Struct):
    tenant_id: str
    timeline_id: str
    peers: list[U64]


class _Answer(Struct):
    safekeeper_peers: list[_Peer]
    timelines: list[_Timeline]


def parse_answer(value: Any, node_id: int, *, use_https: bool = False) -> list[Assigned]:
    """Read the control plane's answer. With HTTPS a peer without ``https_port`` is one whose address nobody knows.

    Raises ValueError that says what is wrong.
    """
    answer = convert(value, _Answer, "not a list of timelines", ValueError)
    addresses: dict[int, str] = {}
    for peer in answer.safekeeper_peers:
        if port := peer.https_port if use_https else peer.http_port:
            addresses[peer.node_id] = Endpoint(peer.listen_http_addr, port, tls=use_https).url
    found = []
    for timeline in answer.timelines:
        ttid = TenantTimelineId(TenantId.parse(timeline.tenant_id), TimelineId.parse(timeline.timeline_id))
        others = sorted(set(timeline.peers) - {node_id})
        known = tuple(addresses[other] for other in others if other in addresses)
        found.append(Assigned(ttid, known if len(known) == len(others) else None))
    return found


class StartupRecovery:
    """Runs once per process, beside everything else. Make it before anybody can create timelines."""

    def __init__(
        self,
        node_id: int,
        timelines: Timelines,
        puller: TimelinePuller,
        base_url: str,
        *,
        access: PeerAccess | None = None,
        first_retry_s: float = FIRST_RETRY_S,
    ) -> None:
        self._node_id = node_id
        self._timelines = timelines
        self._puller = puller
        self._base_url = base_url
        self._access = access or PeerAccess()
        self._first_retry_s = first_retry_s
        #: What is to be copied; None as long as nobody has said.
        self._awaited: dict[TenantTimelineId, Assigned] | None = None
        timelines.why_not_new = self._why_not_new

    def _why_not_new(self, ttid: TenantTimelineId) -> str | None:
        if self._awaited is None:
            return f"timeline {ttid} is not here, and {self._base_url} has not said yet which timelines should be: try again"
        if ttid in self._awaited:
            return f"timeline {ttid} is to be copied here from its other members: it cannot be created as a new one"
        return None

    async def run(self) -> None:
        """Copy the assigned timelines, and retry until all of them are here."""
        awaited = await self._ask()
        self._awaited = {assigned.ttid: assigned for assigned in awaited if self._timelines.find(assigned.ttid) is None}
        log.info("%d timelines are assigned to this safekeeper, %d of them are missing", len(awaited), len(self._awaited))
        delays = backoff.delays_s(self._first_retry_s, MAX_RETRY_S)
        while self._awaited:
            for assigned in list(self._awaited.values()):
                await self._try(assigned)
            if self._awaited:
                delay = next(delays)
                log.warning("%d timelines are still to be copied, retrying in %.0f s", len(self._awaited), delay)
                await asyncio.sleep(delay)
        log.info("all assigned timelines are present")

    async def _ask(self) -> list[Assigned]:
        path = f"/control/v1/safekeeper/{self._node_id}/timelines?id={self._node_id}"
        token = os.environ.get(TOKEN_VARIABLE)
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        delays = backoff.delays_s(self._first_retry_s, MAX_RETRY_S)
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S)
        while True:
            try:
                context = None if self._access.ca_file is None else client_context(self._access.ca_file)
                connector = aiohttp.TCPConnector(ssl=True if context is None else context)
                async with aiohttp.ClientSession(
                    headers=headers, timeout=timeout, connector=connector, trust_env=False
                ) as session:
                    answer = await PeerClient(session, self._base_url).request("GET", path)
                    return parse_answer(answer, self._node_id, use_https=self._access.use_https)
            except (PeerError, ConfigError, ValueError) as error:
                delay = next(delays)
                log.warning("the assigned timelines are not known yet, retrying in %.0f s: %s", delay, error)
            await asyncio.sleep(delay)

    async def _try(self, assigned: Assigned) -> None:
        assert self._awaited is not None
        ttid = assigned.ttid
        try:
            if self._timelines.find(ttid) is None:
                if not assigned.hosts:
                    why = "it has no other members" if assigned.hosts is not None else "the address of a member is unknown"
                    raise NeonError(f"timeline {ttid} cannot be copied: {why}")
                if await self._nobody_has(ttid, assigned.hosts):
                    await self._timelines.check_bucket(ttid, INVALID_LSN, WAL_SEGMENT_SIZE)
                    log.warning("no member has timeline %s: it may be created as a new one", ttid)
                else:
                    await self._puller.pull(PullRequest(ttid, assigned.hosts, require_all_hosts=True))
            del self._awaited[ttid]
        except TimelineDeleted as error:
            del self._awaited[ttid]  # somebody decided so meanwhile; its tombstone keeps it away
            log.warning("timeline %s is not copied: %s", ttid, error)
        except (NeonError, OSError) as error:
            log.error("timeline %s is assigned to this safekeeper but missing: %s", ttid, error)

    async def _nobody_has(self, ttid: TenantTimelineId, hosts: tuple[str, ...]) -> bool:
        async with self._access.session() as session:
            clients = [self._access.client(session, host) for host in hosts]
            answers = await asyncio.gather(*(client.status(ttid) for client in clients), return_exceptions=True)
        return all(isinstance(answer, PeerError) and answer.status == 404 for answer in answers)
