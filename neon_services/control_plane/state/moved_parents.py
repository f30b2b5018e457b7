"""Migrates the parents that restores of releases up to 0.7.0 have changed. Pure.

Such a restore made the preserved branch the parent of the restored branch and of its children, so a reset from the parent
copied the discarded data. The migration gives each branch the parent that it was created from.
"""

from neon_services.control_plane.state.model import Branch, Project


def has_moved_parents(project: Project) -> bool:
    branches = _branches(project)
    return any(_is_below_its_past(branches, branch) for branch in branches.values())


def restore_parents(project: Project) -> None:
    """Restore the original parents of a project's branches in a draft."""
    branches = _branches(project)
    for branch in branches.values():
        branch.former_timelines = _former(branches, branch)
    preserved = []
    for kept_id in sorted(branches, key=lambda i: -branches[i].created_at):  # the newest restore is undone first
        kept, children = branches[kept_id], {i: branch for i, branch in branches.items() if branch.parent == kept_id}
        if heirs := [i for i, child in children.items() if _is_below_its_past(branches, child)]:
            restored_id = min(heirs, key=lambda i: branches[i].created_at)  # the others were preserved from it later
            for child in children.values():
                child.parent = restored_id if child.created_at <= kept.created_at else kept_id
            _copy_parent(kept, branches[restored_id])
            preserved.append((branches[restored_id], kept))
    for restored, kept in reversed(preserved):
        _copy_parent(restored, kept)


def _copy_parent(source: Branch, target: Branch) -> None:
    target.parent, target.parent_lsn, target.parent_time = source.parent, source.parent_lsn, source.parent_time


def _branches(project: Project) -> dict[str, Branch]:
    return project.branches | {i: deleted.branch for i, deleted in project.deleted_branches.items()}


def _former(branches: dict[str, Branch], branch: Branch) -> dict[str, float]:
    """Return a branch's former timelines.

    Release 0.2.0 recorded none, but it created the preserved branch at the time of the restore.
    """
    kept = branches.get(branch.parent)
    if not branch.former_timelines and kept is not None and kept.created_at == branch.last_reset_at > 0:
        return _former(branches, kept) | {kept.timeline: branch.last_reset_at}
    return branch.former_timelines


def _is_below_its_past(branches: dict[str, Branch], branch: Branch) -> bool:
    """Return whether the branch's parent was created by a restore of the branch."""
    return branch.parent in branches and branches[branch.parent].created_at in _former(branches, branch).values()
