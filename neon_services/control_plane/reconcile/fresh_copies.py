"""Replaces a logical follower's outdated copy, step by step. ``state/fresh_copies.py`` has the decisions."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from neon_services.control_plane.nodes.followers import Followers
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.state.catalogs import catalog_of
from neon_services.control_plane.state.fresh_copies import add_copy_branch, carry_roles, go_back, take_copy
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Branch, Project, Refused, Role, State
from neon_services.control_plane.state.sources import Follow, FreshCopy
from neon_services.ground.lsn import format_lsn
from neon_services.protocols.follow import Report

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FreshCopyWork:
    """The steps of one project's fresh copy, based on the state as it was read.

    A step does nothing if another decision has come first. All steps raise NeonError.
    """

    control_log: ControlLog
    timelines: TimelineKeeper
    followers: Followers
    project_id: str
    project: Project
    follow: Follow

    async def go_back(self, report: Report) -> None:
        log.info("project %s gets a fresh copy of its source, because %s", self.project_id, report.outdated)
        await self._decide("goes back to its last verified state", await self.way_back(report))

    async def way_back(self, report: Report) -> Callable[[State, Project, Follow], None]:
        """Return the change of a draft that takes the branch back to the report's verified state."""
        lsn = format_lsn(report.verified_lsn) if report.verified_lsn else ""
        try:
            if lsn:  # the lease keeps it from garbage collection
                await self.timelines.point(self.control_log.state, self.project, self.follow.timeline, lsn, None)
        except Refused as error:
            log.warning("project %s cannot go back to its last verified state: %s", self.project_id, error)
            lsn = ""
        today, then = await self._roles_today(), await self._roles(self.follow.timeline, lsn)

        def change(state: State, project: Project, follow: Follow) -> None:
            go_back(state, project, follow, FreshCopy(report.outdated, report.roles), lsn, time.time())
            carry_roles(project.branch(follow.branch), today, then, report.roles.values())

        return change

    async def add_branch(self) -> None:
        await self._decide("gets a branch for a fresh copy", partial(add_copy_branch, now=time.time()))

    async def take(self, report: Report) -> None:
        copy = self.follow.fresh_copy
        assert copy is not None
        lsn, state = format_lsn(report.verified_lsn), self.control_log.state
        today, then = await self._roles_today(), await self._roles(self.project.branch(copy.branch).timeline, "")

        def change(_: State, project: Project, follow: Follow) -> None:
            take_copy(project, follow, lsn, time.time())
            carry_roles(project.branch(follow.branch), today, then, {*copy.roles.values(), *report.roles.values()})

        await self.followers.suspend(state, self.project, copy.branch)
        await self._decide("takes its fresh copy", change)

    async def _roles_today(self) -> dict[str, Role]:
        return await self._roles(self.follow.timeline, "", self.project.branch(self.follow.branch))

    async def _roles(self, timeline: str, lsn: str, branch: Branch | None = None) -> dict[str, Role]:
        stored = await self.timelines.catalog(self.control_log.state, self.project, timeline, lsn)
        return catalog_of(branch or Branch("", timeline, 0, 0), stored).public_roles

    async def _decide(self, what: str, change: Callable[[State, Project, Follow], None]) -> None:
        read = self.project.branch(self.follow.branch)

        def decide(state: State) -> None:
            project = state.projects.get(self.project_id)
            if project is not None and project.is_following and project.follow == self.follow:
                branch = project.branch(self.follow.branch)
                if (branch.roles, branch.catalog_changes) == (read.roles, read.catalog_changes):
                    change(state, project, project.follow)

        await self.control_log.decide(f"the follower of {self.project_id} {what}", decide)
