"""Which artifacts a set of hosts needs, and which of them is a given host's.

Invariant: hosts of one platform share one artifact; a host without Postgres needs no libraries of an exact server build, so it
takes one build of each major among its platform's hosts, if any (the WAL decoder in them depends on the major only).
"""

from collections.abc import Iterable, Mapping
from typing import Any

HostVars = Mapping[str, Mapping[str, Any]]
Artifact = dict[str, Any]


def _platform(facts: Mapping[str, Any]) -> Artifact:
    return {
        "suite": str(facts["distribution_release"]),
        "machine": str(facts["architecture"]),
        "python_version": ".".join(str(facts["python_version"]).split(".")[:2]),
    }


def wanted(hosts: Iterable[str], hostvars: HostVars) -> list[Artifact]:
    """Every artifact that these hosts need, once each, as the ``wanted`` list of the neon_artifact module.

    Reads ``ansible_facts`` and, for hosts with Postgres, ``postgres_builds`` (each ``{major, version}``).
    """
    found: list[Artifact] = []
    for host in hosts:
        variables = hostvars[host]
        platform = _platform(variables["ansible_facts"])
        needs: list[Artifact] = [{"kind": kind, **platform} for kind in ("dependencies", "release", "native")]
        for installed in variables.get("postgres_builds", ()):
            needs.append(
                {
                    "kind": "libraries",
                    **platform,
                    "postgres_major": int(installed["major"]),
                    "postgres_version": str(installed["version"]),
                }
            )
        found += [need for need in needs if need not in found]
    return found


def mine(artifacts: Iterable[Artifact], variables: Mapping[str, Any]) -> list[Artifact]:
    """Those artifacts that belong on the host with these variables."""
    platform = _platform(variables["ansible_facts"])
    here = [artifact for artifact in artifacts if all(artifact[key] == value for key, value in platform.items())]
    installed = [str(build["version"]) for build in variables.get("postgres_builds", ())]
    libraries = [artifact for artifact in here if artifact["kind"] == "libraries"]
    if installed:
        libraries = [artifact for artifact in libraries if artifact["postgres_version"] in installed]
    by_major = {artifact["postgres_major"]: artifact for artifact in libraries}
    return [artifact for artifact in here if artifact["kind"] != "libraries"] + list(by_major.values())


def to_compile(artifacts: Iterable[Artifact], host: str, hosts: Iterable[str], hostvars: HostVars) -> list[Artifact]:
    """The missing libraries that this host has to compile: it is the first of ``hosts`` that needs them.

    Hosts with Postgres come first, so that as few hosts as possible need a compiler from their apt.
    """
    missing = [artifact for artifact in artifacts if artifact["kind"] in ("native", "libraries") and artifact["missing"]]
    if not missing:  # each lookup in hostvars costs Ansible much time, and every host calls this
        return []
    in_order = sorted(hosts, key=lambda name: not hostvars[name].get("postgres_builds"))
    needed = {name: mine(missing, hostvars[name]) for name in in_order}
    return [artifact for artifact in missing if next((name for name in needed if artifact in needed[name]), None) == host]


def install_list(artifacts: Iterable[Artifact], variables: Mapping[str, Any]) -> list[Artifact]:
    """The ``artifacts`` of the neon_install module for the host.

    Programs are in /opt/neon. The services' library and those of each server build are in the release that they belong to,
    where its services find them; /usr/lib/neon has links to the newest, for programs that are started by hand.
    """
    here = mine(artifacts, variables)
    (release,) = (artifact["name"] for artifact in here if artifact["kind"] == "release")
    found: list[Artifact] = []
    for artifact in here:
        if artifact["kind"] == "libraries":
            major, version = artifact["postgres_major"], artifact["postgres_version"]
            place = {"dest": f"/opt/neon/{release}/postgres/pg{major}-{version}", "link": f"/usr/lib/neon/pg{major}"}
        elif artifact["kind"] == "native":
            place = {"dest": f"/opt/neon/{release}/postgres/native", "link": "/usr/lib/neon/native"}
        else:
            place = {"dest": f"/opt/neon/{artifact['name']}"}
        found.append({**place, "archive": artifact["archive"]})
    return found


class FilterModule:
    """Gives Ansible the filters by name."""

    def filters(self) -> dict[str, Any]:
        return {
            "neon_artifacts_wanted": wanted,
            "neon_artifacts_of": mine,
            "neon_artifacts_to_compile": to_compile,
            "neon_install_list": install_list,
        }
