"""The cluster for operators: the health of its nodes, and draining them. Neon has no such routes."""

import msgspec
from aiohttp import web

from neon_services.control_plane.api.middleware import API_KEY, STATE, format_time
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.overview import survey
from neon_services.control_plane.state.draining import set_draining
from neon_services.control_plane.state.model import Refused
from neon_services.ground.http import json_response


def _check_scope(request: web.Request) -> None:
    if request[API_KEY].project:
        raise Refused(403, "the cluster serves all projects: use an API key that is not limited to one")


class ClusterHandlers:
    """The routes."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        """All of them."""
        node = "/cluster/nodes/{kind}/{node}"
        return [
            web.get("/cluster", self.get),
            web.post(f"{node}/drain", self.drain),
            web.post(f"{node}/activate", self.activate),
        ]

    async def get(self, request: web.Request) -> web.Response:
        """All nodes, and the last recovery drill."""
        _check_scope(request)
        nodes, drill = await survey(request[STATE], self._services.nodes)
        shown = drill and msgspec.to_builtins(drill) | {"finished_at": format_time(drill.finished_at)}
        return json_response({"nodes": nodes, "recovery_drill": shown})

    async def drain(self, request: web.Request) -> web.Response:
        """Move a node's work away, in the background."""
        return await self._schedule(request, "draining")

    async def activate(self, request: web.Request) -> web.Response:
        """Let a node take work again."""
        return await self._schedule(request, "active")

    async def _schedule(self, request: web.Request, scheduling: str) -> web.Response:
        _check_scope(request)
        kind, node_id, draining = request.match_info["kind"], request.match_info["node"], scheduling == "draining"
        what = f"{kind} {node_id}: {scheduling}"
        await self._services.log.decide(what, lambda state: set_draining(state, kind, node_id, draining=draining))
        self._services.reconciler.hurry()
        return json_response({"kind": kind, "id": node_id, "scheduling": scheduling})
