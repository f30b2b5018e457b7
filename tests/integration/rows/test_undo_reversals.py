"""After an undo has itself been undone, the mistake can be undone again, and no row ever returns twice."""

import pytest

from tests.support.row_history import MODES, ask, commit, position, undo

_TABLES = """create table ledger as select g as amount from generate_series(1, 3) g;
create table users (id int primary key, plan text); insert into users values (1, 'pro'), (2, 'pro')"""
_MISTAKE = "delete from ledger; delete from users where id = 1; update users set plan = 'free'"
_RIGHT, _MISTAKEN = ([1, 2, 3], ["1pro", "2pro"]), ([], ["2free"])


def _rows(project):
    return project.sql("select array(table ledger order by 1), array(select id || plan from users order by id)")[0]


def _undone(project, transactions, way="apply", **options):
    """Undo the transactions, and return those that the undo has committed."""
    since = position(project)
    report = undo(project, transactions, way, **options)
    assert not isinstance(report, str), report
    return ask(project, "transactions", since=since, tables=["ledger", "users"])["transactions"]


@pytest.fixture
def shop(new_project):
    (project := new_project()).sql(_TABLES)
    return project


@pytest.mark.parametrize(("way", "back"), list(zip(MODES, ["file", "apply", "apply"], strict=True)))
def test_a_mistake_is_undone_again_after_its_undo_was_undone(shop, way, back):
    mistake = [commit(shop, _MISTAKE)]
    reversal = _undone(shop, _undone(shop, mistake, way), back)
    assert _rows(shop) == _MISTAKEN
    for _ in range(2):
        undo(shop, mistake, way)
        assert _rows(shop) == _RIGHT
    assert "has been applied again since" in undo(shop, reversal) and _rows(shop) == _RIGHT


def test_an_undo_that_is_in_force_again_is_not_repeated(shop):
    mistake = [commit(shop, _MISTAKE)]
    _undone(shop, _undone(shop, _undone(shop, mistake)))
    assert {one["undone"] for one in undo(shop, mistake)["undo"]} == {0} and _rows(shop) == _RIGHT


def test_only_the_table_whose_undo_was_undone_is_undone_again(shop):
    mistake = [commit(shop, _MISTAKE)]
    _undone(shop, _undone(shop, mistake), tables=["users"])
    undo(shop, mistake)
    assert _rows(shop) == _RIGHT


@pytest.mark.parametrize("way", ["apply", "batches"])
def test_an_undo_that_was_undone_in_part_names_the_way_back(shop, way):
    mistake = [commit(shop, _MISTAKE)]
    first = _undone(shop, mistake)
    shop.sql("update ledger set amount = 30 where amount = 3")
    reversal = _undone(shop, first, way, skip_conflicts=True)
    assert "undo the transactions that did that" in undo(shop, mistake)
    undo(shop, reversal)
    assert _rows(shop) == ([1, 2, 30], _RIGHT[1])


def test_only_the_role_of_an_undo_can_undo_it(shop):
    shop.sql("create role clerk login password 'a long password'; grant all on ledger, users to clerk")
    first = _undone(shop, [commit(shop, _MISTAKE)])
    refusal = undo(shop, first, role_name="clerk", password="a long password")
    assert "run this one as that role" in refusal and _rows(shop) == _RIGHT


def test_an_undo_of_both_a_mistake_and_its_undo_keeps_the_record(shop):
    mistake = [commit(shop, "delete from ledger")]
    _undone(shop, [*mistake, *_undone(shop, mistake), commit(shop, "delete from users")])
    undo(shop, mistake)
    assert _rows(shop) == _RIGHT
