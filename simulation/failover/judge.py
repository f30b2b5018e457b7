"""Judges availability as clients see it, the moves that the log records, and that no start fences its successor."""

import itertools
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from neon_services.control_plane.state.model import Project, State
from simulation.failover.network import BUCKET
from simulation.failover.nodes import Compute
from simulation.failover.scenarios import isolated

if TYPE_CHECKING:
    from simulation.failover.world import World

_PAUSE_MAX_S = {"hung disk": 30.0, "drain": 3.0, "crash": 5.0, "stall": 6.0}
_USUAL_PAUSE_MAX_S = 15.0
_STEADY_S = 1.0  # between two commits of a client that is served


@dataclass
class Record:
    """The commits and lost sessions of one client or one follower."""

    project_id: str
    proxy: str  #: empty for a follower
    commits: list[float] = field(default_factory=list)
    lost_sessions: list[float] = field(default_factory=list)

    def last_pause_ends(self, begin: float, end: float) -> float:
        times = [begin, *(at for at in self.commits if begin < at < end), end]
        return max((later for earlier, later in itertools.pairwise(times) if later - earlier > _STEADY_S), default=begin)

    def longest_pause_s(self, begin: float, end: float) -> float:
        times = [begin, *(at for at in self.commits if begin < at < end), end]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def __str__(self) -> str:
        return f"the client of {self.project_id} at {self.proxy}" if self.proxy else f"the follower of {self.project_id}"


def _places(project: Project) -> dict[str, object]:
    places: dict[str, object] = {"tenant": project.pageserver, "secondary": project.secondary}
    for endpoint in project.endpoints.values():
        places |= {"endpoint": endpoint.compute_host, "standby": endpoint.standby_host}
    return places | ({"follower": project.follow.compute_host} if project.follow else {})


def _host_of(project: Project) -> str:
    return project.follow.compute_host if project.follow else next(iter(project.endpoints.values())).compute_host


