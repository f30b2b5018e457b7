"""Endpoints: computes that may be asleep."""

import logging
import time
from typing import Annotated, Literal, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources, responses
from neon_services.control_plane.api.authorization import CALLER, STATE, default_branch, require_use
from neon_services.control_plane.api.catalog import check_name
from neon_services.control_plane.api.middleware import read_body
from neon_services.control_plane.api.postgres_settings import configure
from neon_services.control_plane.api.services import Services, add_operation
from neon_services.control_plane.api.settings import EndpointSettings, apply_settings, defaults_of
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.computes import check_can_start, check_quota
from neon_services.control_plane.reconcile.removal import check_unprotected, delete_endpoint
from neon_services.control_plane.state.configuration import keep_settings
from neon_services.control_plane.state.endpoints import remove_endpoint
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.limits import UNITS_MIN
from neon_services.control_plane.state.log import Undecided
from neon_services.control_plane.state.model import Action, Endpoint, Project, Refused, State
from neon_services.control_plane.state.placement import choose_compute_host
from neon_services.control_plane.state.rights import is_restricted
from neon_services.ground.errors import CorruptionError
from neon_services.ground.openapi import route
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.ground.validation import about

log = logging.getLogger(__name__)

REPLICAS_MAX = 20  #: for each branch


class EndpointWish(EndpointSettings):
    """The requested properties of a new or updated endpoint."""

    branch_id: Annotated[
        str | None, about("Defaults to the default branch. In an update, moves the endpoint. Ignored for a new branch.")
    ] = None
    type: Annotated[Literal["read_write", "read_only"] | None, about("Defaults to read_write. It cannot be changed.")] = None
    name: str | None = None
    disabled: Annotated[bool | None, about("Stop the endpoint and refuse connections.")] = None
    pooler_enabled: Annotated[bool | None, about("Whether the -pooler name leads to PgBouncer. True for a new endpoint.")] = (
        None
    )
    pooler_mode: Annotated[str | None, about("Must be transaction.")] = None
    standby: Annotated[bool | None, about("Keep a standby on another compute host while it runs. Neon has no such field.")] = (
        None
    )
    keep_sessions: Annotated[
        bool | None, about("New sessions survive suspension, restarts, moves and failover. Neon has no such field.")
    ] = None


class EndpointBody(msgspec.Struct):
    """The request to create or update an endpoint."""

    endpoint: EndpointWish


class EndpointList(TypedDict):
    endpoints: list[resources.Endpoint]


class OneEndpoint(TypedDict):
    endpoint: resources.Endpoint


class EndpointResult(OneEndpoint, resources.Operations):
    pass


def _apply_options(endpoint: Endpoint, wish: EndpointWish) -> None:
    if wish.pooler_mode not in (None, "transaction"):
        raise Refused(422, "pooler_mode must be transaction: for session mode, connect without -pooler")
    if wish.standby and endpoint.read_only:
        raise Refused(422, "a read replica cannot have a standby: add another replica")
    if wish.pooler_enabled is not None:
        endpoint.pooler_enabled = wish.pooler_enabled
    if wish.keep_sessions is not None:
        endpoint.keep_sessions = wish.keep_sessions
    if wish.standby is not None:
        endpoint.standby, endpoint.standby_host = wish.standby, endpoint.standby_host if wish.standby else ""


def _check_room(project: Project, branch_id: str, *, read_only: bool) -> None:
    project.branch(branch_id)
    if read_only:
        if project.takes_outside_wal(branch_id):
            project.refuse_if_following(branch_id, "it cannot have a replica")
        if project.is_run_by_others(branch_id):
            raise Refused(422, f"branch {branch_id} belongs to a static compute: replicas need a read-write endpoint there")
        if sum(other.read_only for other in project.endpoints_of(branch_id).values()) >= REPLICAS_MAX:
            raise Refused(422, f"branch {branch_id} has {REPLICAS_MAX} read replicas, which is the limit: delete one")
    elif (endpoint_id := project.primary_of(branch_id)) is not None:
        other = project.endpoints[endpoint_id]
        if not other.internal_until:
            raise Refused(409, f"branch {branch_id} has the read-write endpoint {endpoint_id} already")
        if other.internal_until > time.time():
            raise Refused(423, f"a role or database of branch {branch_id} is being changed: try again")
        remove_endpoint(project, endpoint_id)


