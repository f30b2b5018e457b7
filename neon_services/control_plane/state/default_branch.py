"""Changes a project's default branch, and with it the branch that runs the jobs and reaches the foreign servers. Pure.

Invariant: the new default branch is told to start the jobs only when no other branch can still be running them.
"""

from neon_services.control_plane.state.history import former_timelines
from neon_services.control_plane.state.model import Branch, Handover, Project, Refused


def set_default(project: Project, branch_id: str) -> dict[str, Handover]:
    """Make a branch of a draft the default one, and return the new handovers by branch. Raises Refused."""
    acting = [i for i, branch in project.branches.items() if project.acts(branch)]
    if any(project.branches[i].protected for i in acting) and not project.branches[branch_id].protected:
        raise Refused(422, "the users of this branch would get the foreign servers of a protected branch: protect it first")
    for other_id, other in project.branches.items():
        other.default = other_id == branch_id
    # A source that is being followed runs the jobs, and so may a compute that takes no orders from here.
    if branch_id in acting or any(project.follow_of(i) or project.is_run_by_others(i) for i in project.branches):
        return {}
    project.default_acts, handovers = True, {}
    for changed_id in (*acting, branch_id):
        branch = project.branches[changed_id]
        handovers[changed_id] = branch.handover = Handover(branch.next_number(), acts=branch.default)
        for timeline in () if branch.default else (*former_timelines(project, branch), branch.timeline):
            project.timelines[timeline].has_handed_over = True
    return handovers


def timelines_of_others(project: Project, branch: Branch) -> list[str]:
    """Return the timelines on which other branches may have added jobs and foreign servers of their own, which they keep."""
    others = {i for other in project.branches.values() for i in (*former_timelines(project, other), other.timeline)}
    return sorted(i for i in others - {*branch.former_timelines, branch.timeline} if not project.timelines[i].has_handed_over)


def due_handover(project: Project, branch: Branch) -> Handover | None:
    """Return the branch's handover, unless it must wait until another branch has paused its jobs.

    A handover without an operation is that of a branch whose compute does not run. It is done when that compute starts.
    """
    if branch.handover is None or not branch.handover.acts:
        return branch.handover
    handovers = (other.handover for other in project.branches.values())
    return None if any(one and one.operation and not one.acts for one in handovers) else branch.handover
