"""One schedule of the control plane: several of them, the nodes that they direct, clients, and what breaks."""

import gc
import os
import random
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from neon_services.control_plane.reconcile import plans, rebalance
from neon_services.control_plane.state import log as control_log
from neon_services.control_plane.state import secrets
from neon_services.control_plane.state.log import SNAPSHOTS, ControlLog
from neon_services.control_plane.state.wal_rates import WalRates
from neon_services.ground import supervision
from neon_services.ground.errors import NeonError
from simulation.bucket import BucketClient, BucketFaults
from simulation.control_plane.catalogs import Roles
from simulation.control_plane.clients import Clients
from simulation.control_plane.judge import Judge, LogBucket
from simulation.control_plane.network import LATE_MAX_S, Answer, Network, Reply
from simulation.control_plane.nodes import ComputeHost, Node
from simulation.control_plane.operator import Operator
from simulation.control_plane.pageservers import Pageserver, Stored
from simulation.control_plane.process import API_KEY, Host, add_api_key
from simulation.control_plane.profile import Profile, Stats
from simulation.control_plane.safekeepers import Name, Safekeeper, commit
from simulation.schedule import Schedule

HEALING_LIMIT_S = 300.0
_LOOK_EVERY_S = 1.0
_COMMIT_EVERY_S = 0.5
_OFFLOADED = 0.3  # share of the commits after which the WAL goes to the bucket
_CALM_S = 20.0  # before a pageserver that was gone gets tenants again, and to see that nothing is decided any more
_QUIET_S = 5.0  # at the beginning, for the first projects


