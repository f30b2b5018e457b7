"""Tells proxies what has become of the endpoints of kept sessions that have no backend. This wakes nothing."""

import asyncio
import logging
from typing import Any

import msgspec
from aiohttp import web

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.computes import Computes, check_can_start, check_quota, must_not_be_read
from neon_services.control_plane.state.model import Project, State
from neon_services.ground.http import bad_request, json_response

log = logging.getLogger(__name__)

_AGENT_TIMEOUT_S = 1.0  # the proxy asks again soon


class _Question(msgspec.Struct):
    origins: list[tuple[str, str]]  #: an endpoint, and the timeline on which its sessions were
    reached: set[str] = set()  #: endpoints at which the proxy has just logged in, which the probes may not have seen yet


class IdleSessions:
    def __init__(self, computes: Computes, nodes: NodeClient) -> None:
        self._computes, self._nodes = computes, nodes
        self._state: State | None = None
        self._projects: dict[str, Project] = {}  # of that state, by endpoint

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/idle_sessions", self._fates)]

    async def _fates(self, request: web.Request) -> web.Response:
        """Answer for each origin with why its sessions have ended, or where they can resume now, or nothing."""
        try:
            origins, reached = msgspec.structs.astuple(msgspec.json.decode(await request.read(), type=_Question))
        except msgspec.DecodeError as error:
            raise bad_request(str(error)) from None
        projects = self._by_endpoint(state := self._computes.known_state)
        if any(ends := _ends(projects, origins)):  # a session may be newer than this state
            projects = self._by_endpoint(state := await self._computes.state_soon())
            ends = _ends(projects, origins)
        alive = {i for (i, _), end in zip(origins, ends, strict=True) if not end}
        running = {i for i in alive if i in reached or self._was_running(projects[i], i)}
        found = dict(zip(running, await asyncio.gather(*(self._address(state, projects[i], i) for i in running)), strict=True))
        return json_response({"fates": [end or found.get(i, {}) for (i, _), end in zip(origins, ends, strict=True)]})

    def _by_endpoint(self, state: State) -> dict[str, Project]:
        if self._state is not state:
            self._state = state
            self._projects = {i: project for _, project in state.peek() if not project.deleting for i in project.endpoints}
        return self._projects

    def _was_running(self, project: Project, endpoint_id: str) -> bool:
        """Return whether the last probe saw the endpoint running, so that a suspended endpoint costs no request."""
        probes = self._computes.probes
        return probes is not None and probes.has_seen_running(project.endpoints[endpoint_id].compute_host, endpoint_id)

    async def _address(self, state: State, project: Project, endpoint_id: str) -> dict[str, Any]:
        endpoint = project.endpoints[endpoint_id]
        branch = project.branch(endpoint.branch)
        url = f"{state.compute_hosts[endpoint.compute_host].url}/v1/endpoint/{endpoint_id}"
        try:
            check_can_start(project, endpoint_id)
            check_quota(project)
            found = await self._nodes.call_agent(endpoint.compute_host, "GET", url, timeout_s=_AGENT_TIMEOUT_S)
        except NodeError as error:
            log.debug("idle sessions of endpoint %s must wait: %s", endpoint_id, error)
            return {}
        # While a change of its roles is due, the compute would still accept a former password.
        if found["state"] != "active" or found["timeline_id"] != branch.timeline or must_not_be_read(branch):
            return {}
        return {"host": found["host"], "port": found["port"], "moves": endpoint.moves, "keep_sessions": endpoint.keep_sessions}


def _ends(projects: dict[str, Project], origins: list[tuple[str, str]]) -> list[dict[str, str]]:
    return [_why_ended(projects.get(i), i, timeline) for i, timeline in origins]


def _why_ended(project: Project | None, endpoint_id: str, timeline: str) -> dict[str, str]:
    if project is None or project.recoverable_until:
        return {"ended": "unavailable", "reason": f"endpoint {endpoint_id} has been deleted"}
    if (endpoint := project.endpoints[endpoint_id]).disabled:
        return {"ended": "unavailable", "reason": f"endpoint {endpoint_id} is disabled"}
    if project.branch(endpoint.branch).timeline != timeline:
        return {"ended": "other_data", "reason": "the branch has been restored, reset or replaced"}
    return {}
