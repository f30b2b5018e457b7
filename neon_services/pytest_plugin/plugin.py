"""The options and fixtures. pytest imports this in every project, so it starts nothing until a test asks for a branch."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest

from . import hooks

_OPTIONS = {
    "project": ("", "name or ID of the project (default: NEON_PROJECT_ID, or the only project)"),
    "parent": ("", "name or ID of the branch to begin with (default: the default branch)"),
    "database": ("", "name of the database (default: the first)"),
    "ahead": ("4", "branches that each worker prepares ahead (default: 4)"),
}
_AHEAD_MAX = 32


@dataclass(frozen=True)
class Branch:
    """A branch with a running endpoint. The connection string is in no report of a failure."""

    id: str
    project_id: str
    connection_string: str = field(repr=False)


class Keeper:
    """The process that creates and deletes this worker's branches. It outlives a killed run, and no test's mocks reach it."""

    def __init__(self, tell: Callable[[str], None] = print) -> None:
        self._tell = tell
        command = [sys.executable, "-P", "-m", f"{__package__}.keeper"]
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, start_new_session=True)

    def begin(self, settings: dict[str, Any], migrate: Callable[[str], object]) -> None:
        answer = self._ask(settings)
        if "connection_string" in answer:
            migrate(answer["connection_string"])
            self._ask({"do": "continue"})

    def lend(self) -> Iterator[Branch]:
        branch = Branch(**self._ask({"do": "take"}))
        yield branch
        self._ask({"do": "delete", "id": branch.id})

    def end(self) -> None:
        """Return when the branches are deleted."""
        said, _ = self._process.communicate('{"do": "end"}\n')
        for line in said.splitlines():
            _checked(line)

    def _ask(self, request: dict[str, Any]) -> dict[str, Any]:
        assert self._process.stdin is not None and self._process.stdout is not None
        print(json.dumps(request), file=self._process.stdin, flush=True)
        ended = '{"error": "the process that keeps the branches has ended"}'
        while "waiting" in (answer := _checked(self._process.stdout.readline() or ended)):
            self._tell(f"neon: waiting for {answer['waiting']}")
        return answer


def _checked(line: str) -> dict[str, Any]:
    answer: dict[str, Any] = json.loads(line)
    if "error" in answer:
        pytest.fail(f"neon: {answer['error']}", pytrace=False)
    return answer


def pytest_addhooks(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.add_hookspecs(hooks)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("neon-services", "a database branch for each test")
    for name, (default, meaning) in _OPTIONS.items():
        group.addoption(f"--neon-{name}", help=meaning)
        parser.addini(f"neon_{name}", meaning, default=default)


@pytest.fixture(scope="session")
def _neon_keeper(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Keeper]:
    config = request.config
    settings = {name: config.getoption(f"neon_{name}") or str(config.getini(f"neon_{name}")) for name in _OPTIONS}
    if not settings["ahead"].isdecimal() or int(settings["ahead"]) > _AHEAD_MAX:
        pytest.fail(f"neon_ahead must be a number from 0 to {_AHEAD_MAX}, not {settings['ahead']!r}", pytrace=False)
    users = sum("neon_branch" in getattr(item, "fixturenames", ()) for item in request.session.items)
    worker, directory = getattr(config, "workerinput", None), tmp_path_factory.getbasetemp()
    settings |= {
        "ahead": min(int(settings["ahead"]), users),
        "run": worker["testrunuid"][:12] if worker else os.urandom(6).hex(),
        "lock": str(directory.parent if worker else directory),  # the same for all workers of pytest-xdist
    }

    def tell(text: str) -> None:
        capture = config.pluginmanager.getplugin("capturemanager")
        with capture.global_and_fixture_disabled() if capture else contextlib.nullcontext():
            print(f"\n{text}", file=sys.stderr)

    keeper = Keeper(tell)
    try:
        keeper.begin(settings, lambda url: config.hook.pytest_neon_migrate(connection_string=url))
        yield keeper
    finally:
        keeper.end()


@pytest.fixture
def neon_branch(_neon_keeper: Keeper) -> Iterator[Branch]:
    """A fresh branch of the migrated database for this test, with ``connection_string``, ``id`` and ``project_id``."""
    yield from _neon_keeper.lend()


@pytest.fixture(scope="session")
def neon_worker_branch(_neon_keeper: Keeper) -> Iterator[Branch]:
    """Provide a branch like ``neon_branch``, but shared by all tests of this worker."""
    yield from _neon_keeper.lend()
