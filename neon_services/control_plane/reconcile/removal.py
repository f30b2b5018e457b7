"""Takes projects, branches and endpoints out of a draft of the state. The reconciler removes what they leave on nodes."""

import contextlib
import math
import time

from neon_services.control_plane.nodes.attachments import move_project
from neon_services.control_plane.state.catalog_changes import abandon_changes
from neon_services.control_plane.state.endpoints import ensure_endpoint, move_endpoint, remove_endpoint
from neon_services.control_plane.state.history import expired_history
from neon_services.control_plane.state.model import (
    RECOVERY_WINDOW_S,
    Branch,
    DeletedBranch,
    Endpoint,
    Project,
    Refused,
    State,
)
from neon_services.control_plane.state.moved_parents import has_moved_parents, restore_parents
from neon_services.control_plane.state.placement import (
    choose_compute_host,
    choose_pageserver,
    units_by_compute_host,
    usable_compute_hosts,
)
from neon_services.protocols.api_errors import Cause


def carry_changes_on(state: State, project: Project, now: float, fallback: str = "") -> None:
    """Give an internal endpoint to each branch of a draft that has lost its own while a role or database was being changed.

    Only a compute can tell whether Postgres has applied the change. The endpoint expires as soon as that is known.
    """
    for branch_id, branch in project.branches.items():
        if branch.awaited():
            ensure_endpoint(state, project, branch_id, now, fallback=fallback)


def delete_endpoint(state: State, project: Project, endpoint_id: str, now: float) -> None:
    """Delete a client's endpoint from a draft. It needs no room: a running change can end on the host that it leaves."""
    remove_endpoint(project, endpoint_id)
    carry_changes_on(state, project, now, fallback=project.departed[endpoint_id])


def any_expired(state: State, now: float) -> bool:
    """Return whether the time of a branch, an internal endpoint or a deleted project has come."""
    return any(_any_expired(project, now) for _, project in state.peek())


def may_expire(project: Project) -> bool:
    """Return whether any part of the project has an expiry."""
    return _any_expired(project, math.inf)


def _any_expired(project: Project, now: float) -> bool:
    if 0 < project.recoverable_until <= now or _spent_endpoints(project, now) or _has_abandoned_upgrade(project, now):
        return True
    if any(filling.until <= now for filling in project.fillings().values()) or _unrecoverable(project, now):
        return True
    if expired_history(project, now) or has_moved_parents(project):
        return True
    return any(0 < branch.expires_at <= now for branch in (*project.branches.values(), *project.snapshots.values()))


def _unrecoverable(project: Project, now: float) -> list[str]:
    return [i for i, deleted in project.deleted_branches.items() if project.recoverable_until_of(deleted) <= now]


def _has_abandoned_upgrade(project: Project, now: float) -> bool:
    return project.upgrade is not None and project.upgrade.until <= now


def _spent_endpoints(project: Project, now: float) -> list[str]:
    """Return internal endpoints that a control plane has left behind when it died."""
    expired = {i: endpoint for i, endpoint in project.endpoints.items() if 0 < endpoint.internal_until <= now}
    return [i for i, endpoint in expired.items() if not project.branches[endpoint.branch].awaited()]


def expire_branches(state: State, now: float) -> None:
    """Delete from a draft what has expired. A branch that others need by now stays."""
    for project in [state.projects[i] for i, project in state.peek() if _any_expired(project, now)]:
        if has_moved_parents(project):
            restore_parents(project)
        if 0 < project.recoverable_until <= now:
            purge_project(project)
        if _has_abandoned_upgrade(project, now):
            project.end_upgrade("the control plane that ran the upgrade was interrupted: try again", 503)
        for branch_id in [i for i, filling in project.fillings().items() if filling.until <= now]:
            abandon_filling(project, branch_id, "the control plane that ran the copy was interrupted: try again", 503)
        for endpoint_id in _spent_endpoints(project, now):
            remove_endpoint(project, endpoint_id)
        for snapshot_id in [i for i, snapshot in project.snapshots.items() if 0 < snapshot.expires_at <= now]:
            del project.snapshots[snapshot_id]
        for branch_id in [i for i, branch in project.branches.items() if 0 < branch.expires_at <= now]:
            with contextlib.suppress(Refused):
                delete_recoverably(project, branch_id, now, has_expired=True)
        for branch_id in _unrecoverable(project, now):
            del project.deleted_branches[branch_id]
        for branch, timeline in expired_history(project, now):
            del branch.former_timelines[timeline]


