"""List, show and undo one transaction, and compare data."""

import subprocess
import sys
import urllib.error

import psycopg
import pytest

from tests.harness import seeds
from tests.harness.manual import documented
from tests.oracles.differential import row_history
from tests.support.cluster import installed_major
from tests.support.row_history import ask, commit, position
from tests.support.stock_server import StockServer

_SHOP = """
create table customers (id int generated always as identity primary key, name text unique, credit int);
create table orders (id int primary key, customer int references customers on delete cascade);
insert into customers (name, credit) select 'c' || g, g from generate_series(1, 20000) g;
insert into orders select g, g from generate_series(1, 100) g
"""


@pytest.fixture
def shop(new_project):
    (project := new_project()).sql(_SHOP)
    return project


def undo(project, transaction, **body):
    return ask(project, "undo", transaction_id=transaction["id"], **body)


def counts(report):
    return {one["table"]: (one["inserted"], one["updated"], one["deleted"]) for one in report["tables"]}


def test_it_agrees_with_an_audit_trigger_and_whole_tables(whole, new_project):
    project, stock = new_project(), StockServer(whole.base / "audited", whole.major)
    settings = {"pg_settings": {"max_prepared_transactions": "2"}}
    project.api("PATCH", f"{project.path}/endpoints/{project.endpoint()['id']}", {"endpoint": {"settings": settings}})
    stock.initialise()
    stock.start()
    try:
        row_history.compare(project, stock.uri, seeds.current(), 6)
    finally:
        stock.destroy()


def test_later_changes_are_conflicts_and_are_never_overwritten(shop):
    mistake = commit(
        shop,
        "update customers set credit = 0 where id in (1, 2, 10000); delete from customers where id = 3;"
        "delete from orders where id in (4, 5); insert into customers (name) values ('new')",
    )
    early = undo(shop, mistake)
    assert counts(early) == counts(mistake) == {"public.customers": (1, 3, 1), "public.orders": (0, 0, 3)}
    assert early["tables"][0]["pages_read"] <= 8, early["notes"]  # of more than 200
    shop.sql("insert into orders values (200, 20001)")
    with pytest.raises(psycopg.Error, match="would have changed other rows"):
        shop.sql(early["sql"])
    shop.sql("update customers set credit = 5 where id = 1")
    with pytest.raises(psycopg.Error, match=r"1 rows of public\.customers have changed"):
        shop.sql(early["sql"])
    shop.sql("insert into orders values (4, 9)", "delete from customers where id = 5")
    late = undo(shop, mistake)
    assert "sql" not in late and [one["reason"] for one in late["conflicts"]] == [
        "it has been changed or deleted since",
        "a row of public.orders refers to it now",
        "another row has its key now",
        "the row of public.customers that it referred to does not return",
    ]
    shop.sql(undo(shop, mistake, skip_conflicts=True)["sql"])
    assert shop.sql("select array_agg(credit order by id) from customers where id in (1, 2, 3, 10000)") == [([5, 2, 3, 10000],)]
    assert shop.sql("select * from orders where id in (3, 4, 5, 200) order by 1") == [(3, 3), (4, 9), (200, 20001)]


def test_any_name_and_type_comes_back_exactly(new_project):
    project, name = new_project(), '"a ""%s\n$$ {b}"'
    project.sql(f"""
        create domain sure as int not null; create type mood as enum ('a'); create type pair as (a int, b text);
        create table {name} ("n" char(4) primary key, "before" float8, t json, u interval, "after" bytea, "x'%" bool[],
          d sure, m mood, p pair, z timestamptz, b bit(3), q numeric, o point);
        insert into {name} select g, 0.1 + 0.2::float8, '{{ "ä":\t1 }}', '-1 day +2 hours', '\\x00ff', '[2:3]={{t,NULL}}',
          1, 'a', '(,)', '2020-02-03 04:05:06.7Z', '101', 1.500, '(1,2)' from generate_series(1, 2) g""")
    before = project.sql(rows := f"select x::text from {name} x order by 1")
    mistake = commit(
        project,
        f"delete from {name} where n = '1'; update {name} set q = 1.5, p = null; insert into {name} (n, d) values (3, 3)",
    )
    odd = "set datestyle = german; set intervalstyle = sql_standard; set timezone = 9"
    odd += "; set standard_conforming_strings = off" if installed_major() < 19 else ""
    project.sql(odd, undo(project, mistake)["sql"])
    assert project.sql(rows) == before


