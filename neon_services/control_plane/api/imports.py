"""The checks and steps that importing an outside Postgres and following one have in common."""

import time
from collections.abc import Collection

from neon_services.control_plane.api.endpoints import add_endpoint
from neon_services.control_plane.api.postgres_settings import checkable
from neon_services.control_plane.api.projects import ProjectWish, apply_wish
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.state.configuration import DEFAULT_LIBRARIES, PRELOAD
from neon_services.control_plane.state.limits import is_harmless
from neon_services.control_plane.state.model import Branch, Preload, Project, Refused, State, Timeline
from neon_services.control_plane.state.placement import choose_safekeepers
from neon_services.protocols.follow import Consent, Logins, Survey
from neon_services.source.consent import judge_source, unnamed

_OWNER = "neondb_owner"


async def _objection(services: Services, state: State, major: int, settings: dict[str, str]) -> str:
    try:
        await services.computes.ask_any_host(state, major, "POST", "check_settings", {"settings": settings, "compute_units": 1})
    except NodeError as error:
        if error.may_pass:
            raise
        return error.reason
    return ""


async def check_computes(services: Services, state: State, major: int, locales: list[str], settings: dict[str, str]) -> None:
    """Raise Refused unless a compute would start on the source's data."""
    majors = sorted({major for host in state.compute_hosts.values() for major in host.pg_versions})
    if major not in majors:
        raise Refused(
            422,
            f"the source runs Postgres {major}, which is not installed (the compute hosts have: "
            f"{', '.join(map(str, majors)) or 'none'}): install it, or use pg_dump and pg_restore",
        )

    if missing := [name for name in locales if "lc_time" in await _objection(services, state, major, {"lc_time": name})]:
        raise Refused(
            422, f"the compute hosts lack the source's locale {', '.join(missing)}: add it to postgres_locales and run site.yml"
        )
    if reason := await _objection(services, state, major, checkable(settings)):
        raise Refused(422, f"a compute does not start with the source's settings: {reason}")


def needed_libraries(theirs: list[str], consent: Consent | None) -> list[str]:
    """Return the source's libraries that a project must name: those that are neither dropped nor loaded by default."""
    return [name for name in unnamed(theirs, consent.drop_library if consent else []) if name not in DEFAULT_LIBRARIES]


async def libraries_to_preload(
    services: Services, state: State, major: int, theirs: list[str], consent: Consent | None
) -> list[str]:
    """Return the source's libraries that its project will preload.

    A logical follower has no ``consent``. Raises Refused, NodeError.
    """
    wanted = needed_libraries(theirs, consent)
    remedy = "leave each out with --drop-library" if consent else "use --exclude-extension"
    if refused := [name for name in wanted if name not in services.preload_libraries]:
        raise Refused(
            422,
            f"the source preloads {', '.join(refused)}, which projects may not preload here: allow that in the cluster "
            f"(docs/use/extensions.md), or {remedy}",
        )
    if wanted and (reason := await _objection(services, state, major, {PRELOAD: ",".join(wanted)})):
        raise Refused(422, f"a compute does not start with the source's libraries: {reason}. Install them, or {remedy}")
    return wanted


def check_source(logins: Logins | None, survey: Survey | None, consent: Consent) -> list[str]:
    """Check a source's logins and survey, and return the warnings for the new project. Raises Refused."""
    if logins is None or survey is None:
        raise Refused(422, "neon-admin or a compute host runs an earlier release, which checks too little: finish the upgrade")
    if unknown := set(consent.allow_login) - {*logins.admitted, *logins.barred}:
        raise Refused(422, f"the source has no role {min(unknown)} with LOGIN: correct --allow-login")
    refusal, warnings = judge_source(logins, survey, consent)
    if refusal:
        raise Refused(422, refusal)
    return warnings


def take_settings(project: Project, branch_id: str, old: dict[str, str], new: dict[str, str]) -> None:
    """Replace a source's ``old`` settings in a draft. A value that differs from those is the owner's, and stays.

    Owners may not choose every setting of an endpoint. The branch has the other ones, and hands them to its children.
    """

    def updated(current: dict[str, str], *, harmless: bool) -> dict[str, str]:
        own = {name.lower(): value for name, value in current.items()}
        taken = {name for name in old | new if own.get(name) == old.get(name) and is_harmless(name) == harmless}
        return {n: value for n, value in current.items() if n.lower() not in taken} | {n: new[n] for n in new if n in taken}

    branch, defaults = project.branch(branch_id), project.endpoint_defaults
    branch.inherited_settings = updated(branch.inherited_settings, harmless=False)
    project.endpoint_defaults = defaults | {"pg_settings": updated(defaults.get("pg_settings", {}), harmless=True)}
    for endpoint in project.endpoints_of(branch_id).values():
        endpoint.pg_settings = updated(endpoint.pg_settings, harmless=True)


def free_owner_name(taken: Collection[str]) -> str:
    """Return an unused name for the role whose password the API knows."""
    return next(name for name in (_OWNER, *(f"{_OWNER}_{n + 2}" for n in range(len(taken)))) if name not in taken)


def add_imported_project(
    state: State,
    project: Project,
    ids: tuple[str, str, str],
    timeline: str,
    settings: dict[str, str],
    libraries: list[str],
) -> Branch:
    """Add an imported project to a draft, and return its branch.

    ``ids`` are those of project, branch and endpoint. Raises Refused, NoRoom.
    """
    (project_id, branch_id, endpoint_id), now = ids, time.time()
    for other_id, other in state.peek():
        if other.name == project.name and not (other.deleting or other.recoverable_until):
            raise Refused(409, f"project {project.name!r} exists already, as {other_id}: delete it, or choose another name")
    apply_wish(project, ProjectWish(name=project.name))
    project.preload = Preload(libraries=libraries) if libraries else None
    project.timelines[timeline] = Timeline(safekeepers=choose_safekeepers(state), created_at=now)
    project.branches[branch_id] = Branch(name="main", timeline=timeline, created_at=now, updated_at=now, default=True)
    take_settings(project, branch_id, {}, settings)
    state.projects[project_id] = project
    add_endpoint(state, project, endpoint_id, branch_id)
    return project.branches[branch_id]
