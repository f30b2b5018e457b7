"""Which timeline a branch's name meant at an earlier time. Pure.

A restore, reset or refresh puts a new timeline under the name. The replaced timeline stays for the project's retention period,
so the branch can be restored to any of its times again, also to those that a restore has undone.
"""

import itertools

from neon_services.control_plane.state.model import Branch, Project, State, Timeline
from neon_services.control_plane.state.placement import choose_safekeepers
from neon_services.ground.ids import TimelineId
from neon_services.protocols.catalogs import Arrival


def former_timelines(project: Project, branch: Branch) -> dict[str, float]:
    """Return a branch's former timelines that still exist, oldest first, each with the time at which it was replaced."""
    return {timeline: until for timeline, until in branch.former_timelines.items() if project.has_timeline(timeline)}


def timeline_at(project: Project, branch: Branch, moment: float) -> str | None:
    """Return the branch's timeline at a moment, or None if the branch did not exist yet or that history has expired."""
    for timeline, until in (*former_timelines(project, branch).items(), (branch.timeline, float("inf"))):
        if project.timelines[timeline].created_at <= moment < until:
            return timeline
    return None


def history_until(project: Project, branch: Branch, now: float) -> dict[str, float]:
    """Return the former timelines of a branch once its present one is replaced.

    A timeline that never served has no history.
    """
    return former_timelines(project, branch) | ({branch.timeline: now} if project.timelines[branch.timeline].ready else {})


def add_child(state: State, project: Project, ancestor: str, lsn: str, now: float) -> str:
    """Add to a draft a timeline that begins at this LSN of another, or with "" at its end. Return its ID. Raises NoRoom."""
    timeline_id, major = str(TimelineId.generate()), project.timelines[ancestor].pg_version
    project.timelines[timeline_id] = Timeline(
        choose_safekeepers(state), ancestor=ancestor, ancestor_lsn=lsn, created_at=now, pg_version=major
    )
    return timeline_id


def replace_timeline(project: Project, branch: Branch, timeline: str, now: float) -> None:
    """Point a branch of a draft to another timeline."""
    branch.former_timelines, branch.timeline = history_until(project, branch, now), timeline


def end_predecessor(project: Project, timeline: str, now: float) -> None:
    """Record in a draft that a new timeline serves from now on.

    The compute of the replaced timeline committed until it was stopped, which was some time after the decision.
    """
    for branch in project.holders_of_timelines():
        if branch.timeline == timeline and branch.former_timelines:
            last = next(reversed(branch.former_timelines))
            branch.former_timelines[last] = max(branch.former_timelines[last], now)


def arrival_at(project: Project, branch: Branch) -> tuple[Arrival, list[str]]:
    """Return how restored data arrive at a branch, and the timelines on which the branch itself may have connected them to the
    outside.
    """
    if project.acts(branch):
        return "move", []
    source = project.branches.get(branch.source)  # a preserved branch shares the earlier history with it
    shared = {source.timeline, *source.former_timelines} if source else set()
    shared |= {timeline_id for timeline_id, timeline in project.timelines.items() if timeline.has_handed_over}
    return "copy", [timeline for timeline in (*branch.former_timelines, branch.timeline) if timeline not in shared]


def expired_history(project: Project, now: float) -> list[tuple[Branch, str]]:
    """Return the branches with a timeline that was replaced before the retention period began, each with that timeline.

    A timeline that a preserved branch points to does not expire, so that the restore can still be undone.
    """
    holders, begin = project.holders_of_timelines(), now - project.history_retention_s
    old = [(branch, i) for branch in holders for i, until in branch.former_timelines.items() if until <= begin]
    preserved = {branch.timeline for branch in holders} if old else set()
    return [(branch, i) for branch, i in old if i not in preserved]


def origin_of(project: Project, branch: Branch) -> tuple[str, float]:
    """Return the branch whose history this one's data come from, or "", and when they were copied or created.

    After a restore that need not be the parent: a preserved branch has the timeline that the restored one begins in.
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
