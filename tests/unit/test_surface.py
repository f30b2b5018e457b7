"""Programs keep working: nothing that a release has offered goes away, and each release can be told from the others."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from neon_services import __version__
from tests.releases import RELEASES, released_tree
from tests.surface import REPOSITORY, listed, surface

PROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]


def test_the_tree_offers_exactly_what_is_listed():
    offered = surface(REPOSITORY)
    assert listed() - offered == set(), "a removal breaks programs: keep the name, and mark it as deprecated"
    assert offered - listed() == set(), "run python -m tests.surface"


@pytest.mark.long
@pytest.mark.parametrize("version", RELEASES)
def test_everything_of_a_release_is_listed(version):
    offered = surface(released_tree(RELEASES[version]))
    kinds = {"variable", "role", "tag", "playbook", "module", "argument", "command", "flag", "route", "metric", "make"}
    assert kinds <= {line.split()[0] for line in offered}
    assert offered - listed() == set()


def test_each_version_has_a_section_with_upgrade_steps():
    _, *sections = re.split(r"(?m)^## ", (REPOSITORY / "CHANGELOG.md").read_text())
    assert [section.split()[0] for section in sections] == [__version__, *reversed(RELEASES)]
    assert all("\n### Upgrading\n" in section for section in sections[:-1])
    assert PROJECT["version"] == __version__
    assert f"\nversion: {__version__}\n" in (REPOSITORY / "galaxy.yml").read_text()


@pytest.mark.long
@pytest.mark.parametrize("command", PROJECT["scripts"])
def test_every_command_says_its_version(command):
    assert __version__ in subprocess.check_output([Path(sys.executable).with_name(command), "--version"], text=True).split()


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "arguments", "answer"),
    [("simulation", ["--quiet", "1"], "commit"), ("compute.walproposer_main", ["--version"], f"walproposer {__version__}")],
)
def test_a_moved_command_runs_with_a_note(module, arguments, answer):
    argv = [sys.executable, "-m", f"neon_services.{module}", *arguments]
    done = subprocess.run(argv, cwd="/", text=True, capture_output=True, check=True)
    assert answer in done.stdout and "is deprecated" in done.stderr
