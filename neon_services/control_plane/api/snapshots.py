"""Snapshots: moments of a branch that are kept, however long its history is.

A snapshot is a branch without a name among the others, so it costs nothing but the history that it keeps. Restoring one
makes a branch of it, to be looked at; finalizing puts that one in the place of the branch that it restores, with its name
and endpoints.
"""

import re
import time
from typing import Annotated, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources, responses
from neon_services.control_plane.api.authorization import CALLER, STATE, project_of, require_use
from neon_services.control_plane.api.branches import BranchHandlers, PastLsn, PastTime, RestoredBranch, check_free
from neon_services.control_plane.api.catalog import check_name
from neon_services.control_plane.api.copies import Copy, Point, branch_off, plan_copy
from neon_services.control_plane.api.endpoints import EndpointHandlers
from neon_services.control_plane.api.middleware import format_time, read_body, read_time
from neon_services.control_plane.api.postgres_settings import check_for_timeline
from neon_services.control_plane.api.restore import complete_timeline, finish_when_serving, mark_restored, present_state
from neon_services.control_plane.api.services import Services, add_operation
from neon_services.control_plane.reconcile.removal import check_unprotected
from neon_services.control_plane.state.catalog_changes import abandon_changes, copy_catalog
from neon_services.control_plane.state.configuration import inheritable_settings, keep_settings
from neon_services.control_plane.state.history import arrival_at, history_until
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Branch, DeletedBranch, Missing, Project, Refused, State
from neon_services.control_plane.state.passwords import set_aside, take_over
from neon_services.control_plane.state.rights import derive, is_restricted
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.api_errors import Cause

_REPLACED_BY_OTHER = "it cannot be replaced by data of another branch"


class SnapshotChange(msgspec.Struct):
    """The properties of a snapshot that an update can change."""

    name: str | None = None
    expires_at: Annotated[resources.Time | msgspec.UnsetType | None, about("Null removes the expiry.")] = msgspec.UNSET


class SnapshotBody(msgspec.Struct):
    """The request to update a snapshot."""

    snapshot: SnapshotChange


class SnapshotRestoreBody(msgspec.Struct):
    """The branch to which a snapshot is restored."""

    name: Annotated[str | None, about("Of the new branch. Defaults to its ID.")] = None
    target_branch_id: Annotated[
        str | None, about("The branch that finalizing replaces. Defaults to the snapshot's source.")
    ] = None
    finalize_restore: Annotated[bool, about("Replace the target at once.")] = False


class FinalizeBody(msgspec.Struct):
    """The new name of the branch that a finalized restore replaces."""

    name: Annotated[str | None, about("New name of the replaced branch.")] = None


RestoreBody = SnapshotRestoreBody  # its released name; the OpenAPI document has that for the restore of a branch


class SnapshotList(TypedDict):
    snapshots: list[resources.Snapshot]


class SnapshotResult(resources.Operations):
    snapshot: resources.Snapshot


