"""Restore and reset: another timeline under the same name, so that connection strings go on working."""

import secrets
import time

import msgspec
from aiohttp import web
from msgspec.structs import replace

from neon_services.control_plane.api.authorization import require_use
from neon_services.control_plane.api.branches import BranchHandlers, BranchResult, RestoreBody, check_free
from neon_services.control_plane.api.copies import branch_off, plan_copy
from neon_services.control_plane.api.middleware import read_body
from neon_services.control_plane.api.postgres_settings import check_for_timeline
from neon_services.control_plane.api.services import Services, add_operation
from neon_services.control_plane.reconcile.removal import check_unprotected
from neon_services.control_plane.state.catalog_changes import abandon_changes
from neon_services.control_plane.state.configuration import inheritable_settings
from neon_services.control_plane.state.history import former_timelines, replace_timeline
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Branch, Project, State
from neon_services.control_plane.state.passwords import set_aside
from neon_services.control_plane.state.rights import derive
from neon_services.ground.openapi import route


class RestoreHandlers:
    def __init__(self, services: Services, branches: BranchHandlers) -> None:
        self._services = services
        self._branches = branches

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/projects/{project}/branches/{branch}/restore", self.restore)]

    @route(role="developer", body=RestoreBody, errors=[409, 423])
    async def restore(self, request: web.Request) -> BranchResult:
        """Point-in-time restore, or reset from another branch."""
        project_id, branch_id = request.match_info["project"], request.match_info["branch"]
        wish, kept_id = await read_body(request, RestoreBody), new_id("br-")
        source_id, services = wish.source_branch_id, self._services
        require_use(request, source_id)
        _check(services.log.state.project(project_id), branch_id, wish)
        await complete_timeline(services, project_id, branch_id)
        point = await self._branches.point(project_id, source_id, wish.source_lsn, wish.source_timestamp)
        await check_for_timeline(services, project_id, branch_id, point.timeline)
        copy = await plan_copy(services, project_id, source_id, point, onto=branch_id)

        def restore(state: State) -> str:
            project, now = state.project(project_id), time.time()
            branch, source = _check(project, branch_id, wish), project.branch(source_id)
            copy.check(project)
            timeline = branch_off(state, project, source, point)
            abandon_changes(project, branch, f"branch {branch.name} was restored first")
            before = present_state(project, branch_id)
            copy.apply(project, branch, restores=True)
            mark_restored(branch)
            branch.restores_other |= bool(branch.restores) and source_id not in (branch_id, branch.restores)
            replace_timeline(project, branch, timeline, now)
            if wish.preserve_under_name:
                derive(project, before, branch_id)
                keep(project, kept_id, replace(before, name=check_free(project, wish.preserve_under_name)), now)
            branch.parent_lsn, branch.parent_time = wish.source_lsn or "", point.time or wish.source_timestamp or ""
            branch.last_reset_at = branch.updated_at = now
            if branch.expires_at:
                branch.expires_at = max(branch.expires_at, now + branch.ttl_s)
            for endpoint in project.endpoints_of(branch_id).values():
                endpoint.must_stop = True
            operation_id = add_operation(project, "create_timeline", branch=branch_id)
            project.operations[operation_id].warning = point.warning
            finish_when_serving(project, branch_id, operation_id)
            return operation_id

        operation = await services.change(project_id, f"restore branch {branch_id} from {source_id}", restore)
        described = self._branches.describe(project_id, branch_id)
        if wish.preserve_under_name and request.headers.get("User-Agent", "").startswith("neonctl"):
            described["parent_id"] = kept_id  # neonctl prints this as the backup branch, which a user may go on to delete
        return {"branch": described, "operations": services.operations(project_id, [operation])}


def _check(project: Project, branch_id: str, wish: RestoreBody) -> Branch:
    """Return the branch if it may be restored as requested. Raises Refused."""
    branch, source = project.branch(branch_id), project.branch(wish.source_branch_id)
    project.refuse_if_following(branch_id, "it cannot be restored")
    if source.timeline not in (branch.timeline, *former_timelines(project, branch)):
        check_unprotected(branch, "it cannot be reset from another branch")
    return branch


async def complete_timeline(services: Services, project_id: str, branch_id: str) -> None:
    """Let a compute finish a timeline that is about to be replaced, because none starts on it afterwards. Raises NodeError.

    Only a compute can create the project's first role and database, or confirm the last commits before a crash.
    """
    state = services.log.state
    project = state.project(project_id)
    branch = project.branch(branch_id)
    if not project.timelines[branch.timeline].ready:
        return
    if any(change.first for change in branch.catalog_changes.values()):
        await services.computes.run_primary(project_id, branch_id)
    else:
        await services.timelines.last_commit(state, project, branch.timeline, may_wake=True)


def present_state(project: Project, branch_id: str) -> Branch:
    """Return a copy of the record of a branch that is about to get another timeline."""
    branch = project.branch(branch_id)
    before = msgspec.convert(msgspec.to_builtins(branch), Branch)
    before.former_timelines = former_timelines(project, branch)
    before.inherited_settings = inheritable_settings(project, branch_id)
    return before


def keep(project: Project, kept_id: str, kept: Branch, now: float) -> None:
    """Add such a copy to a draft. It loses the protection, so that it can be deleted."""
    set_aside(project, kept)
    kept.default = kept.protected = False
    kept.restores, kept.expires_at, kept.ttl_s = "", 0, 0
    kept.schedule = []
    kept.created_at = kept.updated_at = now
    project.branches[kept_id] = kept


def mark_restored(branch: Branch) -> None:
    """Let readers of logical replication see that the branch of a draft has another history (commit/walsenders.c)."""
    branch.inherited_settings["neon.restore_id"] = str(1 + secrets.randbelow(2**31 - 1))


def finish_when_serving(project: Project, branch_id: str, operation_id: str) -> None:
    """Let the operation of a restore in a draft wait until the branch's endpoint has started on the restored data."""
    if (takeover := project.branch(branch_id).takeover) and project.may_serve(branch_id, time.time()):
        takeover.operation = operation_id
