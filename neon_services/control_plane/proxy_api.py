"""What proxies ask (Neon's names): who may connect to an endpoint, and where it is, woken if it sleeps."""

import logging

from aiohttp import web

from neon_services.control_plane.api.responses import Front
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.computes import CANNOT_START, HOST_IS_FULL, Computes
from neon_services.control_plane.state.model import Missing, Project, State
from neon_services.ground.http import ApiError, json_response
from neon_services.ground.net import Endpoint as Address

log = logging.getLogger(__name__)


class ProxyApi:
    """The routes below ``/proxy/api/v1``."""

    def __init__(self, computes: Computes, front: Front) -> None:
        self._computes = computes
        self._front = front

    def routes(self) -> list[web.RouteDef]:
        """Both."""
        return [web.get("/wake_compute", self.wake_compute), web.get("/get_endpoint_access_control", self.access_control)]

    async def _find(self, request: web.Request) -> tuple[State, str, Project, str]:
        endpoint_id = request.query.get("endpointish", "").removesuffix("-pooler")
        missing: Missing | None = None
        for look in (self._computes.state_soon, self._computes.newest_state):  # it may be newer than what is known soon
            state = await look()
            try:
                return state, *state.project_of_endpoint(endpoint_id), endpoint_id
            except Missing as error:
                missing = error
        raise ApiError(404, str(missing))

    async def wake_compute(self, request: web.Request) -> web.Response:
        """The address of a compute that accepts connections."""
        state, project_id, project, endpoint_id = await self._find(request)
        endpoint = project.endpoint(endpoint_id)
        if endpoint.disabled:
            raise ApiError(406, f"endpoint {endpoint_id} is disabled")
        try:
            answer = await self._computes.wake(project_id, endpoint_id, state)
        except NodeError as error:
            log.warning("cold start of endpoint %s failed: %s", endpoint_id, error)
            if error.status == HOST_IS_FULL:  # the proxy passes this on, because waiting does not help
                raise ApiError(
                    422, "no compute host has capacity for another running endpoint: suspend one, or add a compute host"
                ) from error
            if error.status == CANNOT_START:
                raise ApiError(422, f"endpoint {endpoint_id}: {error.reason}") from error
            raise ApiError(503, f"endpoint {endpoint_id} is temporarily unavailable") from error
        aux = {"endpoint_id": endpoint_id, "project_id": project_id, "branch_id": endpoint.branch, "compute_id": endpoint_id}
        aux["cold_start_info"] = "pool_miss" if answer.get("cold") else "warm"
        return json_response({"address": Address(answer["host"], answer["port"]).netloc, "server_name": None, "aux": aux})

    async def access_control(self, request: web.Request) -> web.Response:
        """The verifier of a role's password, and from where clients may come."""
        _, project_id, project, endpoint_id = await self._find(request)
        role = project.branch(project.endpoint(endpoint_id).branch).roles.get(request.query.get("role", ""))
        body = {"role_secret": role.verifier if role else "", "project_id": project_id, "allowed_ips": project.allowed_ips}
        return json_response(body)
