"""Projects: a tenant with its first branch, endpoint, role and database."""

import time
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources, responses
from neon_services.control_plane.api.authorization import CALLER, STATE, project_of, require
from neon_services.control_plane.api.catalog import add_database, add_role, check_identifier, check_name
from neon_services.control_plane.api.endpoints import add_endpoint
from neon_services.control_plane.api.middleware import page_query, query_number, read_body
from neon_services.control_plane.api.paging import page_of
from neon_services.control_plane.api.postgres_settings import configure
from neon_services.control_plane.api.services import Services, add_operation
from neon_services.control_plane.api.settings import (
    EndpointSettings,
    PreloadWish,
    apply_settings,
    check_annotations,
    preload_of,
    without_nulls,
)
from neon_services.control_plane.nodes.specs import operators_libraries
from neon_services.control_plane.reconcile.quotas import after_quota_change
from neon_services.control_plane.reconcile.removal import delete_project, recover_project
from neon_services.control_plane.state.catalogs import DEFAULT_DATABASE
from neon_services.control_plane.state.configuration import DEFAULT_LIBRARIES
from neon_services.control_plane.state.endpoints import not_yet_stopped
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.limits import HISTORY_MAX_S, check_network
from neon_services.control_plane.state.model import Branch, Endpoint, Operation, Project, Quota, Refused, State, Timeline
from neon_services.control_plane.state.placement import choose_pageserver, choose_safekeepers
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.openapi import route, shaped_like
from neon_services.ground.validation import about
from neon_services.protocols.api_errors import Cause

_PROJECT_PAGE, _OPERATION_PAGE = (10, 400), (1000, 1000)  # default and maximum
_PASSWORD_MAX = 1000


class FirstBranch(msgspec.Struct):
    """The branch that a project begins with."""

    name: Annotated[str | None, about("Defaults to main.")] = None
    role_name: Annotated[str | None, about("Defaults to the database's name with the suffix _owner.")] = None
    database_name: Annotated[str | None, about("Defaults to neondb.")] = None
    superuser: Annotated[bool, about("Make the role a superuser. Then it and the database may be called postgres.")] = False
    password: Annotated[str | None, about("The role's password. Defaults to a random one.")] = None
    annotations: dict[str, str] | None = None


class ProjectWish(msgspec.Struct):
    """The requested properties of a new or updated project."""

    name: Annotated[str | None, about("Defaults to the ID.")] = None
    pg_version: Annotated[int | None, about("The major. Defaults to the compute hosts' newest, and cannot be changed.")] = None
    history_retention_seconds: Annotated[int | None, about("The point-in-time restore window.")] = None
    default_endpoint_settings: Annotated[
        dict[str, Any] | None, shaped_like(EndpointSettings, "For new endpoints only. Replaced as a whole.")
    ] = None
    settings: Annotated[dict[str, Any] | None, shaped_like(resources.ProjectSettings)] = None
    branch: Annotated[FirstBranch | None, about("At creation only.")] = None
    store_passwords: Annotated[bool | None, about("Must be true.")] = None
    autoscaling_limit_min_cu: Annotated[float | None, about("Former place of this field of default_endpoint_settings.")] = None
    autoscaling_limit_max_cu: Annotated[float | None, about("Former place of this field of default_endpoint_settings.")] = None


class ProjectBody(msgspec.Struct):
    """The request to create or update a project."""

    project: ProjectWish = msgspec.field(default_factory=ProjectWish)


class ProjectList(TypedDict):
    projects: list[resources.Project]
    pagination: NotRequired[resources.Cursor]
    applications: resources.Empty
    integrations: resources.Empty


class SharedProjects(TypedDict):
    projects: resources.Nothing


class OneProject(TypedDict):
    project: resources.Project


class DeletedProject(OneProject):
    warning: NotRequired[Annotated[str, about("Endpoints that may still run, and what to remove on a followed Postgres.")]]


class ProjectResult(OneProject, resources.Operations):
    pass


class CreatedProject(ProjectResult):
    branch: resources.Branch
    endpoints: list[resources.Endpoint]
    roles: list[resources.Role]
    databases: list[resources.Database]
    connection_uris: list[resources.Connection]


class RecoveredProject(OneProject):
    branches: list[resources.Branch]


class Library(TypedDict):
    library_name: str
    description: str
    version: str
    is_default: bool
    is_experimental: bool


class LibraryList(TypedDict):
    libraries: list[Library]


class OperationList(resources.Operations):
    pagination: NotRequired[resources.Cursor]


class OneOperation(TypedDict):
    operation: resources.Operation


def _first_name(first: FirstBranch, name: str, what: str) -> str:
    """Validate the name of a first role or database.

    Raises Refused. A superuser may be named postgres, because applications that were written for Postgres's container image log
    in as that.
    """
    return name if first.superuser and name == DEFAULT_DATABASE else check_identifier(name, what)


