"""Artifacts: the right requirements for a target, one artifact per platform, unpacked whole or not at all."""

import os
import re
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

LOCK = """\
# made by a tool
alpha==1.0 \\
    --hash=sha256:aa \\
    --hash=sha256:ab
    # via our-project (pyproject.toml)
beta==2.0 ; python_full_version < '3.12' \\
    --hash=sha256:b1
    # via
    #   alpha
    #   gamma
beta==2.5 ; python_full_version >= '3.12' \\
    --hash=sha256:b2
    # via alpha
gamma==3.0 \\
    --hash=sha256:cc
    # via our-project (pyproject.toml)
Delta_X==4.0 ; sys_platform == 'win32' \\
    --hash=sha256:dd
    # via beta
"""


@pytest.fixture
def lockfile(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("module_utils/neon_lockfile.py")


def test_only_what_a_root_needs_for_this_python(lockfile: ModuleType) -> None:
    needed = lockfile.closure(lockfile.parse(LOCK), ["alpha>=1"])
    assert [requirement.name for requirement in needed] == ["alpha", "beta", "beta", "delta-x"]
    text = lockfile.for_python(needed, "3.11", "x86_64")
    assert text.split() == [
        "alpha==1.0",
        "\\",
        "--hash=sha256:aa",
        "\\",
        "--hash=sha256:ab",
        "beta==2.0",
        "\\",
        "--hash=sha256:b1",
    ]
    assert "beta==2.5" in lockfile.for_python(needed, "3.13", "x86_64")


def test_a_root_that_is_not_locked(lockfile: ModuleType) -> None:
    with pytest.raises(lockfile.LockfileError, match="lacks omega"):
        lockfile.closure(lockfile.parse(LOCK), ["omega"])
    with pytest.raises(lockfile.LockfileError, match="line 1"):
        lockfile.parse("alpha>=1.0\n")


def test_the_projects_own_lock_file_gives_every_dependency(lockfile: ModuleType) -> None:
    import tomllib

    root = Path(__file__).resolve().parents[3]
    roots = tomllib.loads((root / "pyproject.toml").read_text())["project"]["dependencies"]
    for python in ("3.11", "3.13"):
        needed = lockfile.for_python(
            lockfile.closure(lockfile.parse((root / "requirements.lock").read_text()), roots), python, "x86_64"
        )
        names = [line.partition("==")[0] for line in needed.splitlines() if not line.startswith(" ")]
        assert {"aiohttp", "boto3", "botocore", "grpcio", "numpy", "uvloop", "psycopg-binary"} <= set(names)
        assert not {"ansible-core", "molecule", "pytest", "mypy"} & set(names), "hosts need no tools of development"
        assert len(names) == len(set(names))


def facts(suite: str, python: str) -> dict[str, object]:
    return {"distribution_release": suite, "architecture": "x86_64", "python_version": python}


def test_hosts_of_one_platform_share_and_get_their_own(load: Callable[[str], ModuleType]) -> None:
    artifacts = load("filter_plugins/neon_artifacts.py")
    hostvars = {
        "a": {"ansible_facts": facts("bookworm", "3.11.2")},
        "b": {"ansible_facts": facts("bookworm", "3.11.2"), "postgres_builds": [{"major": 15, "version": "15.20-0"}]},
        "c": {"ansible_facts": facts("trixie", "3.13.5"), "postgres_builds": [{"major": 17, "version": "17.6-0"}]},
    }
    wanted = artifacts.wanted(["a", "b", "c"], hostvars)
    assert [(item["kind"], item["suite"]) for item in wanted] == [
        ("dependencies", "bookworm"),
        ("release", "bookworm"),
        ("native", "bookworm"),
        ("libraries", "bookworm"),
        ("dependencies", "trixie"),
        ("release", "trixie"),
        ("native", "trixie"),
        ("libraries", "trixie"),
    ]
    built = [{**item, "name": f"{item['kind']}-{item['suite']}", "archive": "x"} for item in wanted]
    assert [entry["dest"] for entry in artifacts.install_list(built, hostvars["c"])] == [
        "/opt/neon/dependencies-trixie",
        "/opt/neon/release-trixie",
        "/opt/neon/release-trixie/postgres/native",
        "/opt/neon/release-trixie/postgres/pg17-17.6-0",
    ]
    assert artifacts.install_list(built, hostvars["b"])[3]["link"] == "/usr/lib/neon/pg15"
    assert artifacts.mine(built, hostvars["a"])[-1]["name"] == "libraries-bookworm"


def test_pack_and_unpack(load: Callable[[str], ModuleType], tmp_path: Path) -> None:
    packing, install = load("module_utils/neon_artifacts.py"), load("library/neon_install.py")

    def build(tree: Path) -> None:
        (tree / "sub").mkdir()
        (tree / "sub/file").write_text("content")

    archive = tmp_path / "artifact.tar.gz"
    assert packing.once(archive, build)
    assert not packing.once(archive, build), "an artifact is built once"
    with tarfile.open(archive) as packed:
        assert packed.getnames()[-1] == ".complete"
        assert {member.uid for member in packed} == {0}

    dest, link = tmp_path / "dest", tmp_path / "link"
    dest.mkdir()
    (dest / "of-an-unpacking-that-was-cut-off").touch()
    assert not install.is_whole(dest)
    install.unpack(str(archive), dest)
    assert install.is_whole(dest)
    assert sorted(path.name for path in dest.iterdir()) == [".complete", "sub"]
    install.point(link, tmp_path / "old")
    assert not install.points_at(link, dest)
    install.point(link, dest)
    assert install.points_at(link, dest)
    assert (link / "sub/file").read_text() == "content"


@pytest.mark.parametrize("umask", [0o027, 0o077])
def test_every_user_can_run_an_artifact_whatever_the_umask(load, tmp_path, umask):
    def build(tree):
        (tree / "bin").mkdir()
        (tree / "bin/program").touch(0o777)
        (tree / "module.py").touch()

    dest, before = tmp_path / "neon/release", os.umask(umask)
    try:
        load("module_utils/neon_artifacts.py").once(tmp_path / "archive", build)
        dest.parent.mkdir()  # as an earlier run has left it
        load("library/neon_install.py").unpack(str(tmp_path / "archive"), dest)
    finally:
        os.umask(before)
    modes = {path.name: path.stat().st_mode & 0o777 for path in (dest.parent, *dest.parent.rglob("*"))}
    assert {name for name, mode in modes.items() if mode == 0o755} == {"neon", "release", "bin", "program", "__pycache__"}
    assert set(modes.values()) == {0o755, 0o644}


def test_a_build_that_fails_leaves_no_artifact(load: Callable[[str], ModuleType], tmp_path: Path) -> None:
    packing = load("module_utils/neon_artifacts.py")

    def fail(tree: Path) -> None:
        (tree / "half").touch()
        raise packing.ArtifactError("no")

    with pytest.raises(packing.ArtifactError):
        packing.once(tmp_path / "artifact.tar.gz", fail)
    assert [path.name for path in tmp_path.iterdir()] == ["artifact.tar.gz.lock"]


def test_one_host_compiles_what_the_control_node_cannot(load: Callable[[str], ModuleType]) -> None:
    artifacts = load("filter_plugins/neon_artifacts.py")
    old, new = {"major": 17, "version": "17.6-0"}, {"major": 17, "version": "17.7-0"}
    hostvars = {
        "broker": {"ansible_facts": facts("trixie", "3.13.5")},
        "a": {"ansible_facts": facts("trixie", "3.13.5"), "postgres_builds": [old]},
        "b": {"ansible_facts": facts("trixie", "3.13.5"), "postgres_builds": [new]},
        "c": {"ansible_facts": facts("trixie", "3.13.5"), "postgres_builds": [new]},
    }
    built = [{**item, "missing": item["kind"] == "libraries"} for item in artifacts.wanted(hostvars, hostvars)]
    compiled = {
        host: [item["postgres_version"] for item in artifacts.to_compile(built, host, hostvars, hostvars)] for host in hostvars
    }
    assert compiled == {"broker": [], "a": ["17.6-0"], "b": ["17.7-0"], "c": []}
    there = [{**item, "missing": False} for item in built]
    assert not any(artifacts.to_compile(there, host, hostvars, hostvars) for host in hostvars)


def test_every_platform_gets_the_services_library_from_one_host(load: Callable[[str], ModuleType]) -> None:
    artifacts = load("filter_plugins/neon_artifacts.py")
    hostvars = {
        "safekeeper": {"ansible_facts": facts("trixie", "3.13.5")},
        "pageserver": {"ansible_facts": facts("trixie", "3.13.5"), "postgres_builds": [{"major": 17, "version": "17.6-0"}]},
        "without Postgres": {"ansible_facts": facts("bookworm", "3.11.2")},
        "another": {"ansible_facts": facts("bookworm", "3.11.2")},
    }
    built = [{**item, "missing": item["kind"] == "native"} for item in artifacts.wanted(hostvars, hostvars)]
    compiled = {host: [item["suite"] for item in artifacts.to_compile(built, host, hostvars, hostvars)] for host in hostvars}
    assert compiled == {"safekeeper": [], "pageserver": ["trixie"], "without Postgres": ["bookworm"], "another": []}


def test_libraries_are_compiled_here_only_with_the_headers_of_that_build(
    load: Callable[[str], ModuleType], monkeypatch: pytest.MonkeyPatch
) -> None:
    packing = load("module_utils/neon_artifacts.py")
    monkeypatch.setattr(packing, "installed_version", {"postgresql-server-dev-15": "15.20-0"}.get)
    monkeypatch.setattr(packing.shutil, "which", lambda program: f"/usr/bin/{program}")
    monkeypatch.setattr(packing.platform, "freedesktop_os_release", lambda: {"VERSION_CODENAME": "bookworm"})
    here = packing.os.uname().machine
    assert packing.can_compile(packing.Target("bookworm", here, "3.11"), 15, "15.20-0")
    assert not packing.can_compile(packing.Target("bookworm", here, "3.11"), 15, "15.21-0")
    assert not packing.can_compile(packing.Target("bookworm", "other", "3.11"), 15, "15.20-0")
    assert not packing.can_compile(packing.Target("trixie", here, "3.13"), 15, "15.20-0")


def test_the_build_packages_provide_every_header_of_the_services_library(load):
    """This machine has more headers than a new host, so a build here does not show a missing package."""
    sources = (Path(__file__).parents[3] / "neon_native").rglob("*.[ch]")
    headers = {Path("/usr/include", name) for path in sources for name in re.findall("#include <(.+)>", path.read_text())}
    owners = subprocess.check_output(["dpkg-query", "--search", *filter(Path.exists, headers)], text=True)
    packages = {line.partition(":")[0] for line in owners.splitlines()} - {"linux-libc-dev"}  # libc6-dev depends on it
    assert {"libc6-dev"} <= packages <= set(load("module_utils/neon_artifacts.py").NATIVE_COMPILER)


@pytest.mark.parametrize("missing", [None, "libc6-dev", "libssl-dev"])
def test_a_control_node_without_a_header_package_leaves_the_build_to_a_host(load, monkeypatch, missing):
    packing = load("module_utils/neon_artifacts.py")
    monkeypatch.setattr(packing, "installed_version", lambda package: None if package == missing else "1")
    monkeypatch.setattr(packing.platform, "freedesktop_os_release", lambda: {"VERSION_CODENAME": "bookworm"})
    assert packing.can_compile(packing.Target("bookworm", packing.os.uname().machine, "3.11")) == (missing is None)


def test_debian_releases_do_not_share_the_libraries_of_a_build(load: Callable[[str], ModuleType], tmp_path: Path) -> None:
    plan = load("library/neon_artifact.py").plan
    item = {"kind": "libraries", "machine": "other", "python_version": "3", "postgres_major": 15, "postgres_version": "15.20-0"}
    assert plan(tmp_path, item | {"suite": "bookworm"})[0] != plan(tmp_path, item | {"suite": "trixie"})[0]


def test_a_release_keeps_its_python_when_the_default_changes(load: Callable[[str], ModuleType], tmp_path: Path) -> None:
    packing = load("module_utils/neon_artifacts.py")
    (tmp_path / "neon_services").mkdir()
    (tmp_path / "pyproject.toml").write_text("[project]")
    packing.build_release(tmp_path / "tree", tmp_path, packing.Target("bookworm", "x86_64", "3.11"), "release", "dependencies")
    assert (tmp_path / "tree/bin/python3").readlink() == Path("/usr/bin/python3.11")


def test_packages_that_apt_would_install(load: Callable[[str], ModuleType]) -> None:
    said = """\
The following NEW packages will be installed:
  gcc libssl-dev
Inst libssl3 [3.0.1-1] (3.0.2-1 Debian:12.4/oldstable [amd64]) []
Inst gcc (4:12.2.0-3 Debian:12.4/oldstable [amd64])
Conf gcc (4:12.2.0-3 Debian:12.4/oldstable [amd64])
"""
    assert load("library/neon_libraries.py").to_install(said) == ["libssl3=3.0.2-1", "gcc=4:12.2.0-3"]
