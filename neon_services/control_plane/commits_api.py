"""The operator's route that finds the last commit of a timeline, for the programs that copy WAL or pages from the nodes."""

from aiohttp import web

from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.client import NodeError
from neon_services.ground.http import ApiError, json_response


class CommitsApi:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/control/v1/timeline/{timeline}/confirm_commits", self.confirm)]

    async def confirm(self, request: web.Request) -> web.Response:
        """Answer with the timeline's last commit LSN. After a crash, the safekeepers learn of the last commits only from the
        next compute, which this starts.
        """
        state, timeline = await self._services.computes.newest_state(), request.match_info["timeline"]
        project = next((project for _, project in state.peek() if project.has_timeline(timeline)), None)
        if project is None:
            raise ApiError(404, f"timeline {timeline} does not exist")
        try:
            lsn = await self._services.timelines.last_commit(state, project, timeline, may_wake=True)
        except NodeError as error:
            raise ApiError(503, str(error)) from error
        return json_response({"commit_lsn": lsn})
