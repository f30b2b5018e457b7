"""One schedule: a cluster serves a client at each proxy for each endpoint, a fault begins and ends, and the judge looks on."""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from neon_services.control_plane.nodes.followers import seal_login
from neon_services.control_plane.state import model
from neon_services.control_plane.state.log import ENTRIES, ControlLog, decode_object, number_of
from neon_services.control_plane.state.sources import Follow
from neon_services.protocols.follow import Login
from neon_services.proxy import control_plane as upstream
from neon_services.proxy.computes import CONNECT_TIMEOUT_S
from neon_services.proxy.naming import Target
from neon_services.proxy.refusals import Refusal
from simulation.bucket import Bucket, BucketClient, BucketFaults
from simulation.campaign import Subject
from simulation.control_plane.process import SEAL
from simulation.failover import nodes
from simulation.failover.address import Address
from simulation.failover.judge import Judge, Record
from simulation.failover.network import BUCKET, Host, HostLoop, Network
from simulation.failover.nodes import Agent, Compute, Pageserver, Service
from simulation.failover.scenarios import Scenario, isolated, scenario_of
from simulation.failover.services import ControlPlane, Proxy
from simulation.schedule import Schedule

_TICK_S = 0.5
_WARM_UP_S = 12.0  # secondaries are chosen by then


@dataclass(slots=True)
class Stats:
    clients_owed: int = 0  #: that a majority had to serve during the fault
    endpoint_moves: int = 0
    tenant_moves: int = 0
    follower_moves: int = 0
    moves_at_healing: int = 0
    lost_sessions: int = 0
    address_moves: int = 0


class _WatchedBucket(Bucket):
    """A bucket that passes each entry of the control log to ``reader`` as it lands."""

    reader: ControlLog

    def store(self, key: str, content: bytes) -> None:
        super().store(key, content)
        if key.startswith(ENTRIES):
            self.reader._append(number_of(key), decode_object(key, content))


