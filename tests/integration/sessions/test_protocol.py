"""Nothing is lost or executed twice, wherever a stop falls in a client's messages."""

import contextlib
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from neon_services.protocols.pgwire import message, query
from tests.harness import seeds
from tests.harness.waiting import wait_until
from tests.integration.sessions import checks
from tests.support.wire import EXECUTE, FLUSH, SYNC, Wire, bind, parse, run

pytestmark = pytest.mark.quick


def _script(who):
    """Each transaction inserts its number twice."""
    insert = f"insert into stops values ({who}, $1)"

    def rows(number):
        return [message(b"d", f"{who}\t{number}\n".encode())] * 2

    return [
        [parse("", insert), bind("", 0), EXECUTE, FLUSH, bind("", 0), EXECUTE, SYNC],
        [parse("named", insert), bind("named", 1), EXECUTE, bind("", 1), EXECUTE, SYNC],
        [query("copy stops from stdin"), *rows(2), message(b"c")],
        [parse("", "copy stops from stdin"), bind(""), EXECUTE, SYNC, *rows(3), message(b"c"), SYNC],
        [bind("named", 4)[:3], bind("named", 4)[3:], EXECUTE + run("named", 4)],
    ]


@pytest.mark.parametrize("event", ["suspend_while_they_go_on", "suspend", "crash"])
def test_a_stop_after_every_message(project, event):
    project.sql("drop table if exists stops; create table stops (who int, n int)")
    cuts = [(done, at) for done, messages in enumerate(_script(0)) for at in range(len(messages))]
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        sessions = [stack.enter_context(project.connect()) for _ in cuts]
        for who, (session, (done, at)) in enumerate(zip(sessions, cuts, strict=True)):
            for transaction in _script(who)[:done]:
                session.value(b"".join(transaction))
            session.send(b"".join(_script(who)[done][:at]))
        if goes_on := event == "suspend_while_they_go_on":
            watcher = stack.enter_context(project.connect())
            stack.callback(thread.submit(project.suspend).result)
            watcher.value(checks.UNTIL_DRAIN)
        else:
            getattr(project, event)()
        # The scripts that begin with a Parse have executed nothing after it, which a backend says when it leaves.
        parsed = [at == 1 and _script(0)[done][0].startswith(b"P") and event == "suspend" for done, at in cuts]
        resumes = [goes_on or at == 0 or only_parsed for (_, at), only_parsed in zip(cuts, parsed, strict=True)]
        for who, (session, (done, at)) in enumerate(zip(sessions, cuts, strict=True)):
            if resumes[who]:
                session.send(b"".join([each for messages in _script(who)[done:] for each in messages][at:]))
        for who, (session, (done, at)) in enumerate(zip(sessions, cuts, strict=True)):
            if resumes[who]:
                assert [session.answer()[-2][0] for _ in range(5 - done)] == ["C"] * (5 - done), (done, at, session.error)
            else:
                assert session.answer()[-2][0] == "E" and "terminating connection" in session.error
            expected = "0011223344"[: 10 if resumes[who] else 2 * done]
            assert (project.sql(f"select string_agg(n::text, '' order by n) from stops where who = {who}") or "") == expected


@pytest.mark.parametrize(
    "check", [checks.a_pipeline_is_executed_once_and_in_order, checks.a_cancel_request_reaches_the_new_backend]
)
def test_that(project, check):
    check(project)


def test_the_rest_of_a_failed_copy_leaves_a_session_idle(project):
    with project.connect() as session:
        session.value("create table copied (n int)")
        assert ("E", "22P02") in session.ask(query("copy copied from stdin") + message(b"d", b"x\n"))
        session.send(message(b"d", b"1\n") + message(b"c") + FLUSH)
        project.suspend()
        assert session.value("select count(*) from copied") == "0"


def test_a_drain_admits_no_connection_and_a_new_client_waits(project):
    with project.connect() as session, ThreadPoolExecutor(2) as threads:
        started, direct = session.value("begin; select pg_postmaster_start_time()"), project.direct_uri()
        stopping = threads.submit(project.suspend)
        wait_until(lambda: "stopping" in session.value("select pg_read_file('postmaster.pid')"), "the drain")
        with pytest.raises((OSError, AssertionError)):
            Wire(direct)
        newcomer = threads.submit(project.sql, "select pg_postmaster_start_time()")
        session.value("commit")
        assert newcomer.result() != started
        stopping.result()


def test_a_forged_snapshot_gives_no_rights_and_crashes_nothing(project):
    started, snapshot = project.sql("select pg_postmaster_start_time()"), checks.a_forged_snapshot_gives_no_rights(project)
    choose = random.Random(seeds.current())
    for at in range(len(snapshot)):
        assert (
            checks.resume(project, snapshot[:at] + bytes([choose.choice([0, 1, 10, 127, 128, 255])]) + snapshot[at + 1 :])
            != "on"
        )
    assert project.sql("select pg_postmaster_start_time()") == started


def test_tls_records_are_no_larger_than_those_of_postgres(project):
    """libpq reads 8 kB at a time. It leaves the rest of a larger record in OpenSSL, and an asynchronous client hangs."""
    with project.connect() as session:
        session.send("select repeat('x', 100000) from generate_series(1, 20)")
        sizes = []
        while sum(sizes) < 2_000_000:
            sizes.append(len(session.socket.recv(1 << 20)))  # OpenSSL returns one record
            assert 0 < sizes[-1] <= 8192


def test_a_client_that_leaves_while_its_session_resumes_gets_no_error(project):
    """node-postgres raises an error that follows its Terminate, and that ends the program."""

    def leave(pause_s):
        with project.connect() as session:
            session.ask("set neon.debug_always_resume = on")
            time.sleep(pause_s)  # so that some clients leave just as the new backend becomes ready
            session.send(message(b"X"))
            return session.answer()

    choose = random.Random(seeds.current())
    with ThreadPoolExecutor(10) as threads:
        answers = list(threads.map(leave, [choose.uniform(0, 0.2) for _ in range(300)]))
    assert [answer for answer in answers if answer != [("", b"")]] == []
