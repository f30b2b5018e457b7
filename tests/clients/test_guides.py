"""The files and commands of docs/guides, with the tools that they are about."""

import json
import re
import sys
import time
from datetime import datetime

import psycopg
import pytest
import yaml

from tests.clients import INSTALLED
from tests.harness.manual import documented, example_files
from tests.support.masking_support import copy, rule

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

_DJANGO_TESTS = """
from django.contrib.auth.models import User
from django.test import TestCase

class One(TestCase):
    def test_it(self):
        User.objects.create(username="a")
        self.assertEqual(len(list(User.objects.iterator())), 1)

class Other(One):
    pass
"""


def write_examples(shell, page):
    for name, text in example_files(f"guides/{page}").items():
        (shell.directory / name).write_text(text)


@pytest.fixture
def application(project, shell):
    """A directory with the guide's files and packages, and the connection strings of the branch dev. Returns that branch."""
    dev = project.make_branch("dev")
    write_examples(shell, "orms.md")
    (shell.directory / "package.json").write_text('{"type": "module"}')
    shell.run(f"cp -al {INSTALLED}/orms/node_modules . || cp -a {INSTALLED}/orms/node_modules .")
    shell.run(documented("npx neonctl env pull", {"ID": project.id}))
    shell.environment |= re.findall(r'(?m)^(DATABASE_URL\w*)="?([^"\n]+)', (shell.directory / ".env.local").read_text())
    assert "-pooler." in shell.environment["DATABASE_URL"]
    return dev


def test_drizzle(project, shell, application):
    shell.run(documented("npx drizzle-kit generate"))
    assert "tea" in shell.run(documented("npx tsx with-drizzle"))
    assert project.sql("table orders", branch=application) == [(1, "tea")]


def test_prisma(project, shell, application):
    project.sql("create table orders (id serial primary key, item text)", branch=application)
    shell.environment["PRISMA_SCHEMA_ENGINE_BINARY"] = "/bin/false"  # or it would download what only Prisma Migrate runs
    shell.run(documented("npx prisma generate"))
    assert "tea" in shell.run(documented("npx tsx with-prisma"))
    assert project.sql("table orders", branch=application) == [(1, "tea")]


def test_django(project, shell, application):
    shell.install("python", "env", f"PYTHONPATH={INSTALLED / 'python'}", sys.executable)
    (shell.directory / "test_users.py").write_text(_DJANGO_TESTS)
    shell.run(documented('DATABASE_URL="$DATABASE_URL_UNPOOLED" python -m django migrate'))
    assert project.sql("select count(*) from auth_user", branch=application) == [(0,)]
    said = shell.run(documented('DATABASE_URL="$DATABASE_URL_UNPOOLED" python -m django test') + " 2>&1")
    assert "Ran 2 tests" in said and "Cloning test database" in said
    assert list(project.databases(application)) == ["neondb"]


