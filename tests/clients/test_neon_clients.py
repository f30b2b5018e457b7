"""Neon's own clients, as published, against our servers; and our answers against Neon's own description of the API."""

import itertools
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest
import schemathesis
import yaml
from hypothesis import HealthCheck, Phase, given, settings
from schemathesis.checks import not_a_server_error
from schemathesis.generation import GenerationMode
from schemathesis.specs.openapi.checks import response_schema_conformance

from neon_services.control_plane.server import public_application
from neon_services.local.processes import SCRIPTS
from tests.clients import INSTALLED, install_neonctl
from tests.harness.manual import documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until
from tests.support.control_plane_support import Project, Whole, running_whole
from tests.support.follow_support import PASSWORD, Sources

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.quick]

EXAMPLES = 10


@pytest.fixture(scope="module")
def packages() -> Path:
    return INSTALLED / "cli/node_modules"


class Client:
    """A command line tool with the settings that ``make local`` prints."""

    def __init__(self, whole: Whole, program: Path, home: Path) -> None:
        self._command = ["node", str(program), "--no-analytics"]
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "NEON_API_HOST": f"{whole.control.url}/api/v2",
            "NEON_API_KEY": whole.control.key,
            "NO_UPDATE_NOTIFIER": "1",
            "PGHOSTADDR": "127.0.0.1",
            "PGPORT": str(whole.control.proxy_port),
        }

    def __call__(self, *arguments: str) -> str:
        """What it prints. Raises AssertionError when it fails."""
        done = subprocess.run([*self._command, *arguments], env=self._environment, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def refused(self, *arguments: str) -> str:
        """What it prints when it fails."""
        done = subprocess.run([*self._command, *arguments], env=self._environment, capture_output=True, text=True, timeout=120)
        assert done.returncode != 0, done.stdout
        return done.stdout + done.stderr


@pytest.mark.parametrize("program", ["neon/dist/cli.js", "neonctl/cli.js"])
def test_the_command_line(whole: Whole, packages: Path, tmp_path: Path, program: str) -> None:
    neon = Client(whole, packages / program, tmp_path)
    made = json.loads(neon("projects", "create", "--name", "shop", "--output", "json"))
    of = ("--project-id", made["project"]["id"])
    assert "shop" in neon("projects", "list")
    project = Project.existing(whole, made["project"]["id"])
    project.query("create table orders (id int)")
    assert "ep-" in neon("branches", "create", "--name", "dev", *of)
    assert "already exists" in neon.refused("branches", "create", "--name", "dev", *of)
    dev = next(b["id"] for b in json.loads(neon("branches", "list", "--output", "json", *of)) if b["name"] == "dev")
    project.query("create table drafts (id int)", dev)
    assert "+CREATE TABLE public.drafts" in neon("branches", "schema-diff", "main", "dev", *of)
    assert f"{dev}" not in neon("cs", "dev", *of) and "-pooler." in neon("cs", "dev", "--pooled", *of)
    if program.startswith("neon/"):
        assert "42" in neon("psql", "dev", *of, "--", "-Atc", "select 41 + 1")
    neon("databases", "create", "--name", "second", "--owner-name", "neondb_owner", "--branch", "dev", *of)
    assert "second" in neon("databases", "list", "--branch", "dev", *of)
    neon("roles", "create", "--name", "reader", "--branch", "dev", *of)
    assert "reader" in neon("roles", "list", "--branch", "dev", *of)
    neon("roles", "delete", "reader", "--branch", "dev", *of)
    neon("databases", "delete", "second", "--branch", "dev", *of)
    assert "Last Reset At" in neon("branches", "reset", "dev", "--parent", *of)
    assert project.query("select to_regclass('drafts')", dev) == [(None,)]
    assert "2040" in neon("branches", "set-expiration", "dev", "--expires-at", "2040-01-01T00:00:00Z", *of)
    assert "finished" in neon("operations", "list", *of)
    neon("branches", "delete", "dev", *of)
    neon("projects", "delete", made["project"]["id"])
    assert made["project"]["id"] not in neon("projects", "list")
    if program.startswith("neon/"):
        assert made["project"]["id"] in neon("projects", "list", "--recoverable-only")
        neon("projects", "recover", made["project"]["id"])
        assert project.query("select count(*) from orders") == [(0,)]


def test_the_commands_of_the_manual(tmp_path: Path) -> None:
    with running_whole("manual-clients") as whole:  # they name no project, so there must be only one
        shell = Shell(tmp_path, HOME=str(tmp_path), NEON_API_HOST=f"{whole.control.url}/api/v2", NEON_API_KEY=whole.control.key)
        install_neonctl(shell)
        project = Project(whole, "shop")

        def branch(name: str) -> str:
            return next(b["id"] for b in project.api("GET", f"{project.path}/branches")["branches"] if b["name"] == name)

        def count(name: str) -> int:
            return project.query("select count(*) from t", branch(name))[0][0]

        project.query("create table t as select 1 as n")
        [(now,)] = project.query("select date_trunc('milliseconds', now()) at time zone 'UTC'")  # neonctl takes no finer time
        then = {"2026-12-17T15:00:00Z": f"{now.isoformat(timespec='milliseconds')}Z"}
        project.query("insert into t values (2)")
        past = shell.run(documented("neonctl connection-string main@", {"2026-12-01T09:00:00Z": then["2026-12-17T15:00:00Z"]}))
        address = f"hostaddr=127.0.0.1&port={whole.control.proxy_port}"
        assert project.query("select count(*) from t", uri=f"{past.strip()}&{address}") == [(1,)]
        listing = documented("neonctl branches list --output json")
        wait_until(lambda: json.loads(shell.run(listing))[0].get("logical_size", 0) > 20 << 20, "the size of main", 60)
        shell.run(documented("neonctl branches add-compute"))
        replica = shell.run("neonctl connection-string main --endpoint-type read_only")
        assert project.query("select pg_is_in_recovery(), count(*) from t", uri=f"{replica.strip()}&{address}") == [(True, 2)]
        shell.run(documented("npx neonctl branches create --name dev"))
        shell.run("neonctl branches delete dev")
        shell.run(documented("neonctl branches create --name dev"))
        shell.run(documented("neonctl branches create --name before", then))
        assert (count("dev"), count("before")) == (2, 1)
        shell.run(documented("neonctl branches create --name empty"))
        assert wait_until(lambda: project.query("select count(*) from t", branch("empty")), "the copy") == [(0,)]
        project.query("insert into t values (3)")
        shell.run(documented("neonctl branches reset"))
        assert count("dev") == 3
        project.query("insert into t values (4)")
        shell.run(documented("neonctl branches restore dev main"))
        assert count("dev") == 4
        shell.run(documented("neonctl branches restore main", then))
        assert count("main") == 1
        project.query("insert into t values (5)")
        shell.run(documented("npx neonctl branches restore main '", then | {"oops": "again"}))
        assert count("main") == 1
        project.api("DELETE", project.path)
        project_id = project.path.rpartition("/")[2]
        assert project_id in shell.run(documented("neonctl projects list"))
        shell.run(documented("neonctl projects recover", {"ID": project_id}))
        assert count("main") == 1

        options = f"--signing-key {whole.tokens.signing_key} --control-plane {whole.control.url}"
        shell.install("neon-admin", "sh", "-c", f'shift; exec {SCRIPTS}/neon-admin {options} "$@"', "without --local")
        with Sources(whole.base) as sources:
            follow = documented("neon-admin --local import-project", {"db1": "127.0.0.1", "5432": sources.primary().port})
            (tmp_path / "password").write_text(PASSWORD)
            project.api("DELETE", project.path)  # it has the name
            names = {"ID": json.loads(shell.run(f"{follow} --json < password"))["rows"][0]["project_id"]}
            shell.run(documented("npx neonctl branches create --project-id", names))
            uri = shell.run(documented("npx neonctl connection-string dev", names)).strip()
            assert project.query("select note from orders", uri=f"{uri}&{address}") == [("first",)]


def test_the_python_client(whole: Whole) -> None:
    project = Project(whole, "from python")
    script = """
import os
from neon_api import NeonAPI
neon = NeonAPI(os.environ["KEY"], base_url=os.environ["URL"])
project = next(project for project in neon.projects().projects if project.name == "from python")
made = neon.branch_create(project.id, branch={"name": "dev"}, endpoints=[{"type": "read_write"}])
print(neon.me().email, made.branch.name, neon.endpoints(project.id).endpoints[0].host)
print(neon.roles(project.id, made.branch.id).roles[0].name, neon.databases(project.id, made.branch.id).databases[0].name)
print(neon.connection_uri(project.id, "neondb", "neondb_owner").uri, neon.operations(project.id).operations[0].action)
"""
    environment = {
        "PYTHONPATH": str(INSTALLED / "python"),
        "KEY": whole.control.key,
        "URL": f"{whole.control.url}/api/v2/",
        "PATH": "/usr/bin",
    }
    done = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert " dev ep-" in done.stdout and "neondb_owner neondb" in done.stdout
    assert project.uri().split("?")[0] in done.stdout


def _our_routes() -> set[tuple[str, int]]:
    """Method and shape of every path that this server has."""
    router = public_application(MagicMock()).router
    paths = ((route.method, route.resource.canonical) for route in router.routes() if route.resource is not None)
    return {(method, _shape(path)) for method, path in paths if "rest" not in path and method != "HEAD"}


def _shape(path: str) -> Any:
    return tuple("{}" if part.startswith("{") else part for part in path.strip("/").split("/"))


def test_any_request_gets_an_answer_as_described(whole: Whole, packages: Path) -> None:
    """Generated requests, about nothing and about what exists: none is a server error, and each success has Neon's shape."""
    text = (packages / "@neondatabase/api-client/public-v2-for-users.gen.yaml").read_text()
    document = yaml.safe_load(text)
    ours = _our_routes()
    document["paths"] = {
        path: {name: value for name, value in item.items() if name == "parameters" or (name.upper(), _shape(path)) in ours}
        for path, item in document["paths"].items()
    }
    schema = schemathesis.openapi.from_dict(document)
    schema.config.update(base_url=f"{whole.control.url}/api/v2")
    project = Project(whole, "generated")
    existing = {
        "project_id": project.path.rpartition("/")[2],
        "branch_id": project.main,
        "endpoint_id": project.endpoint()["id"],
    }
    existing |= {"role_name": "neondb_owner", "database_name": "neondb"}
    operations = [found.ok() for found in schema.get_all_operations()]
    assert len(operations) > 40
    for operation in operations:
        if operation.method.upper() == "DELETE" and operation.path in ("/projects/{project_id}", "/api_keys/{key_id}"):
            continue  # the others need them
        for mode in (GenerationMode.POSITIVE, GenerationMode.NEGATIVE):
            _ask(operation, mode, existing, whole.control.key)
    assert Project(whole, "afterwards").query("select 1") == [(1,)]


def _ask(operation: Any, mode: GenerationMode, existing: dict[str, str], key: str) -> None:
    counter = itertools.count()

    @settings(max_examples=EXAMPLES, deadline=None, phases=[Phase.generate],
              suppress_health_check=list(HealthCheck))  # fmt: skip
    @given(operation.as_strategy(generation_mode=mode))
    def run(case: Any) -> None:
        if next(counter) % 2:
            case.path_parameters = {name: existing.get(name, value) for name, value in (case.path_parameters or {}).items()}
        answer = case.call(timeout=60, headers={"Authorization": f"Bearer {key}"})
        if answer.status_code == 501:  # what is not there says so
            return
        checks = [not_a_server_error, response_schema_conformance] if answer.status_code < 300 else [not_a_server_error]
        case.validate_response(answer, checks=checks)

    run()
