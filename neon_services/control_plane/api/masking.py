"""Masked branches, which Neon's API calls anonymized."""

from typing import Annotated, Literal, NotRequired, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.authorization import STATE, default_branch, project_of
from neon_services.control_plane.api.branches import BranchHandlers, CreatedBranch, NewBranchBody
from neon_services.control_plane.api.middleware import format_time, read_body
from neon_services.control_plane.api.row_history import history_jobs
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import Project, Refused, State
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.branch_copy import ANY, COLUMNS_BYTES_MAX, Rule
from neon_services.protocols.row_history import Order


class MaskedBranchBody(msgspec.Struct):
    """The request to create a masked branch."""

    branch_create: NewBranchBody = msgspec.field(default_factory=NewBranchBody)
    masking_rules: Annotated[list[Rule], about("They must cover every column. Defaults to the approved ones.")] = []
    start_anonymization: Annotated[bool, about("Must be true.")] = True
    annotation_value: dict[str, str] | None = None


class MaskingRules(TypedDict):
    masking_rules: list[Rule]


class Approval(msgspec.Struct):
    """The body of PUT, and the response."""

    masking_rules: Annotated[list[Rule] | None, about("Null: none are approved.")]


class MaskingStatus(TypedDict):
    project_id: str
    branch_id: str
    state: Literal["anonymizing", "anonymized", "error"]
    created_at: resources.Time
    updated_at: resources.Time
    status_message: NotRequired[Annotated[str, about("The reason of an error.")]]
    failed_at: NotRequired[resources.Time]


class MaskingHandlers:
    def __init__(self, branches: BranchHandlers) -> None:
        self._branches = branches

    def routes(self) -> list[web.RouteDef]:
        branch = "/projects/{project}/branches/{branch}"
        return [
            web.post("/projects/{project}/branch_anonymized", self.create),
            web.get(f"{branch}/anonymized_status", self.status),
            web.get(f"{branch}/masking_rules", self.rules),
        ]

    @route(role="developer", body=MaskedBranchBody, status=201, returns=CreatedBranch, errors=[409, 423, 501])
    async def create(self, request: web.Request) -> web.Response:
        """Create a root branch with the parent's schema and masked rows."""
        body = await read_body(request, MaskedBranchBody)
        if not body.start_anonymization:
            raise Refused(422, "a branch is masked while it is created, never later: set start_anonymization to true")
        source = project_of(request).branch(body.branch_create.branch.parent_id or default_branch(request))
        body.masking_rules = body.masking_rules or source.approved_rules or []
        check_rules(body.masking_rules)
        body.branch_create.annotation_value = body.annotation_value or body.branch_create.annotation_value
        return await self._branches.answer_creation(request, body.branch_create, body.masking_rules)

    @route(role="viewer")
    async def rules(self, request: web.Request) -> MaskingRules:
        """Get the rules that a masked branch was made with."""
        rules = _rules_of(request[STATE].project(request.match_info["project"]), request.match_info["branch"])
        return {"masking_rules": rules}

    @route(role="viewer")
    async def status(self, request: web.Request) -> MaskingStatus:
        """Get the progress of a masked branch, or why its copy has failed.

        A failure is known for as long as its operation is kept.
        """
        project_id, branch_id = request.match_info["project"], request.match_info["branch"]
        project = request[STATE].project(project_id)
        creations = (
            found for found in project.operations.values() if (found.action, found.branch) == ("create_branch", branch_id)
        )
        if failed := next((operation for operation in creations if operation.error), None):
            return {
                "project_id": project_id,
                "branch_id": branch_id,
                "state": "error",
                "created_at": format_time(failed.created_at),
                "updated_at": format_time(failed.finished_at),
                "status_message": failed.error,
                "failed_at": format_time(failed.finished_at),
            }
        _rules_of(project, branch_id)
        branch = project.branch(branch_id)
        return {
            "project_id": project_id,
            "branch_id": branch_id,
            "state": "anonymizing" if branch.filling else "anonymized",
            "created_at": format_time(branch.created_at),
            "updated_at": format_time(branch.updated_at),
        }


class ApprovalHandlers:
    """The routes of the rules that an owner has approved."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        approval = "/projects/{project}/branches/{branch}/approved_masking_rules"
        return [web.get(approval, self.approved), web.put(approval, self.approve)]

    @route(role="viewer")
    async def approved(self, request: web.Request) -> Approval:
        """Get the rules with which developers may make masked copies of a branch."""
        return Approval(project_of(request).branch(request.match_info["branch"]).approved_rules)

    @route(role="owner", body=Approval, errors=[423])
    async def approve(self, request: web.Request) -> Approval:
        """Approve those rules, or withdraw the approval.

        A wildcard covers the columns that exist now.
        """
        body, branch_id = await read_body(request, Approval), request.match_info["branch"]
        check_rules(body.masking_rules or [])
        columns = await self._columns(request) if any(ANY in rule.path for rule in body.masking_rules or ()) else ""

        def approve(state: State) -> None:
            project = state.project(request.match_info["project"])
            branch = project.branch(branch_id)
            branch.approved_rules, branch.approved_columns = body.masking_rules or None, columns
            # A copy on which these rules were tried follows later approvals too.
            for root in (project.copied_root(copy.timeline) for copy in project.branches.values() if copy.source == branch_id):
                if root is not None and body.masking_rules and root.masking_rules == body.masking_rules:
                    root.is_approved = True

        await self._services.log.decide(f"approved masking rules of {branch_id}", approve)
        return Approval(body.masking_rules or None)

    async def _columns(self, request: web.Request) -> str:
        jobs = history_jobs(self._services, request)
        now = await jobs.end_of(project_of(request).branch(jobs.branch_id).timeline)
        job = await jobs.start(Order("columns", {}, now, now))
        while job["state"] == "running":
            job = await jobs.status(job["id"])
        if job["state"] == "failed":
            raise Refused(503, f"nothing was approved, because the columns cannot be read now: {job['error']}")
        if len(columns := str(job["result"]["columns"])) > COLUMNS_BYTES_MAX:
            raise Refused(422, "a wildcard can be approved for about 40,000 columns, and the branch has more")
        return columns


def _rules_of(project: Project, branch_id: str) -> list[Rule]:
    branch = project.branch(branch_id)
    root = project.copied_root(branch.timeline)
    if root is None or root.masking_rules is None:
        raise Refused(404, f"branch {branch.name} is not masked: create a masked one with branch_anonymized")
    return root.masking_rules


def check_rules(rules: list[Rule]) -> None:
    seen = set()
    for rule in rules:
        subject = f"the masking rule for {'.'.join(rule.path)}"
        if (rule.masking_function is not None) + (rule.masking_value is not None) + rule.keep != 1:
            raise Refused(422, f'{subject} needs exactly one of masking_function, masking_value and "keep": true')
        if ANY in rule.path and not rule.keep:
            raise Refused(422, f'{subject} has a wildcard, which works only with "keep": true: name each column to mask')
        if rule.path in seen:
            raise Refused(422, f"{subject} is given twice: remove one")
        seen.add(rule.path)