def test_a_branch_for_each_pull_request(project, shell):
    project.sql("create table orders as select 4711 as id")
    project.sql("select id from orders")
    project.protect()
    staging = copy(project, [rule("orders.id", masking_value="1")], name="staging")
    names = {"PROJECT": project.id, "STAGING": staging}
    key = json.loads(shell.run(documented("""neonctl api /api_keys -X POST -d '{"key_name": "ci",""", names)))["key"]
    shell.run(documented("neonctl api /projects/PROJECT -X PATCH -d", {"PROJECT": project.id}))
    (gh := shell.directory / "stand-in").write_text('#!/bin/sh\necho "$@" > comment; cat check.md >> comment')
    gh.chmod(0o755)
    shell.install("gh", gh)
    jobs = yaml.safe_load(example_files("guides/pull-requests.md")[".github/workflows/database.yml"])["jobs"]
    shell.environment |= {"NEON_API_KEY": key, "BRANCH": "pr-7", "GITHUB_STEP_SUMMARY": "summary"}
    (shell.directory / "migrate-and-test").write_text('#!/bin/sh\npsql "$DATABASE_URL" -c "alter table orders add note text"')
    (shell.directory / "migrate-and-test").chmod(0o755)
    for _ in ("opened", "synchronize"):
        begun = int(time.time())
        said = shell.run("set -e; exec 2>&1\n" + jobs["test"]["steps"][-1]["run"])
        branch = project.branches()["pr-7"]
        assert project.sql("table orders", branch=branch["id"]) == [(1, None)]
        assert datetime.fromisoformat(branch["expires_at"]).timestamp() > begun + 7 * 86400 - 30
        assert project.password(branch=branch["id"]) not in said
    assert "+    note text" in (shell.directory / "summary").read_text()
    assert "--edit-last --create-if-none\n### The migration check passes" in (shell.directory / "comment").read_text()
    (shell.directory / "migrate-and-test").write_text('#!/bin/sh\npsql "$DATABASE_URL" -c "alter table orders rename id to n"')
    shell.run("set -e\n" + jobs["test"]["steps"][-1]["run"], status=3)
    assert 'column "id" does not exist' in (shell.directory / "comment").read_text()
    shell.run(f"neonctl connection-string {project.main}", status=1)
    shell.run(jobs["clean-up"]["steps"][0]["run"])
    assert sorted(project.branches()) == ["main", "staging"]


def test_terraform(project, shell):
    write_examples(shell, "terraform.md")
    shell.install("tofu", INSTALLED / "tofu/env/bin/tofu")
    for said in ("1 added", "No changes"):
        assert said in shell.run(documented("tofu init", {"ID": project.id}))
        assert sorted(project.branches()) == ["main", "preview"]
    assert project.password() not in (shell.directory / "terraform.tfstate").read_text()
    shell.run(documented("tofu destroy", {"ID": project.id}))
    assert list(project.branches()) == ["main"]


def test_what_postgrest_needs(project):
    files = example_files("guides/postgrest.md")
    project.sql(files["postgrest.sql"], "insert into api.articles values (1, true), (2, false)")
    uri = re.search(r'db-uri = "(.*)"', files["postgrest.conf"])[1]
    with psycopg.connect(uri, host=project.endpoint()["host"], autocommit=True) as rest:
        with rest.transaction():
            rest.execute("select set_config('role', 'web_anon', true), set_config('request.jwt.claims', '{}', true)")
            assert rest.execute("select id from api.articles").fetchall() == [(1,)]
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            rest.execute("table api.articles")
        rest.execute("listen pgrst")
        project.sql("alter table api.articles add title text")
        assert [notice.payload for notice in rest.notifies(timeout=30, stop_after=1)] == ["reload schema"]
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        project.sql("alter role authenticator set pgrst.db_schemas = 'api'")


def test_moving_a_database_from_neon(project, shell):
    """The source has what a database at Neon has besides its user's objects; an empty extension stands in for ``neon``."""
    source = project.make_branch("source")
    project.add_role("root", source, superuser=True)
    project.sql(
        "alter default privileges for role cloud_admin in schema public grant all on tables to neon_superuser",
        "insert into pg_extension values (99999, 'neon', 10, 2200, true, '1.0'); comment on extension neon is 'storage'",
        "create schema neon_auth",
        role="root",
        branch=source,
    )
    project.sql(
        "create extension citext; create table orders as select 'tea'::citext as item",
        "create function on_ddl() returns event_trigger language plpgsql as 'begin notify ddl; end'",
        "create event trigger on_ddl on ddl_command_end execute function on_ddl()",
        branch=source,
    )
    shell.environment |= {"NEON_URL": project.uri(source), "DATABASE_URL": project.uri()}
    shell.run(documented("pg_dump --format=custom --no-owner --exclude-schema"))
    shell.run(documented("pg_restore --list moved.dump"))
    shell.run(documented("pg_restore --no-owner --single-transaction --use-list"))
    assert project.sql("select item::text, evtname from orders, pg_event_trigger") == [("tea", "on_ddl")]
