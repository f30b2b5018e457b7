"""Near the memory limit, the largest query fails alone."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from neon_services.local.processes import descendants
from tests.harness.waiting import is_running, wait_until
from tests.support.cluster import titled
from tests.support.memory_cgroup import limited

_OUT_OF_MEMORY = ("E", "53200")
_LIMIT_MB = 600


def _holding(megabytes, then=""):
    return f"do $$declare a text[]; begin for i in 1..{megabytes} loop a[i] = repeat('x', 1000000 + i); end loop; {then} end$$"


_TOO_LARGE = [
    "select length(repeat('x', 900000000))",
    "select length(string_agg(repeat('x', 100000), '')) from generate_series(1, 9000)",
    _holding(900),
]


@pytest.fixture(autouse=True)
def limit(project):
    """About 300 MB are left for queries. A compute host with cgroups sets it by itself."""
    project.sql(f"alter system set neon.memory_limit = '{_LIMIT_MB}MB'")
    project.restart()


@pytest.mark.parametrize("query", _TOO_LARGE)
def test_a_query_that_outgrows_the_limit_fails_and_its_session_goes_on(project, query):
    with project.connect() as session:
        assert _OUT_OF_MEMORY in session.ask(query)
        for _ in range(4):
            session.value(_holding(150))


@pytest.mark.parametrize("logged", ["warning", "fatal"])
def test_the_largest_query_gives_way_to_a_smaller_one(project, logged):
    with project.connect() as large, project.connect() as small:
        large.value(f"set log_min_messages = {logged}")
        large.send(_holding(200, "perform pg_sleep(60);"))
        wait_until(lambda: project.sql("select 1 from pg_stat_activity where wait_event = 'PgSleep'"), "the large query")
        small.value(_holding(150))
        assert _OUT_OF_MEMORY in large.answer()
        assert large.value("select 1") == "1"
        _expect_own_codes(large)


def _expect_own_codes(session):
    for query in ("set local statement_timeout = 1", "select pg_cancel_backend(pg_backend_pid())"):
        assert ("E", "57014") in session.ask(f"{query}; select pg_sleep(60)")


def test_later_errors_keep_their_codes(project):
    with project.connect() as session:
        assert _OUT_OF_MEMORY in session.ask(_TOO_LARGE[0])
        _expect_own_codes(session)


@contextmanager
def _frozen(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def _blocked(project, session, query, event):
    """Start the query, and return its backend once that waits for the event."""
    pid = int(session.value("select pg_backend_pid()"))
    session.send(query)
    wait_until(lambda: project.sql(f"select 1 from pg_stat_activity where pid = {pid} and wait_event = '{event}'"), event)
    return pid


def test_a_victim_whose_client_does_not_read_frees_its_memory_and_goes_on(project):
    with project.connect() as large, project.connect() as small:
        notices = "for i in 1..100000 loop raise notice '%', repeat('x', 10000); end loop;"
        pid = _blocked(project, large, _holding(200, notices), "ClientWrite")
        small.value(_holding(150))
        wait_until(lambda: project.sql(f"select state from pg_stat_activity where pid = {pid}") == "idle", "its query to end")
        assert large.answer()[-2:] == [_OUT_OF_MEMORY, ("Z", b"I")]
        assert large.value("select 1") == "1"


@pytest.mark.parametrize("stored", ["fetch all c", "insert into sink select * from c_rows returning *"])
def test_a_victim_that_sends_stored_rows_goes_on(project, stored):
    with project.connect() as large, project.connect() as small:
        large.value("set work_mem = '1GB'; begin; create temp table sink (t text)")
        large.value("create temp view c_rows as select repeat('x', 1000) || n from generate_series(1, 170000) n")
        large.value("declare c no scroll cursor for table c_rows")
        _blocked(project, large, stored, "ClientWrite")
        small.value(_holding(150))
        assert large.answer()[-2:] == [_OUT_OF_MEMORY, ("Z", b"E")]
        assert large.value("rollback; select 1") == "1"


def test_a_victim_that_waits_for_the_rows_of_a_copy_loses_its_session(project):
    with project.connect() as large, project.connect() as small:
        large.value("set work_mem = '1GB'; begin; create temp table sink (t text)")
        large.value("declare c cursor for select repeat('x', 1000) || n from generate_series(1, 190000) n order by n desc")
        large.value("fetch 1 c")
        large.send("copy sink from stdin")
        assert large.read()[0] == b"G"
        small.value(_holding(150))
        assert large.answer() == [_OUT_OF_MEMORY, ("", b"")]


def test_a_victim_that_is_stuck_in_a_huge_message_loses_its_connection(project):
    """Its one message is larger than all socket buffers, so it cannot get to an interrupt check."""
    with project.connect() as large, project.connect() as small:
        large.value("set log_min_messages = fatal")
        pid = _blocked(project, large, _holding(120, "raise notice '%', repeat('x', 20000000);"), "ClientWrite")
        small.value(_holding(140))
        wait_until(lambda: not is_running(pid), "the victim to end")


def test_a_small_query_does_not_wait_for_a_victim(project):
    """The victim is frozen. The query allocates often, and would need many minutes if it waited at each check."""
    with project.connect() as large, project.connect() as small:
        pid = _blocked(project, large, _holding(200, "perform pg_sleep(600);"), "PgSleep")
        with _frozen(pid):
            small.value("alter system set neon.memory_limit = '400MB'")
            small.value("select pg_reload_conf()")
            wait_until(lambda: small.value("show neon.memory_limit") == "400MB", "the lower limit")
            small.value("set statement_timeout = '20s'")
            small.value("select sum(length(repeat('x', 100000 + n))) from generate_series(1, 5000) n")
        assert _OUT_OF_MEMORY in large.answer()


@pytest.fixture
def kills(project):
    """The kernel has the same limit for all processes of the compute."""
    with limited(descendants(project.host.process.popen.pid), _LIMIT_MB) as count:
        project.restart()
        yield count


def test_the_kernel_kills_only_without_the_guard(project, kills):
    def ask(query):
        with project.connect() as session:
            return session.ask(query)

    project.sql("create table wide as select n, repeat(md5(n::text), 30) as t from generate_series(1, 150000) n")
    project.sql("analyze wide")
    parallel_hash = (
        "set work_mem = '4GB'; set enable_mergejoin = off; set parallel_setup_cost = 0; set parallel_tuple_cost = 0;"
        "select max(a.t || b.t || c.t || d.t || e.t || f.t) from wide a" + "".join(f" join wide {x} using (n)" for x in "bcdef")
    )
    sort = "set work_mem = '4GB'; select count(distinct t || i) from wide, generate_series(1, 8) i"
    # On a busy host the cache worker's periodic check comes too late, so the queries must do without it.
    (worker,) = titled(descendants(project.host.process.popen.pid), b"neon cache")
    with project.connect() as neighbour, ThreadPoolExecutor(16) as threads, _frozen(worker):
        neighbour.value("begin; create table survivor ()")
        for query, times in [*((query, 1) for query in (*_TOO_LARGE, sort, parallel_hash)), (_holding(900), 16)]:
            answers = list(threads.map(ask, [query] * times))
            assert kills() == 0 and all(_OUT_OF_MEMORY in answer for answer in answers), (query, times)
        neighbour.value("commit")
    project.sql("alter system set neon.memory_limit = 0")
    project.restart()
    assert _OUT_OF_MEMORY not in ask(_holding(900)) and kills() > 0
