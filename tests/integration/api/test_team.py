"""Roles, personal logins and the audit log, with real data behind them. test_roles.py tries every route."""

import os
import subprocess
import urllib.error
from functools import partial

import psycopg
import pytest

from neon_services.local.processes import SCRIPTS
from neon_services.local.services import http
from tests.harness.waiting import wait_until
from tests.support.api_support import OWNER, now

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

NAMES = dict.fromkeys(("database_name", "schema_name", "table_name", "column_name"), "*")
MASK = {
    "database_name": "neondb",
    "schema_name": "public",
    "table_name": "people",
    "column_name": "email",
    "masking_value": "x",
}
WITH_ENDPOINT = {"endpoints": [{"type": "read_write"}]}


class Key:
    def __init__(self, project, name="dev", **wish):
        made = project.api("POST", "/api_keys", {"key_name": name, "project_id": project.id, "role": "developer", **wish})
        self.project, self.id, self.secret = project, made["id"], made["key"]
        self.refused = partial(project.refused, key=self.secret)

    def api(self, method, path, body=None):
        return http(method, f"{self.project.whole.control.url}/api/v2{path}", body, 120, token=self.secret)

    def login(self, branch=None, **wish):
        login = self.api("POST", f"{self.project.of(branch)}/personal_login", wish)["login"]
        return login | {"uri": f"{login['uri']}&hostaddr=127.0.0.1"}

    def may_use(self, branch):
        try:
            self.login(branch)
        except urllib.error.HTTPError as error:
            assert error.code == 403
            return False
        return True


def wait_for_end(session):
    with pytest.raises(psycopg.OperationalError, match=r"terminating connection|closed|forced disconnect"):  # or by PgBouncer
        session.execute("SELECT pg_sleep(60)")


def test_a_developer_gets_masked_copies_of_production_and_nothing_else(new_project):
    project = new_project()
    project.sql("CREATE TABLE people AS SELECT 1 AS id, 'ada@example.org' AS email")
    project.protect()
    developer, create = Key(project), f"{project.path}/branch_anonymized"
    assert developer.refused("POST", create, {"branch_create": WITH_ENDPOINT})[0] == 403
    project.api("PUT", f"{project.of()}/approved_masking_rules", {"masking_rules": [MASK, NAMES | {"keep": True}]})
    made = developer.api("POST", create, {"branch_create": WITH_ENDPOINT})
    masked = made["branch"]["id"]
    wait_until(lambda: project.api("GET", project.of(masked))["branch"]["current_state"] == "ready", "the copy", 120)
    assert made["branch"]["created_by"] == {"name": "dev"}
    assert project.query("TABLE people", uri=made["connection_uris"][0]["connection_uri"] + "&hostaddr=127.0.0.1") == [(1, "x")]
    diff = developer.api("GET", f"{project.of(masked)}/compare_schema?db_name=neondb&base_branch_id={project.main}")
    assert "people" not in diff["diff"]

    child = project.make_branch("before the migration")
    project.restore(source_timestamp=now(), preserve_under_name="kept")
    snapshot = project.api("POST", f"{project.of()}/snapshot")["snapshot"]["id"]
    preview = project.api("POST", f"{project.path}/snapshots/{snapshot}/restore", {"name": "preview"})["branch"]["id"]
    for copy in (project.main, child, project.branches()["kept"]["id"], preview):
        assert not developer.may_use(copy)
    project.api("POST", f"{project.of(preview)}/finalize_restore")
    assert not developer.may_use(preview) and not developer.may_use(project.main)
    assert project.api("GET", f"{project.of(preview)}/approved_masking_rules")["masking_rules"][0] == MASK
    project.api("PATCH", project.of(child), {"branch": {"owners_only": False}})
    assert project.query("SELECT email FROM people", uri=developer.login(child)["uri"]) == [("ada@example.org",)]


def test_an_owners_detours_open_nothing(new_project):
    project = new_project()
    developer, staging = Key(project), project.api("POST", f"{project.path}/branches")["branch"]["id"]
    project.protect()
    copy = project.make_branch("copy")
    with pytest.raises(psycopg.DataError):
        project.sql("SELECT 'a secret'::int", branch=copy)
    endpoint = f"{project.path}/endpoints/{project.endpoint(copy)['id']}"
    project.api("PATCH", endpoint, {"endpoint": {"branch_id": staging}})
    assert "a secret" in str(project.api("POST", f"{project.of(staging)}/logs/query"))
    assert developer.refused("GET", f"{endpoint}/logs")[0] == 403
    assert developer.api("POST", f"{project.of(staging)}/logs/query")["logs"] == []

    project.protect(protected=False)
    project.restore(source=staging, preserve_under_name="kept")
    assert not developer.may_use(project.main) and not developer.may_use(project.branches()["kept"]["id"])


