"""The decisions that replace a logical follower's outdated copy. Pure.

First the branch goes back to its last verified state, and serves that. Then a temporary child makes a fresh copy of the
source's database. When that is complete, the branch gets the child's timeline. Its former timelines stay in its history.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from neon_services.control_plane.state.endpoints import ensure_endpoint, remove_endpoint
from neon_services.control_plane.state.history import add_child, replace_timeline
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Branch, CatalogChange, Project, Role, State
from neon_services.control_plane.state.passwords import take_over
from neon_services.control_plane.state.sources import Follow, FreshCopy

_LIFE_S = 366 * 86400.0  # of the child's endpoint


def _switch(project: Project, follow: Follow, timeline: str, now: float) -> None:
    branch = project.branch(follow.branch)
    replace_timeline(project, branch, timeline, now)
    follow.timeline, branch.updated_at = timeline, now
    for endpoint in project.endpoints_of(follow.branch).values():
        endpoint.must_stop = True


def go_back(state: State, project: Project, follow: Follow, copy: FreshCopy, lsn: str, now: float) -> None:
    """Take the following branch back to its verified ``lsn``, which is empty if no state is verified.

    The branch's next compute drops the subscription.
    """
    if lsn:
        project.timelines[follow.timeline].verified_lsn = lsn
    _switch(project, follow, add_child(state, project, follow.timeline, lsn, now), now)
    project.timelines[follow.timeline].is_standstill = bool(lsn)
    take_over(project.branch(follow.branch), None)  # unlike a copy, it keeps its foreign servers
    follow.fresh_copy = replace(copy, is_unverified=not lsn)


def add_copy_branch(state: State, project: Project, follow: Follow, now: float) -> None:
    """Add to a draft the branch and endpoint that receive the fresh copy. Raises NoRoom."""
    assert follow.fresh_copy is not None
    main, branch_id = project.branch(follow.branch), new_id("br-")
    branch = Branch(f"fresh-copy-{branch_id}", add_child(state, project, main.timeline, "", now), now, now, owners_only=True)
    branch.databases, branch.inherited_settings = dict(main.databases), dict(main.inherited_settings)
    take_over(branch, None)
    project.branches[branch_id], follow.fresh_copy.branch = branch, branch_id
    endpoint = project.endpoints[ensure_endpoint(state, project, branch_id, now, _LIFE_S)]
    endpoint.disabled = False
    if like := project.endpoints.get(project.primary_of(follow.branch) or ""):
        endpoint.pg_settings, endpoint.preload, endpoint.compute_units = (
            dict(like.pg_settings),
            like.preload,
            like.compute_units,
        )


def remove_copy_branch(project: Project, follow: Follow) -> Branch | None:
    if follow.fresh_copy is None or not follow.fresh_copy.branch:
        return None
    branch_id, follow.fresh_copy.branch = follow.fresh_copy.branch, ""
    for endpoint_id in project.endpoints_of(branch_id):
        remove_endpoint(project, endpoint_id)
    return project.branches.pop(branch_id, None)


def take_copy(project: Project, follow: Follow, lsn: str, now: float) -> None:
    """Switch the following branch to its fresh copy, which is complete and verified at this LSN."""
    copy = remove_copy_branch(project, follow)
    assert copy is not None
    timeline = project.timelines[copy.timeline]
    timeline.created_at, timeline.first_lsn, timeline.verified_lsn = now, lsn, lsn
    _switch(project, follow, copy.timeline, now)
    follow.fresh_copy, project.branch(follow.branch).takeover = None, None  # one that is still due would drop the subscription


def carry_roles(branch: Branch, today: Mapping[str, Role], then: Mapping[str, Role], of_source: Collection[str]) -> None:
    """Repeat on the branch's next timeline, which has the roles ``then``, what was done to roles on its present one."""
    for name, role in today.items():
        is_lost = name not in then and name in branch.roles and name not in of_source
        if is_lost or (name in then and role.verifier and role.verifier != then[name].verifier):
            branch.roles[name] = role
            branch.note(CatalogChange("role", name))
    for name in sorted(then.keys() - today.keys() - set(of_source)):
        branch.note(CatalogChange("delete_role", name))
