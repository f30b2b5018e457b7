"""Gives a following project the settings and the admitted roles that its source has now."""

from msgspec.structs import replace

from neon_services.control_plane.api.imports import take_settings
from neon_services.control_plane.api.postgres_settings import configure
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.reconcile.following import note_source
from neon_services.control_plane.state.drafts import make_draft
from neon_services.control_plane.state.model import Project, State
from neon_services.control_plane.state.sources import Follow
from neon_services.protocols.follow import SOURCE_SETTINGS

#: The only ones that they put among a project's endpoint defaults. The owner has set any others there.
_OF_EARLIER_RELEASES = SOURCE_SETTINGS[:10]


def latest(services: Services, project_id: str, follow: Follow) -> Follow:
    """Return a copy of ``follow`` with the follower's latest report, which the control log may still lack."""
    note_source(follow := replace(follow), services.followers.heard(project_id).report)
    return follow


def take_latest(project: Project, seen: Follow) -> None:
    """Give a following project in a draft the logins and settings that were last seen at its source."""
    if (follow := project.follow) is None:
        return
    old = follow.taken_settings
    if old is None:
        old = {name.lower(): value for name, value in project.endpoint_defaults.get("pg_settings", {}).items()}
        old = {name: value for name, value in old.items() if name in _OF_EARLIER_RELEASES}
    follow.logins, follow.taken_settings = seen.logins, old if seen.settings is None else seen.settings
    take_settings(project, follow.branch, old, follow.taken_settings)


async def update_project(services: Services, project_id: str) -> None:
    """Give the project its source's current settings and roles before a branch is created.

    Raises Refused for settings with which no compute starts, and NodeError.
    """

    def update(state: State) -> None:
        if (project := state.project(project_id)).follow is not None:
            take_latest(project, latest(services, project_id, project.follow))

    update(trial := make_draft(state := services.log.state))
    if trial.project(project_id) != state.project(project_id):
        await configure(services, project_id, f"the source of {project_id} has other settings or roles", update)