class Judge:
    def __init__(self, world: "World") -> None:
        self._world, self._scenario = world, world.scenario
        self.records: list[Record] = []
        self.moves: Counter[tuple[str, str]] = Counter()  #: by project and part, since the phase began
        self.state = self._before = State()
        self._attached: dict[tuple[str, int], str] = {}
        self._moved_at: dict[str, float] = defaultdict(float)

    def decided(self, state: State, writer: str) -> None:
        for project_id, project in state.projects.items():
            before = _places(self.state.projects.get(project_id, project))
            for part in [part for part, place in _places(project).items() if place != before[part] and place and before[part]]:
                self.moves[project_id, part] += 1
                self._world.trace("%s moves the %s of %s to %s", writer, part, project_id, _places(project)[part])
                if part in ("endpoint", "follower"):
                    self._moved_at[project_id] = self._world.clock.now
        self.state = state

    def attached(self, host: str, tenant: str, generation: int) -> None:
        if self._attached.setdefault((tenant, generation), host) != host:
            self._world.fail("a generation has one pageserver", "%s attaches %s in generation %d", host, tenant, generation)

    def elected(self, compute: Compute) -> None:
        """Check that an elected compute is on its endpoint's host.

        A start that was in progress at the move gets a grace period, because it cannot be called back.
        """
        project_id = compute.spec["project_id"]
        rightful = _host_of(self.state.projects[project_id])
        self._world.trace("%s is elected on %s", compute.name, compute.host.name)
        if compute.host.name != rightful and self._world.clock.now > self._moved_at[project_id] + 3:
            self._world.fail("no start fences its successor", "%s belongs on %s", compute.name, rightful)

    def check_readiness(self) -> None:
        for name, proxy in self._world.proxies.items():
            if reason := proxy.upstream.why_not_ready():
                self._world.fail("a stall moves no address", "the proxy on %s is not ready: %s", name, reason)

    def begin_phase(self) -> None:
        self.moves.clear()
        self._before = self.state

    def _check_moves(self, most: int) -> None:
        for (project_id, part), count in self.moves.items():
            if count > most + (part in ("standby", "secondary")):  # these also change places with what they stand in for
                self._world.fail("work does not keep moving", "the %s of %s has moved %d times", part, project_id, count)

    def _majorities(self, members: set[str]) -> list[set[str]]:
        """The sets of hosts that reach each other and the bucket, and have every service that a client needs."""
        scenario, world = self._scenario, self._world
        broken = {frozenset(link) for link in scenario.dropped}
        working = [host for host in scenario.hosts if frozenset((host, BUCKET)) not in broken and host != scenario.victim]
        groups = (
            set(group) for size in range(len(scenario.hosts) // 2 + 1, 6) for group in itertools.combinations(working, size)
        )
        return [
            group
            for group in groups
            if not any(frozenset(pair) in broken for pair in itertools.combinations(group, 2))
            and 2 * len(group & members) > len(members)
            and group & world.agents.keys()
            and group & world.control_planes.keys()
        ]

    def _is_spared(self, record: Record) -> bool:
        return self.is_untouched(_host_of(self._before.projects[record.project_id])) and self.is_untouched(record.proxy)

    def is_untouched(self, host: str) -> bool:
        """Return whether the scenario has a single fault, which affects neither this host nor its links."""
        scenario = self._scenario
        if scenario.kind == "stall":
            return True
        between = {frozenset(link) for link in scenario.dropped if BUCKET not in link}
        victims = [one for one in scenario.hosts if between == set(map(frozenset, isolated(one, scenario.hosts)))]
        faulty = {scenario.victim, *(victims or itertools.chain(*between))}
        return host not in faulty and len(victims or between) <= 1

    def check_fault(self, begin: float, end: float) -> int:
        """Check availability at the end of the fault, and return how many clients had to be served."""
        scenario, owed = self._scenario, 0
        self._check_moves(0 if scenario.restarts and not scenario.dropped else 2)
        for project_id, project in self.state.projects.items():
            records = [record for record in self.records if record.project_id == project_id]
            for record in filter(self._is_spared, records):
                if record.lost_sessions:
                    self._world.fail("another host's fault costs no session", "%s has lost its session", record)
            late = [record for record in records if self.is_late(record, begin, end)]
            members = {scenario.hosts[i - 1] for timeline in project.timelines.values() for i in timeline.safekeepers}
            owed += self._check_majorities(self._majorities(members), records, late)
        return owed

    def is_late(self, record: Record, begin: float, end: float) -> bool:
        kind = self._scenario.kind
        limit_s = _PAUSE_MAX_S.get(kind, _USUAL_PAUSE_MAX_S)
        if not record.proxy:  # no client waits for a follower
            limit_s = max(limit_s, _USUAL_PAUSE_MAX_S)
        if kind in ("flapping", "drain"):  # pauses begin at any time
            return record.longest_pause_s(begin, end) > limit_s
        return record.last_pause_ends(begin, end) > begin + limit_s

    def _check_majorities(self, majorities: list[set[str]], records: list[Record], late: list[Record]) -> int:
        """Check that the clients of the majorities are served, and return their number.

        An endpoint has one host, so where no host reaches the proxies of all majorities, one majority is enough.
        """
        broken = {frozenset(link) for link in self._scenario.dropped}
        everyone = set[str]().union(*majorities)
        hubs = [
            host
            for host in everyone & self._world.agents.keys()
            if all(frozenset((host, other)) not in broken for other in self._with_majority() | everyone)
        ]
        groups = [everyone] if hubs else majorities
        unserved = [[record for record in late if record.proxy in group or not record.proxy] for group in groups]
        if unserved and all(unserved):
            self._world.fail("a majority keeps committing", "%s is not served", unserved[0][0])
        return sum(record.proxy in everyone for record in records)

    def _with_majority(self) -> set[str]:
        """The hosts that reach most hosts."""
        hosts, broken = self._scenario.hosts, {frozenset(link) for link in self._scenario.dropped}
        return {one for one in hosts if 2 * sum(frozenset((one, other)) not in broken for other in hosts) > len(hosts)}

    def check_healing(self, begin: float, end: float) -> None:
        self._check_moves(1)
        for record in self.records:
            if record.last_pause_ends(begin, end) > begin + _USUAL_PAUSE_MAX_S:
                self._world.fail("all commit after the healing", "%s is not served", record)
            if self._scenario.kind == "stall" and record.lost_sessions:
                self._world.fail("a stall ends no session", "%s has lost its session", record)