def test_ddl_is_named_and_the_rows_of_dropped_and_truncated_tables_return(shop):
    shop.sql("create table altered as select 1 as a, 2 as b")
    mistake = commit(shop, "drop table orders; truncate customers; alter table altered drop b; create view v as select")
    shop.sql("insert into customers (name) values ('later')")
    listed = ask(shop, "transactions", tables=["orders"])["transactions"]
    assert [one["ddl"] for one in listed] == [True, True] and listed[0] == mistake
    assert [one["table"] for one in mistake["tables"] if one["replaced"]] == ["public.customers", "public.orders"]
    report = undo(shop, mistake, confirm=True)
    for text in ("orders was dropped", "customers was truncated", "altered is not undone", "views"):
        assert text in " ".join(report["notes"])
    assert report["tables"][0]["rows"][0]["before"] == {"a": "1", "b": "2"}
    shop.sql(report["sql"])
    assert shop.sql("select (select count(*) from orders), count(*) from customers") == [(100, 20001)]


def test_a_table_that_was_moved_into_pg_catalog_is_no_catalog(shop):
    shop.sql("create table moved (id int primary key); insert into moved values (1)")
    shop.sql("alter table moved set schema pg_catalog", role="root")
    shop.sql(undo(shop, commit(shop, "delete from moved"))["sql"])
    assert shop.sql("select id from moved") == [(1,)]


def test_values_in_newer_columns_and_exchanged_unique_values_are_conflicts(shop):
    shop.sql("create table seats (id int primary key, place int unique); insert into seats values (1, 1), (2, 2)")
    mistake = commit(
        shop, "update seats set place = -place; update seats set place = 3 + place; insert into seats values (3, 3)"
    )
    early = undo(shop, mistake, skip_conflicts=True)
    assert ["DEFERRABLE" in one["reason"] for one in early["conflicts"]] == [True, True]
    shop.sql("alter table seats drop constraint seats_place_key, add unique (place) deferrable, add note text")
    shop.sql("update seats set note = 'later'")
    with pytest.raises(psycopg.Error, match="have changed since"):
        shop.sql(early["sql"])
    late = undo(shop, mistake, skip_conflicts=True, confirm=True)
    assert [one["reason"] for one in late["conflicts"]] == ["it has a value in a column that was added since (note)"]
    shop.sql(late["sql"])
    assert shop.sql("table seats order by id") == [(n, n, "later") for n in (1, 2, 3)]


@pytest.mark.parametrize(
    ("column", "value", "change"),
    [
        ("state", "done", "alter type state rename value 'done' to 'paid'; alter type state add value 'done'"),
        ("pair[]", '{"(1,done)"}', "alter type state rename value 'new' to 'open'"),
        ("pair", "(1,done)", "alter type pair drop attribute s, add attribute other text"),
    ],
)
def test_no_value_returns_with_another_meaning(new_project, column, value, change):
    (project := new_project()).sql(f"""
        create type state as enum ('new', 'done'); create domain sure as state; create type pair as (n int, s sure);
        create table t (id int primary key, v {column}); insert into t values (1, '{value}')""")
    mistake = commit(project, "delete from t")
    project.sql("alter type state add value 'harmless' before 'new'", "alter table t alter id type int using id + 1")
    assert "its column id was altered" in ask(project, "undo", transaction_id=mistake["id"])
    early = ask(project, "undo", transaction_id=mistake["id"], confirm=True)
    project.sql(early["sql"].replace("\nCOMMIT;", "\nROLLBACK;"), change)
    with pytest.raises(psycopg.Error, match="have changed since"):
        project.sql(early["sql"])
    late = undo(project, mistake)
    assert late["sql"] == "" and "of type public." in " ".join(late["notes"])


