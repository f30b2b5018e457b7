"""The pytest plugin, in runs of pytest of their own against a whole system."""

import os
import signal
import subprocess
import sys
import time
from datetime import datetime
from pathlib import Path

import pytest

from neon_services.developer.api import Api, ApiFailure
from neon_services.pytest_plugin.branches import LIFETIME, Branches, Settings
from tests.harness.manual import documented, example_files
from tests.harness.manual.shell import Shell
from tests.harness.waiting import is_running, wait_until
from tests.support.api_support import ApiProject
from tests.support.cluster import descendants
from tests.support.control_plane_support import LikeLocal
from tests.support.masking_support import copy

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster(kind=LikeLocal)]

_COUNT_MIGRATIONS = "\n        print(file=open('migrations', 'a'))\n"
_HANGING = """
import os, signal
def test_hanging(neon_branch):
    if (child := os.fork()) == 0:  # it keeps the pipe to the keeper open
        os.setsid()
    else:
        open("started", "w").write(str(child))
    signal.pause()
"""


@pytest.fixture(scope="module")
def project(whole):
    return ApiProject(whole, name="shop")


@pytest.fixture
def shell(whole, project, tmp_path):
    """In a directory with the guide's files. Afterwards the project must be as before."""
    for name, text in example_files("guides/pytest.md").items():
        (tmp_path / name).write_text(text)
    yield Shell(tmp_path, NEON_API_HOST=f"{whole.control.url}/api/v2", NEON_API_KEY=whole.control.key)
    left = project.api("GET", f"{project.path}/branches?include_deleted=true")["branches"]
    assert [branch["name"] for branch in left] == ["main"]
    assert project.sql("select to_regclass('orders')") == [(None,)]


def test_the_guide(shell):
    assert "3 passed" in shell.run(documented("pytest --neon-project"))


def test_it_installs_alone(shell, tmp_path):
    command = documented(
        'pip install "git+GIT_URL#subdirectory=neon_services/pytest', {"GIT_URL": Path(__file__).parents[3].as_uri()}
    )
    shell.run(f"{sys.executable} -m venv .alone && .alone/bin/{command}")
    assert not list(tmp_path.glob(".alone/lib/*/site-packages/neon_services"))
    assert "3 passed" in shell.run("env -u PYTHONPATH .alone/bin/pytest --neon-project shop")


def test_it_says_what_it_waits_for_and_gives_up_with_the_cause(monkeypatch):
    for name, value in (("NEON_API_HOST", "http://127.0.0.1/api/v2"), ("NEON_API_KEY", "key")):
        monkeypatch.setenv(name, value)
    for name in ("_QUIET_S", "_TIMEOUT_S"):
        monkeypatch.setattr(f"neon_services.developer.api.{name}", 0)
    said = []

    def busy(*_):
        wait_until(lambda: said, "the message")
        raise ApiFailure("no host has room", 503)

    monkeypatch.setattr(Api, "request", busy)
    with pytest.raises(ApiFailure, match="gave up after 0 s: no host has room"):
        Api(said.append)("POST", "/start")
    assert said == ["POST /start: no answer yet"]


def test_a_key_for_one_branch_is_enough(shell, project):
    parent = copy(project, name="ci")
    wish = {"key_name": "ci", "project_id": project.id, "branch_id": parent, "role": "developer"}
    shell.environment["NEON_API_KEY"] = project.api("POST", "/api_keys", wish)["key"]
    assert "1 passed" in shell.run("pytest -k 0")
    project.api("DELETE", f"{project.of(parent)}?hard_delete=true")


