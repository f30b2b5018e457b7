"""Models of safekeepers, pageservers and compute agents. As witnesses they run the production code.

Every read misses all caches, so a compute serves only while its pageserver reaches it, a safekeeper and the bucket.
"""

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import msgspec

from neon_services.ground.http import ApiError
from neon_services.protocols import links
from simulation.failover.network import BUCKET, Host, Request

if TYPE_CHECKING:
    from simulation.failover.world import World

SAFEKEEPER_PORTS, PAGESERVER_PORTS, AGENT_PORT = (5454, 7676), (6400, 9898), 3079
_START_S, _ATTACH_S, _POLL_S = 0.7, 0.3, 0.25
_DISK_HUNG_AFTER_S, _BUCKET_MISSED_AFTER_S, _TROUBLE_AFTER_S = 17.0, 7.0, 9.0


class Service:
    def __init__(self, world: "World", host: Host, ports: tuple[int, ...]) -> None:
        self.world, self.host, self._ports = world, host, ports
        self.start()

    def start(self) -> None:
        self.watch = links.LinkWatch()
        self.host.ports |= dict.fromkeys(self._ports) | {self._ports[-1]: self._serve}

    def stop(self) -> None:
        for port in self._ports:
            self.host.ports.pop(port, None)

    @property
    def works(self) -> bool:
        return (
            self._ports[0] in self.host.ports and not self.host.loop.is_frozen and self.host.name not in self.world.hung_disks
        )

    async def _serve(self, request: Request) -> Any:
        if self.world.clock.now > self.world.hung_disks.get(self.host.name, 1e9) + _DISK_HUNG_AFTER_S:
            raise ApiError(503, "the disk has completed no write", "DISK_HUNG")
        if request.path == ["v1", "links"]:
            return msgspec.json.encode(self.watch.answer(msgspec.convert(request.body, links.Question)))
        return await self.handle(request.method, request.path[1:], request.body)

    async def handle(self, method: str, path: list[str], body: Any) -> Any:
        raise ApiError(404, "not found")


class Pageserver(Service):
    def __init__(self, world: "World", host: Host) -> None:
        super().__init__(world, host, PAGESERVER_PORTS)
        self.tenants: dict[str, dict[str, Any]] = {}
        self._bucket_read_at = 0.0

    def serves(self, tenant: str, members: list[str]) -> bool:
        has_wal = self.world.reached_safekeepers(self.host.name, members) > 0
        is_attached = self.tenants.get(tenant, {}).get("generation") is not None
        return self.works and is_attached and has_wal and self._has_bucket()

    def _has_bucket(self) -> bool:
        if has := self.world.network.linked(self.host.name, BUCKET):
            self._bucket_read_at = self.world.clock.now
        return has

    async def handle(self, method: str, path: list[str], body: Any) -> Any:
        match method, path:
            case "GET", ["status"]:
                is_missed = not self._has_bucket() and self.world.clock.now > self._bucket_read_at + _BUCKET_MISSED_AFTER_S
                return {"problems": [{"cause": "bucket", "message": "reads wait"}]} if is_missed and self.tenants else {}
            case "POST", ["check_bucket"]:
                if not self._has_bucket():
                    await asyncio.sleep(1.5)
                    raise ApiError(503, "the bucket does not answer")
                return None
            case "GET", ["location_config"]:
                return {"tenant_shards": list(self.tenants.items())}
            case "GET", ["location_config", tenant] if tenant in self.tenants:
                return self.tenants[tenant]
            case "PUT", ["tenant", tenant, "location_config"]:
                return await self._locate(tenant, body["mode"], body["generation"])
            case "GET", ["tenant", tenant, "timeline"] if tenant in self.tenants:
                return []
        raise ApiError(404, "not found")

    async def _locate(self, tenant: str, mode: str, generation: int | None) -> None:
        await asyncio.sleep(_ATTACH_S)
        if generation is None:
            self.tenants.pop(tenant, None)
        elif generation < self.tenants.get(tenant, {}).get("generation", 0):
            raise ApiError(400, "the generation is old")
        else:
            self.world.judge.attached(self.host.name, tenant, generation)
            self.tenants[tenant] = {"mode": mode, "generation": generation}


@dataclass(eq=False)
class Compute:
    """A primary, a standby or a follower."""

    name: str
    host: Host
    port: int
    spec: dict[str, Any]
    term: int = 0
    has_ended: bool = False
    cut_since: dict[str, float] = field(default_factory=dict)  #: by the cause
    started: "asyncio.Task[None] | None" = None

    @property
    def members(self) -> list[str]:
        return [address.partition(":")[0] for address in self.spec["safekeeper_connstrings"]]

    @property
    def pageserver(self) -> str:
        return urlsplit(self.spec["pageserver_connstring"]).hostname or ""

    @property
    def is_standby(self) -> bool:
        return bool(self.spec.get("standby"))

    @property
    def runs(self) -> bool:
        return not self.has_ended and self.started is not None and self.started.done()


