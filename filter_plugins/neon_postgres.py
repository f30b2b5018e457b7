"""The rules for a cluster's Postgres majors.

Invariant: every pageserver has every major that a compute host offers or a project uses, so it can take any project.
"""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import ansible.module_utils

# Ansible itself looks there for modules only.
ansible.module_utils.__path__.append(str(Path(__file__).resolve().parents[1] / "module_utils"))

from ansible.module_utils import neon_of_services  # noqa: E402
from ansible.module_utils.neon_entries import present  # noqa: E402
from ansible.module_utils.neon_hostvars import caching_hostvars  # noqa: E402
from ansible.module_utils.neon_majors import SUPPORTED, listed  # noqa: E402
from ansible.module_utils.neon_topology import Groups, HostVars, compute_agents, machine, machine_of  # noqa: E402

extensions = neon_of_services.load("protocols/extensions.py")

Answers = Mapping[str, Mapping[str, Any]]  #: of the module neon_preflight, by host


def major_of(build: str) -> str:
    """Return the major of a package version such as 17.6-1.pgdg13+1, which is empty for other text."""
    found = re.match(r"(?:\d+:)?(\d+)", str(build))
    return found[1] if found else ""


def on_all_pageservers(groups: Groups, hostvars: HostVars) -> list[int]:
    """Return the majors that this run has found on the machine of every pageserver."""
    common = {*map(int, SUPPORTED)}
    for host in groups["pageservers"]:
        instances = machine_of(groups, hostvars, host)["instances"]
        common &= {build["major"] for name in instances for build in hostvars[name].get("postgres_builds", ())}
    return sorted(common)


def _setting_problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    for host in (*groups.get("pageservers", []), *groups.get("computes", [])):
        variables, instances = hostvars[host], machine_of(groups, hostvars, host)["instances"]
        majors = variables.get("postgres_versions", SUPPORTED)
        if not majors or not {*listed(majors)} <= {*SUPPORTED}:
            yield f"postgres_versions is {majors!r}: use a list of majors from {SUPPORTED[0]} to {SUPPORTED[-1]}"
        if len({tuple(listed(hostvars[name].get("postgres_versions"))) for name in instances}) > 1:
            yield f"postgres_versions differs between {', '.join(instances)}, which share a machine: give them the same list"
        key = variables.get("postgres_repository_key")
        if variables.get("postgres_repository_url") and key and "BEGIN PGP PUBLIC KEY BLOCK" not in str(key):
            yield "postgres_repository_key is not a key: use the text of the repository's .asc file, or leave it out for PGDG"


def extension_packages(names: list[str], majors: list[str]) -> list[str]:
    return [package for major in majors for package in extensions.packages(names, major)]


def _extension_problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    """Yield the problems of the hosts' ``neon_extensions``.

    An endpoint does not start on a host that lacks a library which the control plane makes it preload.
    """
    hosts = (*groups.get("control_plane", []), *groups.get("computes", []), *groups.get("pageservers", []))
    lists = {host: listed(hostvars[host].get("neon_extensions") or []) for host in hosts}
    for host, names in lists.items():
        try:
            extensions.check_names(names)
        except ValueError as error:
            yield f"neon_extensions: {error}"
        if names != lists[hosts[0]]:
            yield f"neon_extensions differs between {hosts[0]} and {host}: set it once, for all hosts"


def _listed_uses(groups: Groups, hostvars: HostVars) -> list[Mapping[str, Any]] | None:
    """Return the projects' majors as a control plane lists them.

    If every control plane is down or too old to say, return None, which forbids removing a major.
    """
    for host in groups["all"]:
        projects = hostvars[host].get("__cluster_projects", {}).get("json")
        if projects is not None and all("pg_versions" in project for project in projects):
            return [
                {"project": project["name"], "major": int(major), "compute_hosts": hosts}
                for project in projects
                for major, hosts in project["pg_versions"].items()
            ]
    return None