@pytest.mark.parametrize("constraint", ["exclude using gist (during with &&)", "unique (during) deferrable"])
def test_exclusion_and_deferrable_constraints_give_conflicts(new_project, constraint):
    (project := new_project()).sql(f"""create table t (id int primary key, during int4range, {constraint});
        insert into t values (1, '[1,3)'), (2, '[5,7)')""")
    mistake = commit(project, "delete from t where id = 1; update t set during = '[6,8)'")
    project.sql(f"insert into t values (3, '[1,{4 if '&&' in constraint else 3})')")
    report = undo(project, mistake, skip_conflicts=True)
    assert ["t_during_" in one["reason"] for one in report["conflicts"]] == [True]
    project.sql(report["sql"])
    assert project.sql("select id, lower(during) from t order by id") == [(2, 5), (3, 1)]


_KEYED = "create table t (id int primary key, v text); create table archive (like t)"
_PARTITIONED = """create table t (id int primary key, v text) partition by list (id); create table archive (like t);
    create table one partition of t for values in (1); create table rest partition of t default"""
_NEW_KEY, _ARCHIVE = "update t set id = 9 where id = 1", "insert into archive table t; delete from t"
#: The tables, the mistake, what happens later, and the values that must be left in both tables together.
_MOVES = {
    "new key": (_KEYED, _NEW_KEY, "insert into t values (1, 'c')", "abc"),
    "shifted keys": (_KEYED, "update t set id = id - 1", "update t set v = 'c' where id = 1", "ac"),
    "no key": (_KEYED.replace(" primary key", ""), "update t set v = 'x'", "update t set v = 'c'", "cc"),
    "other partition": (_PARTITIONED, _NEW_KEY, "update t set v = 'c' where id = 9", "bc"),
    "dropped partition": (_PARTITIONED, _NEW_KEY, "drop table one", "ab"),
    "key taken": (_KEYED, _ARCHIVE, "insert into t values (1, 'c')", "abc"),
    "retyped": (_KEYED, _ARCHIVE, "alter table t alter id type numeric", "ab"),
    "altered": (_KEYED, f"{_ARCHIVE}; alter table t add n int", "select", "ab"),
    "hidden": (_KEYED, f"{_ARCHIVE}; revoke select on t from clerk", "select", "ab"),
}


@pytest.mark.parametrize("case", _MOVES)
def test_half_of_a_move_is_never_undone(new_project, case):
    (tables, statements, later, left), project = _MOVES[case], new_project()
    project.sql(tables, "insert into t values (1, 'a'), (2, 'b')")
    project.sql("create role clerk login; grant select on all tables in schema public to clerk")
    mistake = commit(project, statements)
    project.sql(later)
    report = undo(project, mistake, skip_conflicts=True, confirm=True, role_name="clerk")
    project.sql(report["sql"] or "select")
    assert "".join(v for (v,) in project.sql("select v from t union all select v from archive order by 1")) == left
    assert report["conflicts"]


def test_partial_and_expression_indexes(shop):
    shop.sql(
        "create table t (id int primary key, n text, k0 bool); create unique index taken on t (lower(n)) where k0;"
        "insert into t values (1, 'a', true), (2, 'a', false), (3, 'b', true), (4, 'c', true)"
    )
    mistake = commit(shop, "update t set k0 = false; update t set k0 = true where id = 2; delete from t where id > 2")
    shop.sql("insert into t values (5, 'B', true), (6, 'c', false)", "alter table t add newer int unique")
    report = undo(shop, mistake, skip_conflicts=True)
    assert [one["reason"] for one in report["conflicts"]] == ["another row has its value of public.taken now"]
    shop.sql(report["sql"])
    assert shop.sql("select id from t where k0 order by id") == [(1,), (4,), (5,)]


