"""Keeps a follower at work for each project with a source, and records what the followers have to wait for.

Invariants: the log has a source's WAL timeline before any WAL of it is taken. A source that is not followed any more, for
whatever reason, is asked to drop the slot until it has, or the operator has been told how for ``RELEASE_S``.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import msgspec
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.followers import Followers
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.nodes.verdicts import judge_follower
from neon_services.control_plane.reconcile.fresh_copies import FreshCopyWork
from neon_services.control_plane.reconcile.jobs import Jobs
from neon_services.control_plane.state.fresh_copies import remove_copy_branch
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Project, State
from neon_services.control_plane.state.placement import choose_compute_host, usable_compute_hosts
from neon_services.control_plane.state.sources import Follow
from neon_services.ground.auth import Scope
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import format_lsn, parse_lsn
from neon_services.protocols import follow as protocol
from neon_services.protocols.follow import Origin, Report
from neon_services.protocols.health import Cause, Problem

log = logging.getLogger(__name__)

PERIOD_S = 1.0
RELEASE_S = 86400.0
_RELEASE_PERIOD_S = 5.0
_FAILOVER_S = 5.0
_GRACE_S = 30.0  # for a restart of either side
_LAG_MAX_S = 60.0
_RECORD_PERIOD_S = 60.0


@dataclass(frozen=True, slots=True)
class Status:
    """The status of a project's following, from the control log and the follower's last report."""

    state: protocol.State
    message: str
    lag_s: float
    report: Report

    @property
    def is_problem(self) -> bool:
        """Return whether the following has stopped or lags too far. A copy may take any time."""
        return self.state == "stopped" or (self.state != "copying" and self.lag_s > (_GRACE_S if self.message else _LAG_MAX_S))


def status_of(followers: Followers, project_id: str, project: Project, follow: Follow) -> Status:
    heard = followers.heard(project_id)
    if not project.is_following:
        left = "" if follow.is_released else how_to_release(follow)
        if follow.stopped and not (follow.ended_at or project.recoverable_until or project.deleting):
            return Status("stopped", f"{follow.stopped}. {left}".strip(". "), time.monotonic() - heard.current_at, Report())
        return Status("ended", left, 0, Report())
    report, is_current = heard.report, heard.report.state == "following" and not heard.report.message
    if reason := follow.fresh_copy.reason if follow.fresh_copy else report.timeline == follow.timeline and report.outdated:
        is_own = (branch := project.branches.get(follow.subscriber)) is not None and report.timeline == branch.timeline
        trouble = f": {report.message}" if is_own and report.state in ("waiting", "stopped") else ""
        message = f"a fresh copy is being made, because {reason}{trouble}"
        return Status(report.state if trouble else "copying", message, time.monotonic() - heard.current_at, report)
    if not follow.copied_at and not report.message:
        return Status("starting" if report.state == "starting" else "copying", "", 0, report)
    return Status(report.state, report.message, report.lag_s if is_current else time.monotonic() - heard.current_at, report)


def note_source(follow: Follow, report: Report) -> None:
    """Keep in a draft what a follower has last seen at the source."""
    for name in ("settings", "logins", "survey"):
        if (seen := getattr(report, name)) is not None:
            setattr(follow, name, seen)


def how_to_release(follow: Follow) -> str:
    publication = f"; DROP PUBLICATION {follow.slot}" if follow.is_logical else ""
    hosts = " or ".join(f"{host}:{port}" for host, port in follow.login.addresses())
    return (
        f"The slot {follow.slot} may still hold WAL on {hosts}. It is dropped when that answers; or run there: "
        f"SELECT pg_drop_replication_slot('{follow.slot}'){publication}"
    )


class Following(Collector):
    """Gives the followers their orders and records their reports. Several control planes give the same orders."""

    def __init__(self, control_log: ControlLog, nodes: NodeClient, timelines: TimelineKeeper, followers: Followers) -> None:
        self._log, self._nodes, self._timelines, self._followers = control_log, nodes, timelines, followers
        self._found: tuple[State | None, dict[str, tuple[Project, Follow]]] = None, {}
        self._recorded_at: dict[str, float] = {}  # by project, when its verified LSN was last recorded
        self._silent_since: dict[tuple[str, str], float] = {}  # by project and the host of its follower

    def _sources(self) -> dict[str, tuple[Project, Follow]]:
        if (state := self._log.state) is not self._found[0]:
            self._found = state, {i: (project, project.follow) for i, project in state.peek() if project.follow}
            self._followers.forget_all_but(set(self._found[1]))
            self._recorded_at = {i: at for i, at in self._recorded_at.items() if i in self._found[1]}
            placed = {(i, follow.compute_host) for i, (_, follow) in self._found[1].items()}
            self._silent_since = {key: since for key, since in self._silent_since.items() if key in placed}
        return self._found[1]

    async def run(self) -> None:
        """Supervise the follower of each project with a source, until cancelled."""
        async with asyncio.TaskGroup() as work:
            jobs = Jobs(work, at_once=1000, retry_s=PERIOD_S)
            while True:
                for project_id, (project, follow) in self._sources().items():
                    if project.is_following or not follow.is_released:
                        jobs.begin(f"following in project {project_id}", partial(self._look_after, project_id, project, follow))
                await asyncio.sleep(PERIOD_S)

    async def _look_after(self, project_id: str, project: Project, follow: Follow) -> None:
        if not self._followers.may_order(project, follow):
            self._silent_since.pop((project_id, follow.compute_host), None)
            return None
        has_job = not (follow.is_logical and project.is_following)
        if has_job and (targets := self._targets(project_id, project, follow)):
            return await self._move(project_id, project, follow, targets)
        if (
            project.is_following
            and not project.timelines[follow.timeline].ready
            and not await self._may_copy(project_id, project, follow)
        ):
            return None
        work = FreshCopyWork(self._log, self._timelines, self._followers, project_id, project, follow)
        if follow.fresh_copy is not None and not await self._has_copy_branch(work):
            return None
        try:
            report = await self._followers.ask(project_id)
        except NodeError:
            self._silent_since.setdefault((project_id, follow.compute_host), time.monotonic())
            raise
        self._silent_since.pop((project_id, follow.compute_host), None)
        if project.is_following and report.outdated and report.timeline == follow.timeline:
            await work.go_back(report)
        elif project.is_following and follow.fresh_copy and report.state == "following" and report.verified_lsn:
            await work.take(report)
        elif project.is_following:
            await self._record(project_id, project, follow, report)
        elif not await self._note_release(project_id, follow, report):
            await asyncio.sleep(_RELEASE_PERIOD_S)
        return None

    async def _has_copy_branch(self, work: FreshCopyWork) -> bool:
        """Create the branch that receives a fresh copy, or remove it if following has ended.

        Return True once the branch is ready or gone, so that the follower can get its next order.
        """
        project, follow = work.project, work.follow
        branch = project.branches.get(follow.subscriber)
        if not project.is_following:
            if follow.subscriber:
                await self._change(work.project_id, follow, "ends its fresh copy", remove_copy_branch)
            return not follow.subscriber
        if branch is None and project.timelines[follow.timeline].ready:
            await work.add_branch()
        return branch is not None and project.timelines[branch.timeline].ready

    def _targets(self, project_id: str, project: Project, follow: Follow) -> set[str]:
        """Return the hosts to which the follower may move, or none if it stays."""
        state, probes = self._log.state, self._followers.probes
        usable = set(usable_compute_hosts(state, project.pg_version)) - {follow.compute_host}
        host = state.compute_hosts.get(follow.compute_host)
        is_failing = time.monotonic() > self._silent_since.get((project_id, follow.compute_host), math.inf) + _FAILOVER_S
        if host is None or probes is None or follow.compute_host not in probes.hosts:
            return usable if host is None or host.scheduling == "draining" or is_failing else set()
        groups = judge_follower(probes.observe(state), project, follow.compute_host, is_failing=is_failing)
        return next((usable & group for group in groups if usable & group), set())

    async def _move(self, project_id: str, project: Project, follow: Follow, targets: set[str]) -> None:
        """Move the follower to another host.

        The new follower's election fences the old one, which the reconciler removes when its host answers.
        """
        state = self._log.state
        host = choose_compute_host(state, project.pg_version, but=frozenset(state.compute_hosts.keys() - targets))
        log.warning("the follower of project %s moves from compute host %s to %s", project_id, follow.compute_host, host)
        await self._change(project_id, follow, "moves", lambda _, draft: setattr(draft, "compute_host", host))

    async def _may_copy(self, project_id: str, project: Project, follow: Follow) -> bool:
        """Return whether the first copy has yet to be made. When the pageserver has it, the safekeepers get the timeline."""
        state = self._log.state
        if follow.is_logical or project.attached_generation != project.generation:
            return False
        url = f"{self._timelines.tenant_url(state, project)}/timeline/{follow.timeline}"
        if (info := await self._nodes.find(Scope.PAGESERVER_API, url)) is None:
            return True
        if "source_origin" not in info:
            reason = "a control plane of an earlier release has made an empty branch: upgrade all, and follow the source again"
            await self._change(project_id, follow, "has stopped", lambda _, draft: setattr(draft, "stopped", reason))
            return False
        origin = msgspec.convert(info["source_origin"], Origin)
        missing = await self._timelines.register(state, project, follow.timeline, format_lsn(origin.start_lsn))

        def mark(changed: Project, draft: Follow) -> None:
            timeline = changed.timelines[follow.timeline]
            timeline.ready, timeline.safekeepers_missing, timeline.first_lsn = True, missing, format_lsn(origin.consistent_lsn)
            draft.start_lsn, draft.history = origin.start_lsn, origin.history

        await self._change(project_id, follow, "has its files", mark)
        return False

    async def _record(self, project_id: str, project: Project, follow: Follow, report: Report) -> None:
        timeline, wanted = project.timelines[follow.timeline], msgspec.structs.replace(follow)
        first_lsn = timeline.first_lsn
        if report.is_final:
            wanted.stopped = report.message or "the follower has stopped"
        if report.new_history and follow.history and report.new_history[-1][0] >= follow.history[-1][0]:
            wanted.history = report.new_history
        wanted.subscriber_id = follow.subscriber_id or report.subscriber_id
        note_source(wanted, report)
        if not follow.copied_at and timeline.ready:
            if follow.is_logical and report.state == "following":
                first_lsn = (
                    format_lsn(report.verified_lsn)
                    if report.verified_lsn
                    else await self._timelines.last_commit(self._log.state, project, follow.timeline, may_wake=True)
                )
                wanted.copied_at = time.time()
            elif not follow.is_logical and report.lsn >= max(parse_lsn(first_lsn), follow.start_lsn + 1):
                wanted.copied_at = time.time()

        verified = timeline.verified_lsn  # for branches that are made while the follower does not answer
        is_due = not verified or wanted != follow or time.monotonic() > self._recorded_at.get(project_id, 0) + _RECORD_PERIOD_S
        if is_due and report.timeline == follow.timeline and report.verified_lsn > parse_lsn(verified or "0/0"):
            verified, self._recorded_at[project_id] = format_lsn(report.verified_lsn), time.monotonic()

        def record(changed: Project, _: Follow) -> None:
            changed.follow, changed.timelines[follow.timeline].verified_lsn = wanted, verified
            if wanted.copied_at != follow.copied_at:  # no earlier time can be branched
                made, branch = changed.timelines[follow.timeline], changed.branches[follow.branch]
                made.first_lsn, made.created_at, branch.created_at = first_lsn, wanted.copied_at, wanted.copied_at

        if wanted != follow or verified != timeline.verified_lsn:
            await self._change(project_id, follow, "has news", record)

    async def release(self, project_id: str) -> str:
        """Drop a deleted project's slot at its source now. Return instructions for the operator if that fails, or else ""."""
        follow = self._log.state.projects[project_id].follow
        if follow is None or follow.is_released:
            return ""
        try:
            report = await self._followers.ask(project_id, "sync")
            if report.state == "ended" and await self._note_release(project_id, follow, report):
                return ""
        except NeonError as error:
            log.warning("project %s has not left its source yet: %s", project_id, error)
        return how_to_release(follow)

    async def _note_release(self, project_id: str, follow: Follow, report: Report) -> bool:
        """Record that the source is released, and return whether it needs no further attempt."""
        if report.state != "ended" and not 0 < follow.ended_at < time.time() - RELEASE_S:
            return False

        def release(changed: Project, draft: Follow) -> None:
            draft.is_released = not changed.is_following
            if draft.ended_at:
                changed.follow = None  # and with it the password

        await self._change(project_id, follow, "has left its source", release)  # the reconciler removes the job
        return True

    async def _change(self, project_id: str, follow: Follow, what: str, change: Callable[[Project, Follow], object]) -> None:
        """Apply a change to the following, unless another decision came first. The next round then checks again."""

        def decide(state: State) -> None:
            project = state.projects.get(project_id)
            if project is not None and project.follow == follow:
                change(project, project.follow)

        await self._log.decide(f"the follower of {project_id} {what}", decide)

    def _statuses(self) -> Iterator[tuple[str, Project, Status]]:
        for project_id, (project, follow) in self._sources().items():
            yield project_id, project, status_of(self._followers, project_id, project, follow)

    def findings(self) -> tuple[list[Problem], list[str]]:
        """Return the followers' problems and notes for the cluster's status."""
        problems, notes = [], []
        for _, project, status in self._statuses():
            message = "".join(c if c.isprintable() else " " for c in status.message)  # it may quote the source
            if status.report.comparison and status.report.comparison.different:
                text = f"project {project.name} has other rows than its source: see `neon-admin source {project.name}`"
                problems.append(Problem(Cause.SOURCE, text, False))
            if status.is_problem:
                reason = message or f"it is {status.lag_s:.0f} s behind"
                problems.append(Problem(Cause.SOURCE, f"project {project.name} does not follow its source: {reason}", False))
            elif status.state != "ended":
                notes.append(f"Project {project.name} has a source, and is {status.state}{message and ': '}{message}.")
            elif message:
                notes.append(f"Project {project.name}: {message}")
        return problems, notes

    def collect(self) -> Iterator[Metric]:
        texts = {
            "lag_seconds": "Age of the oldest WAL of the source that has not arrived, or time since following was interrupted",
            "lag_bytes": "WAL of the source that has not arrived",
            "slot_bytes": "WAL that the slot holds on the source, as of the follower's last look",
            "stopped": "1 if following has stopped until an operator acts",
        }
        families = [
            GaugeMetricFamily(f"control_plane_follow_{n}", text, labels=["project", "project_id"]) for n, text in texts.items()
        ]
        for project_id, project, status in self._statuses():
            values = (status.lag_s, status.report.lag_bytes, status.report.slot_bytes, status.state == "stopped")
            for family, value in zip(families, values, strict=True) if status.state != "ended" else ():
                family.add_metric([project.name, project_id], value)
        yield from families
