"""neon-dev through the public API, with limited keys."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from neon_services import __version__
from tests.harness.manual import REPOSITORY, documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until
from tests.support.row_history import commit

_USERS = (
    "create table users as select g as id, 'pro' as plan from generate_series(1, 100) g; alter table users add primary key (id)"
)


@pytest.fixture
def shop(new_project):
    (project := new_project()).sql(_USERS)
    return project


def _key(project, **limits):
    return project.api("POST", "/api_keys", {"key_name": "laptop", "project_id": project.id, "role": "developer", **limits})[
        "key"
    ]


@pytest.fixture
def shell(whole, shop, tmp_path):
    return Shell(tmp_path, NEON_API_HOST=f"{whole.control.url}/api/v2", NEON_API_KEY=_key(shop), NEON_PROJECT_ID="")


def test_the_undo_of_the_manual(shop, shell):
    shop.make_branch("dev")
    mistake = {"ID": commit(shop, "update users set plan = 'free'")["id"]}
    shop.sql("update users set plan = 'team' where id = 8")
    shell.environment["DATABASE_URL"] = shop.uri()
    assert mistake["ID"] in shell.run(documented("neon-dev transactions --table users"))
    assert "public.users: 100 updated" in shell.run(documented("neon-dev transaction ID", mistake))
    assert "Showing 20 of 100 changed rows" in shell.run(documented("neon-dev diff-data --branch dev"))
    assert "Undid 99 rows, and skipped 1, on the new branch" in shell.run(documented("neon-dev undo ID --try", mistake))
    assert "1 rows have conflicts" in shell.run(f"neon-dev undo --apply {mistake['ID']}", status=3)
    assert "Undid 99 rows, and skipped 1, on the branch" in shell.run(documented("neon-dev undo ID --apply", mistake))
    shell.run(documented("neon-dev undo ID >", {"ID": commit(shop, "delete from users")["id"]}))
    shell.run(documented('psql "$DATABASE_URL" -v ON_ERROR_STOP=1 -f undo.sql'))
    assert shop.sql("select plan, count(*) from users group by 1 order by 1") == [("pro", 99), ("team", 1)]


def test_it_chooses_the_project_and_the_branch_as_neonctl_does(whole, shop, shell, new_project, tmp_path):
    other, staging = new_project(name="other"), shop.make_branch("staging")
    shop.sql("create table staged as select 1 as n", branch=staging)

    def tables(options=""):
        rows = json.loads(shell.run(f"mkdir -p a; cd a; neon-dev transactions --since 1h -o json {options}"))["rows"]
        return {table["table"] for row in rows for table in row["tables"]} & {"public.users", "public.staged"}

    assert tables() == {"public.users"}
    assert tables("--branch staging") == tables(f"--api-key {_key(shop, branch_id=staging)}") == {"public.staged"}
    shell.environment["NEON_API_KEY"] = whole.control.key
    assert "several projects: name one with --project-id" in shell.run("neon-dev transactions", status=2)
    shell.environment["NEON_PROJECT_ID"] = other.id
    assert tables() == set()
    (tmp_path / ".neon").write_text(json.dumps({"projectId": shop.id, "branchId": staging}))
    assert (tables(), tables("--branch main"), tables("--project-id other")) == ({"public.staged"}, {"public.users"}, set())
    assert "1 inserted" in shell.run("neon-dev diff-data --base main --database-name neondb --role-name neondb_owner")


def test_a_refusal_is_one_line(shop, shell, new_project):
    other, staging = new_project(), shop.make_branch("staging")
    limited = f"--api-key {_key(shop, branch_id=staging)}"
    for command, status, reason in (
        ("NEON_API_HOST= neon-dev transactions", 1, "set NEON_API_HOST"),
        ("neon-dev transactions --api-key wrong", 1, "(status 401)"),
        (f"neon-dev transactions --project-id {other.id}", 1, f"is for project {shop.id} only"),
        (f"neon-dev transactions --branch main {limited}", 1, "and its descendants only"),
        (f"neon-dev diff-data {limited}", 1, "and its descendants only"),
        (f"neon-dev activity --api-key {_key(shop, role=None, read_only=True)}", 1, "(status 403)"),
        ("neon-dev transactions --branch nothing", 1, "nothing"),
        ("neon-dev transactions --since yesterday", 1, "since must be a time like"),
        ("neon-dev undo 1-2-3", 1, "is no transaction of branch main"),
        ("echo '{' > .neon; neon-dev transactions", 2, "cannot read the context file"),
    ):
        (line,) = shell.run(command, status=status).splitlines()
        assert line.startswith("error: ") and reason in line, command


def test_it_installs_alone(shell, tmp_path):
    command = documented('pip install "git+GIT_URL#subdirectory=neon_services/developer', {"GIT_URL": REPOSITORY.as_uri()})
    shell.environment.pop("PYTHONPATH", None)
    shell.run(f"{sys.executable} -m venv .alone && .alone/bin/{command}")
    assert {path.name.split("-")[0] for path in tmp_path.glob(".alone/lib/*/site-packages/*-info")} - {"pip", "setuptools"} == {
        "neon_services_dev"
    }
    assert shell.run(".alone/bin/neon-dev --version").split() == ["neon-dev", __version__]
    assert "public.users: 100 inserted" in shell.run(".alone/bin/neon-dev transactions")
    assert shell.run(".alone/bin/neon-dev activity --since never", status=2).startswith("error: 'never' is not a time")


def test_a_pile_up_is_explained_while_the_endpoint_is_suspended(shop, shell):
    def waiters(count):
        return shop.sql("select count(*) from pg_locks where not granted") == [(count,)]

    with ThreadPoolExecutor() as threads, shop.connect() as holder:
        holder.execute("set application_name = backup; begin; select count(*) from users")
        work = [threads.submit(shop.sql, "set application_name = deploy", "alter table users add note text")]
        wait_until(lambda: waiters(1), "the migration to wait")
        work += [
            threads.submit(shop.sql, "set application_name = web", "select plan from users where id = 7") for _ in range(3)
        ]
        wait_until(lambda: "blocked 3 sessions" in shell.run("neon-dev activity"), "the pile-up to be recorded")
        holder.execute("commit")
    for one in work:
        one.result()
    shop.work("suspend")
    activity = shell.run(documented("neon-dev activity --since 10m"))
    for text in ("Lock:relation", "backup (pid ", "\n  blocked deploy (pid ", "\n    which blocked 3 sessions of web (waiting"):
        assert text in activity
    queries = shell.run("neon-dev queries --sort calls")
    assert " 3 (-) " in next(line for line in queries.splitlines() if "select plan from users where id = $1" in line)
    assert shop.endpoint()["current_state"] == "idle"


def test_a_migration_is_checked_and_an_index_is_advised(shop, shell):
    shop.sql("create table items as select g as id, 'A-' || g as sku from generate_series(1, 50000) g", "analyze items")
    shop.sql("select id from items where sku = 'A-7'", "select plan from users where id = 7")
    shop.work("suspend")
    branch = shop.make_branch("pr-12")
    shell.run("neon-dev check-migration --branch pr-12")
    shop.sql("alter table users drop plan", branch=branch)
    text = shell.run("neon-dev check-migration --branch pr-12 --statements-of main", status=3)
    assert 'column "plan" does not exist' in text
    assert shell.run("neon-dev check-migration --branch pr-12 -o markdown", status=3) != text
    shell.run(f"neon-dev check-migration --locks-only --api-key {_key(shop, branch_id=branch)}")
    (line,) = (line for line in shell.run("neon-dev queries").splitlines() if "from items where sku" in line)
    advice = shell.run(f"neon-dev advise {line.partition('select')[0].split()[-1]} --values A-1001")
    assert "CREATE INDEX CONCURRENTLY" in advice and "Measured" in advice
