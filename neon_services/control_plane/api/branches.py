"""Branches: names for histories.

Making one costs nothing, whatever the size: the new timeline begins in the one that its parent points to.
"""

import re
import time
from typing import Annotated, Literal, NotRequired, TypedDict

import msgspec
from aiohttp import web
from cryptography.fernet import Fernet

from neon_services.control_plane.api import resources, responses
from neon_services.control_plane.api.authorization import CALLER, STATE, default_branch, project_of, require, require_use
from neon_services.control_plane.api.catalog import check_name, may_know
from neon_services.control_plane.api.copies import Point, branch_off, plan_copy
from neon_services.control_plane.api.endpoints import EndpointHandlers, EndpointWish, add_endpoint
from neon_services.control_plane.api.follow.source_lag import catch_up, verified, whole_state, with_lag
from neon_services.control_plane.api.middleware import (
    format_time,
    page_query,
    query_flag,
    query_number,
    read_body,
    read_time,
)
from neon_services.control_plane.api.paging import page_of
from neon_services.control_plane.api.postgres_settings import configure
from neon_services.control_plane.api.root_copies import Masking, RootCopy
from neon_services.control_plane.api.services import Services, add_operation
from neon_services.control_plane.api.settings import check_annotations
from neon_services.control_plane.nodes.timelines import BeforeBranchPoint
from neon_services.control_plane.reconcile.removal import delete_recoverably
from neon_services.control_plane.state.catalogs import DEFAULT_DATABASE, Catalog
from neon_services.control_plane.state.default_branch import set_default
from neon_services.control_plane.state.history import former_timelines, timeline_at
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Branch, Project, Refused, State
from neon_services.control_plane.state.passwords import known_password
from neon_services.control_plane.state.rights import Caller, derive
from neon_services.ground.http import json_response
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.api_errors import Cause
from neon_services.protocols.branch_copy import Rule

_LIMIT = 10000
_LSN = re.compile(r"[0-9A-Fa-f]{1,8}/[0-9A-Fa-f]{1,8}")

PastLsn = Annotated[str, about("An LSN in the retained history, such as 0/1A2B3C8.")]
PastTime = Annotated[resources.Time, about("A time in the retained history, instead of an LSN. Without either, the present.")]
OwnersOnly = Annotated[
    bool, about("Keep developers out. A copy of a protected branch, or of such a branch, begins so. Neon has no such field.")
]


class BranchWish(msgspec.Struct):
    """The requested properties of a new branch."""

    name: Annotated[str | None, about("Defaults to the ID.")] = None
    parent_id: Annotated[str | None, about("Defaults to the default branch.")] = None
    parent_lsn: PastLsn | None = None
    parent_timestamp: PastTime | None = None
    protected: bool = False
    owners_only: OwnersOnly | None = None
    expires_at: Annotated[resources.Time | None, about("When to delete the branch. Not for a protected branch.")] = None
    init_source: Annotated[str, about("Or schema-only, for a root branch with the parent's schema and no rows.")] = (
        "parent-data"
    )
    archived: Annotated[bool, about("Must be false.")] = False
    pg_version: Annotated[int | None, about("Must be the parent's major. Neon has no such field.")] = None


class NewBranchBody(msgspec.Struct):
    """The body of POST; it may be absent."""

    branch: BranchWish = msgspec.field(default_factory=BranchWish)
    endpoints: Annotated[list[EndpointWish], about("At most one of the type read_write.")] = []
    annotation_value: dict[str, str] | None = None


class BranchChange(msgspec.Struct):
    """The properties of a branch that an update can change."""

    name: str | None = None
    protected: bool | None = None
    owners_only: OwnersOnly | None = None
    expires_at: Annotated[
        resources.Time | msgspec.UnsetType | None,
        about("Null removes the expiry. A default, protected or parent branch cannot get one."),
    ] = msgspec.UNSET


class BranchChangeBody(msgspec.Struct):
    """The request to update a branch."""

    branch: BranchChange


class RestoreBody(msgspec.Struct):
    """The source branch of a restore, and the point in its history. Without a point, the source's latest state is restored."""

    source_branch_id: Annotated[str, about("The branch itself, or another one.")]
    source_lsn: PastLsn | None = None
    source_timestamp: PastTime | None = None
    preserve_under_name: Annotated[
        str | None, about("Keep the present state as a branch of this name. Otherwise it stays for the retention period.")
    ] = None


class BranchPagination(TypedDict):
    sort_by: str
    sort_order: str
    next: NotRequired[Annotated[str, about("The cursor of the next page. Absent on the last one.")]]


