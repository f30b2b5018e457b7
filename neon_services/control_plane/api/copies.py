"""Chooses the roles, passwords and settings that go with the data when a branch is created or restored."""

import asyncio
import time
from dataclasses import dataclass

from cryptography.fernet import Fernet
from msgspec.structs import replace

from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.catalog_changes import copy_catalog
from neon_services.control_plane.state.catalogs import Catalog, catalog_of
from neon_services.control_plane.state.configuration import inheritable_settings
from neon_services.control_plane.state.history import add_child, arrival_at, former_timelines
from neon_services.control_plane.state.model import Branch, Project, Refused, State
from neon_services.control_plane.state.passwords import Roles, choose_passwords, recorded_verifiers, take_over


@dataclass(frozen=True, slots=True)
class Point:
    """The point where a branch begins: an LSN of a timeline, or "" for the timeline's end."""

    timeline: str
    lsn: str
    #: If a following branch has an older state of its source than was asked for: why, and the time of that state.
    warning: str = ""
    time: str = ""


@dataclass(frozen=True, slots=True)
class Copy:
    """The catalog and passwords for a new or restored branch, determined before the decision is written to the control log."""

    source_id: str  #: the ID of a branch or a snapshot
    of_the_past: bool
    catalog: Catalog  #: the roles and databases that the copy will have
    passwords: Roles | None  #: None: the data have today's passwords, and may keep them
    recorded: dict[str, dict[str, str]]  #: the verifiers that the passwords were chosen by, for each branch
    first_database: str = ""  #: the oldest one of the data

    def check(self, project: Project) -> None:
        """Raise Refused if the API has meanwhile set a password, which the copy would revert."""
        if any(recorded_verifiers(project.branch(i)) != verifiers for i, verifiers in self.recorded.items()):
            raise Refused(423, "a role of the branch is being changed: try again")

    def apply(self, project: Project, branch: Branch, *, restores: bool = False) -> None:
        """Alter the branch of a draft that gets the data: a new one, or one that the request ``restores``."""
        source = project.branches.get(self.source_id) or project.snapshots[self.source_id]
        project.copy_key = project.copy_key or Fernet.generate_key().decode()
        branch.inherited_settings = inheritable_settings(project, self.source_id)
        copy_catalog(source, branch, of_the_past=self.of_the_past)
        if project.shares_passwords:
            branch.copied_roles = sorted({*branch.copied_roles, *self.catalog.public_roles})
        if self.first_database in self.catalog.databases.keys() - branch.databases.keys():
            # It was deleted or renamed since, and pg_cron looks for its jobs there (configuration.py).
            first = replace(self.catalog.databases[self.first_database], id=1)
            branch.databases = {self.first_database: first} | {n: d for n, d in branch.databases.items() if d.id != 1}
        if self.passwords is not None:
            take_over(branch, self.passwords, *(arrival_at(project, branch) if restores else ("copy", [])))


async def plan_copy(
    services: Services, project_id: str, source_id: str, point: Point, *, onto: str = "", is_closed: bool = False
) -> Copy:
    """Read the catalogs for a copy of a branch or snapshot, which is new or replaces the data of ``onto``. Raises NodeError.

    ``is_closed``: the new branch keeps developers out, so the passwords that they have must not open it.
    """
    state = services.log.state
    project = state.project(project_id)
    if onto and not project.share_copy(project.branch(onto).timeline, point.timeline):
        raise Refused(
            422,
            "a restore cannot move data into or out of a schema-only or masked branch and its children: "
            "refresh it, or create a new branch",
        )
    snapshot = project.snapshots.get(source_id)
    source = snapshot or project.branch(source_id)
    living_id = snapshot.parent if snapshot else source_id  # whose passwords count today
    living = project.branches.get(living_id)
    draft = Branch("", point.timeline, source.created_at, source.updated_at)
    copy_catalog(source, draft, of_the_past=bool(point.lsn))
    stored = await services.timelines.catalog(state, project, point.timeline, point.lsn)
    copied = catalog_of(draft, stored)
    is_protected = is_closed or (living is not None and living.protected and living_id != onto)
    shares = project.shares_passwords and not is_protected
    if shares and not (onto or point.lsn or snapshot or project.takes_outside_wal(source_id)):
        return Copy(source_id, False, copied, None, {})

    involved = {i: project.branch(i) for i in (onto, living_id if living and (onto or shares) else "") if i}
    today = {i: (await services.catalog(project_id, i, state)).roles for i in involved}
    passwords = await asyncio.to_thread(
        choose_passwords,
        copied.roles,
        today.get(onto, {}),
        today.get(living_id, {}),
        services.seal,
        protected=is_protected,
        shares=shares,
        deleted={*involved[onto].roles, *involved[onto].copied_roles, *source.copied_roles} if onto else (),
    )
    recorded = {i: recorded_verifiers(branch) for i, branch in involved.items()}
    first = next((found.name for found in (stored.databases if stored else ()) if found.name in copied.databases), "")
    return Copy(source_id, bool(point.lsn), Catalog(passwords, copied.databases), passwords, recorded, first)


def branch_off(state: State, project: Project, source: Branch, point: Point) -> str:
    """Add to a draft a timeline that begins in a branch's timeline, and return its ID."""
    if point.timeline != source.timeline and not (point.lsn and point.timeline in former_timelines(project, source)):
        raise Refused(423, f"branch {source.name} is being restored: try again")
    lsn = point.lsn or project.timelines[point.timeline].verified_lsn  # for a scheduled snapshot of a logical follower
    return add_child(state, project, point.timeline, lsn, time.time())
