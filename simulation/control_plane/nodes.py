"""Models of the hosts that a control plane works with: they remember what they were told, vanish, and come back."""

from typing import TYPE_CHECKING, Any

from neon_services.protocols.differences import Journal
from simulation.control_plane.network import Answer, Reply

if TYPE_CHECKING:
    from simulation.control_plane.world import World

_CONNECT_TIMEOUT_S = 5.0


class Refusal(Exception):
    """An answer that is no success."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class Node:
    """A host with one service."""

    def __init__(self, world: "World", name: str) -> None:
        self.world = world
        self.name = name
        self.up = True
        self.starts = 1
        self._silent = False
        self._journals: dict[int, Journal[str]] = {}

    def __str__(self) -> str:
        return self.name

    def vanish(self, seconds: float, *, restart: bool) -> None:
        """Make the node unreachable for a while. With ``restart`` its process ends, too."""
        if not self.up:
            return
        self.world.trace("%s %s for %.0f s", self, "is down" if restart else "is cut off", seconds)
        self.up, self._silent = False, not restart
        if restart:
            self.starts += 1
            self.ended()
        self.world.clock.after(seconds, self._return, restart)

    def _return(self, restart: bool) -> None:
        self.up = True
        self.world.trace("%s is back", self)
        if restart:
            self.started()

    def ended(self) -> None:
        """The process has ended."""

    def started(self) -> None:
        """A new process begins."""

    def lose_disk(self) -> None:
        """Replace the node by an empty host of the same name."""

    def arrive(self, method: str, path: str, body: Any, reply: Reply) -> None:
        """A request comes in."""
        if not self.up:
            if not self._silent:
                self.world.clock.after(self.world.random.choice((0, _CONNECT_TIMEOUT_S)), reply, (0, None))
            elif self.world.random.random() < 0.5:
                reply((0, None))
            return  # else a connection from before is used, and only silence comes of it
        reply(self._answer(method, path, body))

    def _answer(self, method: str, path: str, body: Any) -> Answer:
        world = self.world
        if method != "GET" and not world.healed and world.random.random() < world.profile.busy:
            return world.random.choice((423, 429, 500, 503)), "busy: try again"
        try:
            found = self.handle(method, path.partition("?")[0].split("/"), body)
        except Refusal as refusal:
            world.trace("%s refuses %s %s: %s %s", self, method, path, refusal.status, refusal)
            return refusal.status, str(refusal)
        if method != "GET":
            world.trace("%s does %s %s", self, method, path)
        return 200, self._differences(found, path.partition("?since=")[2]) if "?since=" in path else found

    def _differences(self, found: Any, cursor: str) -> Any:
        """Reduce a full list to the changes since the cursor, as the real nodes do.

        The first node of each kind returns full lists until its first restart upgrades it.
        """
        if self.starts == 1 and self.name.endswith("1"):
            return found
        journal = self._journals.setdefault(self.starts, Journal(f"{self.name}{self.starts}"))
        ((field, rows),) = found.items() if isinstance(found, dict) else [("timelines", found)]
        by_key = {row[0] if isinstance(row, list) else row.get("endpoint_id") or row["timeline_id"]: row for row in rows}
        keys, position = journal.since(cursor, by_key)
        return {field: [row for key, row in by_key.items() if key in keys], **position}

    def handle(self, method: str, path: list[str], body: Any) -> Any:
        """Carry out a request. Raises Refusal."""
        raise NotImplementedError


class ComputeHost(Node):
    """A compute host, whose agent runs endpoints."""

    def __init__(self, world: "World", number: int) -> None:
        super().__init__(world, f"ch{number}")
        self.endpoints: dict[str, Any] = {}  #: the specification that each was started with
        self.running: set[str] = set()
        self.configured_s: dict[str, float] = {}  #: when each was started or told something
        self.room = 100  #: endpoints may run at once

    def ended(self) -> None:
        self.running.clear()

    def lose_disk(self) -> None:
        self.endpoints.clear()
        self.running.clear()

    def handle(self, method: str, path: list[str], body: Any) -> Any:
        match method, path:
            case "GET", ["status"]:
                return {"id": self.name, "running": len(self.running), "max_running": self.room}
            case "GET", ["endpoint"]:
                return {"endpoints": [self._describe(endpoint) for endpoint in self.endpoints]}
            case "GET", ["endpoint", endpoint] if endpoint in self.endpoints:
                return self._describe(endpoint)
            case "PUT", ["endpoint", endpoint]:
                return self._wake(endpoint, body["config"]["spec"])
            case "POST", ["postgres", _, "check_settings"]:
                return {"need_restart": ["max_connections"]}
            case "DELETE", ["endpoint", endpoint]:
                self.endpoints.pop(endpoint, None)
                self.running.discard(endpoint)
                return None
            case "POST", ["endpoint", endpoint, "suspend" | "fence"] if endpoint in self.endpoints:
                self.running.discard(endpoint)
                return self._describe(endpoint)
            case "POST", ["endpoint", _, "upgrade"]:
                return self._upgrade(body["config"]["spec"])
        raise Refusal(404, "not found")

    def _upgrade(self, spec: Any) -> None:
        pageserver = self.world.nodes[spec["pageserver_connstring"].partition("@")[2].split(":")[0]]
        body = {"new_timeline_id": spec["upgrade"]["timeline_id"], "ancestor_timeline_id": spec["timeline_id"]}
        pageserver.handle("POST", ["tenant", spec["tenant_id"], "timeline"], body)

    def _describe(self, endpoint: str) -> dict[str, Any]:
        state = "active" if endpoint in self.running else "idle"
        names = ("project_id", "timeline_id", "pageserver_connstring", "configuration_version")
        spec = {name: self.endpoints[endpoint][name] for name in names}
        return {"endpoint_id": endpoint, "state": state, "host": self.name, "port": 55433} | spec

    def _wake(self, endpoint: str, spec: Any) -> Any:
        timeline = spec["timeline_id"]
        cold = endpoint not in self.running or self.endpoints[endpoint]["timeline_id"] != timeline
        if cold:
            self.running.discard(endpoint)
            if len(self.running) >= self.room:
                raise Refusal(507, f"{self} is full")
            self.endpoints[endpoint] = spec  # it has a directory from now on
            if not self.world.judge.may_start(self, spec):
                raise Refusal(500, f"the compute ended: no quorum of safekeepers has timeline {timeline}")
            if not self.world.serves_pages(spec):
                raise Refusal(500, "the compute ended: its pageserver does not know the timeline")
            self.running.add(endpoint)
            self.world.stats.starts += 1
        outcomes = {}
        if cold or all(spec[n] >= self.endpoints[endpoint][n] for n in ("safekeepers_generation", "configuration_version")):
            self.endpoints[endpoint], self.configured_s[endpoint] = spec, self.world.clock.now
            outcomes = self.world.roles[timeline].apply(spec["catalog_changes"])
        return self._describe(endpoint) | {"cold": cold, "catalog_changes": outcomes}