def test_the_rows_of_a_dropped_schema_return(shop):
    shop.sql(f'create schema "A"; set local search_path = "A"; {_PARTITIONED}; insert into t values (1)')
    shop.sql("""create type "A".mood as enum ('sad'); alter table "A".t add mood "A".mood default 'sad'""")
    report = undo(shop, commit(shop, 'drop schema "A" cascade'), confirm=True)
    shop.sql(report["sql"])
    assert shop.sql('select mood from "A".one') == [("sad",)] and 'returns outside "A".t' in " ".join(report["notes"])


def test_columns_that_two_branches_have_added_are_not_one(shop):
    child = shop.make_branch("other")
    shop.sql("alter table orders add ours int default 1")
    shop.sql("alter table orders add theirs int default 1", branch=child)
    assert counts(ask(shop, "diff", child)) == {"public.orders": (0, 100, 0)}


@pytest.mark.parametrize(
    ("first", "options", "deleted"), [("select", "", 0), ("truncate orders", "(freeze)", 100)], ids=["plain", "frozen"]
)
def test_a_copy_is_undone(shop, first, options, deleted):
    before, since = shop.sql("table orders order by 1"), position(shop)
    with shop.connect() as session, session.transaction():
        cursor = session.execute(first)
        with cursor.copy(f"copy orders from stdin {options}") as copy:
            copy.write("".join(f"{n}\t{n}\n" for n in range(1000, 4000)))
    load = ask(shop, "transactions", since=since, tables=["orders"])["transactions"][0]
    report = undo(shop, load)
    assert load["rows"] == 3000 and counts(report) == {"public.orders": (3000, 0, deleted)}
    shop.sql(report["sql"])
    assert shop.sql("table orders order by 1") == before


def test_an_audit_table_keeps_its_rows_and_records_the_undo(shop):
    shop.sql(
        "create table audit (what text);"
        "create function note() returns trigger language plpgsql as 'begin insert into audit values (tg_op); return null; end';"
        "create trigger note after insert or delete on orders for each row execute function note()"
    )
    shop.sql(undo(shop, commit(shop, "delete from orders where id = 1"), fire_triggers=True, tables=["orders"])["sql"])
    assert shop.sql("table audit order by 1") == [("DELETE",), ("INSERT",)]


@pytest.mark.parametrize("action", ["cascade", "set null"])
def test_late_referrers_survive_an_undo_that_fires_triggers(shop, action):
    shop.sql(
        f"create table notes (id int, customer int references customers on delete {action}) partition by list (id);"
        "create table all_notes partition of notes default"
    )
    mistake = commit(shop, "insert into customers (name) values ('new'); insert into orders values (200, 20001)")
    sql = undo(shop, mistake, fire_triggers=True)["sql"]
    shop.sql("insert into notes values (1, 20001)")
    with pytest.raises(psycopg.Error, match="would have changed other rows"):
        shop.sql(sql)
    assert shop.sql("delete from notes returning *") == [(1, 20001)]
    shop.sql(sql)
    assert shop.sql("select max(id), (select max(id) from orders) from customers") == [(20000, 100)]


def test_late_retyping_stops_the_sql(shop):
    shop.sql("create table prices (id int primary key, price numeric); insert into prices values (1, 1.25)")
    sql = undo(shop, commit(shop, "delete from prices"))["sql"]
    shop.sql("alter table prices alter price type bigint using price * 100")
    with pytest.raises(psycopg.Error, match="nothing was undone"):
        shop.sql(sql)