class SnapshotHandlers:
    def __init__(self, services: Services, branches: BranchHandlers, endpoints: EndpointHandlers) -> None:
        self._services = services
        self._branches = branches
        self._endpoints = endpoints

    def routes(self) -> list[web.RouteDef]:
        snapshots, branch = "/projects/{project}/snapshots", "/projects/{project}/branches/{branch}"
        return [
            web.get(snapshots, self.list_snapshots),
            web.post(f"{branch}/snapshot", self.create),
            web.post(f"{branch}/finalize_restore", self.finalize),
            web.patch(f"{snapshots}/{{snapshot}}", self.rename),
            web.delete(f"{snapshots}/{{snapshot}}", self.delete),
            web.post(f"{snapshots}/{{snapshot}}/restore", self.restore),
        ]

    @route(role="viewer")
    async def list_snapshots(self, request: web.Request) -> SnapshotList:
        """List snapshots, newest first."""
        project = project_of(request)
        found = [item for item in reversed(project.snapshots.items()) if request[CALLER].sees(project, item[0])]
        return {"snapshots": [responses.snapshot(snapshot_id, snapshot) for snapshot_id, snapshot in found]}

    @route(
        role="developer",
        query={
            "name": Annotated[str, about("Defaults to the branch's name and the time.")],
            "lsn": PastLsn,
            "timestamp": PastTime,
            "expires_at": Annotated[resources.Time, about("When to delete the snapshot.")],
        },
        errors=[422, 423],
    )
    async def create(self, request: web.Request) -> SnapshotResult:
        """Create a snapshot of a branch."""
        project_id, branch_id, query = request.match_info["project"], request.match_info["branch"], request.query
        if found := re.search(rb'"(lsn|timestamp|expires_at)"\s*:\s*"', await request.read()):
            # Ignoring it would keep another point than the client believes.
            raise Refused(422, f"{found[1].decode()} is a query parameter of this request, not a field of its body")
        expires_at = read_time(query["expires_at"], "expires_at", future=True) if "expires_at" in query else 0
        point = await self._branches.point(project_id, branch_id, query.get("lsn"), query.get("timestamp"))
        snapshot_id, operation = new_id("snap-"), ""

        def create(state: State) -> None:
            nonlocal operation
            project = state.project(project_id)
            snapshot = add_snapshot(state, project, snapshot_id, branch_id, point, query.get("name", ""))
            snapshot.parent_time, snapshot.expires_at = point.time or query.get("timestamp", ""), expires_at
            operation = add_operation(project, "create_branch", branch=branch_id)

        await self._services.change(project_id, f"snapshot of {branch_id}", create)
        return self._answer(project_id, snapshot_id, [operation])

    def _answer(self, project_id: str, snapshot_id: str, operations: list[str]) -> SnapshotResult:
        snapshot = _find(self._services.log.state.project(project_id), snapshot_id)
        done = self._services.operations(project_id, operations)
        return {"snapshot": responses.snapshot(snapshot_id, snapshot), "operations": done}

    @route(role="developer", body=SnapshotBody)
    async def rename(self, request: web.Request) -> SnapshotResult:
        """Rename a snapshot, or set its expiry."""
        project_id, snapshot_id = request.match_info["project"], request.match_info["snapshot"]
        wish = (await read_body(request, SnapshotBody)).snapshot

        def rename(state: State) -> None:
            snapshot = _find(state.project(project_id), snapshot_id)
            snapshot.name = check_name(wish.name, "snapshot name") if wish.name is not None else snapshot.name
            if wish.expires_at is not msgspec.UNSET:
                snapshot.expires_at = read_time(wish.expires_at, "expires_at", future=True) if wish.expires_at else 0

        await self._services.log.decide(f"change snapshot {snapshot_id}", rename)
        return self._answer(project_id, snapshot_id, [])

    @route(role="developer", status=202)
    async def delete(self, request: web.Request) -> resources.Operations:
        """Delete a snapshot.

        Its history is deleted when no branch begins in it.
        """
        project_id, snapshot_id, operation = request.match_info["project"], request.match_info["snapshot"], ""

        def delete(state: State) -> None:
            nonlocal operation
            project = state.project(project_id)
            _find(project, snapshot_id)
            del project.snapshots[snapshot_id]
            operation = add_operation(project, "delete_timeline")

        await self._services.change(project_id, f"delete snapshot {snapshot_id}", delete)
        return {"operations": self._services.operations(project_id, [operation])}

    @route(
        role="developer",
        query={"name": Annotated[str, about("Used if the body has no name.")]},
        body=SnapshotRestoreBody,
        errors=[409, 423],
    )
    async def restore(self, request: web.Request) -> RestoredBranch:
        """Restore a snapshot to a new branch."""
        project_id, snapshot_id = request.match_info["project"], request.match_info["snapshot"]
        wish, branch_id, operation = await read_body(request, SnapshotRestoreBody), new_id("br-"), ""
        name = wish.name or request.query.get("name")
        ready = _find(request[STATE].project(project_id), snapshot_id)
        if not request[STATE].project(project_id).timelines[ready.timeline].ready:
            raise Refused(423, f"snapshot {snapshot_id} is still being made: try again")
        target, point = wish.target_branch_id or ready.parent, Point(ready.timeline, "")
        require_use(request, target)
        if wish.finalize_restore:
            await check_for_timeline(self._services, project_id, target, ready.timeline)
            await complete_timeline(self._services, project_id, target)
        copy = await plan_copy(self._services, project_id, snapshot_id, point, onto=target if wish.finalize_restore else "")

        def restore(state: State) -> None:
            nonlocal operation
            project, now = state.project(project_id), time.time()
            snapshot = _find(project, snapshot_id)
            if snapshot.parent != ready.parent:
                raise Refused(423, "the snapshot's branch is being restored: try again")
            if target != snapshot.parent:
                check_unprotected(project.branch(target), _REPLACED_BY_OTHER)
            branch = Branch(check_free(project, name or branch_id), branch_off(state, project, snapshot, point), now, now)
            branch.restores, branch.restores_other = target, target != snapshot.parent
            copy.check(project)
            copy.apply(project, branch)
            mark_restored(branch)
            derive(project, branch, snapshot_id)
            branch.created_by = request[CALLER].name
            project.branches[branch_id] = branch
            if wish.finalize_restore:
                _move_keys(state, target, branch_id)
                _take_place(project, branch_id, None, copy)
            operation = add_operation(project, "create_branch", branch=branch_id)
            finish_when_serving(project, branch_id, operation)

        await self._services.change(project_id, f"restore snapshot {snapshot_id}", restore)
        endpoints = list(self._services.log.state.project(project_id).endpoints_of(branch_id))
        return {
            "branch": self._branches.describe(project_id, branch_id),
            "endpoints": await self._endpoints.describe(project_id, endpoints),
            "operations": self._services.operations(project_id, [operation]),
        }

    @route(role="developer", body=FinalizeBody, errors=[409, 423])
    async def finalize(self, request: web.Request) -> resources.Operations:
        """Give a restored branch the name and endpoints of its target."""
        project_id, branch_id, operation = request.match_info["project"], request.match_info["branch"], ""
        wish = await read_body(request, FinalizeBody)
        branch = _check_restores(request[STATE].project(project_id), branch_id)
        require_use(request, branch.restores)
        await check_for_timeline(self._services, project_id, branch.restores, branch.timeline)
        await complete_timeline(self._services, project_id, branch.restores)
        copy = await plan_copy(self._services, project_id, branch_id, Point(branch.timeline, ""), onto=branch.restores)

        def finalize(state: State) -> None:
            nonlocal operation
            project = state.project(project_id)
            copy.check(project)
            _keep_own_history(state, project, branch_id)
            _move_keys(state, project.branch(branch_id).restores, branch_id)
            _take_place(project, branch_id, wish.name, copy)
            operation = add_operation(project, "apply_config", branch=branch_id)
            finish_when_serving(project, branch_id, operation)

        await self._services.change(project_id, f"finalize the restore of {branch_id}", finalize)
        return {"operations": self._services.operations(project_id, [operation])}


