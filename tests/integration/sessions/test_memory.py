"""Near the memory limit, the largest query fails alone."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from neon_services.local.processes import descendants
from tests.support.memory_cgroup import limited
from tests.waiting import wait_until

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


def test_the_largest_query_gives_way_to_a_smaller_one(project):
    with project.connect() as large, project.connect() as small:
        large.send(_holding(200, "perform pg_sleep(60);"))
        wait_until(lambda: project.sql("select 1 from pg_stat_activity where wait_event = 'PgSleep'"), "the large query")
        small.value(_holding(150))
        assert _OUT_OF_MEMORY in large.answer()
        assert large.value("select 1") == "1"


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
    with project.connect() as neighbour, ThreadPoolExecutor(16) as threads:
        neighbour.value("begin; create table survivor ()")
        for query, times in [*((query, 1) for query in (*_TOO_LARGE, sort, parallel_hash)), (_holding(900), 16)]:
            answers = list(threads.map(ask, [query] * times))
            assert kills() == 0 and all(_OUT_OF_MEMORY in answer for answer in answers), (query, times)
        neighbour.value("commit")
    project.sql("alter system set neon.memory_limit = 0")
    project.restart()
    assert _OUT_OF_MEMORY not in ask(_holding(900)) and kills() > 0