class World(Schedule):
    """The world of one seed."""

    def __init__(
        self, seed: int, *, draw: Callable[[random.Random], Profile] = Profile.draw, log: Callable[[str], None] | None = None
    ) -> None:
        super().__init__(seed, log)
        self.profile = profile = draw(self.random)
        self.stats = Stats()
        self.bucket = LogBucket(self.clock, self.random, BucketFaults(delay_s=profile.bucket_delay_s))
        self.network = Network(self.clock, self.random, late=0, lost=0)
        self.stored: dict[str, Stored] = {}  #: what pageservers have in their bucket, by tenant
        self.roles: defaultdict[str, Roles] = defaultdict(Roles)  #: by timeline
        self.commits: Counter[Name] = Counter()  #: acknowledged, by timeline
        self.offloaded: dict[Name, int] = {}  #: of these, in the bucket
        self.lost = False  #: everything else, until an operator has brought it back
        self.wal_rates = WalRates()
        self.judge = Judge(self)
        self.pageservers = [Pageserver(self, number + 1) for number in range(profile.pageservers)]
        self.safekeepers = [Safekeeper(self, number + 1) for number in range(profile.safekeepers)]
        self.compute_hosts = [ComputeHost(self, number + 1) for number in range(profile.compute_hosts)]
        self.nodes: dict[str, Node] = {x.name: x for x in (*self.pageservers, *self.safekeepers, *self.compute_hosts)}
        self.hosts = [Host(self, number + 1) for number in range(profile.control_planes)]
        self.clients = Clients(self)
        self.operator = Operator(self)
        self._at_rest = False
        self.trace("%s", profile)

    # -- who reaches whom

    def deliver(self, method: str, url: str, body: Any, reply: Reply) -> None:
        """A control plane's request comes to a node."""
        netloc, _, path = url.removeprefix("http://").partition("/v1/")
        self.nodes[netloc.split(":")[0]].arrive(method, path, body, reply)

    async def ask(self, method: str, path: str, body: Any = None, *, timeout_s: float = 40) -> Answer | None:
        """A request to some control plane. None: nobody knows what became of it."""
        serving = [host for host in self.hosts if host.process is not None and host.process.serves]
        host = self.random.choice(serving if serving and self.random.random() < 0.9 else self.hosts)
        try:
            return await self.network.ask(self.clients.loop, lambda reply: host.arrive(method, path, body, reply), timeout_s)
        except TimeoutError:
            return None

    def serves_pages(self, spec: Any) -> bool:
        """Whether a compute gets pages from where it was told to."""
        name = spec["pageserver_connstring"].partition("@")[2].split(":")[0]
        node = self.nodes[name]
        assert isinstance(node, Pageserver)
        attachment = node.tenants.get(spec["tenant_id"])
        return attachment is not None and spec["timeline_id"] in attachment.timelines

    def decided(self, writer: str) -> None:
        """Handle a new log entry in the bucket. Its writer may be killed before it gets the response."""
        if self.random.random() < self.profile.death and not self.healed and self.stats.decisions:
            for host in self.hosts:
                if str(host) == writer:
                    self.stats.deaths_after_writing += 1
                    self.clock.after(0, host.kill)
        self.stats.decisions += 1
        for project_id in self.judge.state.projects if self.profile.wal_rates else ():
            self.wal_rates.by_project.setdefault(project_id, self.random.choice(self.profile.wal_rates))

    # -- the schedule

    def run(self) -> Stats:
        """Run the schedule to its end. Raises InvariantViolation."""
        try:
            with self.clock.as_system_time(), self._as_environment():
                self._run()
        finally:
            for host in self.hosts:
                for process in (*host.dead, *filter(None, [host.process])):
                    process.alive = False
                    process.loop.abandon()
            self.clients.loop.abandon()
        return self.stats

    @contextmanager
    def _as_environment(self) -> Iterator[None]:
        """Patch the environment: use the schedule's random numbers, speed up deliberately slow work, and catch reported
        failures.
        """

        def report(task: str, error: BaseException, **details: Any) -> None:
            if not isinstance(error, NeonError):
                self.unforeseen(error, task)

        numbers = random.Random(self.random.random())
        with (
            mock.patch.object(os, "urandom", numbers.randbytes),
            mock.patch.object(random, "_urandom", numbers.randbytes),
            mock.patch.object(secrets, "_SCRAM_ITERATIONS", 1),
            mock.patch.object(control_log, "SNAPSHOT_EVERY", self.profile.snapshot_every),
            mock.patch.object(plans, "_REQUEST_LIFE_S", LATE_MAX_S),
            mock.patch.object(rebalance, "CALM_S", _CALM_S),
            mock.patch.object(supervision, "report_failure", report),
        ):
            gc.disable()
            try:
                yield
            finally:
                gc.enable()

    def _run(self) -> None:
        task = self.clients.loop.create_task(self._set_up())
        self.until(HEALING_LIMIT_S, task.done, "everybody is registered")
        task.result()
        profile, faults = self.profile, self.bucket.faults
        for _ in range(profile.clients):
            self.clients.begin()
        self.let_pass(_QUIET_S)
        faults.failure, faults.hang, faults.late = profile.bucket_failure, profile.bucket_hang, profile.bucket_late
        self.network.late, self.network.lost = profile.late, profile.lost
        self.clock.after(0, self._happen)
        self.clock.after(0, self._write)
        self.let_pass(profile.duration_s)
        self._heal()

    async def _set_up(self) -> None:
        log = ControlLog(BucketClient(self.bucket, self.clients.loop), writer="api-key", now=time.time)
        await log.decide("API key", lambda state: add_api_key(state, API_KEY, "simulation"))
        for host in self.hosts:
            host.boot()
        requests: list[tuple[str, Any]] = []
        for node in self.pageservers:
            addresses = {"listen_pg_addr": node.name, "listen_pg_port": 6400, "listen_http_addr": node.name}
            requests.append(("node", {"node_id": node.number, "listen_http_port": 9898} | addresses))
        for safekeeper in self.safekeepers:
            body = {"host": safekeeper.name, "port": 5454, "http_port": 7676}
            requests.append((f"safekeeper/{safekeeper.number}", body))
        for compute_host in self.compute_hosts:
            requests.append((f"compute_host/{compute_host}", {"url": f"http://{compute_host}:3079", "pg_versions": [15]}))
        for path, body in requests:
            while (answer := await self.ask("POST", f"/control/v1/{path}", body)) is None or answer[0] != 200:
                assert answer is None or answer[0] == 0, answer
        for node in self.pageservers if any(self.profile.cores) else ():
            node.started()  # it tells its cores when it asks for its tenants

    # -- what breaks

    def _happen(self) -> None:
        """Run one random event, and schedule the next."""
        if self.healed:
            return
        weights = self.profile.weights
        (what,) = self.random.choices(list(weights), list(weights.values()))
        getattr(self, f"_{what}")()
        self.clock.after(self.random.expovariate(1 / self.profile.gap_s), self._happen)

    def _kill(self) -> None:
        self.random.choice(self.hosts).kill()

    def _cut_off(self) -> None:
        self._some_node().vanish(self.random.choice((2, 10, 40)), restart=False)

    def _restart(self) -> None:
        self._some_node().vanish(self.random.choice((0.5, 5, 40)), restart=True)

    def _some_node(self) -> Node:
        return self.random.choice(list(self.nodes.values()))

    def _fall_asleep(self) -> None:
        """The computes of a host are suspended, because nobody uses them."""
        self.random.choice(self.compute_hosts).running.clear()

    def _fill(self) -> None:
        """A compute host takes no more endpoints, for a while."""
        host = self.random.choice(self.compute_hosts)
        host.room = len(host.running)
        self.clock.after(self.random.uniform(1, 40), setattr, host, "room", 100)

    def _outage(self) -> None:
        """The bucket does not answer, for a while."""
        self.bucket.faults.down = True
        self.stats.bucket_outages += 1
        self.trace("the bucket is down")
        self.clock.after(self.random.uniform(1, 40), setattr, self.bucket.faults, "down", False)

    def _damage_snapshot(self) -> None:
        """Corrupt one snapshot of the control log in the bucket."""
        if snapshots := self.bucket.listed(SNAPSHOTS):
            key = self.random.choice(snapshots).key
            self.bucket.objects[key] = self.bucket.objects[key].replace(b":1", b":2")
            self.stats.damaged_snapshots += 1

    def _replace_safekeeper(self) -> None:
        self.operator.begin("replace_safekeeper")

    def _move_timeline(self) -> None:
        self.operator.begin("move_timeline")

    def _move_tenant(self) -> None:
        self.operator.begin("move_tenant")

    def _lose_disk(self) -> None:
        """A safekeeper comes back with nothing."""
        if self.judge.may_lose_disk():
            chosen = self.random.choice(self.safekeepers)
            chosen.lose_disk()
            chosen.vanish(self.random.uniform(1, 10), restart=True)
            self.stats.lost_disks += 1

    def _lose_everything(self) -> None:
        self.operator.begin("lose_everything")

    def lose_everything(self) -> None:
        """Replace all hosts by empty ones."""
        self.trace("everything is lost but the bucket")
        self.lost = True
        for host in self.hosts:
            host.kill()
        for node in self.nodes.values():
            node.lose_disk()
            node.vanish(self.random.uniform(1, 10), restart=True)
        self.commits = Counter(self.offloaded)

    def _write(self) -> None:
        """Some compute commits, and some WAL goes to the bucket."""
        running = [host.endpoints[endpoint] for host in self.compute_hosts if host.up for endpoint in sorted(host.running)]
        if running:
            spec = self.random.choice(running)
            name = spec["tenant_id"], spec["timeline_id"]
            if commit(self, spec) and self.random.random() < _OFFLOADED:
                self.offloaded[name] = self.commits[name]
        for safekeeper in self.safekeepers if self.healed else ():  # before that they are slow
            safekeeper.catch_up()
        self.clock.after(self.random.expovariate(1 / _COMMIT_EVERY_S), self._write)

    # -- the end

    def _heal(self) -> None:
        """Stop all faults, and check that all decisions take effect and that every endpoint accepts connections."""
        self.trace("all faults stop")
        self.healed = True
        faults = self.bucket.faults
        faults.failure = faults.hang = faults.late = self.network.late = self.network.lost = 0.0
        self.until(HEALING_LIMIT_S, lambda: self.clients.idle and self.operator.idle, "clients get their answers")
        self._look()
        try:
            self.until(HEALING_LIMIT_S, lambda: self._at_rest, "everything is as it was decided")
        except AssertionError:
            self.trace("%s", self.judge.unrest())
            raise
        task = self.clients.loop.create_task(self.clients.connect_to_all())
        self.until(HEALING_LIMIT_S, task.done, "all endpoints are woken")
        task.result()
        for host in self.hosts:
            if host.process is not None:
                self.judge.check_process(host.process)
        there = [self.safekeepers[number - 1] for number in self.judge.state.safekeepers]
        self.until(HEALING_LIMIT_S, lambda: all(safekeeper.up for safekeeper in there), "safekeepers are back")
        for compute_host in self.compute_hosts:
            for endpoint in compute_host.running:
                if not commit(self, compute_host.endpoints[endpoint]):
                    self.fail("computes can write", "endpoint %s cannot", endpoint)
        self._check_rest()
        self.judge.check_passwords()
        self._count()

    def _check_rest(self) -> None:
        """Check that an idle cluster makes no more decisions once earlier requests have ended."""
        limit_s, decisions, first = self.clock.now + HEALING_LIMIT_S, 0, len(self.judge.states) - 1
        while len(self.judge.states) > decisions:
            if self.clock.now > limit_s:
                self.fail("what is at rest stays so", "decisions go on though nothing happens")
            decisions = len(self.judge.states)
            self.let_pass(_CALM_S)
            self.judge.check_no_return(first)

    def _look(self) -> None:
        self._at_rest = self.judge.unrest() is None
        if not self._at_rest:
            self.clock.after(_LOOK_EVERY_S, self._look)

    def _count(self) -> None:
        stats, bucket, network = self.stats, self.bucket, self.network
        stats.events = self.clock.events
        stats.bucket_failures, stats.late_writes, stats.races = bucket.failures, bucket.late, bucket.refusals
        stats.late_requests, stats.lost_answers = network.late_requests, network.lost_answers
        for before, after in zip(self.judge.states, self.judge.states[1:], strict=False):
            for project_id in before.projects.keys() & after.projects.keys():
                old, new = before.projects[project_id], after.projects[project_id]
                stats.moves += old.pageserver != new.pageserver
                stats.moves_for_wal += new.moved_for_wal_at > old.moved_for_wal_at
                stats.memberships += sum(
                    timeline.safekeepers != new.timelines[i].safekeepers
                    for i, timeline in old.timelines.items()
                    if i in new.timelines
                )
                stats.moved_endpoints += len(new.departed.keys() & new.endpoints.keys() - old.departed.keys())
