"""Scheduled snapshots: the routes, and the task that takes them. They expire like any other snapshot.

Invariant: one log entry adds the snapshot and advances ``scheduled_until``, so only one control plane serves a due time.
"""

import asyncio
import logging
import time
from functools import partial
from typing import Annotated

import msgspec
from aiohttp import web

from neon_services.control_plane.api.authorization import STATE
from neon_services.control_plane.api.copies import Point
from neon_services.control_plane.api.middleware import read_body
from neon_services.control_plane.api.services import Services, add_operation
from neon_services.control_plane.api.snapshots import add_snapshot
from neon_services.control_plane.reconcile.jobs import Jobs
from neon_services.control_plane.reconcile.plans import mark
from neon_services.control_plane.state.backup_schedule import check_schedule, due_retention_s
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Refused, ScheduleItem, State
from neon_services.ground.openapi import route
from neon_services.ground.validation import about

log = logging.getLogger(__name__)

_PERIOD_S = 5.0


class ScheduleBody(msgspec.Struct):
    """The body of PUT, and the response."""

    schedule: Annotated[list[ScheduleItem], about("Empty for no scheduled snapshots.")]


class ScheduleHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        schedule = "/projects/{project}/branches/{branch}/backup_schedule"
        return [web.get(schedule, self.get), web.put(schedule, self.put)]

    @route(role="viewer")
    async def get(self, request: web.Request) -> ScheduleBody:
        """Get the schedule of a branch's snapshots."""
        branch = request[STATE].project(request.match_info["project"]).branch(request.match_info["branch"])
        return ScheduleBody(branch.schedule)

    @route(role="developer", body=ScheduleBody)
    async def put(self, request: web.Request) -> ScheduleBody:
        """Replace the schedule of a branch's snapshots; existing ones keep their expiry."""
        body, branch_id = await read_body(request, ScheduleBody), request.match_info["branch"]
        check_schedule(body.schedule, self._services.limits.branches_limit)

        def replace(state: State) -> None:
            branch = state.project(request.match_info["project"]).branch(branch_id)
            if branch.schedule != body.schedule:
                branch.schedule, branch.scheduled_until = body.schedule, max(time.time(), branch.scheduled_until)

        await self._services.log.decide(f"backup schedule of {branch_id}", replace)
        return body


async def take_due(services: Services, project_id: str, branch_id: str, now: float) -> None:
    """Take a branch's snapshot if one is due. At the project's limit, record a failed operation instead. Raises NeonError."""

    def take(state: State, refusal: Refused | None = None) -> None:
        project = state.project(project_id)
        branch = project.branch(branch_id)
        if not (retention_s := due_retention_s(branch, now)):
            return
        branch.scheduled_until, operation = now, add_operation(project, "create_branch", branch=branch_id)
        if refusal is not None:
            project.finish(operation, f"the scheduled snapshot was skipped: {refusal}", refusal.status)
            mark(state, project_id, [], {}, [])  # drops the oldest operations
            return
        snapshot = add_snapshot(state, project, new_id("snap-"), branch_id, Point(branch.timeline, ""))
        snapshot.expires_at, snapshot.scheduled = now + retention_s, True

    try:
        await services.change(project_id, f"scheduled snapshot of {branch_id}", take)
    except Refused as error:
        log.warning("skipping the scheduled snapshot of branch %s: %s", branch_id, error)
        await services.log.decide(f"no scheduled snapshot of {branch_id}", partial(take, refusal=error))


async def keep_schedules(services: Services) -> None:
    """Take scheduled snapshots when they are due, until cancelled."""

    async def take(project_id: str, branch_id: str) -> None:
        state = services.log.state
        project = state.project(project_id)
        # fails while the pageserver is away: the snapshot would hold later data than its time says
        await services.timelines.point(state, project, project.branch(branch_id).timeline, None, None)
        await take_due(services, project_id, branch_id, time.time())

    async with asyncio.TaskGroup() as work:
        jobs = Jobs(work, at_once=4, retry_s=30)
        while True:
            for project_id, project in services.log.state.peek():
                for branch_id, branch in () if project.deleting or project.recoverable_until else project.branches.items():
                    if branch.schedule and due_retention_s(branch, time.time()) and project.timelines[branch.timeline].ready:
                        jobs.begin(f"scheduled snapshot of branch {branch_id}", partial(take, project_id, branch_id))
            await asyncio.sleep(_PERIOD_S)
