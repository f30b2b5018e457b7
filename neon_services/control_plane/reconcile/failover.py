"""Moves work from failed nodes without waiting for a client. ``nodes/verdicts.py`` decides, and this file acts.

Invariants: safety never depends on a verdict, because terms fence computes and generations fence pageservers. A control plane
moves only endpoints that it knows to run, or whose standby it sees; a suspended one moves at its next connection.
"""

import asyncio
import logging
import math
import socket
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.computes import CANNOT_START, Computes
from neon_services.control_plane.nodes.metrics import FAILOVERS
from neon_services.control_plane.nodes.observations import PERIOD_S, Fault, Observations, address_of, is_broken, is_usable
from neon_services.control_plane.nodes.probes import Probes
from neon_services.control_plane.nodes.verdicts import (
    Move,
    Wait,
    fit_pageservers,
    has_ready_standby,
    judge_endpoint,
    judge_reader,
    judge_tenant,
    may_hang,
)
from neon_services.control_plane.reconcile.instability import (
    behind_broken_links,
    broken_links,
    failing_witnesses,
    restless_work,
)
from neon_services.control_plane.reconcile.jobs import Jobs
from neon_services.control_plane.reconcile.rebalance import CALM_S, Health, fail_over_tenants
from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.reconcile.standbys import Standbys
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Project, State
from neon_services.protocols.health import Problem
from neon_services.protocols.links import SETTLE_S

log = logging.getLogger(__name__)

_Waits = Iterator[tuple[str, str]]