def add_snapshot(state: State, project: Project, snapshot_id: str, branch_id: str, point: Point, name: str = "") -> Branch:
    """Add a snapshot of a branch to a draft. Raises Refused, NoRoom."""
    source, now = project.branch(branch_id), time.time()
    name = check_name(name, "snapshot name") if name else f"{source.name} at {format_time(now)}"
    snapshot = Branch(name, branch_off(state, project, source, point), now, now, parent=branch_id, parent_lsn=point.lsn)
    snapshot.inherited_settings = inheritable_settings(project, branch_id)
    derive(project, snapshot, branch_id)
    copy_catalog(source, snapshot, of_the_past=bool(point.lsn))
    project.snapshots[snapshot_id] = snapshot
    return snapshot


def _find(project: Project, snapshot_id: str) -> Branch:
    if snapshot_id not in project.snapshots:
        raise Missing(f"snapshot {snapshot_id} does not exist", code=Cause.SNAPSHOT_NOT_FOUND)
    return project.snapshots[snapshot_id]


def _check_restores(project: Project, branch_id: str) -> Branch:
    branch = project.branch(branch_id)
    if branch.restores not in project.branches:
        raise Refused(422, f"branch {branch.name} is not a pending restore of another branch, so there is nothing to finalize")
    project.refuse_if_following(branch.restores, "it cannot be restored")
    return branch


