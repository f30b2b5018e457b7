"""Which timeline a branch's name meant at an earlier time. Pure.

A restore puts a new timeline under the name. The old one stays for as long as a kept branch points to it or the new one begins
in it, and that long the branch can be restored to its times again, also to those that the first restore undid.
"""

import itertools

from neon_services.control_plane.state.model import Branch, Project


def former_timelines(project: Project, branch: Branch) -> dict[str, float]:
    """The timelines that a branch pointed to and that are still there, oldest first, each with the time it was replaced."""
    former = branch.former_timelines
    kept = project.branches.get(branch.parent)
    if not former and kept is not None and kept.created_at == branch.last_reset_at:  # restored by release d8bc684
        former = former_timelines(project, kept) | {kept.timeline: branch.last_reset_at}
    there = project.timelines.keys() - project.unwanted_timelines() if former else set()
    return {timeline: until for timeline, until in former.items() if timeline in there}


def timeline_at(project: Project, branch: Branch, moment: float) -> str | None:
    """None when the branch did not exist yet, or that part of its history was deleted."""
    for timeline, until in (*former_timelines(project, branch).items(), (branch.timeline, float("inf"))):
        if project.timelines[timeline].created_at <= moment < until:
            return timeline
    return None


def replace_timeline(project: Project, branch: Branch, timeline: str, now: float) -> None:
    """Point a branch of a draft to another timeline."""
    branch.former_timelines = former_timelines(project, branch) | {branch.timeline: now}
    branch.timeline = timeline


def heirs_of(project: Project, kept_id: str) -> dict[str, float]:
    """The children that had this branch's timeline until a restore, each with its time, earliest first.

    An ordinary branch has none, a kept branch one. There are more when the branch that was restored was itself a kept one.
    """
    timeline = project.branches[kept_id].timeline
    replaced = {i: former_timelines(project, project.branches[i]).get(timeline, 0) for i in project.children_of(kept_id)}
    return {i: replaced[i] for i in sorted(replaced, key=replaced.__getitem__) if replaced[i]}


def origin_of(project: Project, branch: Branch) -> tuple[str, float]:
    """The branch whose history this one's data come from, or "", and when they were copied or created.

    After a restore that is not the parent: the preserved state becomes the parent, whatever the source was.
    """
    timeline = project.timelines[branch.timeline]
    while timeline.ancestor:
        candidates = itertools.chain([branch.parent] if branch.parent in project.branches else [], project.branches)
        if found := next((i for i in candidates if project.branches[i].timeline == timeline.ancestor), ""):
            return found, timeline.created_at or branch.created_at
        if timeline.ancestor not in project.timelines:
            break
        timeline = project.timelines[timeline.ancestor]
    return "", timeline.created_at or branch.created_at
