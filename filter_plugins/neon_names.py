"""Names in an inventory that do not mean what their author thinks: near misses of ours, and deprecated ones.

Values of unknown variables are not read: they may depend on facts that no host has reported yet.
"""

import functools
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import ansible.module_utils
import yaml

# Ansible itself looks there for modules only.
ansible.module_utils.__path__.append(str(Path(__file__).resolve().parents[1] / "module_utils"))

from ansible.module_utils.neon_hostvars import caching_hostvars  # noqa: E402
from ansible.module_utils.neon_topology import GROUPS, Groups, HostVars  # noqa: E402

_ROLES = Path(__file__).resolve().parents[1] / "roles"
_PROJECT_KEYS = (
    *("name", "state", "pg_version", "upgrade", "database", "history_retention_s", "allowed_ips", "branches"),
    *(
        "parent",
        "as_of",
        "schema_only",
        "masking_rules",
        "protected",
        "endpoint",
        "replicas",
        "compute_units",
        "min_compute_units",
        "suspend_after_s",
        "standby",
        "pooler_enabled",
        "keep_sessions",
        "pg_settings",
    ),
)
_DEPRECATED_VARIABLES = {
    "compute_mode": "every compute is a primary, so remove it",
    "firewall_ssh_port": "the firewall finds the ports of sshd; open others with firewall_extra_rules",
}


@functools.cache
def variables() -> frozenset[str]:
    """Return the names of all variables that the roles take from an inventory."""
    specs = (yaml.safe_load(path.read_text())["argument_specs"] for path in _ROLES.glob("*/meta/argument_specs.yml"))
    return frozenset(name for spec in specs for entry in spec.values() for name in entry.get("options") or ())


def _spellings(name: str) -> set[str]:
    """Return a name's variants.

    Two names share one if they differ only in case, separators, plurals, and at most one typo.
    """
    words = (re.sub("s$", "", re.sub("ies$", "y", word)) for word in re.split("[-_]", name.lower()))
    stem = "".join(words)
    return {stem, *(stem[:i] + stem[i + 1 :] for i in range(len(stem)))}


def _near_misses(names: Iterable[str], known: Iterable[str]) -> Iterator[tuple[str, str]]:
    ours = {name: _spellings(name) for name in sorted(known)}
    for name in sorted(set(names) - ours.keys()):
        if not name.startswith("_"):  # our private ones
            spellings = _spellings(name)
            shared = {meant: len(spellings & others) for meant, others in ours.items()}
            if shared[meant := max(shared, key=shared.__getitem__)]:
                yield name, meant


def _project_keys(projects: Any) -> Iterator[str]:
    """Yield the keys of projects, their branches and their endpoints."""
    for entry in projects if isinstance(projects, list) else [projects]:
        if isinstance(entry, Mapping):
            yield from map(str, entry)
            yield from (key for inner in ("branches", "endpoint") for key in _project_keys(entry.get(inner)))


def misspelled(groups: Groups, hostvars: HostVars) -> list[str]:
    """Return a message for each variable or group that is nearly one of ours, and so would be ignored."""
    hosts = groups.get("all", [])
    listed = (hostvars[host].get("neon_foreign_names") or () for host in hosts)
    exempt = {name.strip() for some in listed for name in (some.split(",") if isinstance(some, str) else some)}
    repair = "If it is for something else, add it to the list neon_foreign_names"
    names = {name for host in hosts for name in hostvars[host]}
    keys = {key for host in groups.get("control_plane", []) for key in _project_keys(hostvars[host].get("neon_projects"))}
    return [
        *(
            f"the key {key} in neon_projects is unknown: did you mean {meant}?"
            for key, meant in _near_misses(keys, _PROJECT_KEYS)
        ),
        *(
            f"the variable {name} is unknown: did you mean {meant}? {repair}"
            for name, meant in _near_misses(names - exempt, variables())
        ),
        *(
            f"the group {name} is unknown: did you mean {meant}? {repair}"
            for name, meant in _near_misses(groups.keys() - exempt, GROUPS)
            if set(groups[name]) - set(groups.get(meant, []))
        ),
    ]


def deprecated(groups: Groups, hostvars: HostVars) -> list[str]:
    """Return a note for each deprecated variable in the inventory."""
    names = {name for host in groups.get("all", []) for name in hostvars[host]}
    return [f"the variable {name} is deprecated: {note}" for name, note in _DEPRECATED_VARIABLES.items() if name in names]


class FilterModule:
    """Gives Ansible the filters by name."""

    def filters(self) -> dict[str, Any]:
        filters: dict[str, Any] = {"neon_misspelled": misspelled, "neon_deprecated": deprecated}
        return caching_hostvars(filters)
