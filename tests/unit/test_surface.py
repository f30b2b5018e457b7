"""Programs keep working: nothing that a release has offered goes away, and each release can be told from the others."""

import argparse
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from aiohttp import web

from neon_services import __version__
from neon_services.admin.main import make_parser
from tests import live_surface
from tests.releases import RELEASES, released_tree
from tests.surface import REPOSITORY, listed, surface

PROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
#: The changelog of 0.8.0 names their replacements.
WITHDRAWN = {"command python-m neon_services.simulation", "command python-m neon_services.compute.walproposer_main"}


def test_the_tree_offers_exactly_what_is_listed():
    offered = surface(REPOSITORY)
    assert listed() - offered == set(), "a removal breaks programs: keep the name, and mark it as deprecated"
    assert offered - listed() == set(), "run python -m tests.surface"


@pytest.mark.parametrize(
    ("method", "path", "line"),
    [
        ("POST", "/v1/tenant/{shard}/timeline", "route pageserver POST /v1/tenant/{}/timeline"),  # from a table
        ("GET", "/cluster", "route control_plane GET /api/v2/cluster"),  # of a mounted application
        ("GET", "/v1/timelines", "route storage_broker GET /v1/timelines"),  # added during the start
    ],
)
def test_a_route_that_is_still_in_the_source_but_not_served_is_missed(monkeypatch, method, path, line):
    add = web.UrlDispatcher.add_route

    def add_others(router, *route, **options):
        return None if route[:2] == (method, path) else add(router, *route, **options)

    monkeypatch.setattr(web.UrlDispatcher, "add_route", add_others)
    monkeypatch.setattr(web.UrlDispatcher, "add_get", lambda router, *route, **_: add_others(router, "GET", *route))
    assert line in listed() - set(live_surface.routes())


@pytest.mark.parametrize(("command", "flag"), [("backup", "--keep"), ("backup", "--encrypt-to"), ("status", "--json")])
def test_a_flag_that_one_subcommand_has_lost_is_missed(monkeypatch, command, flag):
    parser = make_parser()
    (commands,) = (action.choices for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    del commands[command]._option_string_actions[flag]
    monkeypatch.setattr("neon_services.admin.main.make_parser", lambda: parser)
    assert f"flag admin/{command} {flag}" in listed() - set(live_surface.flags("admin", "neon_services.admin.main"))


@pytest.mark.long
@pytest.mark.parametrize("version", RELEASES)
def test_everything_of_a_release_is_listed(version):
    offered = surface(released_tree(RELEASES[version]))
    kinds = {"variable", "role", "tag", "playbook", "module", "argument", "command", "flag", "route", "metric", "make"}
    assert kinds <= {line.split()[0] for line in offered}
    assert offered - listed() <= WITHDRAWN


@pytest.mark.long
def test_the_tree_will_pass_as_a_release():
    """The tests search a release's source, but ask the working tree's programs. Both ways must find the same."""
    assert surface(REPOSITORY) - listed() == set()


def test_each_version_has_a_section_with_upgrade_steps():
    _, *sections = re.split(r"(?m)^## ", (REPOSITORY / "CHANGELOG.md").read_text())
    assert [section.split()[0] for section in sections] == [__version__, *reversed(RELEASES)]
    assert all("\n### Upgrading\n" in section for section in sections[:-1]), "a section lacks the heading Upgrading"
    assert PROJECT["version"] == __version__
    assert f'\nversion = "{__version__}"\n' in (REPOSITORY / "neon_services/pytest_plugin/pyproject.toml").read_text()
    assert f"\nversion: {__version__}\n" in (REPOSITORY / "galaxy.yml").read_text()


@pytest.mark.long
@pytest.mark.parametrize("command", PROJECT["scripts"])
def test_every_command_says_its_version(command):
    assert __version__ in subprocess.check_output([Path(sys.executable).with_name(command), "--version"], text=True).split()
