"""Moves work from unreachable nodes without waiting for a client, and keeps the standbys that make that fast.

Invariants: safety never depends on a verdict here, because terms fence computes and generations fence pageservers. Work goes
only to a node that answers. A control plane moves only endpoints that it knows to run, or whose standby it sees, so two that
reach different hosts do not pass an endpoint back and forth. An endpoint that cannot reach its storage moves only to a host
that can, so it stays when the storage itself is down.
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from enum import Enum
from functools import partial

from msgspec.structs import replace

from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.computes import CANNOT_START, STANDBY_LIFE_S, Computes
from neon_services.control_plane.nodes.metrics import FAILOVERS, MISSING_STANDBYS
from neon_services.control_plane.nodes.probes import PERIOD_S, Probed, Probes
from neon_services.control_plane.reconcile.jobs import Jobs
from neon_services.control_plane.reconcile.rebalance import Health, choose_moves, move_tenants
from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.state.endpoints import choose_standby_host
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Endpoint, Project, State
from neon_services.ground.net import Endpoint as Address
from neon_services.protocols.health import Cause

log = logging.getLogger(__name__)

_RENEW_S = STANDBY_LIFE_S / 6
_SHUTDOWN_S = 5.0


class Wait(Enum):
    """Why work stays on an unreachable node. The texts are for the log and for ``neon-admin status``."""

    NO_HOST = "no other compute host answers"
    NO_ROOM = "no other compute host has its Postgres major, takes endpoints and has room"
    NO_STANDBY = "it has no running standby, so its host gets more time to return"
    PAGESERVER_DOWN = "its pageserver is unreachable too, and a start would wait for that"
    NO_PAGESERVER = "no other pageserver answers and takes tenants"
    NO_ROUTE = "no other compute host reaches its storage either"
    STATIC_COMPUTE = "a static compute depends on its pageserver"


class Failover:
    """One for the control plane."""

    def __init__(self, control_log: ControlLog, probes: Probes, computes: Computes, reconciler: Reconciler) -> None:
        self._log, self._probes, self._computes, self._reconciler = control_log, probes, computes, reconciler
        self._listed: State | None = None
        self._with_standby: list[tuple[str, str]] = []  # of that state: project and endpoint
        self._unstarted: list[tuple[str, str]] = []
        self._renewed: dict[str, tuple[float, Project]] = {}  # by endpoint: when its standby was last told, and what
        self._seen_running_at: dict[str, float] = {}  # of endpoints that have a standby
        #: Why each failover that is due has not happened, by "endpoint ID" or "project ID", as of the last round.
        self.waits: dict[str, str] = {}

    async def run(self) -> None:
        """Until cancelled."""
        async with asyncio.TaskGroup() as work:
            moves, standbys = Jobs(work, at_once=16, retry_s=1), Jobs(work, at_once=4, retry_s=5)
            rescues = Jobs(work, at_once=16, retry_s=2)  # apart: an outage of the storage gives every endpoint one
            while True:
                self._probes.send(self._log.state, work)
                self._move_work(self._log.state, moves, rescues)
                self._keep_standbys(self._log.state, standbys)
                await asyncio.sleep(PERIOD_S)
                self._probes.count()

    def _move_work(self, state: State, jobs: Jobs, rescues: Jobs | None = None) -> None:
        """Begin the failovers that are due, and report those that wait."""
        self._list_endpoints(state)
        waits = dict(self._leave_pageservers(state, jobs))  # first: the endpoints of the same machine need them
        waits.update(self._leave_hosts(state, jobs))
        waits.update(self._retry_starts(state, jobs))
        self._leave_troubles(state, rescues or jobs)
        for subject, reason in waits.items():
            is_new = self.waits.get(subject) != reason
            if is_new and reason != jobs.failure(f"failover of {subject}"):  # a job logs its own failure
                log.warning("%s waits for its failover: %s", subject, reason)
        self.waits = waits

    def _leave_pageservers(self, state: State, jobs: Jobs) -> Iterator[tuple[str, str]]:
        nodes = self._probes.pageservers
        gone = frozenset(i for i, node in nodes.items() if node.down_s >= self._probes.patience.short_s)
        health = Health(gone, frozenset(), frozenset(i for i in state.pageservers if i not in nodes or not nodes[i].answers))

        async def move() -> None:
            moved = await self._log.decide("tenants move", partial(move_tenants, health=health, now=time.time()))
            if moved:
                FAILOVERS.labels("tenant").inc(len(moved))
                log.warning("%d projects fail over from unreachable pageservers %s", len(moved), sorted(gone))
            running = {i for host in self._probes.hosts.values() for i in host.ports}
            for project_id, project in self._log.state.peek():
                if project_id in moved and not running.isdisjoint(project.endpoints):
                    jobs.begin(f"attaching project {project_id}", partial(self._reconciler.reconcile, project_id))
            self._reconciler.hurry()  # for those that sleep

        stranded = {i: project for i, project in state.peek() if project.pageserver in gone} if gone else {}
        moves = choose_moves(state, health, time.time()) if stranded else {}
        if moves:
            jobs.begin("failover of pageservers", move)
        for project_id, project in stranded.items():
            if project_id not in moves:
                yield f"project {project_id}", (Wait.STATIC_COMPUTE if project.fixed else Wait.NO_PAGESERVER).value

    def _leave_hosts(self, state: State, jobs: Jobs) -> Iterator[tuple[str, str]]:
        hosts = self._probes.hosts
        lost = {name: host for name, host in hosts.items() if host.down_s >= self._probes.patience.short_s}
        had_work = any(host.ports or host.expected for host in lost.values())
        has_standbys = any(host.standbys for host in hosts.values())
        if not lost or not (had_work or has_standbys or self._unstarted):
            return  # a host can stay lost for days, and there may be many endpoints to go through
        for project_id, project, endpoint_id, endpoint in _endpoints(state):
            host = lost.get(endpoint.compute_host)
            if host is None or not self._should_run(endpoint_id, endpoint, host):
                continue
            if wait := self._reason_to_wait(project, endpoint_id, endpoint, host):
                yield f"endpoint {endpoint_id}", wait.value
            else:
                move = partial(self._fail_over, project_id, endpoint_id, endpoint.compute_host, host)
                yield from _begin(jobs, f"endpoint {endpoint_id}", move)

    def _leave_troubles(self, state: State, jobs: Jobs) -> None:
        """For endpoints that do not serve on a host that answers. Their agent reports them, so no wait is noted here."""
        hosts = {name: host for name, host in self._probes.hosts.items() if host.troubles and host.answers}
        for project_id, project, endpoint_id, endpoint in _endpoints(state) if hosts else ():
            host = hosts.get(endpoint.compute_host)
            cause = (
                None if host is None or endpoint.disabled or endpoint_id in host.standbys else host.troubles.get(endpoint_id)
            )
            if cause == Cause.HANG and self._has_ready_standby(endpoint_id, endpoint):  # else its host restarts it
                move = partial(self._move, project_id, endpoint_id, endpoint, {endpoint.standby_host}, "has a hung compute")
            elif cause in (Cause.SAFEKEEPERS, Cause.PAGESERVER):
                move = partial(
                    self._leave_partition, state, project_id, endpoint_id, _storage_of(state, project, endpoint, cause)
                )
            else:
                continue
            jobs.begin(f"failover of endpoint {endpoint_id}", move)

    async def _leave_partition(self, state: State, project_id: str, endpoint_id: str, addresses: list[str]) -> None:
        relocation, project = self._computes.relocation, state.projects[project_id]
        endpoint = project.endpoints[endpoint_id]
        others = [name for name, host in self._probes.hosts.items() if host.answers and name != endpoint.compute_host]
        if not (reaching := await relocation.reaching(state, others, addresses)):
            raise NodeError(Wait.NO_ROUTE.value)
        # Its own host is asked last: the others may have answered so because the storage has just come back.
        if not await relocation.reaching(state, [endpoint.compute_host], addresses):
            targets = await relocation.targets(
                state, project, endpoint, is_full=False, but=state.compute_hosts.keys() - reaching
            )
            await self._move(project_id, endpoint_id, endpoint, targets, f"cannot reach {', '.join(addresses)}")

    async def _move(self, project_id: str, endpoint_id: str, seen: Endpoint, targets: set[str], why: str) -> None:
        if await self._computes.relocation.move(project_id, endpoint_id, seen, targets, why, start=True):
            log.warning("endpoint %s leaves compute host %s, which %s", endpoint_id, seen.compute_host, why)
            FAILOVERS.labels("endpoint").inc()  # ``_retry_starts`` starts it

    def _should_run(self, endpoint_id: str, endpoint: Endpoint, host: Probed) -> bool:
        """Whether an endpoint of this lost host needs a failover. A suspended one moves at its next connection instead."""
        if endpoint.disabled:
            return False
        start_is_pending = endpoint.start_until > time.time()
        ran_until_the_loss = self._has_ready_standby(endpoint_id, endpoint) and self._ran_lately(endpoint_id, host)
        return host.may_run(endpoint_id) or start_is_pending or ran_until_the_loss

    def _reason_to_wait(self, project: Project, endpoint_id: str, endpoint: Endpoint, host: Probed) -> Wait | None:
        """None when the endpoint is to leave this lost host now."""
        if not any(other.answers for other in self._probes.hosts.values()):
            return Wait.NO_HOST
        if host.down_s >= self._probes.patience.long_s:
            return None
        if not self._has_ready_standby(endpoint_id, endpoint):
            return Wait.NO_STANDBY
        pageserver = self._probes.pageservers.get(project.pageserver)
        if pageserver is not None and not pageserver.answers:
            return Wait.PAGESERVER_DOWN
        return None

    def _has_ready_standby(self, endpoint_id: str, endpoint: Endpoint) -> bool:
        host = self._probes.hosts.get(endpoint.standby_host)
        return host is not None and host.answers and endpoint_id in host.standbys

    def _ran_lately(self, endpoint_id: str, host: Probed) -> bool:
        """A host that shuts down stops its endpoints just before it falls silent. A standby survives a suspension, too."""
        silent_since = time.monotonic() - host.down_s
        return not host.has_answered or self._seen_running_at.get(endpoint_id, -math.inf) > silent_since - _SHUTDOWN_S

    async def _fail_over(self, project_id: str, endpoint_id: str, left: str, host: Probed) -> None:
        error = NodeError(f"unreachable for {host.down_s:g} s")
        try:
            await self._computes.relocation.move_away(project_id, endpoint_id, left, error)
        except NodeError:  # the one above, whose text changes with each attempt and would be logged each time
            raise NodeError(Wait.NO_ROOM.value) from None
        host.ports.pop(endpoint_id, None)
        host.expected.pop(endpoint_id, None)
        await self._start(project_id, endpoint_id)

    def _retry_starts(self, state: State, jobs: Jobs) -> Iterator[tuple[str, str]]:
        """A start after a move can fail because the storage has lost nodes too, or end with its control plane."""
        for project_id, endpoint_id in self._unstarted:
            endpoint = state.projects[project_id].endpoints[endpoint_id]
            host = self._probes.hosts.get(endpoint.compute_host)
            if endpoint.start_until > time.time() and (host is None or host.answers):
                yield from _begin(jobs, f"endpoint {endpoint_id}", partial(self._retry, project_id, endpoint_id))

    async def _retry(self, project_id: str, endpoint_id: str) -> None:
        """A promotion on a pageserver that is about to be replaced would lose the standby's cache."""
        if not await self._probes.is_in_doubt(self._log.state, self._log.state.project(project_id).pageserver):
            await self._start(project_id, endpoint_id)

    async def _start(self, project_id: str, endpoint_id: str) -> None:
        state = await self._computes.state_soon()  # a client may have suspended it, also through another control plane
        endpoint = state.project(project_id).endpoint(endpoint_id)
        if not endpoint.start_until or endpoint.disabled:
            return
        try:
            await self._computes.wake(project_id, endpoint_id, state, overcommit=True)
        except NodeError as error:
            if error.status != CANNOT_START:
                raise
            log.error("endpoint %s does not start after its failover: %s", endpoint_id, error)
        await self._computes.relocation.end_retries(endpoint_id, endpoint.moves)

    def _list_endpoints(self, state: State) -> None:
        """Only once for each state: there may be many."""
        if self._listed is state:
            return
        before, self._listed, now = self._listed.projects if self._listed else {}, state, time.time()
        known = {project_id for project_id, _ in (*self._unstarted, *self._with_standby)}
        some = replace(state, projects={i: one for i, one in state.peek() if before.get(i) is not one or i in known})
        self._unstarted = [(project_id, i) for project_id, _, i, e in _endpoints(some) if e.start_until > now]
        self._with_standby = [(project_id, i) for project_id, _, i, e in _endpoints(some) if e.standby]
        self._renewed = {i: self._renewed[i] for _, i in self._with_standby if i in self._renewed}
        self._seen_running_at = {i: self._seen_running_at[i] for _, i in self._with_standby if i in self._seen_running_at}

    def _keep_standbys(self, state: State, jobs: Jobs) -> None:
        hosts, missing, now = self._probes.hosts, 0, time.monotonic()
        answering = {name for name, host in hosts.items() if host.answers}
        gone = {name for name, host in hosts.items() if host.down_s >= self._probes.patience.long_s}

        def place(draft: State, project_id: str, endpoint_id: str) -> None:
            project = draft.project(project_id)
            project.endpoint(endpoint_id).standby_host = choose_standby_host(draft, project, endpoint_id, answering, gone)

        for project_id, endpoint_id in self._with_standby:
            project, what = state.projects[project_id], f"standby of endpoint {endpoint_id}"
            endpoint = project.endpoints[endpoint_id]
            own = hosts.get(endpoint.compute_host)
            is_needed = own is not None and own.answers and endpoint_id in own.ports
            is_there = self._has_ready_standby(endpoint_id, endpoint)
            if is_needed:
                self._seen_running_at[endpoint_id] = now
            missing += not endpoint.standby_host or (is_needed and not is_there)
            renewed_at, told = self._renewed.get(endpoint_id, (0, None))
            if choose_standby_host(state, project, endpoint_id, answering, gone) != endpoint.standby_host:
                if endpoint.compute_host in answering:  # else another control plane may see more
                    change = partial(place, project_id=project_id, endpoint_id=endpoint_id)
                    jobs.begin(what, partial(self._log.decide, f"place the {what}", change))
            elif is_needed and endpoint.standby_host in answering:
                is_due = not is_there or told is not project or now >= renewed_at + _RENEW_S
                if is_due and jobs.begin(what, partial(self._renew, project_id, endpoint_id, endpoint)):
                    self._renewed[endpoint_id] = now, project
        MISSING_STANDBYS.set(missing)

    async def _renew(self, project_id: str, endpoint_id: str, planned: Endpoint) -> None:
        state = self._log.state  # the job may have waited for its turn
        endpoint = state.project(project_id).endpoint(endpoint_id)
        if (endpoint.moves, endpoint.standby_host) == (planned.moves, planned.standby_host) and planned.standby_host:
            await self._computes.keep_standby(state, project_id, endpoint_id)


def _begin(jobs: Jobs, subject: str, job: Callable[[], Awaitable[None]]) -> Iterator[tuple[str, str]]:
    """Begin a failover, and yield why the last attempt at it failed, if it did."""
    jobs.begin(f"failover of {subject}", job)
    if failure := jobs.failure(f"failover of {subject}"):
        yield subject, failure


def _storage_of(state: State, project: Project, endpoint: Endpoint, cause: str) -> list[str]:
    """The addresses of its safekeepers, or of its pageserver."""
    members = project.timelines[project.branch(endpoint.branch).timeline].safekeepers
    nodes = [state.safekeepers[i] for i in members] if cause == Cause.SAFEKEEPERS else [state.pageservers[project.pageserver]]
    return [Address(node.host, node.port).netloc for node in nodes]


def _endpoints(state: State) -> Iterator[tuple[str, Project, str, Endpoint]]:
    for project_id, project in state.peek():
        if not (project.deleting or project.recoverable_until):
            yield from ((project_id, project, i, endpoint) for i, endpoint in project.endpoints.items())
