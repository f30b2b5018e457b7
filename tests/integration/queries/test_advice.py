"""Index advice."""

import pytest

from tests.harness.waiting import wait_until
from tests.support.query_history import read, waiting
from tests.support.row_history import ask

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

_SHOP = """
create table items (id int primary key, sku varchar(20), "Shelf" int, added timestamptz, is_sold bool, data json);
insert into items select g, 'A-' || g, g % 500, now() - g * interval '1 min', g % 2 = 0 from generate_series(1, 50000) g;
create table parts (day int, code int) partition by range (day);
create table parts_1 partition of parts for values from (0) to (5);
create table parts_2 partition of parts for values from (5) to (10);
insert into parts select g % 10, g from generate_series(1, 50000) g;
analyze
"""
_INDEXES = "select count(*) from pg_indexes where schemaname = 'public'"


@pytest.fixture
def shop(new_project):
    (project := new_project()).sql(_SHOP)
    return project


def advice(project, statement, **body):
    report = ask(project, "advise", statement=statement, **body)
    assert not isinstance(report, str), report
    return report["advice"]


def test_it_measures_a_recorded_statement_and_changes_nothing(shop):
    shop.sql("select * from items where sku = 'A-7'", "select count(*) from items")
    (statement,) = (one["statement"] for one in read(shop, "queries")["queries"] if "sku =" in one["statement"]["text"])
    found = advice(shop, statement["id"][:6], values=["A-1001"])
    (best,) = found["candidates"]
    assert (best["sql"], best["is_advised"], best["worse"]) == ("CREATE INDEX CONCURRENTLY ON items (sku);", True, [])
    assert best["pages_after"] <= 5 and best["pages_before"] >= shop.sql("select pg_relation_size('items') / 8192")[0][0]
    assert "Measured: " in found["text"] and "none got a worse plan" in found["text"]
    (planned,) = advice(shop, statement["id"])["candidates"]
    assert planned["is_advised"] and planned["pages_after"] is None and planned["summary"].startswith("Planned: ")
    assert advice(shop, "delete from items where sku = 'A-7'")["candidates"][0]["is_advised"]
    assert shop.sql(_INDEXES) == [(1,)] and shop.sql("select count(*) from items") == [(50000,)]
    wait_until(lambda: list(shop.branches()) == ["main"], "the end of the trial branches")
    shop.sql(best["sql"])
    assert shop.sql("select pg_relation_size('items_sku_idx')") == [(best["size_bytes"],)]


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ('select * from items i where "Shelf" = 3 order by added desc limit 5', 'CONCURRENTLY ON items ("Shelf", added)'),
        ("select * from items where lower(sku) = 'a-1'", "CONCURRENTLY ON items ((lower(sku)))"),
        ("select max(added) from items", "CONCURRENTLY ON items (added)"),
        ("select * from items where sku like 'A-777%'", "CONCURRENTLY ON items (sku text_pattern_ops)"),
        ("select * from parts where code = 5", "ON parts (code)"),
        ("select * from items join parts on code = id where id = 5", "ON parts (code)"),
        ("select * from items where id = 5", None),
        ("select * from items where added < now()", None),
    ],
)
def test_only_an_index_that_halves_the_work_is_advised(shop, statement, expected):
    advised = [one["sql"] for one in advice(shop, statement)["candidates"] if one["is_advised"]]
    assert advised[:1] == [f"CREATE INDEX {expected};"] * bool(expected)


def test_it_takes_the_id_of_a_statement_that_has_only_waited(shop):
    with shop.connect() as blocker:
        blocker.execute("begin; lock items")
        with waiting(shop, "select * from items where sku = 'A-7'"):
            busy = wait_until(lambda: [one for one in read(shop, "activity")["busiest"] if "Lock" in one["wait"]], "a sample")
            blocker.execute("commit")
    assert advice(shop, busy[0]["statement"]["id"][:6])["candidates"][0]["is_advised"]


def test_bad_input_gets_one_clear_error_and_leaves_no_branch(shop):
    assert "0 recorded statements" in shop.refused("POST", f"{shop.of()}/history/advise", {"statement": "ffffff"})[1]
    assert "give 1 value" in ask(shop, "advise", statement="select * from items where sku = $1", values=[])
    assert 'relation "nothing" does not exist' in ask(shop, "advise", statement="table nothing")
    assert "is no query" in ask(shop, "advise", statement="drop table items")
    assert "multiple commands" in ask(shop, "advise", statement="select 1; drop table items")
    assert "invalid input syntax" in ask(shop, "advise", statement="select * from items where id = $1", values=["'); --"])
    wait_until(lambda: list(shop.branches()) == ["main"], "the end of the trial branches")