def _uses(groups: Groups, hostvars: HostVars, host: str) -> list[Mapping[str, Any]] | None:
    """Return each project that may concern a host, with each of its majors and the compute hosts that run it."""
    if groups.get("control_plane"):
        return _listed_uses(groups, hostvars)
    return [
        {"project": tenant.get("id"), "major": int(timeline["pg_version"]), "compute_hosts": [host]}
        for tenant in hostvars[host].get("neon_tenants", ())
        if tenant.get("pageserver") == host or tenant.get("id") == hostvars[host].get("compute_tenant_id")
        for timeline in tenant.get("timelines", ())
        if str(timeline.get("pg_version")) in SUPPORTED
    ]


def _project_problems(groups: Groups, hostvars: HostVars, offered: list[int]) -> Iterator[str]:
    for project in present(hostvars[groups["control_plane"][0]].get("neon_projects")):
        name = project["name"]
        branches = [(f"branch {name}/{branch['name']}", branch) for branch in present(project.get("branches"))]
        for where, entry in ((f"project {name}", project), *branches):
            if (major := str(entry.get("pg_version"))) in SUPPORTED and int(major) not in offered:
                yield (
                    f"pg_version of {where} in neon_projects is {major}, which no compute host offers: "
                    f"use {' or '.join(map(str, offered))}, or add {major} to postgres_versions"
                )


def _host_problems(groups: Groups, hostvars: HostVars, answers: Answers) -> Iterator[str]:
    machines = {machine(hostvars, host): answer for host, answer in answers.items() if answer.get("pg_versions")}
    pageservers, agents = groups.get("pageservers", []), compute_agents(groups, hostvars)
    hosts = (*pageservers, *groups.get("computes", []))
    seen = {host: machines[name] for host in hosts if (name := machine(hostvars, host)) in machines}
    offered = {
        int(major): host
        for host in agents
        for major in (seen[host]["pg_versions"] if host in seen else listed(hostvars[host].get("postgres_versions", [])))
    }
    if agents and seen.keys() >= {*agents}:
        yield from _project_problems(groups, hostvars, sorted(offered))
    for host, answer in seen.items():
        lacking = offered.keys() - {*answer["pg_versions"]} if host in pageservers else set()
        for major in sorted(lacking):
            yield (
                f"{host}: it lacks Postgres {major}, which the compute host {offered[major]} offers. "
                f"Add {major} to postgres_versions of every pageserver"
            )
        for major in sorted({*answer["pg_removed"]} - lacking):
            if (uses := _uses(groups, hostvars, host)) is None:
                yield (
                    f"{host}: no control plane has confirmed that Postgres {major} is unused. "
                    f"Keep {major} in postgres_versions, or include a running control plane in this run"
                )
                continue
            is_needed = host in pageservers or major not in offered
            users = [use["project"] for use in uses if use["major"] == major and (is_needed or host in use["compute_hosts"])]
            if users:
                yield (
                    f"{host}: Postgres {major} is in use by {', '.join(users[:5])}{' and others' if users[5:] else ''}. "
                    f"Keep {major} in postgres_versions (docs/operate/postgres-versions.md)"
                )


def problems(groups: Groups, hostvars: HostVars, answers: Answers) -> list[str]:
    """Return the problems with the majors of the hosts that have answered, each with its fix."""
    of_settings = [*_setting_problems(groups, hostvars), *_extension_problems(groups, hostvars)]
    return list(dict.fromkeys(of_settings)) or list(_host_problems(groups, hostvars, answers))


class FilterModule:
    """Gives Ansible the filters by name."""

    def filters(self) -> dict[str, Any]:
        filters: dict[str, Any] = {
            "neon_majors": listed,
            "neon_extension_packages": extension_packages,
            "neon_major_of": major_of,
            "neon_pageserver_majors": on_all_pageservers,
            "neon_postgres_problems": problems,
        }
        return caching_hostvars(filters)