def abandon_filling(project: Project, branch_id: str, reason: str, status: int) -> None:
    """Delete a branch whose copy has failed from a draft, unless the copy has ended otherwise."""
    if branch_id in project.fillings():
        outcome = "refreshed" if project.fillings()[branch_id].refreshes else "created"
        project.end_filling(branch_id, f"the branch was not {outcome}: {reason}", status)
        project.branches[branch_id].protected = False
        delete_branch(project, branch_id)


def delete_branch(project: Project, branch_id: str) -> None:
    """Remove a branch from a draft. Raises Refused when others need it."""
    branch = project.branch(branch_id)
    if branch.default:
        raise Refused(
            422, f"branch {branch.name} is the default branch: make another one the default first", Cause.BRANCH_IS_DEFAULT
        )
    project.refuse_if_following(branch_id, "it cannot be deleted")
    if children := project.children_of(branch_id):
        raise Refused(
            422,
            f"branch {branch.name} has children, such as {project.branches[children[0]].name}: delete those first",
            Cause.BRANCH_HAS_CHILDREN,
        )
    check_unprotected(branch, "it cannot be deleted")
    for endpoint_id in project.endpoints_of(branch_id):
        remove_endpoint(project, endpoint_id)
    abandon_changes(project, branch, f"branch {branch.name} was deleted first")
    if branch.filling:
        project.end_filling(branch_id, f"branch {branch.name} was deleted before its copy was complete", 409)
    del project.branches[branch_id]


def delete_recoverably(project: Project, branch_id: str, now: float, *, has_expired: bool = False) -> None:
    """Delete a branch, but keep its timeline and endpoints for a recovery if it has any data. Raises Refused."""
    branch = project.branch(branch_id)
    endpoints = {i: project.endpoints[i] for i in project.public_endpoints(branch_id)}
    has_data = (project.timelines[branch.timeline].ready or branch.former_timelines) and not branch.filling
    delete_branch(project, branch_id)
    if has_data:
        project.deleted_branches[branch_id] = DeletedBranch(branch, now, endpoints, has_expired)


def recover_branch(state: State, project: Project, branch_id: str, now: float) -> None:
    """Recover a deleted branch in a draft. Raises Refused, NoRoom."""
    deleted = project.deleted_branches.pop(branch_id)
    branch = deleted.branch
    if not project.has_timeline(branch.timeline):
        raise Refused(
            409, f"branch {branch.name} cannot be recovered: a control plane of an earlier release has deleted its data"
        )
    if branch.parent not in project.branches:
        branch.parent = branch.parent_lsn = branch.parent_time = ""
    branch.expires_at, branch.ttl_s, branch.updated_at = 0, 0, now
    project.branches[branch_id] = branch
    _bring_back(state, project, deleted.endpoints)


def _bring_back(state: State, project: Project, endpoints: dict[str, Endpoint]) -> None:
    for endpoint_id, endpoint in endpoints.items():
        if endpoint.branch in project.branches:  # else it has expired meanwhile
            major = project.major_of(endpoint.branch)
            endpoint.compute_host = project.departed.pop(endpoint_id, "") or choose_compute_host(state, major)
            if endpoint.standby_host == endpoint.compute_host or endpoint.standby_host not in state.compute_hosts:
                endpoint.standby_host = ""
            endpoint.version += 1  # a compute that still runs may have missed a change of the project
            project.endpoints[endpoint_id] = endpoint