def add_endpoint(state: State, project: Project, endpoint_id: str, branch_id: str, wish: EndpointWish | None = None) -> None:
    """Add an endpoint to a draft. Raises Refused, Missing, NoRoom."""
    wish = wish or EndpointWish()
    read_only = wish.type == "read_only"
    _check_room(project, branch_id, read_only=read_only)
    now = time.time()
    endpoint = Endpoint(
        branch=branch_id, compute_host="", created_at=now, updated_at=now, compute_units_min=UNITS_MIN, read_only=read_only
    )
    endpoint.pooler_enabled = True
    _apply_options(endpoint, wish)
    apply_settings(endpoint, defaults_of(project))
    apply_settings(endpoint, wish)
    endpoint.name = check_name(wish.name, "endpoint name") if wish.name else ""
    endpoint.disabled = bool(wish.disabled)
    endpoint.compute_host = choose_compute_host(state, project.major_of(branch_id), units=endpoint.compute_units)
    project.endpoints[endpoint_id] = endpoint


class EndpointHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        endpoint = "/projects/{project}/endpoints/{endpoint}"
        return [
            web.get("/projects/{project}/endpoints", self.list_endpoints),
            web.get("/projects/{project}/branches/{branch}/endpoints", self.list_endpoints),
            web.post("/projects/{project}/endpoints", self.create),
            web.get(endpoint, self.get),
            web.patch(endpoint, self.update),
            web.delete(endpoint, self.delete),
            web.post(f"{endpoint}/start", self.start),
            web.post(f"{endpoint}/suspend", self.suspend),
            web.post(f"{endpoint}/restart", self.restart),
        ]

    async def describe(self, project_id: str, ids: list[str]) -> list[resources.Endpoint]:
        """Return the endpoints as the API shows them, with their current states."""
        state = self._services.log.state
        project = state.project(project_id)
        seen = await self._services.computes.survey(state, project) if ids else {}
        front = self._services.front
        return [responses.endpoint(project_id, i, project.endpoint(i), front, seen.get(i)) for i in ids]

    async def _answer(self, request: web.Request, endpoint_id: str, operation: str) -> EndpointResult:
        project_id = request.match_info["project"]
        (endpoint,) = await self.describe(project_id, [endpoint_id])
        return {"endpoint": endpoint, "operations": self._services.operations(project_id, [operation])}

    @route(role="viewer")
    async def list_endpoints(self, request: web.Request) -> EndpointList:
        """List the endpoints of a project or a branch."""
        project_id, branch_id = request.match_info["project"], request.match_info.get("branch")
        project = request[STATE].project(project_id)
        if branch_id is not None:
            project.branch(branch_id)
        ids = [i for i in project.public_endpoints(branch_id) if request[CALLER].sees(project, project.endpoints[i].branch)]
        return {"endpoints": await self.describe(project_id, ids)}

    @route(role="viewer")
    async def get(self, request: web.Request) -> OneEndpoint:
        """Get an endpoint."""
        project_id, endpoint_id = request.match_info["project"], request.match_info["endpoint"]
        return {"endpoint": (await self.describe(project_id, [endpoint_id]))[0]}

    @route(role="developer", body=EndpointBody, status=201, errors=[409, 423, 501])
    async def create(self, request: web.Request) -> EndpointResult:
        """Create a read replica, or the read-write endpoint of a branch that has none."""
        project_id, endpoint_id, operation = request.match_info["project"], new_id("ep-"), ""
        wish = (await read_body(request, EndpointBody)).endpoint
        branch_id = wish.branch_id or default_branch(request)
        require_use(request, branch_id)

        def create(state: State) -> None:
            nonlocal operation
            project = state.project(project_id)
            add_endpoint(state, project, endpoint_id, branch_id, wish)
            operation = add_operation(project, "create_compute", branch=wish.branch_id or "", endpoint=endpoint_id)

        await configure(self._services, project_id, f"create endpoint {endpoint_id}", create)
        return await self._answer(request, endpoint_id, operation)

    @route(role="developer", body=EndpointBody, errors=[409, 423, 501])
    async def update(self, request: web.Request) -> EndpointResult:
        """Update an endpoint, and restart it if a setting requires that."""
        project_id, endpoint_id, operation = request.match_info["project"], request.match_info["endpoint"], ""
        wish = (await read_body(request, EndpointBody)).endpoint
        if wish.branch_id is not None:
            require_use(request, wish.branch_id)

        def update(state: State) -> None:
            nonlocal operation
            project = state.project(project_id)
            endpoint = project.endpoint(endpoint_id)
            _apply_options(endpoint, wish)
            if wish.type is not None and (wish.type == "read_only") != endpoint.read_only:
                raise Refused(422, "the type of an endpoint cannot be changed: create another endpoint")
            apply_settings(endpoint, wish)
            if wish.name is not None:
                endpoint.name = wish.name and check_name(wish.name, "endpoint name")
            if wish.disabled is not None:
                endpoint.disabled = wish.disabled
                endpoint.must_stop = endpoint.must_stop or wish.disabled
            if wish.branch_id not in (None, endpoint.branch):
                check_unprotected(project.branch(endpoint.branch), "its endpoint cannot be moved")
                _check_room(project, wish.branch_id, read_only=endpoint.read_only)
                keep_settings(project, endpoint.branch)
                endpoint.has_closed_log |= is_restricted(project, endpoint.branch)
                endpoint.branch, endpoint.must_stop = wish.branch_id, True
            endpoint.updated_at, endpoint.version = time.time(), endpoint.version + 1
            operation = add_operation(project, "apply_config", branch=endpoint.branch, endpoint=endpoint_id)

        await configure(self._services, project_id, f"change endpoint {endpoint_id}", update)
        return await self._answer(request, endpoint_id, operation)

    @route(role="developer", errors=[422])
    async def delete(self, request: web.Request) -> EndpointResult:
        """Delete an endpoint; the branch keeps its data."""
        project_id, endpoint_id, operation = request.match_info["project"], request.match_info["endpoint"], ""
        (endpoint,) = await self.describe(project_id, [endpoint_id])

        def delete(state: State) -> None:
            nonlocal operation
            project = state.project(project_id)
            branch_id = project.endpoint(endpoint_id).branch
            if not project.endpoint(endpoint_id).read_only:
                check_unprotected(project.branch(branch_id), "its endpoint cannot be deleted")
            keep_settings(project, branch_id)
            delete_endpoint(state, project, endpoint_id, time.time())
            operation = add_operation(project, "suspend_compute", endpoint=endpoint_id)
            project.operations[operation].stops = [endpoint_id]

        await self._services.change(project_id, f"delete endpoint {endpoint_id}", delete)
        return {"endpoint": endpoint, "operations": self._services.operations(project_id, [operation])}

    @route(role="developer", errors=[422, 423])
    async def start(self, request: web.Request) -> EndpointResult:
        """Start an endpoint."""
        return await self._work(request, "start_compute", suspend=False, start=True)

    @route(role="developer")
    async def suspend(self, request: web.Request) -> EndpointResult:
        """Suspend an endpoint until the next connection."""
        return await self._work(request, "suspend_compute", suspend=True, start=False)

    @route(role="developer", errors=[422, 423])
    async def restart(self, request: web.Request) -> EndpointResult:
        """Restart an endpoint, with an empty cache unless it keeps its sessions."""
        return await self._work(request, "start_compute", suspend=True, start=True)

    async def _work(self, request: web.Request, action: Action, *, suspend: bool, start: bool) -> EndpointResult:
        project_id, endpoint_id, operation = request.match_info["project"], request.match_info["endpoint"], ""
        began, endpoint = time.time(), request[STATE].project(project_id).endpoint(endpoint_id)
        if start and endpoint.disabled:
            raise Refused(422, f"endpoint {endpoint_id} is disabled: enable it first")
        if start:  # all that may refuse a restart comes before the stop
            check_quota(request[STATE].project(project_id))
            await self._services.reconciler.reconcile(project_id)  # its branch may be unfinished
        if start and suspend:
            check_can_start(self._services.log.state.project(project_id), endpoint_id)
        stopped = None
        if suspend:
            keeps = not start or endpoint.keep_sessions
            stopped = await self._services.computes.suspend(request[STATE], endpoint_id, endpoint, keep_cache=keeps)
        if start:
            await self._wake(project_id, endpoint_id, was_stopped=suspend)

        def note(state: State) -> None:
            nonlocal operation
            operation = add_operation(
                state.project(project_id), action, branch=endpoint.branch, endpoint=endpoint_id, done_since=began
            )
            # a compute runs its owner's code, and so could write a long text into the log
            state.project(project_id).operations[operation].warning = (stopped or {}).get("warning", "")[:500]

        try:
            await self._services.log.decide(f"{action} {endpoint_id}", note)
        except (
            RemoteStorageError,
            Undecided,
            CorruptionError,
        ) as error:  # an error would tell the client that nothing happened
            log.warning("%s of endpoint %s is done, but is not among its operations: %s", action, endpoint_id, error)
        return await self._answer(request, endpoint_id, operation)

    async def _wake(self, project_id: str, endpoint_id: str, *, was_stopped: bool) -> None:
        try:
            await self._services.computes.wake(project_id, endpoint_id)
        except NodeError as error:
            if not was_stopped:
                raise
            message = f"endpoint {endpoint_id} is stopped, and has not started again: {error.reason}"
            raise Refused(503 if error.may_pass else 422, message, error.code) from error
