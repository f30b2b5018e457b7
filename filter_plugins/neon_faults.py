"""What a host is asked before the first change, and the one list of all that was found on all hosts.

Invariant: functions of their arguments and of the table of ansible-core in pyproject.toml. A host that was not reached is no fault
by itself: a cluster works on without it.
"""

import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from statistics import median
from typing import Any
from urllib.parse import urlsplit

import ansible.module_utils
from ansible.module_utils.parsing.convert_bool import boolean

# Ansible itself looks there for modules only.
ansible.module_utils.__path__.append(str(Path(__file__).resolve().parents[1] / "module_utils"))

from ansible.module_utils.neon_topology import given  # noqa: E402

HostVars = Mapping[str, Mapping[str, Any]]
PROJECT = Path(__file__).resolve().parents[1] / "pyproject.toml"
RELEASES = ["bookworm", "trixie"]
CLOCK_LIMIT_S = 60
_DIRECTORIES = (
    "safekeeper_data_dir",
    "pageserver_data_dir",
    "compute_data_dir",
    "compute_agent_data_dir",
    "object_store_data_dir",
)
OUTSIDE = ("alertmanager", "backups", "identity_provider", "mirror")
_STORING = {"safekeepers", "pageservers", "control_plane"}


def _store(variables: Mapping[str, Any], topology: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "endpoint": variables.get("remote_storage_endpoint", topology["object_store_endpoint"]) or "",
        "region": given(variables, "remote_storage_region"),
        "bucket": given(variables, "remote_storage_bucket"),
        "prefix": given(variables, "remote_storage_prefix"),
        "access_key": variables.get("remote_storage_access_key", ""),
        "secret_key": variables.get("remote_storage_secret_key", ""),
        "session_token": variables.get("remote_storage_session_token", ""),
        "credential_process": variables.get("remote_storage_credential_process", ""),
        "ca_certificate": variables.get("remote_storage_ca_certificate", ""),
    }


def _mirror_store(variables: Mapping[str, Any]) -> dict[str, Any]:
    names = ("endpoint", "bucket", "prefix", "access_key", "secret_key", "ca_certificate")
    store = {name: variables.get(f"bucket_mirror_{name}") or "" for name in names}
    return store | {"region": given(variables, "bucket_mirror_region")}


def mirror_questions(variables: Mapping[str, Any], topology: Mapping[str, Any]) -> dict[str, Any]:
    """The argument ``mirror`` of the module neon_outside, from the variables of the mirror's host."""
    keys = {name: variables.get(f"bucket_mirror_source_{name}") for name in ("access_key", "secret_key")}
    has_keys = all(keys.values())
    return {
        "store": _mirror_store(variables),
        "directory": variables.get("bucket_mirror_local_path") or "",
        "source": _store(variables, topology) | (keys | {"session_token": "", "credential_process": ""} if has_keys else {}),
        "has_source_keys": has_keys,
    }