def check_unprotected(branch: Branch, consequence: str) -> None:
    """Raise Refused if the branch is protected."""
    if branch.protected:
        raise Refused(
            422, f"branch {branch.name} is protected, so {consequence}: remove the protection first", Cause.BRANCH_IS_PROTECTED
        )


def delete_project(project: Project, now: float) -> None:
    """Delete a project of a draft so that it can be recovered: its endpoints stop, and its data stay. Raises Refused."""
    for branch in project.branches.values():
        check_unprotected(branch, "its project cannot be deleted")
    project.deleted_endpoints = {i: project.endpoints[i] for i in project.public_endpoints()}
    for endpoint_id in list(project.endpoints):
        remove_endpoint(project, endpoint_id)
    project.recovery_window_s = max(RECOVERY_WINDOW_S, project.history_retention_s)
    project.recoverable_until = now + project.recovery_window_s


def recover_project(state: State, project: Project) -> None:
    """Take the deletion of a project of a draft back, with its endpoints under their old names. Raises NoRoom."""
    _bring_back(state, project, project.deleted_endpoints)
    project.deleted_endpoints, project.recoverable_until = {}, 0
    if project.follow is not None and project.is_following:
        project.follow.is_released = False
    carry_changes_on(state, project, time.time())


def purge_project(project: Project) -> None:
    """Mark a deleted project in a draft for the permanent removal of its data."""
    project.deleted_endpoints, project.recoverable_until, project.deleting = {}, 0, True


def forget_pageserver(state: State, node_id: int) -> None:
    """Remove a permanently lost pageserver from a draft. Raises Refused while projects are on it."""
    for project in state.projects.values():
        if project.pageserver == node_id:
            if not project.deleting:
                raise Refused(409, f"project {project.name} is on pageserver {node_id}: drain it first")
            move_project(project, choose_pageserver(state, but=frozenset({node_id})))  # another one deletes its objects
        project.former_pageservers = [other for other in project.former_pageservers if other != node_id]
        if project.secondary == node_id:
            project.secondary = None
    del state.pageservers[node_id]


def forget_safekeeper(state: State, node_id: int) -> None:
    """Remove a permanently lost safekeeper from a draft. Raises Refused while timelines count on it."""
    for project in state.projects.values():
        for timeline_id, timeline in project.timelines.items():
            if node_id in (*timeline.safekeepers, *timeline.new_safekeepers) and not project.deleting:
                raise Refused(409, f"timeline {timeline_id} depends on safekeeper {node_id}: drain (decommission) it first")
            for members in (timeline.safekeepers, timeline.former_safekeepers, timeline.safekeepers_missing):
                if node_id in members:
                    members.remove(node_id)
            if node_id in timeline.wanted_safekeepers:
                timeline.wanted_safekeepers = []
    del state.safekeepers[node_id]


def forget_compute_host(state: State, host: str) -> None:
    """Remove a permanently lost compute host from a draft. Its endpoints move to other hosts."""
    del state.compute_hosts[host]
    load = units_by_compute_host(state)
    for project in state.projects.values():
        for endpoint_id, endpoint in project.endpoints.items():
            if endpoint.compute_host == host:
                major = project.major_of(endpoint.branch)
                has_standby = endpoint.standby_host in usable_compute_hosts(state, major)
                units = endpoint.compute_units
                target = endpoint.standby_host if has_standby else choose_compute_host(state, major, load, units=units)
                move_endpoint(project, endpoint_id, target, time.time())
                load[endpoint.compute_host] += units  # type: ignore[assignment]
            if endpoint.standby_host in (host, endpoint.compute_host):
                endpoint.standby_host = ""
        project.departed = {endpoint_id: other for endpoint_id, other in project.departed.items() if other != host}