def test_a_key_for_a_branch_works_there_through_restores(new_project):
    project = new_project(settings={"share_passwords_with_branches": True})
    branch = project.make_branch("agent")
    agent, reveal = Key(project, branch_id=branch), f"{project.path}/connection_uri?database_name=neondb&role_name={OWNER}"
    assert "reset the password" in agent.refused("GET", reveal)[1]
    assert agent.api("POST", f"{project.path}/branches", WITH_ENDPOINT)["connection_uris"] == []
    password = agent.api("POST", f"{project.of(branch)}/roles/{OWNER}/reset_password")["role"]["password"]
    assert not project.logs_in(OWNER, password)
    child = agent.api("POST", f"{project.path}/branches", WITH_ENDPOINT)
    assert (child["branch"]["parent_id"], len(child["connection_uris"])) == (branch, 1)
    agent.api("POST", f"{project.of(branch)}/restore", {"source_branch_id": branch, "preserve_under_name": "kept"})
    assert password in agent.api("GET", reveal)["uri"]
    assert agent.api("GET", f"{project.path}/branches/count")["count"] == 4 == len(project.branches()) - 1
    snapshot = agent.api("POST", f"{project.of(branch)}/snapshot")["snapshot"]["id"]
    restored = agent.api("POST", f"{project.path}/snapshots/{snapshot}/restore", {"finalize_restore": True})["branch"]["id"]
    assert agent.api("POST", f"{project.path}/branches")["branch"]["parent_id"] == restored
    assert agent.api("GET", f"{project.path}/branches/count")["count"] == 6 == len(project.branches()) - 1


def test_a_personal_login_acts_as_a_role_and_ends_with_its_sessions(new_project):
    project = new_project()
    project.sql("CREATE ROLE reporting IN ROLE pg_read_all_data")
    key, replica = Key(project, "Ada's laptop"), project.add_replica()
    login = key.login()
    assert login["name"] == f"neon_person_ada_s_laptop_key{key.id}" and login["name"] not in project.roles()
    project.query("CREATE TABLE notes AS SELECT session_user::text AS author", uri=login["uri"])
    assert project.sql("SELECT author, tableowner FROM notes, pg_tables WHERE tablename = 'notes'") == [(login["name"], OWNER)]
    for statement in (f"ALTER ROLE {login['name']} VALID UNTIL 'infinity'", "ALTER ROLE session_user PASSWORD 'mine'"):
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            project.query(statement, uri=login["uri"])
    assert key.refused("POST", f"{project.of()}/personal_login", {"role_name": "root"})[0] == 403
    assert key.refused("POST", f"{project.of()}/personal_login", {"role": "reporting"})[0] == 422
    assert key.refused("POST", f"{project.of()}/roles/{login['name']}/reset_password")[0] == 404

    primary = project.endpoint()["id"]
    project.work("suspend")
    assert project.query("SELECT 1", uri=login["uri"]) == [(1,)]
    child = project.endpoint(project.make_branch("child"))["id"]
    with pytest.raises(psycopg.OperationalError, match="belongs to another branch"):
        psycopg.connect(login["uri"].replace(primary, child))

    renewed = key.login(role_name="reporting")
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        psycopg.connect(login["uri"])
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        project.query(f"SET ROLE {OWNER}", uri=renewed["uri"])
    uris = [renewed["uri"].replace(primary, host) for host in (primary, f"{primary}-pooler", replica)]
    sessions = [psycopg.connect(uri) for uri in uris]
    assert [session.execute("SELECT current_user::text").fetchone() for session in sessions] == [("reporting",)] * 3
    last = key.login(role_name="reporting", ttl_seconds=2)
    for session, uri in zip(sessions, uris, strict=True):
        wait_for_end(session)
        with pytest.raises(psycopg.OperationalError):
            project.query("SELECT 1", uri=uri.replace(renewed["password"], last["password"]))
    heir = Key(project).login()["name"]
    assert project.sql("SELECT rolname FROM pg_roles WHERE rolname LIKE 'neon_person%'") == [(heir,)]


@pytest.mark.parametrize("how", ["revoke", "protect"])
def test_a_personal_login_ends_with_the_rights_of_its_holder(new_project, how):
    project = new_project()
    key, other = Key(project), Key(project, "boss", role="owner")
    login = key.login()
    staying = psycopg.connect(other.login()["uri"])
    past = psycopg.connect(login["uri"].replace(project.endpoint()["id"], project.main), options=f"neon_timestamp:{now()}")
    with psycopg.connect(login["uri"], autocommit=True) as session, staying:
        project.api("DELETE", f"/api_keys/{key.id}") if how == "revoke" else project.protect()
        wait_for_end(session)
        wait_for_end(past)
        assert staying.execute("SELECT 1").fetchone() == (1,)
    with pytest.raises(psycopg.OperationalError, match="was revoked"):
        psycopg.connect(login["uri"])


def test_the_audit_log_has_what_neon_admin_did(new_project, whole):
    project = new_project(name="audited")
    admin = [SCRIPTS / "neon-admin", "--signing-key", whole.tokens.signing_key, "--control-plane", whole.control.url]
    for command in (["timelines"], ["scrub", "audited/main"], ["move", "tenant", project.id, "--to=77"]):
        subprocess.run([*admin, *command], env=os.environ | {"SUDO_USER": "ada"}, check=False)
    events = project.api("GET", f"/audit?project_id={project.id}")["events"]
    found = [(e["path"], e["subject"], e["fields"], e["outcome"] == "succeeded") for e in events if e["via"] == "neon-admin"]
    assert found == [("neon-admin move tenant", project.id, ["--to"], False), ("neon-admin scrub", "audited/main", [], True)]
    assert events[0]["user_name"].startswith("ada@") and events[0]["outcome"]