def pending(variables: Mapping[str, Any], topology: Mapping[str, Any], mirrors: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """The argument ``pending`` of the module neon_outside: what a run sets up after preflight."""
    stores = [_store(variables, topology), *map(_mirror_store, mirrors)]
    return {
        "network": variables.get("mesh_network") or "",
        "endpoint": topology["object_store_endpoint"] or "",
        "buckets": [[store["endpoint"], store["bucket"]] for store in stores],
    }


def questions(machine: Mapping[str, Any], topology: Mapping[str, Any], hostvars: HostVars) -> dict[str, Any]:
    """The arguments of the module neon_preflight for a machine, as far as the inventory says them."""
    instances = [hostvars[name] for name in machine["instances"]]
    variables = instances[0]
    others = [node["host"] for kind in ("safekeepers", "pageservers", "proxies") for node in topology[kind]]
    own = topology["object_store_endpoint"]  # it may have to be made first
    store = _store(variables, topology)
    directories = [some["object_store_data_dir"] for some in instances if "object_store_data_dir" in some]
    is_own = bool(own) and store["endpoint"] == own
    asks = _STORING & {*machine["runs"]} and not variables.get("remote_storage_local_path") and not is_own
    return {
        "releases": [*RELEASES, "noble"] if boolean(given(variables, "cluster_allow_ubuntu"), strict=False) else RELEASES,
        "pageservers": [
            ids
            for name in machine["instances"]
            if (ids := [node["id"] for node in topology["pageservers"] if node["name"] == name and isinstance(node["id"], int)])
        ],
        "addresses": sorted({*others}),
        "directories": ["/opt", "/var/lib/neon", *(some[name] for some in instances for name in _DIRECTORIES if name in some)],
        "firewall": boolean(given(variables, "firewall_enabled"), strict=False),
        "store": store if asks else {},
        "objects": next(iter(directories), given({}, "object_store_data_dir")) if "object_store" in machine["runs"] else "",
        "own_store": store if is_own and "object_store" in machine["runs"] else {},
    }


def known_nodes(topology: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Where the inventory has each node that a control plane knows, by group and identity."""
    agents = {agent["name"]: urlsplit(agent["url"]).hostname or "" for agent in topology["compute_agents"]}
    found = {group: {str(node["id"]): str(node["host"]) for node in topology[group]} for group in ("safekeepers", "pageservers")}
    return found | {"computes": agents}


def _clocks(ahead_s: Mapping[str, float]) -> Iterable[str]:
    """Clocks are compared with each other: when all hosts agree, the control node is wrong."""
    middle = median([0.0, *ahead_s.values()])
    for name, seconds in {"the control node": 0.0, **ahead_s}.items():
        if abs(seconds - middle) > CLOCK_LIMIT_S:
            yield f"{name}: its clock is {seconds - middle:+.0f} s off the others'. Set it (timedatectl set-ntp true)"


def _ahead_s(answer: Mapping[str, Any], now: float) -> float:
    """How far a host's clock is ahead at least, or behind if less than 0: the host may have been reached late."""
    return max(min(answer["ahead_s"], 0), answer["ahead_s"] - (now - answer["asked_at"]))


def faults(answers: Mapping[str, Mapping[str, Any]], ansible_version: str, now: float) -> list[str]:
    """All that was found, a line for each fault with hosts and repair. ``answers``: what neon_preflight returned, by host."""
    found: dict[str, list[str]] = {}
    oldest = next(iter(tomllib.loads(PROJECT.read_text())["tool"]["neon"]["ansible-core"]))
    if [int(part) for part in ansible_version.split(".")[:2]] < [int(part) for part in oldest.split(".")]:
        found[f"ansible-core {ansible_version} is too old. Use {oldest} or newer, such as that of make venv"] = [
            "the control node"
        ]
    for host, answer in answers.items():
        for fault, repair in answer.get("faults", ()):
            found.setdefault(f"{fault}. {repair[0].upper()}{repair[1:]}", []).append(host)
        if "faults" not in answer:
            said = " ".join(str(answer.get("module_stdout") or answer.get("module_stderr") or answer.get("msg", "")).split())
            repair = "Install /usr/bin/python3, and allow ansible_user to become root with sudo (with a password: --ask-become-pass)"
            found.setdefault(f"the preflight check cannot run: {said[-300:]}. {repair}", []).append(host)
    clocks = _clocks({host: _ahead_s(answer, now) for host, answer in answers.items() if "ahead_s" in answer})
    return [f"{', '.join(hosts)}: {fault}" for fault, hosts in found.items()] + list(clocks)


def outages(answers: Mapping[str, Mapping[str, Any]], tolerated: list[str]) -> dict[str, list[str]]:
    """The lines that stop the run, and those that it only warns of. ``answers``: what neon_outside returned, by host."""
    found: dict[tuple[str, str], list[str]] = {}
    for host, answer in answers.items():
        for service, pairs in answer.get("faults", {}).items():
            for fault, repair in pairs:
                found.setdefault((service, f"{service}: {fault}. {repair[0].upper()}{repair[1:]}"), []).append(host)
        if answer.get("failed"):
            said = " ".join(str(answer.get("module_stderr") or answer.get("msg", "")).split())
            found.setdefault(("", f"the outside services cannot be checked: {said[-300:]}"), []).append(host)
    lines: dict[str, list[str]] = {"refused": [], "tolerated": []}
    known = {*tolerated} & {*OUTSIDE}
    for name in sorted({*tolerated} - known):
        lines["refused"].append(f"cluster_tolerated_outages has {name!r}: choose among {', '.join(OUTSIDE)}")
    for (service, fault), hosts in found.items():
        lines["tolerated" if service in known else "refused"].append(f"{', '.join(hosts)}: {fault}")
    if down := {service for service, _ in found if service in OUTSIDE} - known:
        option = f"-e cluster_tolerated_outages={','.join(sorted(down | known))}"
        lines["refused"].append(f"If the settings are right and this run cannot wait for the outage to end, add {option}")
    return lines


def mixed_architectures(answers: Mapping[str, Mapping[str, Any]], computes: Iterable[str]) -> list[str]:
    """Endpoints move between compute hosts, and Postgres's files depend on the architecture, as in the sign of ``char``."""
    found = {answers[host]["architecture"]: host for host in computes if "architecture" in answers.get(host, {})}
    if len(found) < 2:
        return []
    hosts = " and ".join(f"{host} is {architecture}" for architecture, host in sorted(found.items()))
    return [f"the compute host {hosts}: use one architecture, or an endpoint that moves may read its indexes wrongly"]


class FilterModule:
    """Gives Ansible the filters by name."""

    def filters(self) -> dict[str, Any]:
        return {
            "neon_questions": questions,
            "neon_faults": faults,
            "neon_mirror_questions": mirror_questions,
            "neon_pending": pending,
            "neon_outages": outages,
            "neon_known_nodes": known_nodes,
            "neon_mixed_architectures": mixed_architectures,
        }
