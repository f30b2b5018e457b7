"""What proxies ask (Neon's names): who may connect to an endpoint, and where it is, woken if it sleeps."""

import logging

from aiohttp import web

from neon_services.control_plane.api.past import Past
from neon_services.control_plane.api.responses import Front
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.computes import CANNOT_START, HOST_IS_FULL, Computes
from neon_services.control_plane.state.model import Missing, Project, Refused, State
from neon_services.ground.http import ApiError, json_response
from neon_services.ground.net import Endpoint as Address

log = logging.getLogger(__name__)

_BRANCH_PREFIX = "br-"


class ProxyApi:
    """The routes below ``/proxy/api/v1``."""

    def __init__(self, computes: Computes, front: Front, past: Past | None = None) -> None:
        self._computes = computes
        self._front = front
        self._past = past

    def routes(self) -> list[web.RouteDef]:
        """Both."""
        return [web.get("/wake_compute", self.wake_compute), web.get("/get_endpoint_access_control", self.access_control)]

    async def _find(self, request: web.Request) -> tuple[State, str, Project, str]:
        """The last is the id of an endpoint, or of a branch."""
        endpoint_id = request.query.get("endpointish", "").removesuffix("-pooler")
        missing: Missing | None = None
        for look in (self._computes.state_soon, self._computes.newest_state):  # it may be newer than what is known soon
            state = await look()
            try:
                find = state.project_of_branch if endpoint_id.startswith(_BRANCH_PREFIX) else state.project_of_endpoint
                return state, *find(endpoint_id), endpoint_id
            except Missing as error:
                missing = error
        raise ApiError(404, str(missing))

    async def wake_compute(self, request: web.Request) -> web.Response:
        """The address of a compute that accepts connections."""
        state, project_id, project, endpoint_id = await self._find(request)
        endpoint = project.endpoints.get(endpoint_id)
        branch_id = endpoint_id if endpoint is None else endpoint.branch
        if endpoint is not None and endpoint.disabled:
            raise ApiError(406, f"endpoint {endpoint_id} is disabled")
        words = dict(word.partition(":")[::2] for word in request.query.get("options", "").split())
        lsn, moment = words.get("neon_lsn"), words.get("neon_timestamp")
        try:
            if self._past is not None and (lsn is not None or moment is not None):
                answer = await self._past.wake(project_id, branch_id, lsn, moment)
            elif endpoint is None:
                raise ApiError(422, f"{endpoint_id} is a branch: name an endpoint, or a moment by neon_timestamp or neon_lsn")
            else:
                answer = await self._computes.wake(project_id, endpoint_id, state)
        except Refused as error:
            raise ApiError(error.status, str(error)) from error
        except NodeError as error:
            log.warning("cold start of endpoint %s failed: %s", endpoint_id, error)
            if error.status == HOST_IS_FULL:  # the proxy passes this on, because waiting does not help
                raise ApiError(
                    422, "no compute host has capacity for another running endpoint: suspend one, or add a compute host"
                ) from error
            if error.status == CANNOT_START:
                raise ApiError(422, f"endpoint {endpoint_id}: {error.reason}") from error
            raise ApiError(503, f"endpoint {endpoint_id} is temporarily unavailable") from error
        aux = {"endpoint_id": endpoint_id, "project_id": project_id, "branch_id": branch_id, "compute_id": endpoint_id}
        aux["cold_start_info"] = "pool_miss" if answer.get("cold") else "warm"
        return json_response({"address": Address(answer["host"], answer["port"]).netloc, "server_name": None, "aux": aux})

    async def access_control(self, request: web.Request) -> web.Response:
        """The verifier of a role's password, and from where clients may come."""
        _, project_id, project, endpoint_id = await self._find(request)
        branch_id = project.endpoints[endpoint_id].branch if endpoint_id in project.endpoints else endpoint_id
        role = project.branch(branch_id).roles.get(request.query.get("role", ""))
        body = {"role_secret": role.verifier if role else "", "project_id": project_id, "allowed_ips": project.allowed_ips}
        return json_response(body)