class Agent(Service):
    """A compute agent, whose computes survive its restart."""

    def __init__(self, world: "World", host: Host) -> None:
        super().__init__(world, host, (AGENT_PORT,))
        self.computes: dict[str, Compute] = {}
        self._next_port = 55433

    def has_quorum(self, compute: Compute) -> bool:
        return 2 * self.world.reached_safekeepers(self.host.name, compute.members) > len(compute.members)

    def has_pages(self, compute: Compute) -> bool:
        pageserver = self.world.pageservers[compute.pageserver]
        is_linked = self.world.network.linked(self.host.name, compute.pageserver)
        return is_linked and pageserver.serves(compute.spec["tenant_id"], compute.members)

    def commits(self, compute: Compute) -> bool:
        is_newest = compute.term == self.world.terms[compute.spec["timeline_id"]]
        is_awake = not self.host.loop.is_frozen and self.host.name not in self.world.hung_disks
        has_pages = compute.spec.get("follow") or self.has_pages(compute)
        return compute.runs and is_newest and is_awake and self.has_quorum(compute) and bool(has_pages)

    def end(self, compute: Compute) -> None:
        compute.has_ended = True
        self.host.ports.pop(compute.port, None)
        if self.computes.get(compute.name) is compute:
            del self.computes[compute.name]

    def look(self) -> None:
        """A compute that has been replaced ends when a quorum tells it so."""
        for compute in [one for one in self.computes.values() if one.term and self.has_quorum(one)]:
            if compute.term < self.world.terms[compute.spec["timeline_id"]]:
                self.end(compute)

    def _troubles(self) -> dict[str, str]:
        now = self.world.clock.now
        for compute in self.computes.values():
            reaches = self.world.network.linked(self.host.name, compute.pageserver)
            causes = [*(() if reaches else ["pageserver"]), *(() if self.has_quorum(compute) else ["safekeepers"])]
            compute.cut_since = {cause: compute.cut_since.get(cause, now) for cause in causes}
        found = ((i, *item) for i, one in self.computes.items() for item in one.cut_since.items())
        return {i: cause for i, cause, since in found if now > since + _TROUBLE_AFTER_S}

    async def handle(self, method: str, path: list[str], body: Any) -> Any:
        running = {i: one for i, one in self.computes.items() if one.runs and not one.spec.get("follow")}
        match method, path:
            case "GET", ["running"]:
                ports = {i: one.port for i, one in running.items() if not one.is_standby}
                standbys = [i for i, one in running.items() if one.is_standby]
                return {"ports": ports, "standbys": standbys, "troubles": self._troubles(), "clock": self.world.clock.now}
            case "GET", ["status"]:
                return {"id": self.host.name, "running": len(running), "max_running": 100}
            case "GET", ["endpoint"]:
                return {"endpoints": list(map(self._describe, self.computes.values()))}
            case "GET", ["endpoint", name] if name in self.computes:
                return self._describe(self.computes[name])
            case ("PUT", _) | ("POST", [_, _, "follow"]) if self._is_late(body):
                raise ApiError(408, "the request is late")
            case "PUT", ["endpoint", name]:
                return self._describe(await self._wake(name, body))
            case "POST", ["endpoint", name, "follow"]:
                return {"state": "following" if self.commits(self._compute_for(name, body["config"]["spec"])) else "waiting"}
            case ("DELETE", ["endpoint", name]) | ("POST", ["endpoint", name, "suspend"]) if name in self.computes:
                self.end(compute := self.computes[name])
                return self._describe(compute)
            case "POST", ["endpoint", name, "checkpoint"] if name in self.computes:
                return self._describe(self.computes[name])
            case "DELETE", _:
                return None
        raise ApiError(404, "not found")

    def _is_late(self, body: Any) -> bool:
        return self.world.clock.now > float(body.get("sent_at", 1e9)) + 2

    def _describe(self, compute: Compute) -> dict[str, Any]:
        spec = {name: compute.spec[name] for name in ("project_id", "timeline_id", "pageserver_connstring")}
        state = "active" if compute.runs else "idle"
        return spec | {"endpoint_id": compute.name, "state": state, "host": self.host.name, "port": compute.port}

    async def _wake(self, name: str, body: Any) -> Compute:
        spec, compute = body["config"]["spec"], self.computes.get(name)
        changes_role = compute is not None and compute.is_standby != bool(spec.get("standby"))
        if body.get("only_if_running") and (compute is None or not compute.runs or changes_role):
            raise ApiError(503, "it does not run", "NOT_RUNNING")
        if compute is not None and changes_role:
            if spec["moves"] < compute.spec["moves"]:
                raise ApiError(409, "it has failed over since this request was made")
            self.end(compute)
        compute = self._compute_for(name, spec)
        assert compute.started is not None
        await asyncio.shield(compute.started)
        if compute.has_ended:
            raise ApiError(500, "the compute has ended")
        return compute

    def _compute_for(self, name: str, spec: dict[str, Any]) -> Compute:
        if (compute := self.computes.get(name)) is None:
            self._next_port += 3
            compute = self.computes[name] = Compute(name, self.host, self._next_port, spec)
            compute.started = asyncio.create_task(self._start(compute))
        compute.spec = spec
        return compute

    async def _start(self, compute: Compute) -> None:
        while not compute.has_ended and (not self.has_quorum(compute) or self.host.name in self.world.hung_disks):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        if not (compute.has_ended or compute.is_standby):
            compute.term = self.world.elect(compute)
        while not (compute.has_ended or compute.spec.get("follow") or self.has_pages(compute)):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        await asyncio.sleep(_START_S)
        if not (compute.has_ended or compute.is_standby):
            self.host.ports[compute.port] = None
