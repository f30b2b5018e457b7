"""A major upgrade: a new branch for a rehearsal, or with ``finalize`` a new timeline under the branch's own name."""

import asyncio
import itertools
import logging
import time
from typing import Annotated, NotRequired

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.branches import BranchHandlers, check_free
from neon_services.control_plane.api.copies import Point, plan_copy
from neon_services.control_plane.api.endpoints import EndpointHandlers, add_endpoint
from neon_services.control_plane.api.follow.source_lag import catch_up
from neon_services.control_plane.api.middleware import read_body
from neon_services.control_plane.api.postgres_settings import check_for_major, configure
from neon_services.control_plane.api.restore import keep, present_state
from neon_services.control_plane.api.services import SETTLE_S, Services, add_operation
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.upgrades import LEASE_S, UpgradeWork
from neon_services.control_plane.state.drafts import make_draft
from neon_services.control_plane.state.history import replace_timeline
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Branch, Missing, Project, Refused, State, Upgrade
from neon_services.control_plane.state.placement import upgrade_hosts
from neon_services.control_plane.state.rights import derive
from neon_services.ground.errors import NeonError
from neon_services.ground.openapi import route
from neon_services.ground.supervision import report_failure
from neon_services.ground.validation import about

log = logging.getLogger(__name__)


class UpgradeBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request to upgrade a branch to a newer Postgres major."""

    pg_version: Annotated[int, about("The new major.")]
    finalize: Annotated[bool, about("Upgrade the branch itself. Otherwise the result is a new branch with an endpoint.")] = (
        False
    )
    name: Annotated[str | None, about("Of the new branch, without finalize. Defaults to NAME_pgMAJOR, numbered if taken.")] = (
        None
    )
    preserve_under_name: Annotated[str | None, about("The same for the branch that keeps the old data, with finalize.")] = None


class UpgradeResult(resources.Operations):
    branch: NotRequired[Annotated[resources.Branch, about("Absent while the operation is running.")]]
    endpoints: NotRequired[list[resources.Endpoint]]


class UpgradeHandlers:
    def __init__(self, services: Services, branches: BranchHandlers, endpoints: EndpointHandlers) -> None:
        self._services, self._branches, self._endpoints = services, branches, endpoints
        self._running: set[asyncio.Task[Refused | None]] = set()

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/projects/{project}/branches/{branch}/upgrade", self.upgrade)]

    @route(role="admin", body=UpgradeBody, errors=[409, 423])  # pg_upgrade restores the schema as a superuser
    async def upgrade(self, request: web.Request) -> UpgradeResult:
        """Upgrade to a newer Postgres major, as a new branch or in place."""
        project_id, branch_id, services = request.match_info["project"], request.match_info["branch"], self._services
        run = _Run(services, project_id, branch_id, await read_body(request, UpgradeBody))
        operation = await run.begin()
        task = asyncio.create_task(run.carry_out(operation))
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        if not (await asyncio.wait([task], timeout=SETTLE_S))[0]:
            return {"operations": services.operations(project_id, [operation])}
        if refusal := task.result():
            raise refusal
        endpoints = services.log.state.project(project_id).public_endpoints(run.upgraded_id)
        return {
            "branch": self._branches.describe(project_id, run.upgraded_id),
            "endpoints": await self._endpoints.describe(project_id, endpoints),
            "operations": services.operations(project_id, [operation]),
        }


class _Run:
    """One major upgrade. It adds one branch: the rehearsal, or the branch that keeps the old timeline."""

    def __init__(self, services: Services, project_id: str, branch_id: str, wish: UpgradeBody) -> None:
        self._services, self._project_id, self._branch_id, self._wish = services, project_id, branch_id, wish
        self._added_id = new_id("br-")
        self.upgraded_id = branch_id if wish.finalize else self._added_id

    def _added_name(self, project: Project) -> str:
        wish = self._wish
        major = project.major_of(self._branch_id) if wish.finalize else wish.pg_version
        default = f"{project.branch(self._branch_id).name[:50]}_pg{major}"
        taken = {branch.name for branch in project.branches.values()}
        numbered = (f"{default}_{number}" if number > 1 else default for number in itertools.count(1))
        return check_free(project, wish.name or wish.preserve_under_name or next(n for n in numbered if n not in taken))

    async def begin(self) -> str:
        """Check all that can be checked at once, take the lease, and return the operation's ID. Raises Refused, NodeError."""
        services, wish, state = self._services, self._wish, self._services.log.state
        if wish.name if wish.finalize else wish.preserve_under_name:
            raise Refused(422, "name is for the branch of a rehearsal, and preserve_under_name for the old one with finalize")
        await catch_up(services, self._project_id, self._branch_id, waits=True)
        self._add_upgrade(trial := make_draft(state))
        project = trial.project(self._project_id)
        project.branches[self._added_id] = Branch(self._added_name(project), "", 0, 0)
        services.limits.check(state, trial, self._project_id)
        await check_for_major(services, project, self._branch_id, wish.pg_version)
        return await services.log.decide(f"upgrade branch {self._branch_id} to Postgres {wish.pg_version}", self._add_upgrade)

    def _add_upgrade(self, state: State) -> str:
        project, wish = state.project(self._project_id), self._wish
        branch, major = project.branch(self._branch_id), project.major_of(self._branch_id)
        if wish.pg_version <= major:
            raise Refused(422, f"pg_version: branch {branch.name} has Postgres {major}, and {wish.pg_version} is not newer")
        if project.upgrade is not None or not project.timelines[branch.timeline].ready:
            raise Refused(423, "the project has an upgrade under way, or the branch is still being created: try again")
        if wish.finalize:
            project.refuse_if_following(self._branch_id, "only a rehearsal can be upgraded")
        if wish.finalize and project.is_run_by_others(self._branch_id):
            raise Refused(422, f"branch {branch.name} belongs to a static compute: give it an endpoint instead")
        operation = add_operation(project, "create_timeline" if wish.finalize else "create_branch", branch=self.upgraded_id)
        until = time.time() + LEASE_S
        project.upgrade = Upgrade(operation, self._branch_id, branch.timeline, wish.pg_version, until, wish.finalize)
        upgrade_hosts(state, project, project.upgrade)
        return operation

    async def carry_out(self, operation: str) -> Refused | None:
        """Run the upgrade. Return None on success, or else the error, which the operation records too."""
        services = self._services
        work = UpgradeWork(services.log, services.nodes, services.timelines, services.computes, (self._project_id, operation))
        lease = asyncio.create_task(work.keep_lease())
        try:
            # Also before a finalization: pg_upgrade --check does not find everything that fails.
            await work.make_timeline(lsn := await work.last_lsn())
            await (self._finalize(work) if self._wish.finalize else self._add_rehearsal(work, lsn))
            return None
        except Exception as error:  # the branch must serve again, whatever it was
            return await self._give_up(operation, error)
        finally:
            lease.cancel()

    async def _give_up(self, operation: str, error: Exception) -> Refused | None:
        match error:
            case Refused():
                status, reason = error.status, str(error)
            case NodeError():
                status, reason = 503 if error.may_pass else 422, error.reason
            case NeonError():
                status, reason = 404 if isinstance(error, Missing) else 503, str(error)
            case _:
                report_failure("major upgrade", error)
                status, reason = 500, f"internal error: {type(error).__name__}"
        log.warning("the upgrade of branch %s failed: %s", self._branch_id, reason)

        def end(state: State) -> Refused | None:
            project = state.stored_project(self._project_id)
            if project.upgrade is not None and project.upgrade.operation == operation:
                project.end_upgrade(reason, status)
            ended = project.operations.get(operation)  # the last decision may be in the log although writing it has failed
            return Refused(ended.error_status, ended.error) if ended and ended.error else None

        try:
            return await self._services.log.decide(f"the upgrade of branch {self._branch_id} has failed", end)
        except NeonError as problem:
            return Refused(503, f"{reason}; see operation {operation} for the outcome, which cannot be recorded now: {problem}")

    async def _add_rehearsal(self, work: UpgradeWork, lsn: str) -> None:
        source, endpoint_id = work.find(self._services.log.state)[1].source, new_id("ep-")
        copy = await plan_copy(self._services, self._project_id, self._branch_id, Point(source, lsn))

        def add(state: State) -> None:
            (project, upgrade), now = work.find(state), time.time()
            branch = Branch(self._added_name(project), upgrade.timeline, now, now, parent=self._branch_id, parent_lsn=lsn)
            copy.check(project)
            copy.apply(project, branch)
            derive(project, branch, self._branch_id)
            project.branches[self._added_id] = branch
            add_endpoint(state, project, endpoint_id, self._added_id)
            project.end_upgrade()

        await configure(self._services, self._project_id, f"create the upgraded branch {self._added_id}", add)

    async def _finalize(self, work: UpgradeWork) -> None:
        services = self._services
        await work.make_timeline(lsn := await work.pause_writes())
        if await work.last_lsn() != lsn:
            raise Refused(409, "a compute that the control plane does not run has written to the branch: stop it")

        def switch(state: State) -> None:
            (project, upgrade), now = work.find(state), time.time()
            branch, kept = project.branch(self._branch_id), present_state(project, self._branch_id)
            if branch.awaited():
                raise Refused(423, "a role or database of the branch is being changed: try again")
            kept.name, kept.parent, kept.parent_lsn, kept.parent_time = self._added_name(project), self._branch_id, lsn, ""
            derive(project, kept, self._branch_id)
            keep(project, self._added_id, kept, now)
            replace_timeline(project, branch, upgrade.timeline, now)
            branch.updated_at = now
            for endpoint in project.endpoints_of(self._branch_id).values():
                endpoint.must_stop = True
            project.end_upgrade()

        await services.change(self._project_id, f"branch {self._branch_id} has Postgres {self._wish.pg_version}", switch)
