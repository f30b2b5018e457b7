"""Decisions that change what Postgres runs with: Postgres checks the settings first, and running computes follow."""

import re
from collections.abc import Callable
from typing import TypeVar

from neon_services.control_plane.api.services import Services
from neon_services.control_plane.api.settings import apply_settings, defaults_of
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.state.configuration import DEFAULT_LIBRARIES, PRELOAD, settings_of
from neon_services.control_plane.state.drafts import make_draft
from neon_services.control_plane.state.limits import is_harmless
from neon_services.control_plane.state.model import Endpoint, Project, Refused, State
from neon_services.protocols.collations import REBUILD_SETTING

T = TypeVar("T")

_Configuration = tuple[dict[str, str], float, int]  # settings, compute units and major
_DEFAULTS = ""  # in the place of an endpoint's id
_PLAIN = {PRELOAD: ",".join(DEFAULT_LIBRARIES)}
#: A compute passes these to our library, which a plain Postgres does not have.
_LAG_SETTINGS = ("max_replication_write_lag", "max_replication_flush_lag", "max_replication_apply_lag")
_LIBRARY_SETTINGS = {
    "neon.verify_interval": (r"0|[1-9][0-9]{0,3} ?(ms)?|([1-9]|[1-5][0-9]|60) ?s", "0, 1ms to 9999ms, or 1s to 60s"),
    "neon.hot_pages_interval": (r"0|[1-9][0-9]{0,2} ?(s|min)?", "0, 1s to 999s, or 1min to 999min"),
    "neon.ddl_lock_timeout": (r"0|[1-9][0-9]{0,3} ?(ms|s|min)?", "0, or up to 9999 of ms, s or min"),
    "neon.log_strings": (r"(?i)on|off|true|false", "on or off"),
    "neon.prefetch": (r"(?i)on|off|true|false", "on or off"),
    REBUILD_SETTING: ("on|off", "on or off"),
}
_LAG = re.compile(r"-1|[0-9]{1,6} ?(kB|MB|GB)?|[0-9]{7,9} ?(kB|MB)?")
#: Twice a pageserver's checkpoint_distance. With less, writers would wait for its checkpoint_timeout.
_LAG_MIN_MB = 512


async def configure(services: Services, project_id: str, what: str, change: Callable[[State], T]) -> T:
    """Run ``Services.change`` for a change that may create endpoints or alter their settings. Raises Refused, NodeError."""
    state = services.log.state
    change(trial := make_draft(state))
    project, before = trial.projects[project_id], _configurations(state.projects.get(project_id))
    checked: list[_Configuration] = []
    need_restart = {PRELOAD, "cron.database_name"}  # the check does not load a pg_cron that only the operator preloads
    for endpoint_id, wanted in _configurations(project).items():
        old = before.get(endpoint_id)
        if old is None or endpoint_id == _DEFAULTS:  # nothing runs with it, so only whether it is valid matters
            is_known = wanted[0] == _PLAIN or wanted in before.values()
        else:
            is_known = wanted == old or wanted[0] == old[0] == _PLAIN
        if not is_known and wanted not in checked:
            need_restart |= await _check(services, wanted, old[0] if old else {})
            checked.append(wanted)

    def with_versions(draft: State) -> T:
        running = _configurations(services.log.state.projects.get(project_id))
        result = change(draft)
        changed = draft.projects[project_id]
        for endpoint_id, (settings, *_) in _configurations(changed).items():
            if endpoint_id != _DEFAULTS and endpoint_id in running and settings != (old := running[endpoint_id][0]):
                endpoint = changed.endpoints[endpoint_id]
                endpoint.version += 1
                if any(settings.get(name) != old.get(name) for name in need_restart):
                    endpoint.restart_version = endpoint.version
        return result

    return await services.change(project_id, what, with_versions)


async def check_for_major(services: Services, project: Project, branch_id: str, pg_version: int) -> None:
    """Check that a branch's endpoints, and new ones, would start with another major. Raises Refused, NodeError."""
    found = _configurations(project)
    for settings, compute_units, _ in (found[i] for i in (_DEFAULTS, *project.endpoints_of(branch_id))):
        if settings != _PLAIN:
            await _check(services, (settings, compute_units, pg_version), settings)


async def check_for_timeline(services: Services, project_id: str, branch_id: str, timeline_id: str) -> None:
    """Check the branch's settings against the timeline's Postgres major before a restore, which may cross a major upgrade."""
    project = services.log.state.project(project_id)
    if (major := project.timeline_major(timeline_id)) != project.major_of(branch_id):
        await check_for_major(services, project, branch_id, major)


def _configurations(project: Project | None) -> dict[str, _Configuration]:
    if project is None:
        return {}
    defaults = Endpoint(branch="", compute_host="", created_at=0, updated_at=0)
    apply_settings(defaults, defaults_of(project))
    endpoints = {_DEFAULTS: defaults} | project.endpoints
    return {i: (settings_of(project, e), e.compute_units, project.major_of(e.branch)) for i, e in endpoints.items()}


async def _check(services: Services, wanted: _Configuration, old: dict[str, str]) -> set[str]:
    """Check the settings with Postgres, and return those that need a restart. Raises Refused with Postgres's reason."""
    settings, compute_units, pg_version = wanted
    allowed = {*services.preload_libraries, *DEFAULT_LIBRARIES, *old.get(PRELOAD, "").split(","), ""}
    if refused := next((name for name in settings[PRELOAD].split(",") if name not in allowed), None):
        choice = ", ".join(sorted({*services.preload_libraries, *DEFAULT_LIBRARIES}))
        raise Refused(422, f"preload_libraries: {refused!r} is not available: choose from {choice}, or ask the operator")
    if bad := next((name for name in _LAG_SETTINGS if not _LAG.fullmatch(settings.get(name, "-1"))), None):
        raise Refused(422, f"pg_settings: {bad} must be a size like 256MB, or -1, not {settings[bad][:80]!r}")
    if bad := next((name for name in _LAG_SETTINGS[1:] if 0 < _megabytes(settings.get(name, "-1")) < _LAG_MIN_MB), None):
        raise Refused(422, f"pg_settings: {bad} must be -1 or at least {_LAG_MIN_MB}MB: pageservers write in large steps")
    for name, (pattern, choice) in _LIBRARY_SETTINGS.items():
        if name in settings and not re.fullmatch(pattern, settings[name]):
            raise Refused(422, f"pg_settings: {name} must be {choice}, not {settings[name][:80]!r}")
    body = {
        "settings": {
            name: value for name, value in checkable(settings).items() if name not in (*_LAG_SETTINGS, *_LIBRARY_SETTINGS)
        }
    }
    try:
        answer = await services.computes.ask_any_host(
            services.log.state, pg_version, "POST", "check_settings", body | {"compute_units": compute_units}
        )
    except NodeError as error:
        if error.may_pass:
            raise
        raise Refused(422, f"Postgres does not start with these settings: {error.reason}") from None
    return set(answer["need_restart"])


def checkable(settings: dict[str, str]) -> dict[str, str]:
    """Return the settings without an imported server's well-formed custom ones, whose prefixes the check would take for
    libraries.
    """
    return {
        name: value
        for name, value in settings.items()
        if is_harmless(name) or not re.fullmatch(r"\w+(\.\w+)+", name, re.ASCII) or re.search(r"[\0\r\n]", value)
    }


def _megabytes(size: str) -> float:
    return int(size.rstrip("kMGB ")) * {"kB": 1 / 1024, "GB": 1024}.get(size[-2:], 1)
