"""What must hold for kept sessions, as functions that test_planted.py can also show to fail."""

import contextlib
import hashlib
import struct
from concurrent.futures import ThreadPoolExecutor

import psycopg

from neon_services.protocols.pgwire import message, query
from tests.harness.waiting import wait_until
from tests.support.freezing import frozen
from tests.support.wire import EXECUTE, SYNC, Wire, bind, close, parse, run

#: Its transactions are short, so the drain does not wait for a calm moment.
UNTIL_DRAIN = (
    "do $$begin while pg_read_file('postmaster.pid') !~ 'stopping' loop perform pg_sleep(0.01); commit; end loop;"
    " perform pg_sleep(0.05); end$$"
)
OBSTACLES = {
    "temporary_objects": ("create temp table t (a int)", "temporary objects"),
    "listen": ("listen news", "notifications"),
    "held_cursor": ("declare c cursor with hold for select 1", "WITH HOLD"),
    "advisory_lock": ("select pg_advisory_lock(1)", "advisory lock"),
    "library": ("create extension if not exists dblink; select dblink_get_connections()", "dblink"),
    "random_seed": ("select setseed(0.5)", "random()"),
    "replication": ("select pg_create_physical_replication_slot('mine', false, true)", "replication slot"),
    "time_literal": ("prepare noon as select timestamptz '2020-01-01 12:00'; set timezone = 'Asia/Tokyo'", "TimeZone"),
    "too_large": (f"prepare large as select '{'x' * (5 << 20)}'", "too large"),
}


def state_that_cannot_move_ends_its_session(project, interrupt="suspend"):
    with contextlib.ExitStack() as sessions:
        for reason, (statement, text) in OBSTACLES.items():
            sessions.enter_context(project.ending(reason, text)).value(statement)
        getattr(project, interrupt)()


def a_terminated_session_stays_ended(project):
    with project.ending("closed", "administrator command") as session:
        project.suspend()
        project.sql(f"select pg_terminate_backend({session.value('select pg_backend_pid()')}, 30000)")


def nothing_resumes_across_a_restore(project):
    lsn = project.sql("select pg_current_wal_flush_lsn()")
    with project.ending("other_data", "restored"):
        wish = {"source_branch_id": project.main, "source_lsn": lsn, "preserve_under_name": f"before {lsn}"}
        project.api("POST", f"{project.path}/branches/{project.main}/restore", wish)


def a_crash_ends_sessions_whose_writes_it_may_lose(project):
    project.sql("drop table if exists u, a; create unlogged table u (n int); create table a (n int)")
    with project.ending("unlogged_tables", "emptied") as unlogged, project.ending("asynchronous_commit", "lost") as hasty:
        unlogged.value("insert into u values (1)")
        hasty.value("set synchronous_commit = off; insert into a values (1)")
        project.suspend()
        assert unlogged.value("select count(*) from u") == hasty.value("select count(*) from a") == "1"
        hasty.value("insert into a values (2)")
        with contextlib.ExitStack() as stack:
            for member in project.whole.safekeepers:
                stack.enter_context(frozen(member.process.popen.pid))
            hasty.value("insert into a values (3)")
        project.crash()


def a_cancel_request_reaches_the_new_backend(project):
    with psycopg.connect(project.root, autocommit=True, **project.parameters) as session, ThreadPoolExecutor(1) as thread:
        for cancel in (session.cancel, session.cancel_safe):  # in the clear, and by TLS with a name, as any proxy takes it
            project.suspend()
            sleeping = thread.submit(session.execute, "select pg_sleep(8)")
            wait_until(lambda: project.sql("select 1 from pg_stat_activity where wait_event = 'PgSleep'"), "the statement")
            cancel()
            assert isinstance(sleeping.exception(), psycopg.errors.QueryCanceled)


def a_pipeline_is_executed_once_and_in_order(project):
    """The drain begins in its first statement, with megabytes of it in the sockets and the server's buffer."""
    project.sql("drop table if exists piped; create table piped (id serial, digest text)")
    values = [f"{n}" * (100_000 if n % 5 == 4 else 1) for n in range(100)]
    request = parse("i", "insert into piped (digest) values (md5($1))") + b"".join(
        bind("i", v) + EXECUTE + SYNC for v in values
    )
    with project.connect() as session, ThreadPoolExecutor(1) as thread:
        first = session.value("select pg_backend_pid()")
        stopping = thread.submit(project.suspend)
        session.send(query(UNTIL_DRAIN) + request)
        for _ in range(len(values) + 1):
            assert [each[0] for each in session.answer()[-2:]] == ["C", "Z"], session.error
        stopping.result()
        assert session.value("select pg_backend_pid()") != first
    digests = "".join(hashlib.md5(value.encode()).hexdigest() for value in values)
    assert project.sql("select string_agg(digest, '' order by id) from piped") == digests


def a_slow_login_does_not_learn_a_newer_password(project):
    project.sql("drop role if exists slow; create role slow login password 'old'")
    old = project.sql("select rolpassword from pg_authid where rolname = 'slow'")
    uri, parameters = f"{project.direct_uri()}&user=slow&password=old", {"neon_proxy.session": "new", **project.parameters}
    with Wire(uri, lambda: project.sql("alter role slow password 'new'"), **parameters) as session:
        assert session.login[b"^"].decode() == old


def resume(project, snapshot):
    with Wire(project.direct_uri(), **{"neon_proxy.session": "resume"}, **project.parameters) as session:
        state = message(b"d", struct.pack("!qH", 0, 8) + bytes(8) + snapshot)
        if session.ask(parse("", "") + state + close("") + SYNC)[-1][0] != "Z":
            return session.error
        for step in (run("", 1), run("a"), "execute p(1)", "execute a"):
            session.ask(step)
        return session.value("select current_setting('is_superuser')")


def a_snapshot_of_another_timeline_is_refused(project):
    """The control plane tells the proxy first, unless it is of an earlier release."""
    snapshot, timeline = a_forged_snapshot_gives_no_rights(project), project.sql("show neon.timeline_id").encode()
    assert "restored" in resume(project, snapshot.replace(timeline, b"0" * len(timeline)))


def a_forged_snapshot_gives_no_rights(project):
    """Returns the genuine one."""
    with Wire(project.direct_uri(), **{"neon_proxy.session": "new"}) as session:
        session.send("set app.xxxxxxxxx = ddl; prepare p (int) as select $1, 'x' as b; do 'begin end'")
        session.send(parse("a", "show all") + parse("", "select $1::int") + SYNC + SYNC)
        snapshot = b"".join(body[10:] for _ in range(3) for tag, body in session.answer() if tag == "~")
        owner = struct.pack("!I", int(session.value("select session_user::regrole::oid")))
    assert resume(project, snapshot) == "off"
    assert "permission denied" in resume(project, snapshot.replace(b"app.xxxxxxxxx", b"log_statement"))
    head, _, tail = snapshot.rpartition(owner + bytes(4))
    for roles in (owner + struct.pack("!I", 10), struct.pack("!II", 10, 0)):
        assert "permission denied" in resume(project, head + roles + tail)
    return snapshot
