#!/usr/bin/python
"""Build artifacts on the control node, once per platform, and say where they are."""

from __future__ import annotations

from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_artifacts import (
    C_FOLDERS,
    RECIPE,
    ArtifactError,
    Target,
    build_dependencies,
    build_libraries,
    build_release,
    build_tool,
    can_compile,
    digest,
    once,
    tree_digest,
)
from ..module_utils.neon_lockfile import LockfileError, closure, for_python, parse
from ..module_utils.neon_sources import program_digest

DOCUMENTATION = r"""
module: neon_artifact
short_description: Build artifacts on the control node, once per platform
description:
  - Builds what hosts need (Python dependencies, this project, compiled libraries, tools) and keeps it by content.
  - Run it on the control node (C(delegate_to=localhost)) with the Python that runs Ansible.
  - A build changes no host, so the module never reports a change; C(built) lists what this run built.
  - Libraries that this machine cannot compile are C(missing). The module neon_libraries compiles them on one of their hosts.
  - A release comes with C(programs), which has for each program a digest of everything that affects its behaviour.
options:
  project:
    description: The clone of this repository.
    type: path
    required: true
  cache:
    description: Directory in which artifacts are kept.
    type: path
    required: true
  wanted:
    description: The artifacts. Each has the platform of its hosts; libraries also the exact server build, a tool its wheel.
    type: list
    elements: dict
    required: true
"""

EXAMPLES = r"""
- name: Build a release for Debian 13
  neon_services.cluster.neon_artifact:
    project: /srv/neon
    cache: /var/cache/neon
    wanted: [{kind: release, suite: trixie, machine: x86_64, python_version: "3.13"}]
  delegate_to: localhost
"""

RETURN = r"""
built:
  description: The names of the artifacts that this run has built.
  type: list
  returned: success
artifacts:
  description: Each entry of C(wanted) with C(name), C(archive) and C(missing); a release also with C(programs).
  type: list
  returned: success
"""

ITEM = {
    "kind": {"type": "str", "required": True, "choices": ["dependencies", "release", "native", "libraries", "tool"]},
    "suite": {"type": "str", "required": True},
    "machine": {"type": "str", "required": True},
    "python_version": {"type": "str", "required": True},
    "postgres_major": {"type": "int"},
    "postgres_version": {"type": "str"},
    "requirements": {"type": "str"},
}
ARGUMENTS = {
    "project": {"type": "path", "required": True},
    "cache": {"type": "path", "required": True},
    "wanted": {
        "type": "list",
        "elements": "dict",
        "required": True,
        "options": ITEM,
        "required_if": [("kind", "libraries", ["postgres_major", "postgres_version"]), ("kind", "tool", ["requirements"])],
    },
}


def locked_requirements(project: Path, target: Target) -> str:
    """Return this project's locked run-time requirements for the target's Python."""
    import tomllib

    roots = tomllib.loads((project / "pyproject.toml").read_text())["project"]["dependencies"]
    return for_python(closure(parse((project / "requirements.lock").read_text()), roots), target.python_version, target.machine)


def plan(project: Path, item: dict) -> tuple[str, object]:
    """Return the artifact's name, which holds the hash of its sources, and the function that builds its tree.

    The function is None for libraries that this machine cannot compile.
    """
    target = Target(item["suite"], item["machine"], item["python_version"])
    platform = f"{target.machine}-py{target.python_version}"
    if item["kind"] == "native":
        name = f"native-{target.machine}-{digest(RECIPE, tree_digest(project / 'neon_native'), target.suite)}"
        return name, (lambda tree: build_libraries(tree, project, None)) if can_compile(target) else None
    if item["kind"] == "libraries":
        major, version = item["postgres_major"], item["postgres_version"]
        # A server build survives a Debian upgrade, but what is compiled afterwards may need the newer glibc.
        sources = (tree_digest(project / folder) for folder in C_FOLDERS)
        name = f"pg{major}-{target.machine}-{digest(RECIPE, *sources, version, target.suite)}"
        return name, (lambda tree: build_libraries(tree, project, major)) if can_compile(target, major, version) else None
    if item["kind"] == "tool":
        requirements = item["requirements"]
        name = f"tool-{target.machine}-{digest(RECIPE, requirements, target.machine)}"
        return name, lambda tree: build_tool(tree, requirements, target)
    requirements = locked_requirements(project, target)
    dependencies = f"dependencies-{platform}-{digest(RECIPE, requirements, platform)}"
    if item["kind"] == "dependencies":
        return dependencies, lambda tree: build_dependencies(tree, requirements, target, dependencies)
    pyproject = (project / "pyproject.toml").read_text()
    sources = (tree_digest(project / folder) for folder in ("neon_services", *C_FOLDERS))
    name = f"release-{digest(RECIPE, dependencies, pyproject, *sources)}"
    return name, lambda tree: build_release(tree, project, target, name, dependencies)


def programs(project: Path, item: dict) -> dict[str, str]:
    """Return for each program of a release a digest of all that decides its behavior, which shows the changed programs."""
    import tomllib

    dependencies, _ = plan(project, {**item, "kind": "dependencies"})
    scripts = tomllib.loads((project / "pyproject.toml").read_text())["project"]["scripts"]
    return {name: program_digest(project, entry.partition(":")[0], dependencies) for name, entry in scripts.items()}


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    project, cache = Path(module.params["project"]), Path(module.params["cache"])
    artifacts, built = [], []
    for item in module.params["wanted"]:
        try:
            name, build = plan(project, item)
            archive = cache / f"{name}.tar.gz"
            if not module.check_mode:
                cache.mkdir(parents=True, exist_ok=True)
                if build and once(archive, build):
                    built.append(name)
            details = {"programs": programs(project, item)} if item["kind"] == "release" else {}
        except (ArtifactError, LockfileError, OSError) as error:
            module.fail_json(msg=f"cannot build {item['kind']} for {item['suite']} {item['machine']}: {error}")
        artifacts.append({**item, **details, "name": name, "archive": str(archive), "missing": not archive.exists()})
    module.exit_json(changed=False, built=built, artifacts=artifacts)


if __name__ == "__main__":
    main()
