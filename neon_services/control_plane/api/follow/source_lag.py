"""A point of a following branch has all that the source had committed by then, or says that it has not."""

from dataclasses import replace

from neon_services.control_plane.api.copies import Point
from neon_services.control_plane.api.follow.source_state import update_project
from neon_services.control_plane.api.middleware import read_time
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.state.model import Refused
from neon_services.ground.pgtime import precise_time


async def catch_up(services: Services, project_id: str, branch_id: str, *, waits: bool) -> str:
    """Wait shortly for what the branch's source has now, if it has one; why that has not arrived. Raises Refused."""
    project = services.log.state.project(project_id)
    follow = project.follow_of(branch_id)
    if follow is not None and not follow.copied_at:
        if follow.stopped:
            raise Refused(422, f"the first copy of the source has failed: {follow.stopped}")
        raise Refused(423, "the first copy of the source is not complete: try again when it is")
    if follow is None or not waits:
        return ""
    try:
        obstacle = follow.stopped or (await services.followers.ask(project_id, "sync")).obstacle
    except NodeError as error:
        return f"the follower does not answer: {error.reason}"
    await update_project(services, project_id)
    return obstacle


async def with_lag(services: Services, project_id: str, point: Point, moment: str | None, reason: str) -> Point:
    """For a branch that is behind its source. Raises Refused for a moment that has not arrived."""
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
