"""A model of pageservers: which tenants each has, in which generation, and the bucket that they share."""

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from simulation.control_plane.nodes import Node, Refusal

if TYPE_CHECKING:
    from simulation.control_plane.world import World

_LSN, _BEHIND_LSN = "0/9000000", "0/2000000"


@dataclass(slots=True)
class Stored:
    """A tenant's data in the bucket."""

    generation: int = 0  #: the newest that has written
    timelines: dict[str, str] = field(default_factory=dict)  #: ancestors by timeline


@dataclass(slots=True)
class Attachment:
    """A tenant at a pageserver."""

    generation: int
    mode: str
    timelines: dict[str, str]
    caught_up_s: float


class Pageserver(Node):
    """A pageserver that obeys every request whose generation is not older than the one it knows."""

    def __init__(self, world: "World", number: int) -> None:
        super().__init__(world, f"ps{number}")
        self.number = number
        self.tenants: dict[str, Attachment] = {}
        self.attaching = False  #: it has not heard yet what it has

    def started(self) -> None:
        self.attaching = True
        self.world.clients.loop.create_task(self._re_attach(self.starts))

    async def _re_attach(self, start: int) -> None:
        """Ask for tenants until somebody answers."""
        world = self.world
        body = {"node_id": self.number, "cores": world.profile.cores[self.number - 1]}
        while True:
            answer = await world.ask("POST", "/upcall/v1/re-attach", body, timeout_s=10)
            if start != self.starts:
                return
            if answer is not None and answer[0] == 200:
                break
            await asyncio.sleep(world.random.uniform(0.1, 2))
        given = {tenant["id"]: tenant["gen"] for tenant in answer[1]["tenants"]}
        self.attaching = False
        known, self.tenants = self.tenants, {}
        for tenant, attachment in known.items():
            if tenant in given and given[tenant] >= attachment.generation:
                self._attach(tenant, given[tenant], "AttachedSingle")
        world.stats.re_attached += 1
        world.trace("%s has %d tenants again", self, len(self.tenants))

    def lose_disk(self) -> None:
        self.tenants.clear()

    def _attach(self, tenant: str, generation: int, mode: str) -> None:
        world, stored = self.world, self.world.stored.setdefault(tenant, Stored())
        if stored.timelines and generation < stored.generation:
            raise Refusal(400, f"generation {generation} is older than {stored.generation}")
        world.judge.attached(self, tenant, generation)
        stored.generation = max(stored.generation, generation)
        caught_up_s = world.clock.now + (0 if world.healed else world.random.choice((0, 1, 20)))
        self.tenants[tenant] = Attachment(generation, mode, dict(stored.timelines), caught_up_s)

    def handle(self, method: str, path: list[str], body: Any) -> Any:
        if path == ["location_config"]:
            return {"tenant_shards": [[t, {"mode": a.mode, "generation": a.generation}] for t, a in self.tenants.items()]}
        if self.attaching:
            raise Refusal(503, "the pageserver is starting")
        match method, path:
            case "PUT", ["tenant", tenant, "location_config"]:
                return self._locate(tenant, body["mode"], body["generation"])
            case "POST", ["tenant", _, "restore_objects"]:
                return {"indexes": 0, "layers": 0}  # this bucket loses nothing
            case "GET", ["location_config", tenant] if tenant in self.tenants:
                return {"mode": self.tenants[tenant].mode, "generation": self.tenants[tenant].generation}
            case _, ["tenant", tenant, *rest] if tenant in self.tenants:
                return self._handle_tenant(method, tenant, rest, body)
        raise Refusal(404, "not found")

    def _locate(self, tenant: str, mode: str, generation: int | None) -> None:
        known = self.tenants.get(tenant)
        if generation is None:
            self.tenants.pop(tenant, None)
        elif known is not None and generation < known.generation:
            raise Refusal(400, f"{self} has generation {known.generation}; {generation} is older")
        elif known is not None and generation == known.generation:
            known.mode = mode
        else:
            self._attach(tenant, generation, mode)

    def _handle_tenant(self, method: str, tenant: str, path: list[str], body: Any) -> Any:
        attachment, stored = self.tenants[tenant], self.world.stored[tenant]
        if method != "GET" and (attachment.generation < stored.generation or attachment.mode == "AttachedStale"):
            raise Refusal(409, "the tenant is attached elsewhere with a newer generation")
        match method, path:
            case "GET", ["timeline"]:
                return [self._info(attachment, timeline) for timeline in attachment.timelines]
            case "POST", ["timeline"]:
                return self._create(attachment, stored, body)
            case "DELETE", []:
                self.world.judge.tenant_deleted(self, tenant)
                stored.timelines.clear()
                del self.tenants[tenant]
                return None
            case _, ["timeline", timeline, *rest] if timeline in attachment.timelines:
                if rest == ["get_lsn_by_timestamp"]:
                    return {"lsn": _LSN, "kind": "present"}
                if rest == ["catalog"]:
                    return self.world.roles[timeline].stored()
                if rest == ["lsn_lease"]:
                    return None
                if rest == ["detach_ancestor"]:
                    attachment.timelines[timeline] = stored.timelines[timeline] = ""
                    return None
                if method == "DELETE":
                    return self._delete(attachment, stored, tenant, timeline)
                return self._info(attachment, timeline)
        raise Refusal(404, "not found")

    def _info(self, attachment: Attachment, timeline: str) -> dict[str, Any]:
        lsn = _LSN if self.world.clock.now >= attachment.caught_up_s else _BEHIND_LSN
        start = dict.fromkeys(("initdb_lsn", "min_readable_lsn"), "0/0")
        return {"timeline_id": timeline, "last_record_lsn": lsn, "ancestor_lsn": None, **start}

    def _create(self, attachment: Attachment, stored: Stored, body: Any) -> dict[str, Any]:
        timeline, ancestor = body["new_timeline_id"], body.get("ancestor_timeline_id", "")
        if ancestor and ancestor not in attachment.timelines:
            raise Refusal(404, f"the ancestor {ancestor} was not found")
        if attachment.timelines.setdefault(timeline, ancestor) != ancestor:
            raise Refusal(409, "the timeline exists with another ancestor")
        if ancestor and timeline not in stored.timelines:
            self.world.roles[timeline] = self.world.roles[ancestor].copy()
        stored.timelines[timeline] = ancestor
        return self._info(attachment, timeline)

    def _delete(self, attachment: Attachment, stored: Stored, tenant: str, timeline: str) -> None:
        if timeline in attachment.timelines.values():
            raise Refusal(412, "the timeline has children")
        self.world.judge.timeline_deleted(self, tenant, timeline)
        del attachment.timelines[timeline]
        stored.timelines.pop(timeline, None)
