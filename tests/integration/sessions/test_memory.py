"""Near the memory limit, the largest query fails alone."""

import pytest

from tests.waiting import wait_until

_OUT_OF_MEMORY = ("E", "53200")


def _holding(megabytes, then=""):
    return f"do $$declare a text[]; begin for i in 1..{megabytes} loop a[i] = repeat('x', 1000000 + i); end loop; {then} end$$"


@pytest.fixture(scope="module", autouse=True)
def limit(project):
    """About 300 MB are left for queries. A compute host with cgroups sets it by itself."""
    project.sql("alter system set neon.memory_limit = '600MB'")
    project.restart()


@pytest.mark.parametrize(
    "query",
    [
        "select length(repeat('x', 900000000))",
        "select length(string_agg(repeat('x', 100000), '')) from generate_series(1, 9000)",
        _holding(900),
    ],
)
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