def apply_wish(project: Project, wish: ProjectWish) -> None:
    """Change a project in a draft. Raises Refused."""
    project.updated_at = time.time()
    if wish.pg_version not in (None, 0, project.major_of()):
        raise Refused(422, f"the project has Postgres {project.major_of()}: for a newer major, POST .../branches/ID/upgrade")
    if wish.store_passwords is False:
        raise Refused(422, "passwords are always stored, encrypted: leave store_passwords out, and set passwords by SQL")
    if wish.name is not None:
        project.name = check_name(wish.name, "project name")
    if wish.history_retention_seconds is not None:
        if not 0 <= wish.history_retention_seconds <= HISTORY_MAX_S:
            raise Refused(422, f"history_retention_seconds must be from 0 to {HISTORY_MAX_S}")
        if wish.history_retention_seconds != project.history_retention_s:
            project.history_retention_s = wish.history_retention_seconds
            project.attached_generation = 0  # the pageserver must hear of it
    units = without_nulls({name: getattr(wish, name) for name in ("autoscaling_limit_min_cu", "autoscaling_limit_max_cu")})
    if wish.default_endpoint_settings is not None or units:
        given = wish.default_endpoint_settings
        defaults = project.endpoint_defaults | units if given is None else units | without_nulls(given)
        try:
            settings = msgspec.convert(defaults, EndpointSettings)
        except msgspec.ValidationError as error:
            raise Refused(422, f"default_endpoint_settings: {error}") from None
        apply_settings(Endpoint(branch="", compute_host="", created_at=0, updated_at=0), settings)
        project.endpoint_defaults = without_nulls(msgspec.to_builtins(settings))  # and nothing that we do not know
    if wish.settings is not None:
        _apply_settings(project, without_nulls(wish.settings))


def _apply_settings(project: Project, settings: dict[str, Any]) -> None:
    """Apply the supported project settings, and refuse a request that turns on an unsupported one."""
    allowed = settings.pop("allowed_ips", None)
    if allowed is not None:
        project.allowed_ips = _networks(allowed)
        if allowed.get("protected_branches_only"):
            raise Refused(
                422, "allowed_ips.protected_branches_only is not supported: the allowed addresses apply to all branches"
            )
    if (preload := settings.pop("preload_libraries", None)) is not None:
        try:
            project.preload = preload_of(msgspec.convert(preload, PreloadWish))
        except msgspec.ValidationError as error:
            raise Refused(422, f"settings.preload_libraries: {error}") from None
    if (quota := settings.pop("quota", None)) is not None:
        project.quota = _quota(project.quota, quota)
    logical = settings.pop("enable_logical_replication", project.logical_replication)
    if not isinstance(logical, bool) or (project.logical_replication and not logical):
        raise Refused(422, "enable_logical_replication must be true or false, and stays true once it is")
    project.logical_replication = logical
    project.shares_passwords = settings.pop("share_passwords_with_branches", project.shares_passwords)
    if not isinstance(project.shares_passwords, bool):
        raise Refused(422, "settings.share_passwords_with_branches must be true or false")
    project.shares_statements = settings.pop("share_statements_with_branches", project.shares_statements)
    if not isinstance(project.shares_statements, bool):
        raise Refused(422, "settings.share_statements_with_branches must be true or false")
    if unknown := next((name for name, value in settings.items() if value), None):
        raise Refused(422, f"settings.{unknown} is not supported: omit it")


def _quota(present: Quota, given: Any) -> Quota:
    if not isinstance(given, dict) or given.keys() - set(Quota.__struct_fields__):
        raise Refused(422, f"settings.quota must be an object with some of {', '.join(Quota.__struct_fields__)}")
    try:
        return msgspec.convert(msgspec.structs.asdict(present) | given, Quota)
    except msgspec.ValidationError as error:
        raise Refused(422, f"settings.quota: {error}") from None


def _networks(allowed: Any) -> list[str]:
    try:
        networks = [str(text) for text in allowed["ips"]]
        for text in networks:
            check_network(text)
    except (ValueError, TypeError, KeyError) as error:
        raise Refused(422, f"settings.allowed_ips.ips must be a list like ['10.0.0.0/8', '192.0.2.7']: {error}") from None
    return networks


def _operations(request: web.Request) -> dict[str, Operation]:
    """Return the operations that the caller may see.

    A key for one branch also has to wait for the operations of deletions, whose branch is unknown.
    """
    project, sees = project_of(request), request[CALLER].sees
    return {i: one for i, one in project.operations.items() if one.branch not in project.branches or sees(project, one.branch)}


class ProjectHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/projects", self.list_projects),
            web.get("/projects/shared", self.shared),
            web.post("/projects", self.create),
            web.get("/projects/{project}", self.get),
            web.patch("/projects/{project}", self.update),
            web.delete("/projects/{project}", self.delete),
            web.post("/projects/{project}/recover", self.recover),
            web.get("/projects/{project}/available_preload_libraries", self.available_libraries),
            web.get("/projects/{project}/operations", self.operations),
            web.get("/projects/{project}/operations/{operation}", self.operation),
        ]

    def _describe(self, request: web.Request, project_id: str, project: Project) -> resources.Project:
        body = responses.project(project_id, project, self._services.front, self._services.usage.of(project_id))
        return body | {"caller_role": request[CALLER].level_in(project_id, project)}

    @route(
        role="member",
        query={
            "search": Annotated[str, about("Part of a name or ID, in any case.")],
            "recoverable": Annotated[bool, about("List the deleted projects that can be recovered instead.")],
            **page_query(*_PROJECT_PAGE),
        },
        errors=[422],
    )
    async def list_projects(self, request: web.Request) -> ProjectList:
        """List projects, newest first."""
        search, caller, known = request.query.get("search", "").lower(), request[CALLER], request[STATE].projects
        deleted = request.query.get("recoverable", "").lower() == "true"
        keys = {
            project_id: project.created_at
            for project_id, project in known.items()
            if not project.deleting and bool(project.recoverable_until) == deleted
            if search in f"{project.name} {project_id}".lower() and caller.level_in(project_id, project) != "member"
        }
        page = page_of(keys, request.query.get("cursor"), query_number(request, "limit", *_PROJECT_PAGE))
        body: ProjectList = {
            "projects": [self._describe(request, i, known[i]) for i in page.ids],
            "applications": {},
            "integrations": {},
        }
        return body | {"pagination": {"cursor": page.cursor}} if page.ids else body

    @route(role="member")
    async def shared(self, _: web.Request) -> SharedProjects:
        """List shared projects (always empty)."""
        return {"projects": []}

    @route(role="admin", body=ProjectBody, status=201)
    async def create(self, request: web.Request) -> CreatedProject:
        """Create a project with a branch, an endpoint, a role and a database."""
        wish = (await read_body(request, ProjectBody)).project
        first = wish.branch or FirstBranch()
        database = _first_name(first, first.database_name or "neondb", "database name")
        role = _first_name(first, first.role_name or f"{database}_owner", "role name")
        if first.password is not None and (not 0 < len(first.password) <= _PASSWORD_MAX or "\0" in first.password):
            raise Refused(422, f"the password must have 1 to {_PASSWORD_MAX} characters, and no NUL")
        project_id, branch_id, endpoint_id, password = new_id(), new_id("br-"), new_id("ep-"), ""
        operations: list[str] = []

        def create(state: State) -> None:
            nonlocal password
            now = time.time()
            operations.clear()
            majors = sorted({major for host in state.compute_hosts.values() for major in host.pg_versions})
            pg_version = wish.pg_version or (majors[-1] if majors else 0)
            if pg_version not in majors:
                raise Refused(
                    422,
                    f"pg_version: {pg_version} is not installed; available: Postgres {', '.join(map(str, majors)) or '(none)'}",
                )
            timeline = str(TimelineId.generate())
            project = Project(
                name=project_id,
                tenant=str(TenantId.generate()),
                pg_version=pg_version,
                created_at=now,
                updated_at=now,
                pageserver=choose_pageserver(state),
            )
            apply_wish(project, wish)
            project.timelines[timeline] = Timeline(safekeepers=choose_safekeepers(state), created_at=now)
            name = check_name(first.name or "main", "branch name")
            branch = Branch(name=name, timeline=timeline, created_at=now, updated_at=now, default=True)
            branch.annotations, branch.created_by = check_annotations(first.annotations), request[CALLER].name
            project.branches[branch_id] = branch
            password = add_role(branch, role, self._services.seal, superuser=first.superuser, password=first.password or "")
            if database != DEFAULT_DATABASE:
                add_database(branch, database, role)
            state.projects[project_id] = project
            add_endpoint(state, project, endpoint_id, branch_id)
            operations.append(add_operation(project, "create_timeline", branch=branch_id))
            operations.append(add_operation(project, "start_compute", branch=branch_id, endpoint=endpoint_id))

        await configure(self._services, project_id, f"create project {wish.name or project_id}", create)
        project = self._services.log.state.project(project_id)
        branch = project.branch(branch_id)
        front = self._services.front
        return {
            "project": responses.project(project_id, project, front),
            "branch": responses.branch(project_id, branch_id, branch, project),
            "endpoints": [responses.endpoint(project_id, endpoint_id, project.endpoint(endpoint_id), front, None)],
            "roles": [responses.role(branch_id, role, branch.roles[role], password)],
            "databases": [responses.database(branch_id, name, found) for name, found in branch.databases.items()],
            "connection_uris": front.uris(endpoint_id, role, password, database),
            "operations": self._services.operations(project_id, operations),
        }

    @route(role="viewer")
    async def get(self, request: web.Request) -> OneProject:
        """Get a project."""
        project_id = request.match_info["project"]
        return {"project": self._describe(request, project_id, request[STATE].project(project_id))}

    @route(role="owner", body=ProjectBody)
    async def update(self, request: web.Request) -> ProjectResult:
        """Update a project."""
        project_id, wish = request.match_info["project"], (await read_body(request, ProjectBody)).project
        operation = ""
        if wish.branch is not None:
            raise Refused(422, "branch is for new projects: change branches, roles and databases by their own routes")

        def change(state: State) -> None:
            nonlocal operation
            project = state.project(project_id)
            quota = project.quota
            apply_wish(project, wish)
            if project.quota != quota:
                require(request, "admin", "changing a quota")
                after_quota_change(project, quota, self._services.usage.of(project_id), time.time())
            operation = add_operation(project, "apply_config")

        await configure(self._services, project_id, f"change project {project_id}", change)
        project = self._services.log.state.project(project_id)
        return {
            "project": self._describe(request, project_id, project),
            "operations": self._services.operations(project_id, [operation]),
        }

    @route(role="owner", errors=[422])
    async def delete(self, request: web.Request) -> DeletedProject:
        """Delete a project, which stays recoverable for a time."""
        project_id = request.match_info["project"]

        def delete(state: State) -> resources.Project:
            project = state.project(project_id)
            delete_project(project, time.time())
            return self._describe(request, project_id, project)

        deleted = await self._services.change(project_id, f"delete project {project_id}", delete)
        left = await self._services.following.release(project_id)
        project = self._services.log.state.stored_project(project_id)
        if running := ", ".join(not_yet_stopped(project, project.deleted_endpoints)):
            left = f"Open sessions of {running} may continue until the compute host answers again. {left or ''}".strip()
        return {"project": deleted, "warning": left} if left else {"project": deleted}

    @route(role="owner", errors=[409, 422])
    async def recover(self, request: web.Request) -> RecoveredProject:
        """Recover a deleted project, with its branches, passwords and connection strings."""
        project_id = request.match_info["project"]

        def recover(state: State) -> None:
            project = state.stored_project(project_id)
            if not project.recoverable_until:
                raise Refused(409, f"project {project_id} is not deleted")
            recover_project(state, project)

        await self._services.change(project_id, f"recover project {project_id}", recover)
        project = self._services.log.state.project(project_id)
        branches = [self._services.branch(project_id, project, i) for i in project.branches]
        return {"project": self._describe(request, project_id, project), "branches": branches}

    @route(role="viewer")
    async def available_libraries(self, request: web.Request) -> LibraryList:
        """List the libraries that the operator allows a project to preload, and a compute host has."""
        major = request[STATE].project(request.match_info["project"]).major_of()
        installed = (await self._services.computes.ask_any_host(request[STATE], major, "GET", "libraries"))["libraries"]
        names = sorted({*self._services.preload_libraries, *DEFAULT_LIBRARIES} & installed.keys())
        libraries = [
            Library(
                library_name=name,
                description=f"{name} for Postgres {major}",
                version=installed[name],
                is_default=name in (*DEFAULT_LIBRARIES, *operators_libraries(self._services.computes.cluster_settings)),
                is_experimental=False,
            )
            for name in names
        ]
        return {"libraries": libraries}

    @route(role="viewer", query=page_query(*_OPERATION_PAGE), errors=[422])
    async def operations(self, request: web.Request) -> OperationList:
        """List recent operations, newest first."""
        project_id = request.match_info["project"]
        known = _operations(request)
        keys = {i: operation.created_at for i, operation in known.items()}
        page = page_of(keys, request.query.get("cursor"), query_number(request, "limit", *_OPERATION_PAGE))
        found = [responses.operation(project_id, i, known[i]) for i in page.ids]
        return {"operations": found, "pagination": {"cursor": page.cursor}} if found else {"operations": found}

    @route(role="viewer")
    async def operation(self, request: web.Request) -> OneOperation:
        """Get an operation."""
        project_id, operation_id = request.match_info["project"], request.match_info["operation"]
        known = _operations(request)
        if operation_id not in known:
            raise Refused(
                404,
                f"operation {operation_id} does not exist, or is older than the last ones that are kept",
                Cause.OPERATION_NOT_FOUND,
            )
        return {"operation": responses.operation(project_id, operation_id, known[operation_id])}
