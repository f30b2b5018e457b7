"""A team's staging: approvals, refreshes, and the logins around them."""

import time

import psycopg
import pytest

from neon_services.local.services import http
from tests.harness.waiting import wait_until
from tests.support.control_plane_support import ended_operation

_EMAIL = {"database_name": "neondb", "schema_name": "public", "table_name": "t", "column_name": "email"}
_RULES = [_EMAIL | {"masking_function": "NULL"}, dict.fromkeys(_EMAIL, "*") | {"keep": True}]
_COUNTS = "select count(*), count(email) from t"


@pytest.fixture
def team(new_project):
    (project := new_project()).sql("create table t (i int, email text) partition by list (i)")
    project.sql("create table t_1 partition of t for values in (1)", "insert into t values (1, 'a')")
    project.api("PATCH", project.of(), {"branch": {"protected": True}})
    yield project
    for branch in project.api("GET", f"{project.path}/branches")["branches"]:
        project.api("PATCH", project.of(branch["id"]), {"branch": {"protected": False}})


def key_of(project, **scope):
    return project.api("POST", "/api_keys", {"key_name": str(time.time()), "project_id": project.id, **scope})["key"]


def call(project, key, method, path, body=None):
    """Returns when the operations have ended."""

    def api(method, path, body=None):
        return http(method, f"{project.whole.control.url}/api/v2{path}", body, token=key)

    answer = api(method, path, body)
    for one in answer.get("operations", ()):
        assert ended_operation(api, one, 120)["status"] == "finished"
    return answer


def staging_of(project, key, **body):
    body["branch_create"] = {"endpoints": [{"type": "read_write"}]}
    return call(project, key, "POST", f"{project.path}/branch_anonymized", body)["branch"]["id"]


def make_due(project, branch_id):
    project.whole.decide(lambda state: setattr(state.project(project.id).branch(branch_id), "refresh_at", 1))


def test_staging_is_refreshed_in_place_and_only_with_approved_columns(team):
    team.api("PUT", f"{team.of()}/approved_masking_rules", {"masking_rules": _RULES})
    staging = staging_of(team, developer := key_of(team, role="developer"))
    uri, child, ci = team.uri(staging), team.make_branch("child", parent_id=staging), key_of(team, branch_id=staging)
    assert team.query(_COUNTS, uri=uri) == [(1, 0)]
    team.sql("create table t_2 partition of t default", "insert into t values (2, 'b')")
    call(team, ci, "POST", f"{team.of(staging)}/anonymize")
    assert (team.query(_COUNTS, uri=uri), team.query(_COUNTS, child)) == ([(2, 0)], [(1, 0)])
    assert "reset it" in team.refused("POST", f"{team.of(child)}/anonymize")[1]
    call(team, ci, "POST", f"{team.of(child)}/restore", {"source_branch_id": staging})
    assert team.query(_COUNTS, child) == [(2, 0)]
    assert team.refused("POST", f"{team.of(staging)}/anonymize", {"masking_rules": _RULES[1:]}, developer)[0] == 403

    team.sql("alter table t add passport text default 'real'", "insert into t values (3, 'c')")
    call(team, developer, "PUT", f"{team.of(staging)}/refresh_schedule", {"interval_seconds": 86400})
    make_due(team, staging)
    assert "passport" in wait_until(
        lambda: team.api("GET", team.of(staging))["branch"].get("refresh_error"), "the failure", 120
    )
    assert team.query(_COUNTS, uri=uri) == [(2, 0)] and team.api("GET", f"{team.path}/branches/count") == {"count": 3}
    rules = [*_RULES, _EMAIL | {"column_name": "passport", "masking_value": "masked"}]
    team.api("PUT", f"{team.of()}/approved_masking_rules", {"masking_rules": rules})
    make_due(team, staging)
    wait_until(lambda: team.query("select count(*), max(passport) from t", uri=uri) == [(3, "masked")], "the refresh", 120)
    assert "refresh_error" not in team.api("GET", team.of(staging))["branch"]


def test_a_wildcard_covers_only_the_columns_that_existed_when_it_was_given(team):
    team.api("PATCH", team.of(), {"branch": {"protected": False, "owners_only": False}})
    key = team.whole.control.key
    refresh = f"{team.of(staging := staging_of(team, key, masking_rules=_RULES))}/anonymize"
    team.sql("create table t_2 partition of t default", "insert into t values (2, 'b')")
    call(team, key, "POST", refresh)
    team.sql("alter table t add pin text default 'real'", "create table spare as select email from t")
    call(team, key, "PUT", f"{team.of(staging)}/refresh_schedule", {"interval_seconds": 3600})
    make_due(team, staging)
    error = wait_until(lambda: team.api("GET", team.of(staging))["branch"].get("refresh_error"), "the failure", 120)
    assert "neondb.public.spare.email, neondb.public.t_1.pin" in error
    assert team.query("select * from t order by i", staging) == [(1, None), (2, None)]
    team.sql("drop table spare")
    call(team, key, "POST", refresh, {"masking_rules": _RULES})
    call(team, key, "POST", refresh)
    assert team.query("select distinct pin from t", staging) == [("real",)]

    def as_an_earlier_release_stored_it(state):
        project = state.project(team.id)
        project.timelines[project.branch(staging).timeline].covered_columns = None

    team.whole.decide(as_an_earlier_release_stored_it)
    assert "refresh it with masking_rules" in team.refused("POST", refresh)[1]