class Failover:
    """Probes the nodes, and moves work off those that have failed."""

    def __init__(self, control_log: ControlLog, probes: Probes, computes: Computes, reconciler: Reconciler) -> None:
        self._log, self._probes, self._computes, self._reconciler = control_log, probes, computes, reconciler
        reconciler.confirm = self._confirm
        self._standbys = Standbys(control_log, computes)
        self._listed: State | None = None
        self._project_of: dict[str, str] = {}  # of that state, by endpoint
        self._unstarted: set[str] = set()
        self._due: dict[str, Move[str]] = {}  # by endpoint, as of the last round
        self._rescues: dict[str, tuple[Project, Move[int]]] = {}  # likewise by project
        self._bucket_silent_at = -math.inf
        self._troubled_at: dict[int, float] = {}  # by pageserver
        #: Why each failover that is due has not happened, by "endpoint ID" or "project ID", as of the last round.
        self.waits: dict[str, str] = {}

    async def run(self) -> None:
        """Probe the nodes, fail over their work and keep standbys running, until cancelled."""
        async with asyncio.TaskGroup() as work:
            moves, standbys = Jobs(work, at_once=16, retry_s=1), Jobs(work, at_once=4, retry_s=5)
            reads, restarts = Jobs(work, at_once=1, retry_s=1), Jobs(work, at_once=4, retry_s=15)
            while True:
                if self._probes.witnesses.note_entry(self._log.number):
                    reads.begin("reading the decisions of other control planes", self._catch_up)
                self._probes.send(self._log.state, work)
                self._list_endpoints(self._log.state)
                seen = self._probes.observe(self._log.state)
                self._move_work(seen, moves)
                self._standbys.keep(seen, standbys)
                self._restart_interrupted(restarts)
                await asyncio.sleep(PERIOD_S)
                self._probes.count()

    def problems(self) -> list[Problem]:
        """Return the problems of broken links, failing witnesses, and work that keeps moving."""
        seen = self._probes.observe(self._log.state)
        return [*broken_links(seen, socket.gethostname()), *failing_witnesses(seen), *restless_work(seen)]

    def behind_broken_links(self) -> set[tuple[str, str]]:
        return behind_broken_links(self._probes.observe(self._log.state))

    async def _catch_up(self) -> None:
        await self._log.read()
        if _is_troubled(self._probes.observe(self._log.state)):  # the other may not reach all nodes that have to be told
            self._reconciler.hurry()

    async def _confirm(self, state: State, health: Health) -> Health:
        """Return the pageservers' health for the reconciler, which only drains and rebalances.

        It must fill no pageserver that has a broken link or had one recently.
        """
        seen, calm_since = self._probes.observe(state), time.monotonic() - CALM_S
        fit = fit_pageservers(seen, list(state.safekeepers)) if seen.has_any_quorum else set()
        able = fit - await self._probes.without_bucket(state, fit)
        calm = {i for i in able if _is_linked(seen, i)}
        calm -= {i for i, at in self._troubled_at.items() if at > calm_since and i in fit and state.pageservers[i].left_at}
        return Health(frozenset(), calm & health.answering, frozenset(seen.pageservers.keys() - (able or fit)))

    def _move_work(self, seen: Observations, jobs: Jobs) -> None:
        """Begin the failovers that are due, and report those that wait."""
        self._due, self._rescues = {}, {}
        if self._log.is_silent:
            self._bucket_silent_at = time.monotonic()
        waits = dict(self._judge(seen, jobs)) if _is_troubled(seen) else {}
        waits.update(self._retry_starts(seen, jobs))
        for subject, reason in waits.items():
            logged = (self.waits.get(subject), *(jobs.failure(f"{kind} of {subject}") for kind in ("move", "failover")))
            if reason not in logged:
                log.warning("%s waits for its failover: %s", subject, reason)
        self.waits = waits

    @property
    def _lacks_bucket(self) -> bool:
        """Return whether the bucket is silent or has only just returned.

        The same fault may have ended for nodes too, and the witnesses have yet to notice.
        """
        return time.monotonic() < self._bucket_silent_at + SETTLE_S

    def _judge(self, seen: Observations, jobs: Jobs) -> _Waits:
        staying: dict[str, list[str]] = defaultdict(list)  # by project, the endpoints that neither move nor wait to
        for project_id, project, endpoint_id in self._running(seen):
            match verdict := judge_endpoint(seen, project, endpoint_id):
                case Move():
                    yield from self._begin_move(jobs, project_id, project, endpoint_id, verdict)
                case Wait():
                    yield f"endpoint {endpoint_id}", verdict.value
                case None:
                    staying[project_id].append(endpoint_id)
        suspects = {i for i, node in seen.pageservers.items() if not node.answers or node.fault or not _is_linked(seen, i)}
        self._troubled_at |= dict.fromkeys(suspects, time.monotonic())
        rescues = self._rescues
        for project_id, project in seen.state.peek() if suspects else ():
            if project.pageserver in suspects:
                readers = {project.endpoints[i].compute_host for i in staying.get(project_id, ())}
                match outcome := judge_tenant(seen, project, readers):
                    case Move() if self._lacks_bucket:
                        yield f"project {project_id}", Wait.NO_BUCKET.value
                    case Move():
                        rescues[project_id] = project, outcome
                    case Wait():
                        yield f"project {project_id}", outcome.value
        if rescues:
            jobs.begin("failover of pageservers", partial(self._move_tenants, rescues, jobs))
        for project_id in staying.keys() - rescues.keys():
            project = seen.state.projects[project_id]
            for endpoint_id in staying[project_id]:
                if move := judge_reader(seen, project, project.endpoints[endpoint_id]):
                    yield from self._begin_move(jobs, project_id, project, endpoint_id, move)

    def _running(self, seen: Observations) -> Iterator[tuple[str, Project, str]]:
        """Yield the endpoints that should run.

        A host can stay lost for days, so this does not go through the suspended ones.
        """
        named = (ids for host in seen.hosts.values() for ids in (host.ports, host.expected, host.standbys))
        for endpoint_id in sorted(self._unstarted.union(*named) & self._project_of.keys()):
            project = seen.state.projects[self._project_of[endpoint_id]]
            endpoint = project.endpoints[endpoint_id]
            host = seen.hosts.get(endpoint.compute_host)
            if host is None or endpoint.disabled or (host.answers and endpoint_id in host.standbys):
                continue
            has_standby = not host.answers and has_ready_standby(seen, endpoint_id, endpoint)
            start_is_pending = endpoint.start_until > time.time()
            if host.may_run(endpoint_id) or start_is_pending or (has_standby and self._standbys.ran_lately(endpoint_id, host)):
                yield self._project_of[endpoint_id], project, endpoint_id

    async def _move_tenants(self, rescues: dict[str, tuple[Project, Move[int]]], jobs: Jobs) -> None:
        """Fail over tenants to pageservers that can read the bucket.

        A pageserver that cannot finds that out only when it is asked.
        """
        candidates = {i for _, move in rescues.values() for group in move.targets for i in group}
        accused = {project.pageserver for project, move in rescues.values() if move.why == Fault.BUCKET.value}
        unable = await self._probes.without_bucket(self._log.state, candidates | accused)
        chosen = {}
        for project_id, (project, move) in rescues.items():
            able = next((group - unable for group in move.targets if group - unable), None)
            has_recovered = project.pageserver in accused - unable
            if not has_recovered and (able or move.hold is None):  # all may just be slow, and the tenant has nothing to lose
                chosen[project_id] = project, able or move.targets[0]

        def move_those_still_due(draft: State) -> dict[str, int]:
            return fail_over_tenants(draft, {i: one for i, one in chosen.items() if i in self._rescues}, time.time())

        moved = await self._log.decide("tenants fail over", move_those_still_due)
        FAILOVERS.labels("tenant").inc(len(moved))
        for node_id, why in sorted({(rescues[i][0].pageserver, rescues[i][1].why) for i in moved}):
            log.warning("projects fail over from pageserver %d, which %s", node_id, why)
        running = {self._project_of.get(i) for host in self._probes.hosts.values() for i in host.ports}
        for project_id in filter(running.__contains__, moved):
            jobs.begin(f"attaching project {project_id}", partial(self._reconciler.reconcile, project_id))
        self._reconciler.hurry()  # for those that sleep

    def _begin_move(self, jobs: Jobs, project_id: str, project: Project, endpoint_id: str, move: Move[str]) -> _Waits:
        if self._lacks_bucket:
            return iter([(f"endpoint {endpoint_id}", Wait.NO_BUCKET.value)])
        self._due[endpoint_id], left = move, project.endpoints[endpoint_id].compute_host
        # not the job of the start: one that hangs on this host must not hold up the move
        return _begin(jobs, f"endpoint {endpoint_id}", partial(self._move, jobs, project_id, endpoint_id, left), "move")

    async def _move(self, jobs: Jobs, project_id: str, endpoint_id: str, left: str) -> None:
        no_room = NodeError(Wait.NO_ROOM.value)
        await self._computes.relocation.move_away(project_id, endpoint_id, left, no_room, lambda: self._due.get(endpoint_id))
        if self._log.state.project(project_id).endpoint(endpoint_id).compute_host == left:
            return
        if host := self._probes.hosts.get(left):
            host.ports.pop(endpoint_id, None)
            host.expected.pop(endpoint_id, None)
        jobs.begin(f"failover of endpoint {endpoint_id}", partial(self._retry, project_id, endpoint_id))

    def _retry_starts(self, seen: Observations, jobs: Jobs) -> _Waits:
        """Retry the starts of moved endpoints.

        Such a start can fail because the storage has lost nodes too, or end with its control plane.
        """
        for endpoint_id in sorted(self._unstarted):
            project_id = self._project_of[endpoint_id]
            endpoint = seen.state.projects[project_id].endpoints[endpoint_id]
            host = seen.hosts.get(endpoint.compute_host)
            if endpoint.start_until > time.time() and (host is None or host.answers):
                yield from _begin(jobs, f"endpoint {endpoint_id}", partial(self._retry, project_id, endpoint_id), "failover")

    def _restart_interrupted(self, jobs: Jobs) -> None:
        """Restart the endpoints that a crash or reboot has stopped.

        No client may come to wake an endpoint that only runs scheduled jobs.
        """
        for host, endpoint_id in self._probes.take_interrupted():
            if project_id := self._project_of.get(endpoint_id):
                jobs.begin(f"restart of endpoint {endpoint_id}", partial(self._restart, project_id, endpoint_id, host))

    async def _restart(self, project_id: str, endpoint_id: str, host: str) -> None:
        state = await self._log.read()
        project = state.project(project_id)
        endpoint = project.endpoint(endpoint_id)
        is_held = endpoint.disabled or endpoint.leaving_until > time.time() or project.is_paused(endpoint)
        if endpoint.compute_host == host and not is_held:
            await self._computes.wake(project_id, endpoint_id, state)

    async def _retry(self, project_id: str, endpoint_id: str) -> None:
        """Start the endpoint unless its pageserver is in doubt.

        A promotion on a pageserver that is about to be replaced would lose the standby's cache.
        """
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
        """Update the index of endpoints, but only for the projects that have changed, because there may be many."""
        if self._listed is state:
            return
        before, is_first, self._listed = self._listed.projects if self._listed else {}, self._listed is None, state
        changed = [i for i, one in state.peek() if before.get(i) is not one] + [i for i in before if i not in state.projects]
        for project_id in changed:
            old, new = before.get(project_id), state.projects.get(project_id)
            for endpoint_id in old.endpoints if old else ():
                self._project_of.pop(endpoint_id, None)
                self._unstarted.discard(endpoint_id)
            if new is not None and not (new.deleting or new.recoverable_until):
                self._project_of |= dict.fromkeys(new.endpoints, project_id)
                self._unstarted |= {i for i, endpoint in new.endpoints.items() if endpoint.start_until > time.time()}
            if new is not None and not is_first:
                self._probes.ages.note(_failovers(new) - _failovers(old))
            self._standbys.note(project_id, new)


def _failovers(project: Project | None) -> set[float]:
    return set(project.failovers).union(*(one.failovers for one in project.endpoints.values())) if project else set()


def _is_troubled(seen: Observations) -> bool:
    """Return whether any verdict could be a move or a wait."""
    nodes = (*seen.hosts.values(), *seen.pageservers.values())
    is_failing = any(not node.answers or node.fault or node.troubles or may_hang(node) for node in nodes)
    return is_failing or any(map(is_broken, (link for row in seen.rows.values() for link in row.values())))


def _is_linked(seen: Observations, node_id: int) -> bool:
    """Return whether every witness and this control plane reach the pageserver."""
    address = address_of(seen.state.pageservers[node_id])
    return not may_hang(seen.pageservers[node_id]) and all(is_usable(row.get(address)) for row in seen.rows.values())


def _begin(jobs: Jobs, subject: str, job: Callable[[], Awaitable[None]], kind: str) -> _Waits:
    """Begin a failover, and yield why the last attempt at it failed, if it did."""
    jobs.begin(f"{kind} of {subject}", job)
    if failure := jobs.failure(f"{kind} of {subject}"):
        yield subject, failure
