"""Applies the role that a route declares, and the limits of a branch that its path names.

Invariant: a route that declares no role is refused. Branches that a body or a query names are left to the handler, which calls
``require_use``.
"""

from aiohttp import web

from neon_services.control_plane.api.authentication import check_scope
from neon_services.control_plane.state.model import Project, Refused, State
from neon_services.control_plane.state.rights import Caller, covers

STATE: web.RequestKey[State] = web.RequestKey("state", State)
CALLER: web.RequestKey[Caller] = web.RequestKey("caller", Caller)
#: A masked copy has the whole schema, too.
_SCHEMA_ROUTES = ("/schema", "/compare_schema")


def authorize(request: web.Request, state: State, caller: Caller) -> None:
    """Raise Refused unless the caller has the route's role and may access the branch that the path names."""
    if caller.key is not None:
        check_scope(request, caller.key)
    route = request.match_info.route
    needed = route.handler.operation.role if hasattr(route.handler, "operation") else ""
    if not needed:
        raise Refused(403, f"{request.method} {request.path} declares no role")
    project_id = request.match_info.get("project", "")
    project = state.projects.get(project_id)
    caller.require(needed, project_id, project)
    if project is not None and (branch_id := _branch_of(request, project)):
        caller.require_sight(project, branch_id)
        if needed != "viewer":
            shows_schema = route.resource is not None and route.resource.canonical.endswith(_SCHEMA_ROUTES)
            caller.require_use(project_id, project, branch_id, may_be_masked=shows_schema)


def _branch_of(request: web.Request, project: Project) -> str:
    names = request.match_info
    endpoint = project.endpoints.get(names.get("endpoint", ""))
    return endpoint.branch if endpoint else names.get("branch") or names.get("snapshot", "")


def project_of(request: web.Request) -> Project:
    """Return the path's project as it was when the request arrived. Raises Missing."""
    return request[STATE].project(request.match_info["project"])


def require(request: web.Request, needed: str, action: str) -> None:
    """Raise Refused unless the caller has the role for an action that needs more than the route does."""
    project_id = request.match_info.get("project", "")
    request[CALLER].require(needed, project_id, request[STATE].projects.get(project_id), action)


def require_use(request: web.Request, branch_id: str, *, may_be_masked: bool = False) -> None:
    """Raise Refused unless the caller may use a branch that the path does not name."""
    request[CALLER].require_use(request.match_info["project"], project_of(request), branch_id, may_be_masked=may_be_masked)


def is_read_only(request: web.Request) -> bool:
    """Return whether the caller has a read-only key, or is at most a viewer of the path's project."""
    caller, project_id = request[CALLER], request.match_info.get("project", "")
    level = caller.level_in(project_id, request[STATE].projects.get(project_id))
    return bool(caller.key and caller.key.read_only) or not covers(level, "developer")


def may_read_log(request: web.Request, endpoint_id: str) -> bool:
    """Return whether an endpoint's log has nothing of a branch that is closed to the caller."""
    project = project_of(request)
    is_owner = covers(request[CALLER].level_in(request.match_info["project"], project), "owner")
    return is_owner or not project.endpoint(endpoint_id).has_closed_log


def require_delegation(request: web.Request, action: str) -> None:
    """Raise Refused unless the caller may create keys and grant roles."""
    if not request[CALLER].may_delegate:
        raise Refused(403, f"{request[CALLER]} is limited, so it cannot {action}: sign in, or use a key without limits")


def default_branch(request: web.Request) -> str:
    """Return the branch that a request means when it names none."""
    return request[CALLER].branch or project_of(request).default_branch()