def test_the_sql_refuses_to_run_without_track_counts(whole, shop):
    sql = undo(shop, commit(shop, "delete from orders where id = 1"))["sql"]
    stock = StockServer(whole.base / "uncounted", whole.major)
    stock.initialise()
    stock.start()
    try:
        with psycopg.connect(stock.uri, autocommit=True, options="-c track_counts=off") as session:
            session.execute(f"{_SHOP}; delete from orders where id = 1")
            with pytest.raises(psycopg.Error, match="track_counts is off"):
                session.execute(sql)
    finally:
        stock.destroy()


def test_after_a_restore_only_what_it_has_kept_can_be_undone(shop):
    kept, moment = commit(shop, "delete from orders where id = 1"), position(shop)
    discarded = commit(shop, "delete from orders where id = 2")
    body = {"source_branch_id": shop.main, "source_lsn": moment, "preserve_under_name": "before"}
    shop.api("POST", f"{shop.of(None)}/restore", body)
    later = commit(shop, "delete from orders where id = 3")
    listed = [one["id"] for one in ask(shop, "transactions")["transactions"]]
    assert kept["id"] in listed and later["id"] in listed and discarded["id"] not in listed
    shop.sql(undo(shop, kept)["sql"])
    assert shop.sql("select id from orders where id < 4 order by 1") == [(1,), (2,)]
    with pytest.raises(urllib.error.HTTPError, match="a restore has already removed"):
        undo(shop, discarded)


def test_two_branches_that_have_both_gone_on(shop):
    with shop.connect() as open_at_the_fork:
        open_at_the_fork.execute("begin; update customers set credit = 0 where id = 9000")
        shop.sql("insert into orders values (101, 1)")
        child = shop.make_branch("agent")
        open_at_the_fork.execute("commit")
    shop.sql("create table ours as select 1 as a", "delete from orders where id = 1")
    shop.sql("create table theirs as select 1 as a", "alter table orders add paid bool default false", branch=child)
    shop.sql("delete from customers where id = 500", "alter table customers rename credit to debit", branch=child)
    report = ask(shop, "diff", child)
    expected = {"customers": (0, 1, 1), "orders": (1, 100, 0), "ours": (0, 0, 1), "theirs": (1, 0, 0)}
    assert counts(report) == {f"public.{name}": found for name, found in expected.items()}
    assert report["tables"][0]["pages_read"] <= 8
    assert counts(ask(shop, "diff", base_branch_id=child, tables=["customers"])) == {"public.customers": (1, 1, 0)}
    assert ask(shop, "diff", shop.make_branch("untouched"))["tables"] == []


def test_it_shows_only_what_the_role_and_the_caller_may_read(shop):
    shop.sql("""create role clerk login; grant select on customers to clerk;
        alter table customers enable row level security; create policy own on customers using (id = 1)""")
    mistake = {"transaction_id": commit(shop, "delete from customers where id < 4")["id"]}
    key = shop.api("POST", "/api_keys", {"key_name": "rows", "project_id": shop.id, "role": "developer"})["key"]
    report = ask(shop, "undo", key=key, role_name="clerk", **mistake)
    assert counts(report) == {"public.customers": (0, 0, 1)} and report["sql"] == ""
    assert "permission denied for table orders" in " ".join(report["notes"])
    path, child = f"{shop.of()}/history", shop.make_branch("open")
    assert shop.refused("POST", f"{path}/transaction", mistake | {"role_name": "root"}, key)[0] == 403
    shop.sql("alter role root nosuperuser", role="root")
    assert "was a superuser then" in ask(shop, "transaction", key=key, role_name="root", **mistake)
    assert shop.refused("GET", f"{path}/jobs/{shop.api('POST', f'{path}/transaction', mistake)['id']}", key=key)[0] == 404
    shop.api("PATCH", shop.of(), {"branch": {"protected": True}})
    assert shop.refused("POST", f"{path}/transactions", {}, key)[0] == 403
    assert shop.refused("POST", f"{shop.of(child)}/history/diff", {}, key)[0] == 403
    shop.api("PATCH", shop.of(), {"branch": {"protected": False}})


