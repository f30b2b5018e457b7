"""Frees the timelines that restores leave behind.

A restore makes a timeline that begins in the old one, which must then stay, even when no branch points to it and its history
has expired. So the pageserver *detaches* the newer one: it writes images of all that it inherits.

Invariant: the log forgets an ancestor only after the pageserver has, and then the reconciler deletes it.
"""

import asyncio
import time
from collections import Counter
from functools import partial

from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.reconcile.jobs import Jobs
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Project, State

PERIOD_S = 60.0
#: Where a chain leads to a timeline that stays anyway, a detach stores the data twice. So it waits for this many to free.
SHARED_CHAIN_MIN = 8


def to_detach(project: Project, now: float) -> str | None:
    """Return a timeline whose nearest ancestors exist only for it, and have no history left that may be restored."""
    if project.deleting or project.recoverable_until or project.fixed or project.upgrade or project.fillings():
        return None
    timelines = {i: one for i, one in project.timelines.items() if not one.deleted_at}
    children = Counter(one.ancestor for one in timelines.values())
    expired_at, unwanted = now - project.history_retention_s, set(project.unwanted_timelines())
    branches = project.holders_of_timelines()
    named = {i for branch in branches for i in (branch.timeline, *branch.former_timelines)}
    for timeline_id, timeline in reversed(timelines.items()):  # the newest frees the most
        if timeline.ready and 0 < timeline.created_at <= expired_at and timeline_id not in unwanted:
            freed, ancestor = 0, timeline.ancestor
            while ancestor in timelines and ancestor not in named and children[ancestor] == 1:
                freed, ancestor = freed + 1, timelines[ancestor].ancestor
            # Within a masked branch and its children, restores need their common root.
            if freed and (not ancestor or (freed >= SHARED_CHAIN_MIN and project.copied_root(ancestor) is None)):
                return timeline_id
    return None


def forget_ancestor(state: State, project_id: str, timeline_id: str, generation: int) -> None:
    """Remove a detached timeline's ancestor in a draft. A descendant of a masked copy stays confined."""
    project = state.stored_project(project_id)
    # A newer attachment may have read the index before the detach.
    if project.generation == generation and (timeline := project.timelines.get(timeline_id)):
        if root := project.copied_root(timeline_id):
            timeline.is_copy, timeline.masking_rules = True, root.masking_rules
            timeline.is_approved, timeline.lineage = root.is_approved, root.lineage
            timeline.covered_columns = root.covered_columns
        timeline.ancestor = ""


async def shorten_chains(control_log: ControlLog, timelines: TimelineKeeper) -> None:
    """Detach timelines from the ancestors that restores have left behind, until cancelled."""

    async def detach(project_id: str) -> None:
        state = await control_log.read()
        project = state.stored_project(project_id)
        if project.attached_generation == project.generation and (timeline_id := to_detach(project, time.time())):
            await timelines.detach(state, project, timeline_id)
            forget = partial(forget_ancestor, project_id=project_id, timeline_id=timeline_id, generation=project.generation)
            await control_log.decide(f"timeline {timeline_id} needs no ancestor", forget)

    async with asyncio.TaskGroup() as work:
        jobs = Jobs(work, at_once=2, retry_s=10 * PERIOD_S)
        while True:
            await asyncio.sleep(PERIOD_S)
            for project_id, project in control_log.state.peek():
                has_unnamed = len(project.timelines) > len(project.holders_of_timelines())
                if has_unnamed and to_detach(project, time.time()):
                    jobs.begin(f"freeing old timelines of project {project_id}", partial(detach, project_id))
