"""What the two ways in share: a copy of an outside Postgres, and following one."""

import time
from collections.abc import Collection

from neon_services.control_plane.api.endpoints import add_endpoint
from neon_services.control_plane.api.projects import ProjectWish, apply_wish
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.state.model import Branch, Project, Refused, State, Timeline
from neon_services.control_plane.state.placement import choose_safekeepers

_OWNER = "neondb_owner"


async def check_computes(services: Services, state: State, major: int, locales: list[str], settings: dict[str, str]) -> None:
    """Raises Refused unless a compute would start on the source's data."""
    majors = sorted({major for host in state.compute_hosts.values() for major in host.pg_versions})
    if major not in majors:
        raise Refused(
            422,
            f"the source runs Postgres {major}, which is not installed (the compute hosts have: "
            f"{', '.join(map(str, majors)) or 'none'}): install it, or use pg_dump and pg_restore",
        )

    async def objection(tried: dict[str, str]) -> str:
        try:
            await services.computes.ask_any_host(
                state, major, "POST", "check_settings", {"settings": tried, "compute_units": 1}
            )
        except NodeError as error:
            if error.may_pass:
                raise
            return error.reason
        return ""

    if missing := [name for name in locales if "lc_time" in await objection({"lc_time": name})]:
        raise Refused(
            422, f"the compute hosts lack the source's locale {', '.join(missing)}: add it to postgres_locales and run site.yml"
        )
    if reason := await objection(settings):
        raise Refused(422, f"a compute does not start with the source's settings: {reason}")


def free_owner_name(taken: Collection[str]) -> str:
    """For the role whose password the API knows."""
    return next(name for name in (_OWNER, *(f"{_OWNER}_{n + 2}" for n in range(len(taken)))) if name not in taken)


def add_imported_project(
    state: State, project: Project, ids: tuple[str, str, str], timeline: str, settings: dict[str, str]
) -> Branch:
    """Add it to a draft; its branch. ``ids`` are those of project, branch and endpoint. Raises Refused, NoRoom."""
    (project_id, branch_id, endpoint_id), now = ids, time.time()
    for other_id, other in state.peek():
        if other.name == project.name and not (other.deleting or other.recoverable_until):
            raise Refused(409, f"project {project.name!r} exists already, as {other_id}: delete it, or choose another name")
    apply_wish(project, ProjectWish(name=project.name, default_endpoint_settings={"pg_settings": settings}))
    project.timelines[timeline] = Timeline(safekeepers=choose_safekeepers(state), created_at=now)
    project.branches[branch_id] = Branch(name="main", timeline=timeline, created_at=now, updated_at=now, default=True)
    state.projects[project_id] = project
    add_endpoint(state, project, endpoint_id, branch_id)
    return project.branches[branch_id]
