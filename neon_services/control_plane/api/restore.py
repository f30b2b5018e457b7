"""Restore and reset: another timeline under the same name, so that connection strings go on working."""

import time

import msgspec
from aiohttp import web
from msgspec.structs import replace

from neon_services.control_plane.api.authorization import require_use
from neon_services.control_plane.api.branches import BranchHandlers, BranchResult, RestoreBody, check_free
from neon_services.control_plane.api.copies import Copy, branch_off, plan_copy
from neon_services.control_plane.api.middleware import read_body
from neon_services.control_plane.api.postgres_settings import check_for_timeline
from neon_services.control_plane.api.services import Services, add_operation
from neon_services.control_plane.reconcile.removal import check_unprotected
from neon_services.control_plane.state.catalog_changes import abandon_changes
from neon_services.control_plane.state.configuration import inheritable_settings
from neon_services.control_plane.state.history import former_timelines, replace_timeline
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Branch, Project, Refused, State
from neon_services.control_plane.state.passwords import take_over
from neon_services.control_plane.state.rights import derive
from neon_services.ground.openapi import route


class RestoreHandlers:
    """The route."""

    def __init__(self, services: Services, branches: BranchHandlers) -> None:
        self._services = services
        self._branches = branches

    def routes(self) -> list[web.RouteDef]:
        """The one."""
        return [web.post("/projects/{project}/branches/{branch}/restore", self.restore)]

    @route(role="developer", body=RestoreBody, errors=[409, 423])
    async def restore(self, request: web.Request) -> BranchResult:
        """Point-in-time restore, or reset from another branch."""
        project_id, branch_id = request.match_info["project"], request.match_info["branch"]
        wish, kept_id = await read_body(request, RestoreBody), new_id("br-")
        source_id, services = wish.source_branch_id, self._services
        require_use(request, source_id)
        _check(services.log.state.project(project_id), branch_id, wish)
        point = await self._branches.point(project_id, source_id, wish.source_lsn, wish.source_timestamp)
        await check_for_timeline(services, project_id, branch_id, point.timeline)
        copy = await plan_copy(services, project_id, source_id, point, onto=branch_id)
        # The kept branch loses the protection, so that it can be deleted, and with it the protected passwords.
        kept_copy = None
        if wish.preserve_under_name and services.log.state.project(project_id).branch(branch_id).protected:
            end = await self._branches.point(project_id, branch_id, None, None)
            kept_copy = await plan_copy(services, project_id, branch_id, end)

        def restore(state: State) -> str:
            project, now = state.project(project_id), time.time()
            branch, source = _check(project, branch_id, wish), project.branch(source_id)
            copy.check(project)
            timeline = branch_off(state, project, source, point)
            abandon_changes(project, branch, f"branch {branch.name} was restored first")
            before = present_state(project, branch_id)
            copy.apply(project, branch)
            branch.restores_other |= bool(branch.restores) and source_id not in (branch_id, branch.restores)
            replace_timeline(project, branch, timeline, now)
            if wish.preserve_under_name:
                derive(project, before, branch_id)
                keep(project, kept_id, replace(before, name=check_free(project, wish.preserve_under_name)), kept_copy, now)
                for child in project.children_of(branch_id):
                    project.branches[child].parent = kept_id
                branch.parent = kept_id
            branch.parent_lsn, branch.parent_time = wish.source_lsn or "", wish.source_timestamp or ""
            branch.last_reset_at = branch.updated_at = now
            if branch.expires_at:
                branch.expires_at = max(branch.expires_at, now + branch.ttl_s)
            for endpoint in project.endpoints_of(branch_id).values():
                endpoint.must_stop = True
            operation_id = add_operation(project, "create_timeline", branch=branch_id)
            project.operations[operation_id].warning = point.warning
            return operation_id

        operation = await services.change(project_id, f"restore branch {branch_id} from {source_id}", restore)
        operations = services.operations(project_id, [operation])
        return {"branch": self._branches.describe(project_id, branch_id), "operations": operations}


def _check(project: Project, branch_id: str, wish: RestoreBody) -> Branch:
    """The branch, if it may be restored like this. Raises Refused."""
    branch, source = project.branch(branch_id), project.branch(wish.source_branch_id)
    project.refuse_if_following(branch_id, "it cannot be restored")
    if source.timeline not in (branch.timeline, *former_timelines(project, branch)):
        check_unprotected(branch, "it cannot be reset from another branch")
    if not wish.preserve_under_name and (source is branch or branch.protected or project.children_of(branch_id)):
        raise Refused(422, "preserve_under_name is needed: the branch is restored from itself, is protected, or has children")
    return branch


def present_state(project: Project, branch_id: str) -> Branch:
    """A copy of a branch that is about to get another timeline."""
    branch = project.branch(branch_id)
    before = msgspec.convert(msgspec.to_builtins(branch), Branch)
    before.former_timelines = former_timelines(project, branch)
    before.inherited_settings = inheritable_settings(project, branch_id)
    return before


def keep(project: Project, kept_id: str, kept: Branch, copy: Copy | None, now: float) -> None:
    """Add such a copy to a draft. That of a protected branch needs the passwords of ``copy``. Raises Refused."""
    if kept.protected and copy is None:
        raise Refused(423, "the branch became protected meanwhile: try again")
    kept.default = kept.protected = False
    kept.restores = ""
    kept.schedule = []
    kept.created_at = kept.updated_at = now
    take_over(kept, copy.passwords if copy else None)  # the restored branch goes on under its name, also towards publishers
    project.branches[kept_id] = kept