def test_a_wildcard_does_not_cover_other_data_under_a_name_that_it_covered(team):
    team.api("PATCH", team.of(), {"branch": {"protected": False, "owners_only": False}})
    columns = "places place[], login text, upper_login text generated always as (upper(login)) stored, n int"
    team.sql("create type place as (town text)", "alter table t add note text", f"create table u ({columns})")
    refresh = f"{team.of(staging_of(team, team.whole.control.key, masking_rules=_RULES))}/anonymize"
    team.sql("alter table t drop note", "alter table t rename email to note", "alter table t add email text")
    team.sql(
        "alter type place add attribute street text", "alter table u alter upper_login drop expression, alter n type bigint"
    )
    changed = "neondb.public.t_1.note, neondb.public.u.places, neondb.public.u.upper_login: review"
    with pytest.raises((AssertionError, OSError)):
        call(team, team.whole.control.key, "POST", refresh)
    assert changed in str(team.api("GET", f"{team.path}/operations"))


def test_what_a_developer_may_do_depends_on_the_approval(team):
    staging, developer = staging_of(team, team.whole.control.key, masking_rules=_RULES), key_of(team, role="developer")
    schema_only = f"{team.path}/branches", {"branch": {"init_source": "schema-only"}}
    assert team.refused("POST", f"{team.of(staging)}/anonymize", {"masking_rules": _RULES}, developer)[0] == 403
    assert "an owner must approve" in team.refused("POST", f"{team.of(staging)}/anonymize", key=developer)[1]
    assert team.refused("POST", *schema_only, developer)[0] == 403
    assert "approve them" in team.refused("PUT", f"{team.of(staging)}/refresh_schedule", {"interval_seconds": 3600})[1]
    team.api("PUT", f"{team.of()}/approved_masking_rules", {"masking_rules": _RULES})
    assert call(team, developer, "POST", *schema_only)["branch"]["refreshes_from"] == team.main


def test_a_changed_or_withdrawn_approval_never_widens_a_wildcard(team):
    owner, approval = team.whole.control.key, f"{team.of()}/approved_masking_rules"
    refresh = f"{team.of(staging := staging_of(team, owner, masking_rules=_RULES))}/anonymize"
    team.api("PUT", approval, {"masking_rules": _RULES})
    team.sql("alter table t add pin text default 'real'")
    team.api("PUT", approval, {"masking_rules": [*_RULES, _EMAIL | {"column_name": "pin", "masking_value": "masked"}]})
    call(team, owner, "POST", refresh)
    assert team.query("select pin from t", staging) == [("masked",)]
    team.api("PUT", approval, {"masking_rules": None})
    assert "could copy new columns" in team.refused("POST", refresh)[1]


@pytest.mark.parametrize("how", ["protected", "owners_only"])
def test_a_branch_that_is_created_closed_has_its_own_passwords(team, how):
    opened = team.make_branch("open", owners_only=False)
    closed = team.make_branch("demo", parent_id=opened, **{how: True})
    known = call(team, key_of(team, role="developer"), "GET", f"{team.of(opened)}/roles/neondb_owner/reveal_password")[
        "password"
    ]
    with pytest.raises(psycopg.OperationalError, match="authentication failed"):
        team.connect(branch=closed, password=known)


def test_the_log_names_a_personal_login_and_a_reset_says_to_get_a_new_one(team):
    branch = team.make_branch("mine")
    login = team.api("POST", f"{team.of(branch)}/personal_login", {})["login"]
    with pytest.raises(psycopg.errors.UndefinedTable):
        team.query("drop table none_such", uri=(uri := f"{login['uri']}&hostaddr=127.0.0.1"))
    logs = f"{team.path}/endpoints/{team.endpoint(branch)['id']}/logs"
    wait_until(lambda: f"user={login['name']} db=neondb ERROR" in str(team.api("GET", logs)), "the log")
    team.api("POST", f"{team.of(branch)}/restore", {"source_branch_id": team.main})
    with pytest.raises(psycopg.OperationalError, match="Get a new one"):
        team.query("select 1", uri=uri)
