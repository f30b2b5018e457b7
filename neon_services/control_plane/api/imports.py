"""What the two ways in share: a copy of an outside Postgres, and following one."""

import re
import time
from collections.abc import Collection

from neon_services.control_plane.api.endpoints import add_endpoint
from neon_services.control_plane.api.postgres_settings import checkable
from neon_services.control_plane.api.projects import ProjectWish, apply_wish
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.state.limits import is_harmless
from neon_services.control_plane.state.model import Branch, Project, Refused, State, Timeline
from neon_services.control_plane.state.placement import choose_safekeepers
from neon_services.protocols.collations import REBUILD_SETTING
from neon_services.protocols.follow import SOURCE_GRANT, Consent, Logins, Survey, name_pattern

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
    if reason := await objection(checkable(settings)):
        raise Refused(422, f"a compute does not start with the source's settings: {reason}")


def _some(names: Collection[str], most: int = 20) -> str:
    return ", ".join(sorted(names)[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def judge_source(logins: Logins | None, survey: Survey | None, consent: Consent) -> tuple[str, list[str]]:
    """What a copy of a whole server would lose without the operator's consent, and the warnings."""
    logins, survey, refusals, warnings = logins or Logins([], [], [], True), survey or Survey(), [], []
    if logins.undecided and not consent.allow_login:
        refusals.append(
            f"the source's pg_hba.conf has an error or cannot be read, so it is unknown whether {_some(logins.undecided)} "
            f"may log in over the network: run `{SOURCE_GRANT}` there, or name each role that may with --allow-login"
        )
    elif barred := set(logins.barred) - set(consent.allow_login):
        cause = "does not admit them over the network to all of their databases" if logins.is_read else "cannot be read"
        warnings.append(
            f"these roles lose their passwords, because the source's pg_hba.conf {cause}: {_some(barred)}. "
            "--allow-login keeps a role's password, and a reset through the API gives it a new one"
        )
    if not logins.is_read:
        warnings.append(
            f"the role cannot read the configuration files, so a custom setting may be missed: run `{SOURCE_GRANT}`"
        )
    discarded = re.compile(name_pattern(consent.discard_unlogged), re.DOTALL)
    if lost := [name for name in survey.unlogged if not discarded.fullmatch(name)]:
        unknown = ". DATABASE.* is a database to which the role cannot log in" * any(name.endswith(".*") for name in lost)
        refusals.append(
            f"a base backup lacks the contents of the unlogged tables and sequences {_some(lost)}: make them LOGGED at the "
            f"source, or name each with --discard-unlogged{unknown}"
        )
    elif survey.unlogged:
        warnings.append(f"unlogged tables will be empty: {_some(survey.unlogged)}")
    if survey.mismatches:
        cause = f"these collations have other versions on the compute hosts: {_some(survey.mismatches, 5)}"
        effect = "their indexes are rebuilt at the first start, and queries on those tables wait until then"
        if consent.rebuild_indexes:
            warnings.append(f"{cause}; {effect}")
        else:
            refusals.append(f"{cause}. Queries would miss rows: accept with --rebuild-indexes that {effect}")
    return "; ".join(refusals), warnings


def check_source(logins: Logins | None, survey: Survey | None, consent: Consent) -> list[str]:
    """The warnings for a new project. Raises Refused."""
    if logins is None or survey is None:
        raise Refused(422, "neon-admin or a compute host runs an earlier release, which checks too little: finish the upgrade")
    if unknown := set(consent.allow_login) - {*logins.admitted, *logins.barred}:
        raise Refused(422, f"the source has no role {_some(unknown)} with LOGIN: correct --allow-login")
    refusal, warnings = judge_source(logins, survey, consent)
    if refusal:
        raise Refused(422, refusal)
    return warnings


def take_settings(project: Project, branch_id: str, old: dict[str, str], new: dict[str, str], survey: Survey | None) -> None:
    """Replace a source's ``old`` settings in a draft. A value that differs from those is the owner's, and stays.

    Owners may not choose every setting of an endpoint. The branch has the other ones, and hands them to its children.
    """

    def updated(current: dict[str, str], *, harmless: bool) -> dict[str, str]:
        own = {name.lower(): value for name, value in current.items()}
        taken = {name for name in old | new if own.get(name) == old.get(name) and is_harmless(name) == harmless}
        return {n: value for n, value in current.items() if n.lower() not in taken} | {n: new[n] for n in new if n in taken}

    branch, defaults = project.branch(branch_id), project.endpoint_defaults
    branch.inherited_settings = updated(branch.inherited_settings, harmless=False)
    if survey is not None and survey.mismatches:
        branch.inherited_settings[REBUILD_SETTING] = "on"
    project.endpoint_defaults = defaults | {"pg_settings": updated(defaults.get("pg_settings", {}), harmless=True)}
    for endpoint in project.endpoints_of(branch_id).values():
        endpoint.pg_settings = updated(endpoint.pg_settings, harmless=True)


def free_owner_name(taken: Collection[str]) -> str:
    """For the role whose password the API knows."""
    return next(name for name in (_OWNER, *(f"{_OWNER}_{n + 2}" for n in range(len(taken)))) if name not in taken)


def add_imported_project(
    state: State, project: Project, ids: tuple[str, str, str], timeline: str, settings: dict[str, str], survey: Survey | None
) -> Branch:
    """Add it to a draft; its branch. ``ids`` are those of project, branch and endpoint. Raises Refused, NoRoom."""
    (project_id, branch_id, endpoint_id), now = ids, time.time()
    for other_id, other in state.peek():
        if other.name == project.name and not (other.deleting or other.recoverable_until):
            raise Refused(409, f"project {project.name!r} exists already, as {other_id}: delete it, or choose another name")
    apply_wish(project, ProjectWish(name=project.name))
    project.timelines[timeline] = Timeline(safekeepers=choose_safekeepers(state), created_at=now)
    project.branches[branch_id] = Branch(name="main", timeline=timeline, created_at=now, updated_at=now, default=True)
    take_settings(project, branch_id, {}, settings, survey)
    state.projects[project_id] = project
    add_endpoint(state, project, endpoint_id, branch_id)
    return project.branches[branch_id]
