"""A point of a following branch has all that the source had committed by then, or says that it has not."""

from dataclasses import replace

from neon_services.control_plane.api.copies import Point
from neon_services.control_plane.api.follow.source_state import update_project
from neon_services.control_plane.api.middleware import read_time
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.state.model import Refused
from neon_services.ground.lsn import format_lsn, parse_lsn
from neon_services.ground.pgtime import precise_time


async def catch_up(services: Services, project_id: str, branch_id: str, *, waits: bool) -> str:
    """Wait shortly for what the branch's source has now, if it has one; why that has not arrived. Raises Refused."""
    project = services.log.state.project(project_id)
    follow = project.follow_of(branch_id)
    if follow is not None and not follow.copied_at:
        if follow.stopped:
            raise Refused(422, f"the first copy of the source has failed: {follow.stopped}")
        raise Refused(423, "the first copy of the source is not complete: try again when it is")
    if follow is None:
        project.refuse_if_following(branch_id, "its copy is incomplete")
        return ""
    obstacle = ""
    if waits and follow.fresh_copy is None:
        try:
            obstacle = follow.stopped or (await services.followers.ask(project_id, "sync")).obstacle
        except NodeError as error:
            obstacle = f"the follower does not answer: {error.reason}"
    if waits:
        await update_project(services, project_id)
    project = services.log.state.project(project_id)
    if not project.timelines[project.branch(branch_id).timeline].ready:  # it has just gone back to a verified state
        await services.reconciler.reconcile(project_id)
    if (copy := (project.follow_of(branch_id) or follow).fresh_copy) is None:
        return obstacle
    if copy.is_unverified:
        raise Refused(423, "no state of the branch is known to fit the source's schema: wait for its fresh copy")
    return f"a fresh copy is being made, because {copy.reason}" if waits else ""


def verified_lsn(services: Services, project_id: str, timeline: str) -> int:
    """Return the LSN at which a logical follower's timeline last had a state of its source, or 0 if it has no such limit."""
    project, report = services.log.state.project(project_id), services.followers.heard(project_id).report
    follow, recorded = project.follow, parse_lsn(project.timelines[timeline].verified_lsn or "0/0")
    is_followed = follow is not None and follow.timeline == timeline and not follow.ended_at
    return max(recorded, report.verified_lsn) if is_followed and report.timeline == timeline else recorded


async def verified(services: Services, project_id: str, point: Point, *, is_exact: bool) -> Point:
    """Return the last point up to this one at which a logical follower's rows fitted its schema.

    Raises Refused, NodeError.
    """
    state, limit = services.log.state, verified_lsn(services, project_id, point.timeline)
    project = state.project(project_id)
    follow = project.follow
    if follow is not None and follow.timeline == point.timeline and follow.fresh_copy and not point.lsn:
        # Unlike the end, an LSN stays valid when the copy replaces this timeline.
        return replace(point, lsn=await services.timelines.last_commit(state, project, point.timeline, may_wake=True))
    if not limit or (point.lsn and parse_lsn(point.lsn) <= limit):
        return point
    if is_exact:
        raise Refused(422, f"the rows at {point.lsn} may not fit the source's schema: choose {format_lsn(limit)} or earlier")
    return replace(point, lsn=await services.timelines.point(state, project, point.timeline, format_lsn(limit), None))


async def whole_state(services: Services, project_id: str, asked: Point, *, is_exact: bool) -> Point:
    """Return the last state of a logical follower's source up to a point of the past. Raises Refused, NodeError.

    If that state is older than the point, the result has its time and a warning.
    """
    point, state = await verified(services, project_id, asked, is_exact=is_exact), services.log.state
    project = state.project(project_id)
    timeline, lsn = project.timelines[point.timeline], point.lsn
    if parse_lsn(lsn) > parse_lsn(timeline.followed_until or lsn):
        return point
    if timeline.is_standstill and not is_exact:
        if not project.has_timeline(timeline.ancestor):
            raise Refused(422, "the branch then had a state of its source that is older than the retained history")
        point = Point(timeline.ancestor, timeline.ancestor_lsn)
    elif not (timeline.followed_until or verified_lsn(services, project_id, point.timeline)):
        return point
    if (step := await services.timelines.source_state(state, project, point.timeline, point.lsn)) is None:
        if point == asked:
            return point
        until = await services.timelines.commit_time(state, project, point.timeline, point.lsn)
    elif is_exact:
        if step.is_held:
            return point
        raise Refused(422, f"the data at {lsn} are no state of the source: choose {format_lsn(step.lsn)}, or a time")
    else:
        until = step.time
        if not timeline.is_standstill:
            lsn = max(format_lsn(step.lsn), timeline.first_lsn or "0/0", key=parse_lsn)
            lsn = await services.timelines.point(state, project, point.timeline, lsn, None)
    warning = f"the branch has the source's state of {precise_time(until)}, the last one that was verified before that time"
    return Point(asked.timeline, lsn, warning, precise_time(until))


async def with_lag(services: Services, project_id: str, point: Point, moment: str | None, reason: str) -> Point:
    """Check a point of a branch that lags behind its source.

    The latest point gets a warning, and a time that has not arrived yet raises Refused.
    """
    state = services.log.state
    project, complete_at = state.project(project_id), services.followers.heard(project_id).complete_at
    if project.follow is not None and not project.follow.is_logical:  # else its commits have the times of their arrival
        complete_at = max(complete_at, await services.timelines.commit_time(state, project, point.timeline))
    until = precise_time(complete_at) if complete_at else ""
    if moment is None:
        lacks = f"the source's commits after {until}" if until else "the source's latest commits"
        return replace(point, warning=f"the branch may lack {lacks}: {reason}"[:500], time=until)
    if until and read_time(moment, "the point in time", future=False) > complete_at:
        raise Refused(422, f"the source's commits have arrived only up to {until}: choose no later time. The cause: {reason}")
    return point
