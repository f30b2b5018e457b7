"""An undo whose result may be wrong changes nothing, says why, and goes on only with a confirmation."""

import time
from types import SimpleNamespace

import psycopg
import pytest

from neon_services.compute.jobs.history.past import Past
from neon_services.compute.jobs.history.undo.doubts import of_newer_columns
from neon_services.compute.sessions import Session
from tests.support.api_support import ApiProject
from tests.support.row_history import ask, commit, undo

_PRICES = "create table t (id serial primary key, price int); insert into t (price) values (5), (7)"
_DELETE, _UPDATE = "delete from t where id = 1", "update t set price = null"
_REPLACE = "alter table t add new bigint; update t set new = price; alter table t drop price; alter table t rename new to price"
_RENAME_AWAY = "alter table t rename price to former; alter table t add price bigint; update t set price = former"
_BACKFILL = "alter table t add cents int default 0; update t set cents = 100 * price"
_MANY = "insert into t (price) select 1 from generate_series(1, 20000); insert into t (price) values (5)"
_LATE_BACKFILL = "alter table t add is_dear bool; update t set is_dear = true where price = 5"
_RARE_CONVERSION = "alter table t alter price type int using case price when 5 then 500 else price end"
_ORDERS = "create table orders (t int references t on delete cascade); insert into orders values (1)"
_RELOAD = "truncate t restart identity cascade; insert into t (price) values (9)"
#: Further tables, the mistake, what happens later, and a part of the reason.
_DOUBTS = {
    "deleted, then replaced": ("", _DELETE, _REPLACE, "no column for the values of price"),
    "updated, then replaced": ("", _UPDATE, _REPLACE, "no column for the values of price"),
    "deleted, then renamed away": ("", _DELETE, _RENAME_AWAY, "another column has the name price"),
    "updated, then renamed away": ("", _UPDATE, _RENAME_AWAY, "another column has the name price"),
    "deleted, then filled": ("", _DELETE, _BACKFILL, "newer column cents"),
    "updated, then filled": ("", "update t set price = 1", _BACKFILL, "newer column cents"),
    "emptied, then filled": ("", "delete from t", _BACKFILL.replace(" default 0", ""), "newer column cents"),
    "emptied, then filled over a default": ("", "delete from t", _BACKFILL, "newer column cents"),
    "filled only at the end": (_MANY, _DELETE, _LATE_BACKFILL, "newer column is_dear"),
    "filled over a computed default": ("", _DELETE, _BACKFILL.replace("0;", "pg_backend_pid();"), "newer column cents"),
    "converted only at the end": (_MANY, _DELETE, _RARE_CONVERSION, "its column price was altered"),
    "converted only in the deleted row": ("", _DELETE, _RARE_CONVERSION, "its column price was altered"),
    "reused keys": (_ORDERS, _RELOAD, "insert into orders values (1)", "new rows with old keys"),
    "sequence set back": ("", "delete from t; select setval('t_id_seq', 1)", "", "setval('public.t_id_seq', 2)"),
    "bare table": ("", "drop table t", "", "without its constraints, defaults"),
    "table left out": ("create table b as select 1 as n", f"{_DELETE}; delete from b", "drop table b", "b is not undone"),
    "large object": ("select lo_from_bytea(77777, 'a')", f"{_DELETE}; select lo_unlink(77777)", "", "large objects"),
    "inexact value": (
        "create type page as (body xml); alter table t add page page",
        _DELETE,
        "",
        "loses its declaration",
    ),
}


def _contents(project: ApiProject) -> list[tuple[str]]:
    dump = "query_to_xml(format('table %I order by 1', tablename), true, false, '')::text"
    return list(project.sql(f"select {dump} from pg_tables where schemaname = 'public' order by tablename"))


@pytest.mark.parametrize("case", _DOUBTS)
def test_a_doubtful_undo_needs_a_confirmation(new_project, case):
    (tables, statements, later, reason), project = _DOUBTS[case], new_project()
    project.sql(f"{_PRICES}; {tables}")
    mistake = commit(project, statements)
    project.sql(later or "select")
    before = _contents(project)
    # Neither a choice of tables nor the skipping of conflicts, which batches imply, is a confirmation.
    for way, options in (("file", {}), ("batches", {} if case == "table left out" else {"tables": ["t"]})):
        refusal = undo(project, [mistake], way, **options)
        assert isinstance(refusal, str) and reason in refusal and "--confirm" in refusal, refusal
    assert _contents(project) == before
    assert reason in " ".join(undo(project, [mistake], confirm=True)["notes"])
    assert _contents(project) != before or case == "updated, then replaced"


def test_harmless_migrations_need_no_confirmation(new_project):
    (project := new_project()).sql(_PRICES)
    mistake = commit(project, f"{_DELETE}; {_UPDATE}")
    project.sql("alter table t add note text, add stock int default 3, add at timestamptz default now()")
    project.sql("alter table t rename price to cost")
    assert undo(project, [mistake])["applied_to"]
    assert project.sql("select id, cost, note, stock from t order by id") == [(1, 5, None, 3), (2, 7, None, 3)]


async def test_a_table_that_cannot_be_read_in_time_is_a_doubt(new_project):
    (project := new_project()).sql(_PRICES, "alter table t add note text")
    note = SimpleNamespace(name="note", number=3, constant=None)
    target = SimpleNamespace(table=SimpleNamespace(label="t"), newer=[note], counts=SimpleNamespace(deleted=1))
    async with await Session.connect(project.conninfo(), autocommit=True) as session:
        present = Past(session, session, 0, [])
        await session.execute("begin")
        with project.connect() as other, other.transaction():
            other.execute("lock t")
            (doubt,) = await of_newer_columns(target, present, time.monotonic() + 0.2)
        assert "no time to read the whole table" in doubt
        assert await of_newer_columns(target, present, time.monotonic() + 60) == []
        assert await present.read("show statement_timeout") == [("0",)]


def test_a_role_that_cannot_advance_a_restarted_sequence_is_told_first(new_project):
    (project := new_project()).sql(_PRICES, "create role clerk login password 'a long password'; grant all on t to clerk")
    mistake = commit(project, "truncate t restart identity")
    refusal = undo(project, [mistake], role_name="clerk", password="a long password")
    assert "may not advance sequence public.t_id_seq" in refusal and project.sql("table t") == []


def test_a_dropped_table_returns_only_once(new_project):
    (project := new_project()).sql("create table d as select 100 as a")
    mistake = commit(project, "drop table d")
    file = ask(project, "undo", transaction_id=mistake["id"])["sql"]
    undo(project, [mistake])
    project.sql("alter table d rename to saved")
    for way in ("file", "apply", "batches"):
        assert "an earlier undo has restored public.d" in undo(project, [mistake], way)
    with pytest.raises(psycopg.errors.RaiseException, match="an earlier undo has restored"):
        project.sql(file)
    assert project.sql("select to_regclass('d'), a from saved") == [(None, 100)]