def _keep_own_history(state: State, project: Project, branch_id: str) -> None:
    """Keep a finalized branch's own history as a deleted branch, because it takes over another branch's history."""
    branch, now = _check_restores(project, branch_id), time.time()
    preview = present_state(project, branch_id)
    preview.former_timelines, preview.restores = history_until(project, branch, now), ""
    preview.timeline = branch_off(state, project, branch, Point(branch.timeline, ""))
    abandon_changes(project, preview, f"branch {branch.name} was finalized first")
    set_aside(project, preview)
    preview.default = preview.protected = False
    derive(project, preview, branch_id)
    project.deleted_branches[new_id("br-")] = DeletedBranch(preview, now)


def _move_keys(state: State, old_id: str, branch_id: str) -> None:
    """Move a branch's API keys along with its name, or their requests would go on with the discarded data."""
    for key_id in [i for i, key in dict.items(state.narrow_keys) if key.branch == old_id]:
        state.narrow_keys[key_id].branch = branch_id


def _take_place(project: Project, branch_id: str, old_name: str | None, copy: Copy) -> None:
    """Give a restored branch of a draft the name, passwords, history, relatives and endpoints of the one that it restores."""
    branch = _check_restores(project, branch_id)
    old_id, branch.restores = branch.restores, ""
    old = project.branches[old_id]
    if branch.restores_other:
        check_unprotected(old, _REPLACED_BY_OTHER)
    for endpoint in project.endpoints_of(branch_id).values():
        endpoint.has_closed_log |= is_restricted(project, branch_id)
    branch.source, old.source = old.source, branch_id
    branch.parent, branch.parent_lsn, branch.parent_time = old.parent, old.parent_lsn, old.parent_time
    old.parent = old.parent_lsn = old.parent_time = ""
    for other in project.holders_of_timelines():  # they follow the name
        other.parent = branch_id if other.parent == old_id else other.parent
        other.source = branch_id if other.source == old_id else other.source
        other.restores = branch_id if other.restores == old_id else other.restores
    branch.copied_roles = sorted({*branch.copied_roles, *old.copied_roles})
    name = old.name
    dated = f"{name}_old_{format_time(time.time())}"
    is_taken = any(other.name == dated for other in project.branches.values())
    old.name = check_free(project, old_name or (f"{dated}_{old_id}" if is_taken else dated))
    branch.name, branch.default, old.default = name, old.default, False
    branch.protected, branch.expires_at = old.protected, old.expires_at  # a look may end soon, but not what takes its place
    # It gets the passwords and the history of the old one, and so the same users.
    branch.owners_only, branch.approved_rules = old.owners_only, old.approved_rules
    branch.schedule, branch.scheduled_until, old.schedule = old.schedule, old.scheduled_until, []
    branch.former_timelines = history_until(project, old, time.time())
    abandon_changes(project, old, f"branch {name} was restored first")
    take_over(branch, copy.passwords, *arrival_at(project, branch))
    set_aside(project, old)
    keep_settings(project, old_id)
    for endpoint in project.endpoints.values():  # those of the two branches change places
        if endpoint.branch in (old_id, branch_id):
            endpoint.branch, endpoint.must_stop = branch_id if endpoint.branch == old_id else old_id, True
