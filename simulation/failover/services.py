"""The production code on a host: its control plane, and its proxy's way from a name to a compute."""

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from neon_services.control_plane.api.responses import Front
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.attachments import Attachments
from neon_services.control_plane.nodes.client import NodeClient, Tokens
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.heartbeats import NodeWatch
from neon_services.control_plane.nodes.memberships import Memberships
from neon_services.control_plane.nodes.observations import Patience
from neon_services.control_plane.nodes.probes import Probes
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.proxy_api import ProxyApi
from neon_services.control_plane.reconcile.failover import Failover
from neon_services.control_plane.reconcile.host_drain import HostDrain
from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.reconcile.secondaries import Secondaries
from neon_services.control_plane.state.log import ControlLog
from neon_services.ground.auth import TokenSource
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.proxy import computes as proxy_computes
from neon_services.proxy import control_plane as upstream
from neon_services.proxy.limits import parse_rate
from simulation.bucket import BucketClient
from simulation.control_plane.process import SEAL
from simulation.failover.network import BUCKET, Host, Request

if TYPE_CHECKING:
    from simulation.failover.world import World

CONTROL_PLANE_PORT, PROXY_PORT = 1234, 7001
_BUCKET_TIMEOUT_S = 20


class _BucketOfHost(BucketClient):
    def __init__(self, world: "World", host: Host) -> None:
        super().__init__(world.bucket, host.loop)
        self._is_linked = lambda: world.network.linked(host.name, BUCKET)

    async def _request(self, what: str, effect: Callable[[], Any], *, write: bool = False) -> Any:
        for _ in range(_BUCKET_TIMEOUT_S):
            if self._is_linked():
                return await super()._request(what, effect, write=write)
            await asyncio.sleep(1)
        raise RemoteStorageError(f"{what}: the bucket does not answer")


class ControlPlane:
    def __init__(self, world: "World", host: Host) -> None:
        self._world, self._host = world, host
        self.log = ControlLog(_BucketOfHost(world, host), writer=host.name, now=time.time)
        nodes = NodeClient(Tokens())
        probes, watch = Probes(nodes, Patience()), NodeWatch(nodes, patience_s=10)
        computes = Computes(self.log, nodes, {}, probes)
        timelines = TimelineKeeper(nodes, computes)
        reconciler = Reconciler(
            self.log, Attachments(nodes), timelines, computes, Memberships(self.log, nodes, computes), watch
        )
        services = Services(self.log, nodes, timelines, computes, reconciler, SEAL, Front("example.org"))
        self.failover, secondaries = Failover(self.log, probes, computes, reconciler), Secondaries(self.log, nodes, watch)
        secondaries.probes = probes
        drain = HostDrain(self.log, nodes, computes)
        self._work = [reconciler.run, self.failover.run, secondaries.run, services.following.run, drain.run]
        self._handlers = {route.path[1:]: route.handler for route in ProxyApi(computes, services.front).routes()}

    async def run(self) -> None:
        await self.log.read()
        self._host.ports[CONTROL_PLANE_PORT] = self._serve
        await asyncio.gather(*(work() for work in self._work))

    async def _serve(self, request: Request) -> Any:
        return (await cast(Any, self._handlers[request.path[-1]])(request)).body


class Proxy:
    def __init__(self, world: "World", host: Host, control_planes: list[str]) -> None:
        self.host, self._urls = host, [f"http://{name}:{CONTROL_PLANE_PORT}" for name in control_planes]
        self.upstream = upstream.ControlPlane(cast(Any, world.network), self._urls, TokenSource())
        self.upstream.own_port = PROXY_PORT
        rates = (parse_rate("1000@1s", what="the rate"),)
        self.computes = proxy_computes.Computes(self.upstream, proxy_computes.LimitSettings(rates, rates, 1000, 1000), 60)

    async def run(self) -> None:
        await asyncio.gather(*(self.upstream.follow(url, self.computes.moves.hear) for url in self._urls))
