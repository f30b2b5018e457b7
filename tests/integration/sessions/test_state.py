"""A kept session resumes with all of its state, or ends with the reason."""

from functools import partial

import psycopg
import pytest

from tests.harness import seeds
from tests.harness.waiting import wait_until
from tests.integration.sessions import checks
from tests.oracles.differential.kept_sessions import CASES, PLANNED_CASES, at_random, compare
from tests.support.kept_sessions import Keeping
from tests.support.wire import SYNC

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("event", ["suspend", "switch_over"])
def test_planned_stops_change_no_answer(project, stock, event):
    before = project.metric("resumed_sessions", "handover")
    compare(project, stock, PLANNED_CASES.values(), getattr(project, event))
    assert project.metric("resumed_sessions", "handover") == before + 2 * len(PLANNED_CASES)


@pytest.mark.parametrize("victims", ["backend", "postmaster", "all"])
def test_crashes_change_no_answer_of_idle_sessions(project, stock, victims):
    compare(project, stock, CASES.values(), partial(project.crash, victims))


def test_a_held_cursor_changes_no_answer_while_it_is_open(project, stock):
    steps = ["declare c cursor with hold for select generate_series(1, 3)", "fetch c", *[SYNC] * 200, "fetch c", "close c"]
    compare(project, stock, [(steps, ["select 1"])], project.suspend)


def test_a_held_cursor_that_has_failed_is_still_an_obstacle(project):
    with project.ending("held_cursor", "WITH HOLD") as session:
        session.value("declare c no scroll cursor with hold for select generate_series(1, 3); fetch c")
        assert ("E", "55000") in session.ask("fetch backward 1 from c")
        project.suspend()


def test_random_steps_between_interruptions(project, stock):
    at_random(project, stock, PLANNED_CASES.values(), [project.suspend, project.restart], seeds.current(), 8)
    at_random(project, stock, CASES.values(), [project.suspend, project.crash], seeds.current(), 8)


@pytest.mark.parametrize("event", ["suspend", "crash"])
def test_state_that_cannot_move_ends_its_session(project, event):
    checks.state_that_cannot_move_ends_its_session(project, event)


@pytest.mark.parametrize(
    "check",
    [
        checks.a_terminated_session_stays_ended,
        checks.nothing_resumes_across_a_restore,
        checks.a_snapshot_of_another_timeline_is_refused,
        checks.a_crash_ends_sessions_whose_writes_it_may_lose,
        checks.a_slow_login_does_not_learn_a_newer_password,
    ],
)
def test_that(project, check):
    check(project)


@pytest.mark.parametrize(
    ("change", "reason", "text"),
    [
        ("alter role app password 'other'", "login", "another password"),
        ("alter role app nologin", "login", "not permitted to log in"),
        ("revoke narrow from app", "state", "permission denied to set role"),
        ("drop role narrow; create role narrow role app", "state", "role was dropped"),
        ("alter role app set app.tenant = 'b'", "other_defaults", "ALTER ROLE"),
    ],
)
def test_a_resume_has_the_rights_of_its_moment(project, change, reason, text):
    project.sql("drop role if exists app, narrow; create role app login password 'secret'; create role narrow role app")
    with project.ending(reason, text, project.login("app", "secret")) as session:
        session.value("set role narrow")
        project.sql(change)
        (project.crash if reason == "state" else project.suspend)()  # a backend that leaves would notice it first


def test_a_setting_from_a_compiled_statement_survives_a_crash(project):
    with project.connect() as session:
        session.value("set jit_above_cost = 0; set app.tenant = 'former'")
        session.value("select set_config('app.tenant', name, false) from unnest('{present}'::text[]) name")
        project.crash()
        assert session.value("show app.tenant") == "present"


def test_a_crash_fails_work_in_flight_and_forgets_currval(project):
    with project.ending("in_flight", "outcome is unknown") as busy, project.connect() as idle:
        idle.value("create sequence counter; select nextval('counter')")
        project.suspend()
        assert idle.value("select nextval('counter')") == "2"
        busy.value("begin")
        project.crash()
        assert ("E", "55000") in idle.ask("select currval('counter')")


def test_the_crash_of_another_backend_fails_work_in_flight_after_the_servers_warning(project):
    with project.connect() as busy:
        busy.value("begin")
        project.crash("backend")
        assert busy.ask("select 1") == [("N", b""), ("E", "08006"), ("", b"")]


def test_each_way_of_logging_in_is_kept(project):
    project.sql("set password_encryption = md5; create role legacy login password 'secret'")
    password, name = psycopg.conninfo.conninfo_to_dict(project.address)["password"], project.endpoint_id
    ways = [
        {"channel_binding": "require"},
        {"user": "legacy", "password": "secret", "channel_binding": "disable"},
        {"sslsni": 0, "options": f"endpoint={name} -c app.tenant=a"},
        {"sslsni": 0, "password": f"endpoint={name};{password}", "channel_binding": "disable"},
    ]
    sessions = [psycopg.connect(project.address, autocommit=True, **way) for way in ways]
    for session in sessions[:3]:  # TLS ends in the proxy, because the compute is on loopback
        assert session.execute("select ssl from pg_stat_ssl where pid = pg_backend_pid()").fetchone() == (False,)
    project.suspend()
    for session, tenant in zip(sessions, [None, None, "a", None], strict=True):
        with session:
            assert session.execute("select current_setting('app.tenant', true)").fetchone() == (tenant,)
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        psycopg.connect(project.address, password="wrong")


def test_idle_sessions_let_an_endpoint_suspend_and_only_a_statement_wakes_it(project):
    with project.connect() as session:
        with psycopg.connect(project.address):
            project.whole.decide(lambda state: _suspend_soon(state, project.endpoint_id))
            wait_until(lambda: project.endpoint()["current_state"] == "idle", "the suspension")
        wait_until(lambda: project.metric("kept_sessions") == 1, "the end of the other session")
        assert project.change(suspend_timeout_seconds=-1)["current_state"] == "idle"
        assert session.value("select 1") == "1"


def _suspend_soon(state, endpoint_id):
    endpoint = state.project_of_endpoint(endpoint_id)[1].endpoints[endpoint_id]
    endpoint.suspend_timeout_s, endpoint.version = 1, endpoint.version + 1


def test_a_replica_keeps_sessions_too(project):
    replica = project.add_replica(keep_sessions=True)
    with project.connect(project.endpoint_uri(replica)) as session:
        session.value("set app.tenant = a")
        project.api("POST", f"{project.path}/endpoints/{replica}/suspend")
        assert session.value("select current_setting('app.tenant') where pg_is_in_recovery()") == "a"
    project.api("DELETE", f"{project.path}/endpoints/{replica}")


def test_it_is_off_by_default(whole):
    other = Keeping(whole, "default", keep_sessions=None)
    with other.connect() as session:
        other.suspend()
        assert session.answer()[0] == ("E", "57P01") and other.endpoint()["keep_sessions"] is False