class BranchList(TypedDict):
    branches: list[resources.Branch]
    annotations: Annotated[dict[str, resources.Annotation], about("By branch ID.")]
    pagination: BranchPagination


class BranchCount(TypedDict):
    count: int


class OneBranch(TypedDict):
    branch: resources.Branch
    annotation: resources.Annotation


class BranchResult(resources.Operations):
    branch: resources.Branch


class RestoredBranch(BranchResult):
    endpoints: list[resources.Endpoint]


class CreatedBranch(RestoredBranch):
    roles: list[resources.Role]
    databases: list[resources.Database]
    connection_uris: NotRequired[
        Annotated[
            list[resources.Connection], about("With an endpoint, for each database whose owner's password the key may see.")
        ]
    ]


def check_free(project: Project, name: str, but: str = "") -> str:
    for branch_id, branch in project.branches.items():
        if branch.name == name and branch_id != but:
            raise Refused(409, f"branch {name!r} already exists", Cause.BRANCH_ALREADY_EXISTS)
    return check_name(name, "branch name")


def _time_to_live(expires_at: float) -> int:
    return max(0, round(expires_at - time.time()))


class BranchHandlers:
    def __init__(self, services: Services, endpoints: EndpointHandlers) -> None:
        self._services = services
        self._endpoints = endpoints

    def routes(self) -> list[web.RouteDef]:
        branches = "/projects/{project}/branches"
        branch = f"{branches}/{{branch}}"
        return [
            web.get(branches, self.list_branches),
            web.post(branches, self.create),
            web.get(f"{branches}/count", self.count),
            web.get(branch, self.get),
            web.patch(branch, self.update),
            web.delete(branch, self.delete),
            web.post(f"{branch}/set_as_default", self.set_as_default),
            web.post(f"{branch}/set_as_primary", self.set_as_default),  # its old name
        ]

    async def point(
        self, project_id: str, branch_id: str, lsn: str | None, moment: str | None, *, only_rows: bool = False
    ) -> Point:
        """Resolve an LSN or a time to a point of the branch's history that exists and is retained for now. Raises Refused.

        With ``only_rows``, a logical follower's other data need not fit the rows of its tables there.
        """
        if lsn is not None and moment is not None:
            raise Refused(422, "give an LSN or a time, not both")
        if lsn is not None and not _LSN.fullmatch(lsn):
            raise Refused(422, f"{lsn!r} is not an LSN such as 0/1A2B3C8")
        why_behind = await catch_up(self._services, project_id, branch_id, waits=lsn is None)
        state = self._services.log.state
        project = state.project(project_id)
        branch = project.branch(branch_id)
        timeline, former = branch.timeline, former_timelines(project, branch)
        if moment is not None:
            timeline = _timeline_at(project, branch, read_time(moment, "the point in time", future=False))
        while True:
            if not project.timelines[timeline].ready:
                raise Refused(423, f"branch {branch_id} is still being created: try again")
            try:
                point = Point(timeline, await self._services.timelines.point(state, project, timeline, lsn, moment))
                settle = whole_state if point.lsn and not only_rows else verified
                point = await settle(self._services, project_id, point, is_exact=lsn is not None)
                return await with_lag(self._services, project_id, point, moment, why_behind) if why_behind else point
            except BeforeBranchPoint:
                timeline = project.timelines[timeline].ancestor
                if timeline not in former:
                    raise

    def describe(self, project_id: str, branch_id: str) -> resources.Branch:
        project = self._services.log.state.project(project_id)
        return self._services.branch(project_id, project, branch_id)

    @route(
        role="viewer",
        query={
            "search": Annotated[str, about("Part of a name or ID, in any case.")],
            "sort_by": Annotated[Literal["created_at", "updated_at", "name"], about("Defaults to created_at.")],
            "sort_order": Annotated[Literal["desc", "asc"], about("Defaults to desc.")],
            "include_deleted": Annotated[bool, about("Also list the deleted branches that can be recovered.")],
            **page_query(_LIMIT, _LIMIT),
        },
        errors=[422],
    )
    async def list_branches(self, request: web.Request) -> BranchList:
        """List branches."""
        project_id, search = request.match_info["project"], request.query.get("search", "").lower()
        project = request[STATE].project(project_id)
        by, descending = request.query.get("sort_by", "created_at"), request.query.get("sort_order", "desc") != "asc"
        if by not in ("name", "created_at", "updated_at"):
            raise Refused(422, f"sort_by must be name, created_at or updated_at, not {by!r}")
        deleted = project.deleted_branches if query_flag(request, "include_deleted") else {}
        known = project.branches | {i: one.branch for i, one in deleted.items() if one.branch.timeline in project.timelines}
        keys = {i: getattr(branch, by) for i, branch in known.items() if search in f"{branch.name} {i}".lower()}
        keys = {i: key for i, key in keys.items() if request[CALLER].sees(project, i)}
        page = page_of(keys, request.query.get("cursor"), query_number(request, "limit", _LIMIT, _LIMIT), descending=descending)
        pagination: BranchPagination = {"sort_by": by, "sort_order": "desc" if descending else "asc"}
        if not page.is_last:
            pagination["next"] = page.cursor
        shown = {i: known[i] for i in page.ids}
        describe = self._services.branch
        branches = [
            responses.deleted_branch(project_id, i, project) if i in deleted else describe(project_id, project, i)
            for i in shown
        ]
        annotations = {i: responses.annotation(i, branch) for i, branch in shown.items() if branch.annotations}
        return {"branches": branches, "annotations": annotations, "pagination": pagination}

    @route(role="viewer", query={"search": Annotated[str, about("Part of a name, in any case.")]})
    async def count(self, request: web.Request) -> BranchCount:
        """Count branches."""
        search = request.query.get("search", "").lower()
        project, sees = project_of(request), request[CALLER].sees
        return {"count": sum(search in branch.name.lower() and sees(project, i) for i, branch in project.branches.items())}

    @route(role="viewer")
    async def get(self, request: web.Request) -> OneBranch:
        """Get a branch."""
        project_id, branch_id = request.match_info["project"], request.match_info["branch"]
        annotation = responses.annotation(branch_id, self._services.log.state.project(project_id).branch(branch_id))
        return {"branch": self.describe(project_id, branch_id), "annotation": annotation}

    @route(role="developer", body=NewBranchBody, status=201, returns=CreatedBranch, errors=[409, 423, 501])
    async def create(self, request: web.Request) -> web.Response:
        """Create a branch from the present or the past of its parent."""
        return await self.answer_creation(request, await read_body(request, NewBranchBody))

    async def answer_creation(self, request: web.Request, body: NewBranchBody, rules: list[Rule] | None = None) -> web.Response:
        """Make a branch; with ``rules`` a masked one."""
        project_id, wish = request.match_info["project"], body.branch
        wish.parent_id = wish.parent_id or default_branch(request)
        source = project_of(request).branch(wish.parent_id)
        # The rules were approved for today's columns, which may have held other data in the past.
        is_present = not (wish.parent_lsn or wish.parent_timestamp)
        is_approved = rules is not None and rules == source.approved_rules and is_present
        is_schema = rules is None and wish.init_source == "schema-only" and is_present
        require_use(request, wish.parent_id, may_be_masked=is_approved or is_schema)
        masking = None if rules is None else Masking(rules, source.approved_columns if is_approved else None)
        if wish.protected or wish.owners_only:
            require(request, "owner", "protecting a branch")
        branch_id, endpoint_ids, operations, catalog = await self.create_branch(project_id, body, masking, request[CALLER].name)
        answer: CreatedBranch = {
            "branch": self.describe(project_id, branch_id),
            "endpoints": await self._endpoints.describe(project_id, endpoint_ids),
            "operations": self._services.operations(project_id, operations),
            "roles": [responses.role(branch_id, name, role) for name, role in catalog.public_roles.items()],
            "databases": [responses.database(branch_id, name, database) for name, database in catalog.databases.items()],
        }
        if endpoint_ids:
            follow = self._services.log.state.project(project_id).follow
            answer["connection_uris"] = [
                uri
                for uri in self._uris(endpoint_ids[0], catalog, request[CALLER], follow.owner if follow else "")
                if (login := uri["connection_parameters"])
                if may_know(request, branch_id, login["role"], login["password"], self._services.seal)
            ]
        return json_response(answer, 201)

    async def make(self, project_id: str, body: NewBranchBody) -> tuple[str, list[str], list[str]]:
        """Create a branch, and return its ID, its endpoints' IDs and the operations' IDs. Raises Refused."""
        return (await self.create_branch(project_id, body))[:3]

    async def create_branch(
        self, project_id: str, body: NewBranchBody, masking: Masking | None = None, creator: str = ""
    ) -> tuple[str, list[str], list[str], Catalog]:
        wish, branch_id = body.branch, new_id("br-")
        parent_id = wish.parent_id or self._services.log.state.project(project_id).default_branch()
        point = await self.point(project_id, parent_id, wish.parent_lsn, wish.parent_timestamp)
        expires_at = read_time(wish.expires_at, "expires_at", future=True) if wish.expires_at else 0
        if expires_at and wish.protected:
            raise Refused(422, "a protected branch cannot expire")
        if wish.init_source not in ("parent-data", "schema-only"):
            raise Refused(422, f"init_source must be parent-data or schema-only, not {wish.init_source!r}")
        if wish.archived:
            raise Refused(422, "archiving branches is not supported, since an unused branch costs nothing: omit archived")
        major = self._services.log.state.project(project_id).timeline_major(point.timeline)
        if wish.pg_version not in (None, major):
            raise Refused(422, f"pg_version: the parent has Postgres {major}: for a newer major, POST .../branches/ID/upgrade")
        annotations = check_annotations(body.annotation_value)
        is_root = wish.init_source == "schema-only" or masking is not None
        is_closed = bool(wish.protected or wish.owners_only) and not is_root
        copy = await plan_copy(self._services, project_id, parent_id, point, is_closed=is_closed)
        root = RootCopy(self._services, project_id, branch_id, masking) if is_root else None
        catalog = await root.choose_passwords(copy.catalog) if root else copy.catalog
        endpoint_ids = [new_id("ep-") for _ in body.endpoints]
        operations: list[str] = []

        def create(state: State) -> None:
            operations.clear()
            project = state.project(project_id)
            parent, now = project.branch(parent_id), time.time()
            branch = Branch(
                name=check_free(project, wish.name or branch_id),
                timeline=branch_off(state, project, parent, point),
                created_at=now,
                updated_at=now,
                parent=parent_id,
                parent_lsn=point.lsn,
                parent_time=point.time or wish.parent_timestamp or "",
                protected=wish.protected,
                expires_at=expires_at,
                ttl_s=_time_to_live(expires_at),
                annotations=annotations,
                created_by=creator,
            )
            derive(project, branch, parent_id)
            branch.owners_only = branch.owners_only and not root if wish.owners_only is None else wish.owners_only
            copy.check(project)
            copy.apply(project, branch)
            project.branches[branch_id] = root.replace_child(state, project, branch) if root else branch
            operations.append(add_operation(project, "create_branch", branch=branch_id))
            (operation := project.operations[operations[0]]).warning = point.warning
            if masking and masking.refreshes:
                operation.action, operation.branch, operation.copy = "create_timeline", masking.refreshes, branch_id
            for endpoint_id, endpoint in zip(endpoint_ids, body.endpoints, strict=True):
                add_endpoint(state, project, endpoint_id, branch_id, endpoint)
                operations.append(add_operation(project, "start_compute", branch=branch_id, endpoint=endpoint_id))

        await configure(self._services, project_id, f"create branch {wish.name or branch_id}", create)
        if root:
            await root.fill(operations[0])
        return branch_id, endpoint_ids, operations, catalog

    def _uris(self, endpoint_id: str, catalog: Catalog, caller: Caller, fallback: str) -> list[resources.Connection]:
        """Return the connection URIs of a branch.

        ``fallback`` is the role for databases of an outside Postgres, whose passwords the API does not know.
        """
        owners = {name: database.owner for name, database in catalog.databases.items()}
        superusers = [name for name, role in catalog.public_roles.items() if role.superuser and role.password]
        if superusers and not owners:  # the project was made for a superuser who works in the default database
            owners = {DEFAULT_DATABASE: superusers[0]}
        roles = {name: role for name, role in catalog.public_roles.items() if name in (fallback, *owners.values())}
        allowed = {name: role for name, role in roles.items() if caller.is_admin or not (role.superuser or role.reaches_host)}
        passwords = {name: known_password(name, role, self._services.seal) for name, role in allowed.items()}
        uris: list[resources.Connection] = []
        for name, owner in owners.items():
            role = owner if passwords.get(owner) or not fallback else fallback
            if password := passwords.get(role):
                uris += self._services.front.uris(endpoint_id, role, password, name)
        return uris

    @route(role="developer", body=BranchChangeBody, errors=[409])
    async def update(self, request: web.Request) -> BranchResult:
        """Rename or protect a branch, or set its expiry."""
        project_id, branch_id, operation = request.match_info["project"], request.match_info["branch"], ""
        wish = (await read_body(request, BranchChangeBody)).branch
        if wish.protected or wish.owners_only:  # the route's role is enough for false, which changes nothing for a developer
            require(request, "owner", "protecting a branch")

        def update(state: State) -> None:
            nonlocal operation
            project = state.project(project_id)
            branch = project.branch(branch_id)
            if wish.name is not None:
                branch.name = check_free(project, wish.name, branch_id)
            if wish.protected is not None:
                # An owner lifts the protection for a moment, for example to reset the branch.
                branch.owners_only |= branch.protected and not wish.protected
                branch.protected = wish.protected
            if wish.owners_only is not None:
                branch.owners_only = wish.owners_only
            if wish.expires_at is not msgspec.UNSET:
                branch.expires_at = read_time(wish.expires_at, "expires_at", future=True) if wish.expires_at else 0
                branch.ttl_s = _time_to_live(branch.expires_at)
            newly = wish.expires_at is not msgspec.UNSET and project.children_of(branch_id)
            if branch.expires_at and (branch.default or branch.protected or newly):
                raise Refused(422, "a branch that is the default, protected, or has children cannot expire")
            branch.updated_at = time.time()
            operation = add_operation(project, "apply_config", branch=branch_id, done_since=branch.updated_at)

        await self._services.change(project_id, f"change branch {branch_id}", update)
        operations = self._services.operations(project_id, [operation])
        return {"branch": self.describe(project_id, branch_id), "operations": operations}

    @route(
        role="developer",
        returns=BranchResult,
        also={204: "The branch does not exist."},
        errors=[422],
        query={"hard_delete": Annotated[bool, about("Delete it permanently, also if it is deleted already.")]},
    )
    async def delete(self, request: web.Request) -> BranchResult | web.Response:
        """Delete a branch and its endpoints. It stays recoverable for the retention period, and at least for a day.

        Then its history is deleted, unless another branch begins in it.
        """
        project_id, branch_id, operation = request.match_info["project"], request.match_info["branch"], ""
        body: resources.Branch | None = None
        is_final = query_flag(request, "hard_delete")
        if branch_id == request[CALLER].branch:
            raise Refused(403, f"{request[CALLER]} is for this branch, so it may delete only its descendants")

        def delete(state: State) -> None:
            nonlocal operation, body
            project = state.project(project_id)
            if branch_id in project.branches:
                body = self._services.branch(project_id, project, branch_id)
                endpoints = project.public_endpoints(branch_id)
                delete_recoverably(project, branch_id, time.time())
            elif is_final and branch_id in project.deleted_branches:
                body = responses.deleted_branch(project_id, branch_id, project)
                endpoints = list(project.deleted_branches[branch_id].endpoints)
            else:
                body = None
                return
            if is_final:
                project.deleted_branches.pop(branch_id, None)
            operation = add_operation(project, "delete_timeline", branch=branch_id)
            project.operations[operation].stops = endpoints

        await self._services.change(project_id, f"delete branch {branch_id}", delete)
        if body is None:
            return web.Response(status=204)
        return {"branch": body, "operations": self._services.operations(project_id, [operation])}

    @route(role="owner", errors=[422])
    async def set_as_default(self, request: web.Request) -> BranchResult:
        """Make a branch the default branch.

        The former one pauses its pg_cron jobs and disconnects its foreign servers, and then this one takes them up.
        """
        project_id, branch_id = request.match_info["project"], request.match_info["branch"]

        def choose(state: State) -> list[str]:
            project = state.project(project_id)
            if project.branch(branch_id).filling:
                raise Refused(423, f"branch {branch_id} is still being created: try again")
            if project.branch(branch_id).expires_at:
                raise Refused(422, "a branch that expires cannot be the default one: clear its expires_at first")
            project.copy_key, operations = project.copy_key or Fernet.generate_key().decode(), []
            for changed_id, handover in set_default(project, branch_id).items():
                if project.may_serve(changed_id, time.time()):
                    handover.operation = add_operation(project, "apply_config", branch=changed_id)
                    operations.append(handover.operation)
            return operations

        operations = await self._services.change(project_id, f"{branch_id} is the default branch", choose, wakes=True)
        return {"branch": self.describe(project_id, branch_id), "operations": self._services.operations(project_id, operations)}


def _timeline_at(project: Project, branch: Branch, moment: float) -> str:
    timeline = timeline_at(project, branch, moment)
    if timeline is not None:
        return timeline
    later = [project.timelines[i].created_at for i in (*former_timelines(project, branch), branch.timeline)]
    begun = format_time(min(at for at in later if at > moment) + 1)  # rounded up, so that it is accepted
    if moment < branch.created_at:
        raise Refused(422, f"the branch begins at {begun}: choose a later time{', or its parent' * bool(branch.parent)}")
    raise Refused(
        422,
        f"the branch's history at that time was replaced by a restore and is not retained: choose a time from {begun} on",
        Cause.HISTORY_NOT_RETAINED,
    )
