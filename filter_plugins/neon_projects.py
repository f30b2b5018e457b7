"""Checks ``neon_projects`` before the first change. The modules that apply it come last in a run."""

import re
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

import ansible.module_utils
from ansible.module_utils.common import validation

# Ansible itself looks there for modules only.
ansible.module_utils.__path__.append(str(Path(__file__).resolve().parents[1] / "module_utils"))

from ansible.module_utils import neon_of_services  # noqa: E402
from ansible.module_utils.neon_entries import Entry, named, present  # noqa: E402
from ansible.module_utils.neon_majors import SUPPORTED  # noqa: E402

limits = neon_of_services.load("control_plane/state/limits.py")


def _state(value: Any) -> None:
    if value not in ("present", "absent"):
        raise ValueError(value)


def _entries(value: Any) -> None:
    if not isinstance(value, list) or not all(isinstance(entry, Mapping) and "name" in entry for entry in value):
        raise TypeError(value)


def _name(value: Any) -> None:
    if not validation.check_type_str(value).strip():
        raise ValueError(value)


def _rules(value: Any) -> None:
    for entry in validation.check_type_list(value):
        if not validation.check_type_dict(entry).keys() >= {"database_name", "schema_name", "table_name", "column_name"}:
            raise ValueError(entry)


def _number(convert: Callable[[Any], float], low: float, high: float, *special: float) -> Callable[[Any], None]:
    def check(value: Any) -> None:
        if isinstance(value, bool) or not (low <= convert(value) <= high or convert(value) in special):
            raise ValueError(value)

    return check


def _moment(value: Any) -> None:
    text = validation.check_type_str(value)
    if not re.fullmatch(r"[0-9A-Fa-f]{1,8}/[0-9A-Fa-f]{1,8}|\d+[smhd]", text) and datetime.fromisoformat(text).tzinfo is None:
        raise ValueError(value)


def _networks(value: Any) -> None:
    for text in map(str, validation.check_type_list(value)):
        limits.check_network(text)


# Ansible's own conversions and the API's ranges, so that what a module would refuse is refused here.
_Kind = tuple[Callable[[Any], object], str]
_TEXT: _Kind = validation.check_type_str, "a text"
_SWITCH: _Kind = validation.check_type_bool, "true or false"
_IDLE: _Kind = (
    _number(validation.check_type_int, limits.SUSPEND_MIN_S, limits.SUSPEND_MAX_S, *limits.SUSPEND_SPECIAL),
    f"whole seconds from {limits.SUSPEND_MIN_S} to {limits.SUSPEND_MAX_S}, or -1 for never",
)
_RETENTION: _Kind = (
    _number(validation.check_type_int, 0, limits.HISTORY_MAX_S),
    f"whole seconds, for at most {limits.HISTORY_MAX_S // 86400:,} days",
)
_UNITS: _Kind = (
    _number(validation.check_type_float, limits.UNITS_MIN, limits.UNITS_MAX),
    f"a number with a decimal point, from {limits.UNITS_MIN} to {limits.UNITS_MAX}",
)
_MINIMUM: _Kind = _number(validation.check_type_float, limits.UNITS_MIN, limits.UNITS_MAX, 0), f"{_UNITS[1]}, or 0"
_MAPPING: _Kind = validation.check_type_dict, "a mapping"
_ENTRIES: _Kind = _entries, "a list whose entries have a name"
_NAMED: dict[str, _Kind] = {"name": (_name, "a text that is not empty"), "state": (_state, "present or absent")}
_MAJOR: dict[str, _Kind] = {
    "pg_version": (
        _number(validation.check_type_int, int(SUPPORTED[0]), int(SUPPORTED[-1])),
        f"a major from {SUPPORTED[0]} to {SUPPORTED[-1]}",
    ),
    "upgrade": _SWITCH,
}
_COMPUTE: dict[str, _Kind] = {
    "compute_units": (lambda value: value == "auto" or _UNITS[0](value), f"{_UNITS[1]}, or auto"),
    "min_compute_units": _MINIMUM,
    "suspend_after_s": _IDLE,
    "pooler_enabled": _SWITCH,
    "keep_sessions": _SWITCH,
    "pg_settings": _MAPPING,
}
KEYS: dict[str, dict[str, _Kind]] = {
    "a project": {
        **_NAMED,
        **_MAJOR,
        "database": _TEXT,
        "history_retention_s": _RETENTION,
        "allowed_ips": (_networks, "a list like [10.0.0.0/8, 192.0.2.7, 192.0.2.10-192.0.2.20]"),
        "branches": _ENTRIES,
    },
    "a branch": {
        **_NAMED,
        **_MAJOR,
        "parent": _TEXT,
        "as_of": (_moment, "an LSN, a time like 2026-12-17T15:00:00Z, or an age like 90m (s, m, h or d)"),
        "schema_only": _SWITCH,
        "masking_rules": (_rules, "a list of rules, each with database_name, schema_name, table_name and column_name"),
        "protected": _SWITCH,
        "endpoint": _MAPPING,
        "replicas": _ENTRIES,
    },
    "a branch's endpoint": {**_COMPUTE, "standby": _SWITCH},
    "a replica": {**_NAMED, **_COMPUTE},
}