def test_mistaken_requests_name_the_fix(shop):
    lsn, mistake, path = position(shop), commit(shop, "delete from orders"), f"{shop.of()}/history"
    assert "from the list" in shop.refused("POST", f"{path}/undo", {"transaction_id": "17"})[1]
    assert "from the list" in ask(shop, "transaction", transaction_id=f"1{mistake['id']}")
    assert "no table order " in ask(shop, "transactions", tables=["order"])
    assert "has no parent" in shop.refused("POST", f"{path}/diff", {})[1]
    shop.api("POST", f"{shop.of()}/restore", {"source_branch_id": shop.main, "source_lsn": lsn, "preserve_under_name": "old"})
    assert "already removed" in shop.refused("POST", f"{path}/undo", {"transaction_id": mistake["id"]})[1]
    assert mistake["id"] not in [one["id"] for one in ask(shop, "transactions")["transactions"]]


def test_a_list_that_could_not_name_every_file_says_so(shop):
    before = position(shop)
    shop.sql("create table users as select 1 as id", "update users set id = 2")
    after = position(shop)
    shop.sql("vacuum full users", "alter table users rename to people", *["vacuum full orders"] * 12)
    incomplete = "may be missing: choose a shorter period"
    assert incomplete in ask(shop, "transactions", since=before, tables=["users"])
    assert incomplete in ask(shop, "transactions", since=before, tables=["orders"])["notes"][0]
    report = ask(shop, "transactions", since=before, until=after, tables=["users"])
    assert (len(report["transactions"]), report["notes"]) == (2, [])


def test_the_commands_of_neon_admin(whole, shop, tmp_path):
    admin = f"{sys.executable} -m neon_services.admin.main --control-plane {whole.control.url}"
    admin += f" --signing-key {whole.base}/tokens/signing.pem"
    shop.sql("alter table orders rename to users")
    names = {"shop": shop.id, "ID": commit(shop, "delete from users")["id"], "dev": shop.make_branch("dev")}

    def run(command):
        words = (names.get(word, word) for word in command.replace("sudo neon-admin", admin).split())
        return subprocess.check_output(f"DATABASE_URL='{shop.uri()}'; {' '.join(words)}", shell=True, cwd=tmp_path, text=True)

    assert names["ID"] in run("sudo neon-admin transactions shop --table users --database neondb")
    assert names["ID"] in run("sudo neon-admin --json transactions shop --since 1h --database-name neondb")
    assert "public.users: 100 deleted" in run("sudo neon-admin transaction shop ID --role neondb_owner")
    assert "Undid 100 rows, and skipped 0, on the new branch" in run(documented("sudo neon-admin undo shop ID --try"))
    run('sudo neon-admin undo shop ID > undo.sql && psql "$DATABASE_URL" -v ON_ERROR_STOP=1 -f undo.sql')
    assert "100 deleted; 100 already undone" in run("sudo neon-admin undo shop ID --apply --skip-conflicts")
    assert "Showing 20 of 100 changed rows" in run("sudo neon-admin diff-data shop --branch dev")
    assert shop.endpoint()["id"] in run(documented("sudo neon-admin activity shop"))
    assert "Undid 0 rows" in run("sudo neon-admin undo shop --apply ID")  # an ID may follow an option


def test_a_dropped_table_returns_to_no_new_readers(shop):
    shop.sql("create role web login password 'web'", "create table notes as select 1 as n", "create table diary as table notes")
    shop.sql("alter table diary enable row level security", "alter default privileges grant select on tables to web, public")
    shop.sql(undo(shop, commit(shop, "drop table notes, diary"))["sql"])
    asked = "select relname, has_table_privilege('web', oid, 'select'), relrowsecurity from pg_class"
    asked += " where relname in ('diary', 'notes') order by 1"
    assert shop.sql(asked) == [
        ("diary", False, True),
        ("notes", False, False),
    ]
    assert shop.sql("table notes union all table diary") == [(1,), (1,)]