def test_workers_share_one_migration_and_no_branch(shell, tmp_path):
    with (tmp_path / "conftest.py").open("a") as conftest:
        conftest.write(_COUNT_MIGRATIONS)
    (tmp_path / "test_orders.py").write_text("""
import psycopg, pytest
@pytest.mark.parametrize("attempt", range(2))
def test_it(neon_worker_branch, worker_id, attempt):
    with psycopg.connect(neon_worker_branch.connection_string) as connection:
        assert connection.execute("select count(*) from orders").fetchone() == (attempt,)
        connection.execute("insert into orders values (%s)", [attempt])
    print(neon_worker_branch.id, file=open("branches", "a"))
""")
    assert "4 passed" in shell.run("pytest -n 2 --dist each")
    assert len(set((tmp_path / "branches").read_text().split())) == 2
    assert (tmp_path / "migrations").read_text() == "\n"


@pytest.mark.parametrize("during", ["a test", "the migration"])
def test_a_killed_run_leaves_nothing(shell, project, tmp_path, during):
    (tmp_path / "test_orders.py").write_text(_HANGING)
    if during == "the migration":
        (tmp_path / "conftest.py").write_text("from test_orders import *\ndef pytest_neon_migrate(): test_hanging(None)")
    started = tmp_path / "started"
    with shell.background("exec pytest") as run:
        child = int(wait_until(lambda: started.exists() and started.read_text(), during))
        try:
            keepers = set(descendants(run.pid)) - {run.pid, child}
            branches = [branch for name, branch in project.branches().items() if name != "main"]
            assert branches and keepers
            for branch in branches:  # in case that the keeper is killed, too
                assert datetime.fromisoformat(branch["expires_at"]).timestamp() <= time.time() + LIFETIME.seconds
            os.killpg(run.pid, signal.SIGKILL)
            wait_until(lambda: not any(map(is_running, keepers)), "the keeper to end")
        finally:
            os.kill(child, signal.SIGKILL)


def test_branches_expire_unless_their_keeper_renews_them(shell, project, tmp_path, monkeypatch):
    for name in ("NEON_API_HOST", "NEON_API_KEY"):
        monkeypatch.setenv(name, shell.environment[name])
    branches = Branches(Api(), Settings("shop", "main", "neondb", 1, "run", str(tmp_path)))
    branches.begin(lambda _: None)
    before = project.branches()
    monkeypatch.setattr("neon_services.pytest_plugin.branches.LIFETIME", LIFETIME * 2)
    branches.renew()
    renewed = {
        name for name, branch in project.branches().items() if branch.get("expires_at") != before[name].get("expires_at")
    }
    assert renewed == before.keys() - {"main", "pytest-run"}

    def expire(state):
        for branch in state.project(project.id).branches.values():
            branch.expires_at = branch.expires_at and 1

    project.whole.decide(expire)
    wait_until(lambda: list(project.branches()) == ["main"], "the branches to expire")
    for name in before.keys() - {"main"}:
        project.api("DELETE", f"{project.of(before[name]['id'])}?hard_delete=true")


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("NEON_API_HOST= pytest", "set NEON_API_HOST"),
        ("NEON_API_KEY=wrong pytest", "401"),
        ("pytest --neon-project other", "0 projects called 'other': set neon_project"),
        ("pytest -o neon_parent=other", "0 branches called 'other': set neon_parent"),
        ("pytest --neon-database other", "check neon_database"),
        ("pytest --neon-ahead many", "neon_ahead must be a number"),
        ("echo 'def pytest_neon_migrate(): 1 / 0' > conftest.py; pytest", "ZeroDivisionError"),
    ],
)
def test_a_mistake_is_named(shell, command, said):
    output = shell.run(command, status=1)
    assert said in output and "3 errors" in output


def test_other_projects_load_nothing_of_the_services():
    script = "import sys, pytest; known = set(sys.modules); import neon_services.pytest_plugin.plugin"
    loaded = subprocess.check_output([sys.executable, "-c", f"{script}; print(*set(sys.modules) - known)"], text=True).split()
    others = {name for name in loaded if name.partition(".")[0] not in sys.stdlib_module_names}
    assert {name for name in others if not name.startswith("neon_services.pytest_plugin")} == {"neon_services"}
