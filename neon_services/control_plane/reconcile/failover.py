"""Moves work from unreachable nodes without waiting for a client, and keeps the standbys that make that fast.

Invariants: safety never depends on a verdict here, because terms fence computes and generations fence pageservers. Work goes
only to a node that answers. A control plane moves only endpoints that it knows to run, or whose standby it sees, so two that
reach different hosts do not pass an endpoint back and forth.
"""

import asyncio
import logging
import math
import time
from collections.abc import Iterator
from functools import partial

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

log = logging.getLogger(__name__)

_RENEW_S = STANDBY_LIFE_S / 6
_SHUTDOWN_S = 5.0


class Failover:
    """One for the control plane."""

    def __init__(self, control_log: ControlLog, probes: Probes, computes: Computes, reconciler: Reconciler) -> None:
        self._log, self._probes, self._computes, self._reconciler = control_log, probes, computes, reconciler
        self._listed: State | None = None
        self._with_standby: list[tuple[str, str]] = []  # of that state: project and endpoint
        self._unstarted: list[tuple[str, str]] = []
        self._renewed: dict[str, tuple[float, Project]] = {}  # by endpoint: when its standby was last told, and what
        self._seen_running_at: dict[str, float] = {}  # of endpoints that have a standby

    async def run(self) -> None:
        """Until cancelled."""
        async with asyncio.TaskGroup() as work:
            moves, standbys = Jobs(work, at_once=16, retry_s=1), Jobs(work, at_once=4, retry_s=5)
            while True:
                self._probes.send(self._log.state, work)
                self._list_endpoints(self._log.state)
                self._leave_pageservers(self._log.state, moves)  # first: the endpoints of the same machine need them
                self._leave_hosts(self._log.state, moves)
                self._retry_starts(self._log.state, moves)
                self._keep_standbys(self._log.state, standbys)
                await asyncio.sleep(PERIOD_S)
                self._probes.count()

    def _leave_pageservers(self, state: State, jobs: Jobs) -> None:
        nodes = self._probes.pageservers
        gone = frozenset(i for i, node in nodes.items() if node.down_s >= self._probes.patience.short_s)
        health = Health(gone, frozenset(), frozenset(i for i in state.pageservers if i not in nodes or not nodes[i].answers))

        async def move() -> None:
            moved = await self._log.decide("tenants move", partial(move_tenants, health=health, now=time.time()))
            if moved:
                FAILOVERS.labels("tenant").inc(len(moved))
                log.warning("%d projects fail over from unreachable pageservers %s", len(moved), sorted(gone))
            running = {i for host in self._probes.hosts.values() for i in host.ports}
            for project_id in sorted(moved, key=lambda i: running.isdisjoint(self._log.state.projects[i].endpoints)):
                jobs.begin(f"attaching project {project_id}", partial(self._reconciler.reconcile, project_id))

        if gone and any(project.pageserver in gone for _, project in state.peek()) and choose_moves(state, health, time.time()):
            jobs.begin("failover of pageservers", move)

    def _leave_hosts(self, state: State, jobs: Jobs) -> None:
        hosts, patience = self._probes.hosts, self._probes.patience
        lost = {name: host for name, host in hosts.items() if host.down_s >= patience.short_s}
        may_run = any(host.ports or host.expected for host in lost.values()) or any(host.standbys for host in hosts.values())
        if not lost or not (may_run or self._unstarted) or not any(host.answers for host in hosts.values()):
            return
        for project_id, project, endpoint_id, endpoint in _endpoints(state):
            host = lost.get(endpoint.compute_host)
            if host is None or endpoint.disabled:
                continue
            standby, pageserver = hosts.get(endpoint.standby_host), self._probes.pageservers.get(project.pageserver)
            is_ready = standby is not None and standby.answers and endpoint_id in standby.standbys
            should_run = host.may_run(endpoint_id) or endpoint.start_until > time.time()
            if not should_run and not (is_ready and self._ran_lately(endpoint_id, host)):
                continue
            # a start would wait for a pageserver that is about to be replaced
            if (is_ready and (pageserver is None or pageserver.answers)) or host.down_s >= patience.long_s:
                move = partial(self._fail_over, project_id, endpoint_id, endpoint.compute_host, host)
                jobs.begin(f"failover of endpoint {endpoint_id}", move)

    def _ran_lately(self, endpoint_id: str, host: Probed) -> bool:
        """A host that shuts down stops its endpoints just before it falls silent. A standby survives a suspension, too."""
        silent_since = time.monotonic() - host.down_s
        return not host.has_answered or self._seen_running_at.get(endpoint_id, -math.inf) > silent_since - _SHUTDOWN_S

    async def _fail_over(self, project_id: str, endpoint_id: str, left: str, host: Probed) -> None:
        error = NodeError(f"unreachable for {host.down_s:g} s")
        await self._computes.relocation.move_away(project_id, endpoint_id, left, error)
        host.ports.pop(endpoint_id, None)
        host.expected.pop(endpoint_id, None)
        await self._start(project_id, endpoint_id)

    def _retry_starts(self, state: State, jobs: Jobs) -> None:
        """A start after a move can fail because the storage has lost nodes too, or end with its control plane."""
        for project_id, endpoint_id in self._unstarted:
            endpoint = state.projects[project_id].endpoints[endpoint_id]
            host = self._probes.hosts.get(endpoint.compute_host)
            if endpoint.start_until > time.time() and (host is None or host.answers):
                jobs.begin(f"failover of endpoint {endpoint_id}", partial(self._retry, project_id, endpoint_id))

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
        self._listed, now = state, time.time()
        self._unstarted = [(project_id, i) for project_id, _, i, e in _endpoints(state) if e.start_until > now]
        self._with_standby = [(project_id, i) for project_id, _, i, e in _endpoints(state) if e.standby]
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
            own, standby = hosts.get(endpoint.compute_host), hosts.get(endpoint.standby_host)
            is_needed = own is not None and own.answers and endpoint_id in own.ports
            is_there = standby is not None and standby.answers and endpoint_id in standby.standbys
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


def _endpoints(state: State) -> Iterator[tuple[str, Project, str, Endpoint]]:
    for project_id, project in state.peek():
        if not (project.deleting or project.recoverable_until):
            yield from ((project_id, project, i, endpoint) for i, endpoint in project.endpoints.items())
