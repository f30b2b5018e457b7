"""What proxies ask (Neon's names): who may connect to an endpoint, and where it is, woken if it sleeps."""

import logging
import time

from aiohttp import web

from neon_services.control_plane.api.past import Past
from neon_services.control_plane.api.responses import Front
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.computes import CANNOT_START, HOST_IS_FULL, AgentAway, Computes, check_quota
from neon_services.control_plane.reconcile.diagnosis import Diagnosis
from neon_services.control_plane.state.model import Endpoint, Missing, Project, Refused, State
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.http import ApiError, json_response
from neon_services.ground.net import Endpoint as Address

log = logging.getLogger(__name__)

_BRANCH_PREFIX, _POOLER_SUFFIX = "br-", "-pooler"
_NEWS_S = 300.0  # so long proxies are told of a move; by then their kernels have given up on a lost host


class ProxyApi:
    """The routes below ``/proxy/api/v1``."""

    def __init__(self, computes: Computes, front: Front, past: Past | None = None, diagnosis: Diagnosis | None = None) -> None:
        self._diagnosis = diagnosis
        self._computes = computes
        self._front = front
        self._past = past
        self._moved: tuple[State | None, dict[str, Endpoint]] = None, {}

    def routes(self) -> list[web.RouteDef]:
        """All of them."""
        return [
            web.get("/wake_compute", self.wake_compute),
            web.get("/get_endpoint_access_control", self.access_control),
            web.get("/get_pooler_verifier", self.verifier),
            web.get("/moves", self.moves),
        ]

    async def _find(self, request: web.Request) -> tuple[State, str, Project, str]:
        """The last is the id of an endpoint, or of a branch."""
        endpoint_id = request.query.get("endpointish", "").removesuffix(_POOLER_SUFFIX)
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
        if endpoint is not None and project.is_paused(endpoint) and lsn is None and moment is None:
            raise ApiError(423, f"the branch of endpoint {endpoint_id} is being upgraded")  # the proxy holds the client
        if endpoint is not None and endpoint.leaving_until > time.time():
            raise ApiError(423, f"endpoint {endpoint_id} is moving to another compute host")
        pooler_port = None
        is_pooled = endpoint is not None and endpoint.pooler_enabled and request.query.get("pooled") == "true"
        try:
            check_quota(project)
            if self._past is not None and (lsn is not None or moment is not None):
                answer = await self._past.wake(project_id, branch_id, lsn, moment)
            elif endpoint is None:
                raise ApiError(422, f"{endpoint_id} is a branch: name an endpoint, or a moment by neon_timestamp or neon_lsn")
            else:
                answer = await self._computes.wake(project_id, endpoint_id, state)
                if is_pooled:
                    pooler_port = await self._start_pooler(project_id, endpoint_id, answer["moves"])
        except AgentAway as away:
            answer = {"host": away.survivor.host, "port": away.survivor.port, "moves": away.moves}
            pooler_port = away.survivor.pooler_port if is_pooled else None
        except Refused as error:
            raise ApiError(error.status, str(error)) from error
        except NodeError as error:
            log.warning("cold start of endpoint %s failed: %s", endpoint_id, error)
            if error.status == HOST_IS_FULL:  # the proxy passes this on, because waiting does not help
                # playbooks of earlier releases look for "for another running endpoint"
                message = "no compute host has capacity for another running endpoint: suspend one, or add a compute host"
                raise ApiError(422, message, ErrorCode.NO_COMPUTE_CAPACITY) from error
            if error.status == CANNOT_START:
                raise ApiError(422, f"endpoint {endpoint_id}: {error.reason}", error.code) from error
            raise ApiError(503, f"endpoint {endpoint_id} is temporarily unavailable") from error
        aux: dict[str, object] = {
            "endpoint_id": endpoint_id,
            "project_id": project_id,
            "branch_id": branch_id,
            "compute_id": endpoint_id,
        }
        aux["cold_start_info"] = "pool_miss" if answer.get("cold") else "warm"
        ours = {"moves": answer.get("moves"), "pooler_port": pooler_port}
        aux |= {name: value for name, value in ours.items() if value is not None}
        return json_response({"address": Address(answer["host"], answer["port"]).netloc, "server_name": None, "aux": aux})

    async def _start_pooler(self, project_id: str, endpoint_id: str, moves: int) -> int | None:
        state = self._computes.known_state
        endpoint = state.project(project_id).endpoint(endpoint_id)
        if endpoint.moves != moves:
            raise NodeError(f"endpoint {endpoint_id} has just moved")
        return await self._computes.start_pooler(state, endpoint_id, endpoint)

    async def verifier(self, request: web.Request) -> web.Response:
        """The SCRAM verifier that a running endpoint has of a role, or a mock one; "" for a role with an MD5 password."""
        state, endpoint_id = self._computes.known_state, request.query.get("endpointish", "")
        try:  # each pooled login asks, which must not cost a request to the bucket
            project = state.project_of_endpoint(endpoint_id)[1]
        except Missing:
            state, _, project, endpoint_id = await self._find(request)
        try:
            found = await self._computes.verifier(
                state, endpoint_id, project.endpoint(endpoint_id), request.query.get("role", "")
            )
        except NodeError as error:
            raise ApiError(423, f"endpoint {endpoint_id} is temporarily unavailable: {error.reason}") from error
        return json_response({"role_secret": found})

    async def moves(self, _: web.Request) -> web.Response:
        """Endpoints that have changed their host lately, each with its count of moves, and when to ask again."""
        if self._diagnosis is not None:
            self._diagnosis.proxy_heard_at = time.monotonic()
        state, since = self._computes.known_state, time.time() - _NEWS_S
        if self._moved[0] is not state:
            self._moved = state, {i: e for _, p in state.peek() for i, e in p.endpoints.items() if e.moved_at > since}
        moves = {i: endpoint.moves for i, endpoint in self._moved[1].items() if endpoint.moved_at > since}
        return json_response({"moves": moves, "again_in_s": 0.5 if len(state.compute_hosts) > 1 else 5})

    async def access_control(self, request: web.Request) -> web.Response:
        """The verifier of a role's password, and from where clients may come."""
        _, project_id, project, endpoint_id = await self._find(request)
        branch_id = project.endpoints[endpoint_id].branch if endpoint_id in project.endpoints else endpoint_id
        role = project.branch(branch_id).roles.get(request.query.get("role", ""))
        body = {"role_secret": role.verifier if role else "", "project_id": project_id, "allowed_ips": project.allowed_ips}
        return json_response(body)
