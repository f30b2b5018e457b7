"""Kept sessions make nothing worse for a pool: a dead one closes by itself, and a live one can be found and stopped."""

import contextlib
import select
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from neon_services.protocols.pgwire import query
from tests.harness.waiting import wait_until
from tests.integration.sessions import checks
from tests.support.cluster import installed_major
from tests.support.kept_sessions import Keeping
from tests.support.wire import FLUSH, SYNC, describe, parse, run

pytestmark = pytest.mark.quick

SLEEPERS = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'"
IN_A_WORKER = (
    "select set_config(name, 'on', false) from pg_settings where name in ('force_parallel_mode', 'debug_parallel_query');"
    " select staged()"
)
REVOKE_SETTING = "revoke set on parameter track_io_timing from public"
DROP_WORDS = "drop text search configuration if exists words"
#: From Postgres 16 on, a function's SET clause cannot name the seed.
SEEDING = "set seed = 0.5 as 'begin end'" if installed_major() < 16 else "as 'begin set seed = 0.5; end'"
SEEDED = f"create function pg_temp.f() returns void language plpgsql {SEEDING}; select pg_temp.f(); discard temp"


def closes_by_itself(session, text):
    assert session.answer() == [("E", "57P01"), ("", b"")]
    assert text in session.error


def restore(project):
    lsn = project.sql("select pg_current_wal_flush_lsn()")
    project.suspend()
    wish = {"source_branch_id": project.main, "source_lsn": lsn, "preserve_under_name": f"before {lsn}"}
    project.api("POST", f"{project.path}/branches/{project.main}/restore", wish)


def after(statement, event):
    def happen(project):
        project.sql(statement)
        getattr(project, event)()

    return happen


DOOMS = {
    "restore": ("select 1", restore, "restored"),
    "role's defaults": ("select 1", after("alter role app set app.tenant = b", "suspend"), "ALTER ROLE"),
    "defaults and a crash": ("select 1", after("alter role app set app.tenant = b", "crash"), "ALTER ROLE"),
    "password and a crash": ("select 1", after("alter role app password 'other'", "crash"), "password"),
    "password": ("select 1", after("alter role app password 'other'", "suspend"), "password"),
    "lost membership": ("set role narrow", after("revoke narrow from app", "suspend"), "could not set its role"),
    "membership and a crash": ("set role narrow", after("revoke narrow from app", "crash"), "permission denied"),
    "dropped role": ("set role narrow", after("drop role narrow", "suspend"), "could not set its role"),
    "lost right to a setting": ("set track_io_timing = on", after(REVOKE_SETTING, "suspend"), "one of its settings"),
    "setting's object": ("set default_text_search_config = words", after(DROP_WORDS, "suspend"), "one of its settings"),
    "idle timeout": ("set idle_session_timeout = '8s'", Keeping.suspend, "idle_session_timeout"),
    "function with a seed": (SEEDED, Keeping.suspend, "random()"),
    "rolled-back read": ("begin; table staging; rollback", Keeping.crash, "emptied"),
    "read by a parallel worker": (IN_A_WORKER, Keeping.crash, "emptied"),
    "read in a savepoint": ("begin; savepoint s; table staging; rollback to s; commit", Keeping.crash, "emptied"),
}


@pytest.mark.parametrize(("statement", "event", "text"), DOOMS.values(), ids=DOOMS)
def test_a_session_that_cannot_resume_closes_before_its_next_request(project, statement, event, text):
    project.sql(
        "drop table if exists staging; drop role if exists app, narrow; create role app login password 'secret';"
        " create role narrow role app; create unlogged table staging (n int); grant select on staging to app;"
        " create or replace function staged() returns int parallel safe language plpgsql"
        " as 'begin return (select count(*) from staging); end';"
        f" grant set on parameter track_io_timing to public; {DROP_WORDS};"
        " create text search configuration words (copy = simple)"
    )
    with project.connect(project.login("app", "secret")) as session:
        session.value(statement)
        event(project)
        closes_by_itself(session, text)


def test_the_sessions_of_a_deleted_endpoint_close(project):
    replica = project.add_replica(keep_sessions=True)
    with project.connect(project.endpoint_uri(replica)) as session:
        project.api("POST", f"{project.path}/endpoints/{replica}/suspend")
        project.api("DELETE", f"{project.path}/endpoints/{replica}")
        closes_by_itself(session, "deleted")


def test_an_idle_session_resumes_in_silence_and_survives_the_next_crash(project):
    with project.connect() as session:
        session.value("set application_name = pooled")
        for event in (project.restart, project.crash, project.suspend):
            event()
            wait_until(lambda: project.sql("select 1 from pg_stat_activity where application_name = 'pooled'"), "its backend")
        assert session.value("show application_name") == "pooled"
    with project.connect() as session:
        resumed = project.metric("resumed_sessions", "handover")
        project.restart()
        wait_until(lambda: project.metric("resumed_sessions", "handover") > resumed, "the resume")
        assert not select.select([session.socket], [], [], 0)[0]


