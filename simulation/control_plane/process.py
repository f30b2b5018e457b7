"""A control plane of the simulation: the production code, from the HTTP application down to the log, without sockets."""

import json
import random
import time
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from aiohttp import HttpVersion11, web
from aiohttp.http import RawRequestMessage
from aiohttp.streams import EMPTY_PAYLOAD
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from neon_services.control_plane.api.access.keys import KeyBody, add_key, make_key
from neon_services.control_plane.api.responses import Front
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.attachments import Attachments
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.heartbeats import NodeWatch
from neon_services.control_plane.nodes.memberships import Memberships
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.reconcile.chains import shorten_chains
from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.server import make_server
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import State
from neon_services.control_plane.state.secrets import PasswordSeal
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.ground.supervision import supervise
from simulation.bucket import BucketClient
from simulation.control_plane.network import Answer, Reply, SimulatedNodeClient
from simulation.loop import SimulatedLoop

if TYPE_CHECKING:
    from simulation.control_plane.world import World

API_KEY = "napi_simulated"
SEAL = PasswordSeal(bytes(32))
_NO_SOCKET = cast(Any, SimpleNamespace(ssl_context=None, peername=None, sockname=None, transport=None, output_size=0))


class Process:
    """One control plane process, from its start to its death."""

    def __init__(self, world: "World", host: "Host") -> None:
        self.world = world
        self.host = host
        self.alive = True
        self.serves = False
        self.loop = SimulatedLoop(world.clock, random.Random(world.random.random()), lambda: self.alive)  # type: ignore[abstract]
        storage = BucketClient(world.bucket, self.loop, alive=lambda: self.alive)
        nodes = SimulatedNodeClient(world.network, self.loop, world.deliver, self.step, self._sent)
        self.log = ControlLog(storage, writer=str(host), now=time.time)
        decide = self.log.decide
        self.log.decide = lambda what, change, **how: decide(world.judge.name_decision(what), change, **how)  # type: ignore[method-assign]
        computes = Computes(self.log, nodes)
        self._timelines = timelines = TimelineKeeper(nodes, computes)
        watch = NodeWatch(nodes, patience_s=world.profile.patience_s)
        memberships = Memberships(self.log, nodes, computes)
        self.reconciler = Reconciler(self.log, Attachments(nodes), timelines, computes, memberships, watch, world.wal_rates)
        services = Services(self.log, nodes, timelines, computes, self.reconciler, SEAL, Front("example.org"))
        self._server = make_server(services, None)
        self._server.freeze()

    async def step(self) -> None:
        """The process may end here, between two steps of its work."""
        world = self.world
        if self.alive and not world.healed and world.random.random() < world.profile.death:
            world.stats.deaths_at_work += 1
            self.host.kill()
            await self.loop.create_future()  # nothing of it goes on

    def _sent(self, method: str, url: str, body: Any) -> None:
        if method == "PUT" and url.endswith("/location_config") and body["generation"] is None:
            self.world.judge.sent_away(self, url.split("/")[2].split(":")[0], url.split("/")[-2])

    async def run(self) -> None:
        """Start the control plane as the real process's main function does."""
        try:
            await self.log.read()
        except RemoteStorageError:  # the process ends, and systemd starts another
            self.host.kill()
            return
        self.serves = True
        supervise("reconciling", self.reconciler.run)
        supervise("freeing of old timelines", partial(shorten_chains, self.log, self._timelines))

    def arrive(self, method: str, path: str, body: Any, reply: Reply) -> None:
        """A request comes in."""
        self.loop.create_task(self._serve(method, path, json.dumps(body).encode(), reply))

    async def _serve(self, method: str, path: str, body: bytes, reply: Reply) -> None:
        try:
            answer = await self._handle(method, path, body)
        except Exception as error:
            self.world.unforeseen(error, f"{self.host}: {method} {path}")
            raise
        if answer[0] == 500 and "internal error" in str(answer[1]):  # outside the public API, a bucket outage is a 500 too
            self.world.fail("nothing unforeseen happens", "%s: %s %s: %s", self.host, method, path, answer[1])
        self.world.judge.check_process(self)
        reply(answer)

    async def _handle(self, method: str, path: str, body: bytes) -> Answer:
        headers = CIMultiDictProxy(CIMultiDict({"Authorization": f"Bearer {API_KEY}"}))
        message = RawRequestMessage(method, path, HttpVersion11, headers, (), False, None, False, False, URL(path))
        request = web.Request(message, EMPTY_PAYLOAD, _NO_SOCKET, _NO_SOCKET, _NO_SOCKET, self.loop)
        request._read_bytes = body  # all that was sent has come
        response = await self._server._handle(request)
        assert isinstance(response, web.Response)
        text = response.text
        return response.status, json.loads(text) if text else None


class Host:
    """A host that runs one control plane process at a time."""

    def __init__(self, world: "World", number: int) -> None:
        self.world = world
        self.number = number
        self.process: Process | None = None
        self.dead: list[Process] = []

    def __str__(self) -> str:
        return f"cp{self.number}"

    def boot(self) -> None:
        """Start a process, unless one runs."""
        if self.process is None:
            self.process = Process(self.world, self)
            self.world.trace("%s starts", self)
            self.process.loop.create_task(self.process.run())

    def kill(self) -> None:
        """The process ends without a word, and another is started."""
        process = self.process
        if process is None:
            return
        process.alive, self.process = False, None
        self.dead.append(process)
        self.world.trace("%s ends", self)
        self.world.stats.deaths += 1
        self.world.clock.after(self.world.random.uniform(0.5, 20), self.boot)

    def arrive(self, method: str, path: str, body: Any, reply: Reply) -> None:
        """A request comes in."""
        if self.process is None or not self.process.serves:
            reply((0, None))
        else:
            self.process.arrive(method, path, body, reply)


def add_api_key(state: State, key: str, name: str, *, project: str = "", read_only: bool = False, after: int = 0) -> int:
    """Add a key that has no role, expiry or user to a draft; its id. Raises Refused, Missing."""
    return add_key(state, make_key(key, KeyBody(name, project, read_only)), after)
