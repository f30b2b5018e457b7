"""All packages of a Postgres build are switched together: real apt and dpkg, with empty packages in a private root."""

import subprocess

import pytest

OLD, NEW = "18.4-1", "18.6-1"
_DEPENDS = {
    "postgresql-18": "postgresql-client-18 (= {0})",
    "postgresql-client-18": "libpq5",
    "postgresql-plpython3-18": "postgresql-18 (= {0})",
    "libpq5": "",
}

pytestmark = pytest.mark.long


def run(*argv):
    return subprocess.run(argv, check=True, capture_output=True, text=True).stdout


@pytest.fixture
def saved(tmp_path, monkeypatch):
    """The directory with the packages of both builds. The old one is installed, and its server is held."""
    root, directory = tmp_path / "root", tmp_path / "saved"
    for path in ("var/lib/dpkg/info", "var/lib/dpkg/updates", "var/cache/apt", "var/lib/apt/lists", "var/log/apt"):
        (root / path).mkdir(parents=True)
    (root / "var/lib/dpkg/status").touch()
    options = [f"--root={root}", f"--log={tmp_path}/log", "--force-not-root"]
    settings = [f'Dir "{root}";', f'Dir::State::status "{root}/var/lib/dpkg/status";']
    (tmp_path / "apt.conf").write_text("\n".join([*settings, *(f'DPkg::Options:: "{option}";' for option in options)]))
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    monkeypatch.setenv("DPKG_ADMINDIR", str(root / "var/lib/dpkg"))
    (tmp_path / "tree/DEBIAN").mkdir(parents=True)
    directory.mkdir()
    for version in (OLD, NEW):
        for name, depends in _DEPENDS.items():
            fields = {"Package": name, "Source": "postgresql-18", "Version": version, "Depends": depends.format(version)}
            fields |= {"Architecture": "all", "Maintainer": "n <n@example.org>", "Description": "empty"}
            (tmp_path / "tree/DEBIAN/control").write_text("".join(f"{k}: {v}\n" for k, v in fields.items() if v))
            run("dpkg-deb", "-Znone", "-b", tmp_path / "tree", directory / f"{name}_{version}_all.deb")
    run("dpkg", *options, "--install", *directory.glob(f"*_{OLD}_*"))
    subprocess.run(["dpkg", *options, "--set-selections"], input=b"postgresql-18 hold\n", check=True)
    return directory


@pytest.fixture
def module(load):
    return load("library/neon_postgres_build.py")


def switch(module, version, directory):
    module.install(module.to_install(module.Build.of(version, 18), directory))
    return module.Build.of(version, 18).installed


def test_an_update_and_its_rollback_switch_every_package(module, saved):
    for version in (NEW, OLD):
        assert switch(module, version, saved) == dict.fromkeys(_DEPENDS, version)
        assert module.to_install(module.Build.of(version, 18), saved) == []


def test_only_packages_that_pin_the_server_or_are_pinned_by_it_are_required(module, saved):
    (saved / f"libpq5_{NEW}_all.deb").unlink()
    assert module.missing(module.Build.of(NEW, 18), saved) == []
    assert switch(module, NEW, saved) == dict.fromkeys(_DEPENDS, NEW) | {"libpq5": OLD}
    for name in ("postgresql-client-18", "postgresql-plpython3-18"):
        (saved / f"{name}_{OLD}_all.deb").unlink()
    build = module.Build.of(OLD, 18)
    assert not module.save(build, saved)  # apt offers nothing here
    assert module.missing(build, saved) == ["postgresql-client-18", "postgresql-plpython3-18"]
    assert not list(saved.glob(".*"))
