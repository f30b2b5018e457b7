"""Each release can be told from the others."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from neon_services import __version__
from tests.releases import RELEASES, REPOSITORY

PROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]


def test_each_version_has_a_section_with_upgrade_steps():
    _, *sections = re.split(r"(?m)^## ", (REPOSITORY / "CHANGELOG.md").read_text())
    assert [section.split()[0] for section in sections] == [__version__, *reversed(RELEASES)]
    assert all("\n### Upgrading\n" in section for section in sections[:-1]), "a section lacks the heading Upgrading"
    assert PROJECT["version"] == __version__
    for folder in ("developer", "pytest_plugin"):
        assert f'\nversion = "{__version__}"\n' in (REPOSITORY / "neon_services" / folder / "pyproject.toml").read_text()
    assert f"\nversion: {__version__}\n" in (REPOSITORY / "galaxy.yml").read_text()


@pytest.mark.long
@pytest.mark.parametrize("command", PROJECT["scripts"])
def test_every_command_says_its_version(command):
    assert __version__ in subprocess.check_output([Path(sys.executable).with_name(command), "--version"], text=True).split()
