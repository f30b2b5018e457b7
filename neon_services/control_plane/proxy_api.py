"""The routes, with Neon's names, at which proxies ask who may connect to an endpoint, and have it woken."""

import hashlib
import logging
import time

from aiohttp import web

from neon_services.control_plane.api.past import Past
from neon_services.control_plane.api.responses import Front
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.computes import CANNOT_START, AgentAway, Computes, check_quota
from neon_services.control_plane.nodes.relocation import HOST_IS_FULL
from neon_services.control_plane.nodes.verdicts import objection_to_proxy
from neon_services.control_plane.reconcile.diagnosis import Diagnosis
from neon_services.control_plane.state.model import Missing, Project, Refused, State
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.http import ApiError, json_response, query_int
from neon_services.ground.net import Endpoint as Address
from neon_services.protocols.links import MACHINE

log = logging.getLogger(__name__)

_BRANCH_PREFIX, _POOLER_SUFFIX = "br-", "-pooler"
_NEWS_S = 300.0  # so long proxies are told of a move; by then their kernels have given up on a lost host
_PEER_S = 15.0  # a proxy that has not asked for news in this time has stopped


class ProxyApi:
    """The routes below ``/proxy/api/v1``."""

    def __init__(self, computes: Computes, front: Front, past: Past | None = None, diagnosis: Diagnosis | None = None) -> None:
        self._diagnosis = diagnosis
        self._computes = computes
        self._front = front
        self._past = past
        self._listed: State | None = None
        self._counts: dict[str, int] = {}  # of that state, the moves of each endpoint that has any
        self._moved: dict[str, float] = {}
        self._access: tuple[State | None, str] = None, ""
        self._proxies: dict[str, float] = {}  # by address, when each last asked for news

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/wake_compute", self.wake_compute),
            web.get("/get_endpoint_access_control", self.access_control),
            web.get("/get_pooler_verifier", self.verifier),
            web.get("/moves", self.moves),
            web.get("/find_endpoint", self.find_endpoint),
        ]

    async def find_endpoint(self, request: web.Request) -> web.Response:
        """Answer with the endpoint of the named branch, or of the default branch. A primary comes before a replica."""
        name = request.query.get("branch")
        try:
            project = (await self._computes.state_soon()).project(request.query.get("project", ""))
        except Missing as error:
            raise ApiError(422, str(error)) from error
        named = (i for i, branch in project.branches.items() if branch.name == name)
        if (branch_id := project.default_branch() if name is None else next(named, None)) is None:
            raise ApiError(422, f"there is no branch {name!r}: `neonctl branches list` shows the names")
        if not (endpoints := project.public_endpoints(branch_id)):
            raise ApiError(
                422, f"branch {project.branch(branch_id).name!r} has no endpoint: `neonctl branches add-compute` adds one"
            )
        return json_response({"endpoint_id": endpoints[0]})

    async def _find(self, request: web.Request) -> tuple[State, str, Project, str]:
        """Return the state, the project's ID, the project, and the ID of the endpoint or branch that the request names."""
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
        """Wake the endpoint, and answer with the address of its compute once that accepts connections."""
        state, project_id, project, endpoint_id = await self._find(request)
        endpoint = project.endpoints.get(endpoint_id)
        if endpoint is not None and endpoint.keep_sessions and endpoint.leaving_until > time.time():
            state = await self._computes.wait_for_move(project_id, endpoint_id)
            endpoint = (project := state.project(project_id)).endpoints.get(endpoint_id)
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
                answer = await self._computes.wake(project_id, endpoint_id, state, insists="others" not in request.query)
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
                message = "no compute host has capacity for another running endpoint: suspend one, or add a compute host"
                raise ApiError(422, message, ErrorCode.NO_COMPUTE_CAPACITY) from error
            if error.status == CANNOT_START:
                raise ApiError(422, f"endpoint {endpoint_id}: {error.reason}", error.code) from error
            raise ApiError(503, f"endpoint {endpoint_id} is temporarily unavailable", error.code) from error
        aux: dict[str, object] = {
            "endpoint_id": endpoint_id,
            "project_id": project_id,
            "branch_id": branch_id,
            "compute_id": endpoint_id,
        }
        aux["cold_start_info"] = "pool_miss" if answer.get("cold") else "warm"
        keeps = endpoint is not None and endpoint.keep_sessions and lsn is None and moment is None
        ours = {"moves": answer.get("moves"), "pooler_port": pooler_port, "keep_sessions": keeps or None}
        aux |= {name: value for name, value in ours.items() if value is not None}
        return json_response({"address": Address(answer["host"], answer["port"]).netloc, "server_name": None, "aux": aux})

    async def _start_pooler(self, project_id: str, endpoint_id: str, moves: int) -> int | None:
        state = self._computes.known_state
        endpoint = state.project(project_id).endpoint(endpoint_id)
        if endpoint.moves != moves:
            raise NodeError(f"endpoint {endpoint_id} has just moved")
        return await self._computes.start_pooler(state, endpoint_id, endpoint)

    async def verifier(self, request: web.Request) -> web.Response:
        """Answer with a role's SCRAM verifier from a running endpoint, or a mock one, or "" for a role with an MD5 password."""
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

    async def moves(self, request: web.Request) -> web.Response:
        """Answer with the endpoints that have recently changed their host, each with its count of moves, and when to ask again.

        Also why the proxy cannot serve, if it cannot, and a rank by which it chooses among control planes: the lowest is best.
        The answer lists the other proxies too, to which this one passes cancel requests.
        """
        if self._diagnosis is not None:
            problem, is_held = request.query.get("problem", ""), "held_elsewhere" in request.query
            self._diagnosis.note_proxy(request.remote or "", problem, is_held_elsewhere=is_held)
        state, probes = self._computes.known_state, self._computes.probes
        again_in_s = 0.5 if len(state.compute_hosts) > 1 else 5
        moves, peers, access = self._moved_lately(state), self._peers_of(request), self._access_digest(state)
        news = {"moves": moves, "again_in_s": again_in_s, "peers": peers, "access": access}
        if probes is None or not probes.witnesses.safekeepers:
            return json_response(news)
        seen, address = probes.observe(state), MACHINE + Address(request.remote or "", query_int(request, "port") or 0).netloc
        probes.witnesses.note_proxy(address, can_serve="minority" not in request.query)
        rank = 2 if probes.witnesses.is_behind or not seen.has_any_quorum else int(self._computes.bucket_is_slow)
        return json_response(news | {"again_in_s": 0.5, "rank": rank, "objection": objection_to_proxy(seen, address)})

    def _access_digest(self, state: State) -> str:
        """Return a value that changes with any project's allowed addresses."""
        if self._access[0] is not state:
            lists = sorted((i, project.allowed_ips) for i, project in state.peek() if project.allowed_ips)
            self._access = state, hashlib.sha256(repr(lists).encode()).hexdigest()[:16]
        return self._access[1]

    def _peers_of(self, request: web.Request) -> list[str]:
        now, own = time.monotonic(), ""
        if port := query_int(request, "port"):
            self._proxies[own := Address(request.remote or "", port).netloc] = now
        self._proxies = {address: at for address, at in self._proxies.items() if at > now - _PEER_S}
        return sorted(self._proxies.keys() - {own})

    def _moved_lately(self, state: State) -> dict[str, int]:
        """Return the counts of moves of recently moved endpoints.

        A move is timed from when this control plane reads of it, because the clock of the one that made it may be wrong.
        """
        now = time.monotonic()
        if self._listed is not state:
            counts = {i: e for _, project in state.peek() for i, e in project.endpoints.items() if e.moves}
            for i, endpoint in counts.items():
                is_news = abs(time.time() - endpoint.moved_at) < _NEWS_S if self._listed is None else True
                if is_news and self._counts.get(i) != endpoint.moves:
                    self._moved[i] = now
            self._listed, self._counts = state, {i: endpoint.moves for i, endpoint in counts.items()}
        self._moved = {i: at for i, at in self._moved.items() if at > now - _NEWS_S and i in self._counts}
        return {i: self._counts[i] for i in self._moved}

    async def access_control(self, request: web.Request) -> web.Response:
        """Answer with the verifier of a role's password, and the addresses from which clients may connect."""
        _, project_id, project, endpoint_id = await self._find(request)
        branch_id = project.endpoints[endpoint_id].branch if endpoint_id in project.endpoints else endpoint_id
        role = project.branch(branch_id).roles.get(request.query.get("role", ""))
        body = {"role_secret": role.verifier if role else "", "project_id": project_id, "allowed_ips": project.allowed_ips}
        return json_response(body)