def test_a_stop_without_keep_sessions_is_not_taken_for_a_crash(whole):
    """Otherwise an old session would wake its endpoint after each suspension."""
    project = Keeping(whole, "turned off")

    def questions():
        return project.metric('console_request_latency_count{request="idle_sessions"}')

    def resumes():
        return project.metric("resumed_sessions", "crash") + project.metric("resumed_sessions", "handover")

    with project.connect() as session:
        project.change(keep_sessions=False)
        for wake in (lambda: session.value("select 1"), lambda: project.sql("select 1"), lambda: session.value("select 1")):
            project.suspend()
            asked, resumed = questions(), resumes()
            wait_until(lambda asked=asked: questions() >= asked + 3, "the proxy's questions")
            assert project.endpoint()["current_state"] == "idle"
            wake()
            wait_until(lambda resumed=resumed: resumes() > resumed, "the resume")


def test_the_process_id_of_the_login_cancels_and_terminates(project):
    with project.connect() as session:
        pid = session.value("select pg_backend_pid()")
        project.restart()
        session.send("select pg_sleep(60)")
        wait_until(lambda: project.sql(SLEEPERS) == "1", "the statement")
        with project.connect(project.address) as owner:  # the session is a superuser's
            assert ("E", "42501") in owner.ask(f"select pg_cancel_backend({pid})")
        assert project.sql(f"select pg_cancel_backend({pid})") == "t"
        assert ("E", "57014") in session.answer()
        resumed = project.metric("resumed_sessions", "handover")
        project.restart()
        wait_until(lambda: project.metric("resumed_sessions", "handover") > resumed, "the idle session's backend")
        assert project.sql(f"select pg_terminate_backend({pid}, 30000)") == "t"
        closes_by_itself(session, "administrator command")


def test_a_session_without_a_backend_can_be_terminated_by_those_who_may(project):
    """The statement wakes the endpoint, and so runs before the idle sessions have resumed."""
    with project.connect() as spared, project.connect(project.address) as victim:
        pids = [session.value("select pg_backend_pid()") for session in (spared, victim)]
        project.suspend()
        with project.connect(project.address) as owner:
            owner.ask(f"select pg_terminate_backend({pids[1]}); select pg_terminate_backend({pids[0]})")
        closes_by_itself(victim, "administrator command")
        assert spared.value("select 1") == "1"


def test_a_cancel_request_that_waits_for_a_wake_is_not_lost(project):
    def cancelled(session):
        session.pgconn.send_query(b"select pg_sleep(5)")
        wait_until(lambda: project.metric("detached_sessions") == 0, "the proxy to see the statements")
        session.cancel_safe()
        results = list(iter(session.pgconn.get_result, None))
        return results[0].error_field(psycopg.pq.DiagnosticField.SQLSTATE)

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(12) as threads:
        sessions = [stack.enter_context(psycopg.connect(project.root, autocommit=True)) for _ in range(12)]
        for _ in range(5):
            project.suspend()
            assert set(threads.map(cancelled, sessions)) == {b"57014"}


@pytest.mark.parametrize(
    ("take", "release"),
    [
        ("declare c cursor with hold for select 1", "close c"),
        ("select pg_advisory_lock(7)", "select pg_advisory_unlock(7)"),
        ("create temp table scratch (n int)", "drop table scratch"),
    ],
)
def test_a_brief_obstacle_gets_the_grace_of_a_transaction(project, take, release):
    with project.connect() as session, ThreadPoolExecutor(1) as thread:
        first = session.value("select pg_backend_pid()")
        stopping = thread.submit(project.suspend)
        session.send(b"".join(map(query, (take, checks.UNTIL_DRAIN, "select 1", release))))
        assert [session.answer()[-1] for _ in range(4)] == [("Z", b"I")] * 4, session.error
        stopping.result()
        assert session.value("select pg_backend_pid()") != first


@pytest.mark.parametrize("event", ["restart", "crash"])
def test_a_statement_that_is_prepared_without_a_sync_is_no_work_in_flight(project, event):
    with project.connect() as session:
        session.send(parse("s", "select $1::int + count(*) from pg_am where false") + describe("s") + FLUSH)
        assert [session.read()[0] for _ in range(3)] == [b"1", b"t", b"T"]
        getattr(project, event)()
        assert session.value(run("s", 7)) == "7"
    assert not any("long transaction" in log.read_text() for log in project.host.directory.glob(f"{project.endpoint_id}*.log"))


def test_a_prepared_fetch_outlives_its_cursor(project):
    with project.connect() as session:
        for step in ("begin; declare c cursor for select 1", parse("f", "fetch c") + parse("", "fetch c") + SYNC):
            session.ask(step)
        session.ask(parse("end", "commit") + run("end"))
        project.suspend()
        assert ("E", "34000") in session.ask(run(""))
        session.value("begin; declare c cursor for select 2")
        assert session.value(run("f")) == "2"


def test_loading_a_library_ends_no_session(project):
    with project.connect() as session:
        session.value("load 'auto_explain'; set auto_explain.log_min_duration = 0; set auto_explain.log_level = notice")
        project.suspend()
        assert ("N", b"") in session.ask("select 1")