def _check(entry: Entry, level: str, where: str) -> Iterator[str]:
    for key, value in entry.items():
        if key in KEYS[level]:
            convert, wanted = KEYS[level][key]
            try:
                if value is not None or key in _NAMED:
                    convert(value)
            except (TypeError, ValueError, ArithmeticError):
                yield f"{key} of {where} in neon_projects is {value!r}: use {wanted}"
        elif levels := [other for other, keys in KEYS.items() if key in keys]:
            yield f"{key} of {where} in neon_projects would have no effect there: it belongs to {' or '.join(levels)}"
        else:
            yield f"{key} of {where} in neon_projects is unknown: {level} has the keys {', '.join(KEYS[level])}"


def _check_compute(entry: Entry, level: str, where: str) -> Iterator[str]:
    yield from (found := list(_check(entry, level, where)))
    if found:
        return
    for name in validation.check_type_dict(entry.get("pg_settings") or {}):
        if not limits.is_harmless(str(name)):
            yield (
                f"pg_settings of {where} in neon_projects has {name}, which only a superuser may set, or which does not exist: "
                "use the names in docs/reference/settings.md"
            )
    low, high = entry.get("min_compute_units"), entry.get("compute_units")
    if low is not None and high not in (None, "auto") and float(low) > float(high):
        yield f"min_compute_units of {where} in neon_projects is {low!r}: use at most its compute_units, {high}"


def value_problems(projects: Any) -> Iterator[str]:
    for project in named(projects):
        yield from _check(project, "a project", f"project {project['name']}")
        for branch in named(project.get("branches")):
            where = f"branch {project['name']}/{branch['name']}"
            yield from _check(branch, "a branch", where)
            if isinstance(branch.get("endpoint"), Mapping):
                yield from _check_compute(branch["endpoint"], "a branch's endpoint", f"the endpoint of {where}")
            for replica in named(branch.get("replicas")):
                yield from _check_compute(replica, "a replica", f"replica {replica['name']} of {where}")


def parent_problems(projects: Any, listing: list[Entry]) -> list[str]:
    """Return the problems with branches' parents.

    ``listing`` has the control plane's projects, whose branches may be parents even if the inventory does not list them.
    """
    found: list[str] = []
    listed: dict[str, set[str]] = {}  # a project may have several entries
    for project in present(projects):
        same = [other for other in listing if str(project["name"]) in (other["name"], other["project_id"])]
        known = listed.setdefault(str(project["name"]), {"main"})
        timelines = [timeline for other in same for timeline in other["placement"]]
        known |= {timeline["branch"] for timeline in timelines}
        default = next((timeline["branch"] for timeline in timelines if timeline.get("default")), None) if same else "main"
        if any(branch["name"] == default and branch.get("state") == "absent" for branch in named(project.get("branches"))):
            found.append(
                f"branch {project['name']}/{default} in neon_projects is absent, but it is the default branch: "
                "set the state of the project instead, or make another branch the default first"
            )
        for branch in present(project.get("branches")):
            name, parent = str(branch["name"]), branch.get("parent")
            if name not in known and parent is not None and str(parent) not in known and not str(parent).startswith("br-"):
                found.append(
                    f"parent of branch {project['name']}/{name} in neon_projects is {parent!r}: name a branch that exists, or "
                    "that is listed before it"
                )
            known.add(name)
    return found


def problems(projects: Any, listing: list[Entry] | None) -> list[str]:
    """Return the problems of the inventory's projects.

    ``listing`` is None if the bucket may have projects and no control plane has answered. Any parent may then exist.
    """
    return [*value_problems(projects), *(() if listing is None else parent_problems(projects, listing))]


class FilterModule:
    def filters(self) -> dict[str, Any]:
        return {"neon_project_problems": problems, "neon_parent_problems": parent_problems}
