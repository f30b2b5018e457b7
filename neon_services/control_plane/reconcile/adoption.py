"""Projects from tenants that were there before the control plane.

Invariant: what is adopted is not touched. Its pageserver keeps the generation that it has, its safekeepers their
memberships, and its computes run on; only from the next change on the control plane decides.
"""

import time

import msgspec

from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Branch, Project, State, Timeline
from neon_services.ground.http import ApiError


class AdoptedTimeline(msgspec.Struct):
    """A timeline as it is; ``name`` becomes that of its branch. The first one is the default branch."""

    timeline_id: str
    name: str
    safekeepers: list[int]
    safekeepers_generation: int = 1
    ancestor_timeline_id: str = ""


class Adoption(msgspec.Struct):
    """A tenant as it is, ancestors first."""

    name: str
    tenant_id: str
    pg_version: int
    pageserver: int
    generation: int
    timelines: list[AdoptedTimeline]
    attached: bool = True  # else its pageserver is told to attach it
    fixed: bool = False  # a compute that is not ours reads from its pageserver


def adopt(state: State, wish: Adoption, project_id: str) -> str:
    """Add the project, or what it lacks, to a draft, and return its ID. Raises ApiError if nodes are not registered."""
    if wish.pageserver not in state.pageservers:
        raise ApiError(409, f"pageserver {wish.pageserver} is not registered")
    now = time.time()
    known = next((found for found, project in state.peek() if project.tenant == wish.tenant_id), None)
    if known is None:
        known = project_id
        state.projects[known] = Project(
            name=wish.name,
            tenant=wish.tenant_id,
            pg_version=wish.pg_version,
            created_at=now,
            updated_at=now,
            pageserver=wish.pageserver,
            generation=wish.generation,
            attached_generation=wish.generation if wish.attached else 0,
        )
    project = state.projects[known]
    project.fixed = wish.fixed
    for timeline in wish.timelines:
        if unknown := set(timeline.safekeepers) - state.safekeepers.keys():
            raise ApiError(409, f"safekeeper {min(unknown)} is not registered")
        if timeline.timeline_id in project.timelines:
            continue
        project.timelines[timeline.timeline_id] = Timeline(
            safekeepers=timeline.safekeepers,
            safekeepers_generation=timeline.safekeepers_generation,
            ancestor=timeline.ancestor_timeline_id,
            ready=True,
        )
        parent = next((i for i, branch in project.branches.items() if branch.timeline == timeline.ancestor_timeline_id), "")
        project.branches[new_id("br-")] = Branch(
            name=timeline.name,
            timeline=timeline.timeline_id,
            created_at=now,
            updated_at=now,
            parent=parent,
            default=not project.branches,
        )
    return known
