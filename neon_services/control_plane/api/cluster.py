"""The cluster for operators: the health of its nodes, and draining them. Neon has no such routes."""

import asyncio
from typing import Annotated, TypedDict

from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.authorization import STATE
from neon_services.control_plane.api.middleware import format_time
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.overview import NodeHealth, NodeScheduling, survey
from neon_services.control_plane.state.draining import set_draining
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.health import Problem
from neon_services.protocols.judgement import Findings
from neon_services.protocols.usage import DrillResult


class RecoveryDrill(DrillResult):
    finished_at: resources.Time  # type: ignore[assignment]


class Cluster(TypedDict):
    nodes: list[NodeHealth]
    problems: Annotated[list[Problem], about("Empty when the cluster is healthy.")]
    recovery_drill: Annotated[RecoveryDrill | None, about("Null when no reachable pageserver has run one.")]


class ClusterHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        node = "/cluster/nodes/{kind}/{node}"
        return [
            web.get("/cluster", self.get),
            web.post(f"{node}/drain", self.drain),
            web.post(f"{node}/activate", self.activate),
        ]

    @route(role="admin")
    async def get(self, request: web.Request) -> Cluster:
        """Get the nodes, the problems and the last recovery drill."""
        diagnosis = self._services.diagnosis
        figures = survey(request[STATE], self._services.nodes, diagnosis.patience_s if diagnosis else None)
        (nodes, drill), found = await asyncio.gather(figures, self._findings())
        is_up = {(row.kind.replace("-", "_"), str(row.id)): row.state == "up" for row in found.nodes}
        for node in nodes:
            node["reachable"] = is_up.get((node["kind"], node["id"]), node["reachable"])
        shown = RecoveryDrill(format_time(drill.finished_at), drill.passed, drill.summary) if drill else None
        return {"nodes": nodes, "problems": found.all(), "recovery_drill": shown}

    async def _findings(self) -> Findings:
        return Findings() if self._services.diagnosis is None else await self._services.diagnosis.look_now()

    @route(role="admin", errors=[409])
    async def drain(self, request: web.Request) -> NodeScheduling:
        """Move all work off a node, in the background."""
        return await self._schedule(request, "draining")

    @route(role="admin")
    async def activate(self, request: web.Request) -> NodeScheduling:
        """Put a node back into service."""
        return await self._schedule(request, "active")

    async def _schedule(self, request: web.Request, scheduling: str) -> NodeScheduling:
        kind, node_id, draining = request.match_info["kind"], request.match_info["node"], scheduling == "draining"
        what = f"{kind} {node_id}: {scheduling}"
        await self._services.log.decide(what, lambda state: set_draining(state, kind, node_id, draining=draining))
        self._services.reconciler.hurry()
        return {"kind": kind, "id": node_id, "scheduling": scheduling}