class World(Schedule):
    def __init__(self, seed: int, log: Callable[[str], None] | None = None, scenario: Scenario | None = None) -> None:
        super().__init__(seed, log)
        self.scenario = scenario or scenario_of(seed, self.random)
        self.network = Network(self.clock, self.random, self.unforeseen)
        self.bucket = _WatchedBucket(self.clock, self.random, BucketFaults(delay_s=(0.01, 0.05)))
        self.terms: Counter[str] = Counter()
        self.hung_disks: dict[str, float] = {}  #: since when, by host
        self.judge, self.address, self.stats = Judge(self), Address(self), Stats()
        names = self.scenario.hosts
        self.network.hosts = hosts = {name: Host(self.network, name) for name in names}
        self.safekeepers = {name: Service(self, hosts[name], nodes.SAFEKEEPER_PORTS) for name in names}
        self.pageservers = {name: Pageserver(self, hosts[name]) for name in names}
        self.agents = {name: Agent(self, hosts[name]) for name in names[: self.scenario.compute_hosts or None]}
        self.control_planes: dict[str, ControlPlane] = {}
        self.proxies: dict[str, Proxy] = {}
        self._observer = Host(self.network, "observer")

    def reached_safekeepers(self, host: str, members: list[str]) -> int:
        return sum(self.safekeepers[name].works and self.network.linked(host, name) for name in members)

    def elect(self, compute: Compute) -> int:
        self.judge.elected(compute)
        self.terms[compute.spec["timeline_id"]] += 1
        return self.terms[compute.spec["timeline_id"]]

    def run(self, at_the_end_of_the_fault: Callable[[], None] = lambda: None) -> Stats:
        """Run the schedule, and return its statistics. Raises InvariantViolation."""
        self.trace("%s", self.scenario)
        with self.clock.as_system_time(), self.network.as_system_network(), self._tracing_logs():
            try:
                self._start()
                self._break_and_heal(at_the_end_of_the_fault)
            finally:
                self._end_all_tasks()
        return self.stats

    def _tracing_logs(self) -> contextlib.AbstractContextManager[object]:
        def emit(record: logging.LogRecord) -> None:
            self.trace("%s logs: %s", cast(HostLoop, self.clock.loop).host.name, record.getMessage())

        handler = SimpleNamespace(level=logging.WARNING, handle=emit)
        return mock.patch.multiple(logging.getLogger("neon_services"), handlers=[handler], propagate=False)

    def _end_all_tasks(self) -> None:
        loops = [host.loop for host in (self._observer, *self.network.hosts.values())]
        for loop in loops:
            loop.is_frozen = False
            for task in asyncio.all_tasks(loop):
                task.cancel()
        self.clock.run(self.clock.now + 0.1)
        for loop in loops:
            loop.abandon()

    def _break_and_heal(self, at_the_end_of_the_fault: Callable[[], None]) -> None:
        judge, stats = self.judge, self.stats
        self.let_pass(_WARM_UP_S + self.random.uniform(0, 5))
        self.until(30, lambda: all(record.commits for record in judge.records), "every client commits")
        self.address.wait_for_holder()
        begin = self.clock.now
        judge.begin_phase()
        heal = self._break()
        self.let_pass(self.scenario.lasts_s)
        at_the_end_of_the_fault()
        stats.clients_owed = judge.check_fault(begin, self.clock.now)
        stats.address_moves = self.address.check(begin)
        stats.endpoint_moves, stats.tenant_moves, stats.follower_moves = (
            sum(count for (_, part), count in judge.moves.items() if part == kind)
            for kind in ("endpoint", "tenant", "follower")
        )
        begin, self.healed = self.clock.now, True
        self.trace("the fault ends")
        judge.begin_phase()
        heal()
        self.let_pass(self.scenario.healed_s)
        judge.check_healing(begin, self.clock.now)
        stats.address_moves += self.address.check(begin)
        stats.moves_at_healing = sum(count for (_, part), count in judge.moves.items() if part not in ("standby", "secondary"))
        stats.lost_sessions = sum(len(record.lost_sessions) for record in judge.records)

    # -- the cluster

    def _spawn(self, host: Host, work: Coroutine[Any, Any, None], what: str) -> None:
        def check(task: "asyncio.Task[None]") -> None:
            if not task.cancelled() and (error := task.exception()):
                self.unforeseen(error, f"{what} on {host.name}")

        host.loop.create_task(work).add_done_callback(check)

    def _start(self) -> None:
        self._log = self.bucket.reader = ControlLog(BucketClient(self.bucket, self._observer.loop), writer="operator")
        self._log.listeners.add(lambda: self.judge.decided(self._log.state, self._log.recent[-1][1]["by"]))
        self._spawn(self._observer, self._observe(), "the observer")
        self.until(5, lambda: self._log.number > 0, "the first decision")
        planes = self.scenario.hosts[-self.scenario.control_planes :]
        for host in self.network.hosts.values():
            self.clock.after(self.random.random(), self._spawn, host, self._boot(host, planes), "the services")

    async def _boot(self, host: Host, planes: list[str]) -> None:
        proxy = self.proxies[host.name] = Proxy(self, host, self.random.sample(planes, len(planes)))
        if host.name in planes:
            self.control_planes[host.name] = ControlPlane(self, host)
            self._spawn(host, self.control_planes[host.name].run(), "the control plane")
        await asyncio.sleep(2)
        for project_id, project in self._log.state.projects.items():
            for endpoint_id in project.endpoints:
                self.judge.records.append(record := Record(project_id, host.name))
                self._spawn(host, self._use(proxy, endpoint_id, record), "a client")
        await asyncio.gather(proxy.run(), self.address.elect(proxy))

    def _fill(self, state: model.State) -> None:
        """Fill the initial state.

        Each compute host gets endpoints with a local and with a remote pageserver, one with a standby, and a follower.
        """
        names = self.scenario.hosts
        for number, name in enumerate(names, 1):
            state.safekeepers[number] = model.Safekeeper(name, *nodes.SAFEKEEPER_PORTS)
            pg_port, http_port = nodes.PAGESERVER_PORTS
            state.pageservers[number] = model.Pageserver(name, pg_port, name, http_port, started=True)
        for index, name in enumerate(self.agents):
            state.compute_hosts[name] = model.ComputeHost(f"http://{name}:{nodes.AGENT_PORT}", [15])
            for offset, kind in enumerate(("local", "standby", "remote", "follower")):
                project_id, pageserver = f"{kind}-{name}", (index + offset) % len(names) + 1
                project = state.projects[project_id] = model.Project(project_id, f"{kind[0]}{name}", 15, 1, 1, pageserver)
                members = sorted(self.random.sample(range(1, len(names) + 1), 3))
                project.timelines[project_id] = model.Timeline(members, ready=True)
                project.branches["main"] = model.Branch("main", project_id, 1, 1, default=True)
                if kind == "follower":
                    login = seal_login(Login("source"), SEAL, project.tenant)
                    project.follow = Follow("main", project_id, login, "slot", name, "owner", "db", copied_at=1)
                else:
                    project.endpoints[f"ep-{project_id}"] = model.Endpoint("main", name, 1, 1, standby=kind == "standby")

    async def _observe(self) -> None:
        await self._log.decide("the cluster", self._fill)
        followers = {i: Record(i, "") for i, project in self._log.state.projects.items() if project.follow}
        self.judge.records += followers.values()
        while True:
            await asyncio.sleep(_TICK_S)
            if self.scenario.kind == "stall" and self.clock.now > _WARM_UP_S:
                self.judge.check_readiness()
            for agent in self.agents.values():
                agent.look()
                for compute in [one for one in agent.computes.values() if one.spec.get("follow") and agent.commits(one)]:
                    followers[compute.spec["project_id"]].commits.append(self.clock.now)
            for error in (error for host in self.network.hosts.values() for error in host.loop.errors):
                self.unforeseen(error, "a callback")

    async def _use(self, proxy: Proxy, endpoint_id: str, record: Record) -> None:
        async def connect(address: upstream.Compute) -> tuple[upstream.Compute, Compute]:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await self.network.connect(address.host, address.port)
                await self.network.exchange(address.host, lambda: asyncio.sleep(0))
            compute = self.agents[address.host].computes.get(endpoint_id)
            if compute is None or compute.port != address.port:
                raise ConnectionResetError
            return address, compute

        while True:
            with contextlib.suppress(Refusal):
                (address, compute), leave = await proxy.computes.reach(Target(endpoint_id), "10.0.0.1", connect)
                await self._keep_committing(proxy, address, compute, record)
                leave()
                record.lost_sessions.append(self.clock.now)
                self.trace("%s loses its session", record)
            await asyncio.sleep(0.1)

    async def _keep_committing(self, proxy: Proxy, address: upstream.Compute, compute: Compute, record: Record) -> None:
        """Commit until the proxy closes the session, or learns that the compute has ended."""
        closed: list[bool] = []
        forget = proxy.computes.moves.watch(address, lambda: closed.append(True))
        while not closed and not ((is_linked := self.network.linked(proxy.host.name, address.host)) and compute.has_ended):
            if is_linked and self.agents[address.host].commits(compute):
                record.commits.append(self.clock.now)
            await asyncio.sleep(_TICK_S)
        forget()

    # -- the faults

    def _break(self) -> Callable[[], None]:
        """Begin the scenario's fault; the function that ends it."""
        scenario, undo = self.scenario, contextlib.ExitStack()
        self.trace("the fault begins")
        self.network.dropped = set(scenario.dropped)
        undo.callback(self.network.dropped.clear)
        for name, error_s in scenario.clock_jumps.items():
            self.clock.after(self.random.uniform(0, 12), setattr, self.network.hosts[name], "clock_error_s", error_s)
        if scenario.restarts:
            self._spawn(self._observer, self._restart_services(), "the upgrade")
        if scenario.kind == "flapping":
            self._spawn(self._observer, self._flap(), "the flapping")
        if scenario.victim:
            self._strike(scenario.kind, self.network.hosts[scenario.victim], undo)
        return undo.close

    def _strike(self, kind: str, host: Host, undo: contextlib.ExitStack) -> None:
        agent = self.agents[host.name]
        if kind == "power" or (kind == "stall" and self.random.random() < 0.5):  # else the kernel goes on
            self.network.dropped |= isolated(host.name, self.scenario.hosts) | {(host.name, BUCKET)}
        if kind in ("power", "stall"):
            host.loop.is_frozen = True
            undo.callback(setattr, host.loop, "is_frozen", False)
        if kind in ("power", "crash"):
            for compute in list(agent.computes.values()):
                agent.end(compute)
            agent.stop()
            undo.callback(agent.start)
        if kind == "hung disk":
            self.hung_disks[host.name] = self.clock.now
            undo.callback(self.hung_disks.clear)
        if kind == "drain":
            self._spawn(self._observer, self._drain(host.name), "the drain")

    async def _drain(self, name: str) -> None:
        await self._log.decide("drain", lambda state: setattr(state.compute_hosts[name], "scheduling", "draining"))

    async def _flap(self) -> None:
        while not self.healed:
            self.network.dropped.symmetric_difference_update(self.scenario.dropped)
            self.trace("the links are %s", "broken" if self.network.dropped else "whole")
            await asyncio.sleep(self.random.uniform(0.5, 12))

    async def _restart_services(self) -> None:
        for service in (*self.safekeepers.values(), *self.agents.values()):
            service.stop()
            await asyncio.sleep(self.random.uniform(1, 3))
            service.start()
            await asyncio.sleep(1)


def _run(seed: int, log: Callable[[str], None] | None) -> Stats:
    return World(seed, log).run()


FAILOVER = Subject(
    "python -m simulation.failover",
    _run,
    Stats,
    {"clients_owed": 0.15, "endpoint_moves": 0.2, "tenant_moves": 0.2, "address_moves": 0.1},
)
