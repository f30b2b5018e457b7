"""Undos of a busy table, by columns, of several transactions, and applied by the job."""

import re
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from neon_services.local.services import http
from tests.harness import seeds
from tests.harness.waiting import wait_until
from tests.oracles.differential.undo import histories
from tests.support.row_history import MODES, ask, commit, position, undo

_USERS = """create table users (id int primary key, plan text, logins int default 0, stamp int default 0);
insert into users select g, 'plan ' || g % 3 from generate_series(1, 3000) g"""
_OOPS = "update users set plan = 'oops'"
_WRONG = "select id from users where plan <> 'plan ' || id % 3 order by id"
_WAYS = list(MODES)


@pytest.fixture
def shop(new_project):
    (project := new_project()).sql(_USERS)
    return project


def test_random_histories_agree_with_stock_postgres_without_the_mistakes(whole, new_project):
    with histories.oracle(whole) as stock:
        assert histories.compare(new_project(), stock, seeds.current(), range(12))["undone"]


def test_a_conflict_forbids_an_undo_or_is_listed_with_its_three_values(shop):
    mistake = commit(shop, _OOPS)
    shop.sql("update users set logins = 5 where id < 100", "update users set plan = 'gold' where id = 7")
    refused = undo(shop, [mistake])
    assert "applied_to" not in refused and refused["conflict_count"] == 1 and len(shop.sql(_WRONG)) == 3000
    tried = ask(shop, "undo", transaction_id=mistake["id"], trial=True)
    assert shop.sql(_WRONG, branch=tried["applied_to"]) == [(7,)] and len(shop.sql(_WRONG)) == 3000
    report = undo(shop, [mistake], skip_conflicts=True)
    (conflict,) = report["conflicts"]
    plans = [row["plan"] for row in (*conflict["row"].values(), conflict["present"])]
    assert (plans, conflict["columns"], report["applied_to"]) == (["plan 1", "oops", "gold"], ["plan"], shop.main)
    assert shop.sql(_WRONG) == [(7,)] and shop.sql("select sum(logins) from users") == [(495,)]
    (again,) = undo(shop, [mistake], "batches")["undo"]
    assert (again["undone"], again["already_undone"], again["skipped"]) == (0, 2999, 1)


def test_the_file_skips_a_conflict_that_is_newer_than_itself(shop):
    sql, notices = ask(shop, "undo", transaction_id=commit(shop, _OOPS)["id"], skip_conflicts=True)["sql"], []
    shop.sql("update users set plan = 'gold' where id = 7")
    with shop.connect() as session:
        session.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        session.execute(sql)
    assert 'old (7,"plan 1",0,0), mistaken (7,oops,0,0), present (7,gold,0,0)' in notices[0]
    assert "rows undone: 2999, skipped for conflicts: 1" in notices[1] and shop.sql(_WRONG) == [(7,)]


@pytest.mark.parametrize("option", [{"columns": ["users.plan"]}, {"except_columns": ["stamp"]}])
def test_a_column_that_a_trigger_sets_is_suggested_and_left_out(shop, option):
    shop.sql(
        "create function stamp() returns trigger language plpgsql as 'begin new.stamp := old.stamp + 1; return new; end';"
        "create trigger stamp before update on users for each row execute function stamp()"
    )
    mistake = commit(shop, _OOPS)
    shop.sql("update users set logins = 1 where id <= 10")
    assert "10 rows of public.users have a later change of stamp" in undo(shop, [mistake])["notes"][-1]
    assert "has a column stmp" in undo(shop, [mistake], except_columns=["stmp"])
    assert undo(shop, [mistake], **option)["conflict_count"] == 0 and shop.sql(_WRONG) == []
    assert shop.sql("update users set logins = 2 where id = 1 returning stamp") == [(3,)]


@pytest.mark.parametrize("way", _WAYS)
def test_several_transactions_keep_what_others_wrote_between_them(shop, way):
    first = commit(shop, f"{_OOPS} where id < 4; delete from users where id = 4; insert into users values (5000, 'new')")
    shop.sql("update users set logins = 9 where id in (1, 5)", "update users set plan = 'gold' where id = 2")
    second = commit(shop, "update users set plan = 'worse' where id in (1, 2, 5, 5000); delete from users where id = 3")
    report = undo(shop, [second, first], way, skip_conflicts=True)
    assert [(one["row"]["before"]["id"], "between" in one["reason"]) for one in report["conflicts"]] == [("2", True)]
    assert shop.sql(_WRONG) == [(2,)] and shop.sql("select count(*), sum(logins) from users") == [(3000, 18)]


@pytest.mark.parametrize("by_ids", [True, False])
def test_a_script_in_autocommit_is_one_undo(shop, by_ids):
    shop.sql("create table other (n int)")
    since = position(shop)
    shop.sql(*(text for n in range(1, 501) for text in (f"{_OOPS} where id = {n}", f"insert into other values ({n})")))
    period = {"since": since, "until": position(shop), "tables": ["users"]}
    listed = ask(shop, "transactions", **period, limit=1000)["transactions"]
    shop.sql("update users set logins = 1")
    report = undo(shop, listed) if by_ids else undo(shop, [], **period)
    assert (len(listed), report["undo"][0]["undone"]) == (500, 500) and shop.sql(_WRONG) == []
    assert shop.sql("select sum(logins), (select count(*) from other) from users") == [(3000, 500)]


def test_other_writes_on_the_same_pages_do_not_split_a_script(shop):
    since = position(shop)
    with shop.connect() as session:
        for n in range(1, 41):
            session.execute(f"{_OOPS} where id = {n}")
            if n % 4:
                session.execute(f"update users set logins = 1 where id = {100 - n}")
            else:
                with session.cursor().copy("copy users (id, plan, logins) from stdin") as copy:
                    copy.write_row((6000 + 3 * n, "plan 0", 1))
    listed = sorted(ask(shop, "transactions", since=since)["transactions"], key=lambda one: one["xid"])
    (shown,) = undo(shop, listed[::2], "file")["tables"]  # rows are shown only if two computes of the past have sufficed
    assert shown["updated"] == 40 and shop.sql(_WRONG) == [] and shop.sql("select sum(logins) from users") == [(40,)]


def test_the_undo_yields_before_the_application_finds_a_deadlock(new_project):
    (project := new_project()).sql("create table a as select 1 as n; create table b as select 1 as n")
    mistake = commit(project, "update a set n = 2; update b set n = 2")
    waited = "select 1 from pg_locks where not granted and mode = 'ExclusiveLock' and waitstart < now() - interval '1.2 s'"
    with project.connect() as application, ThreadPoolExecutor() as pool:
        application.execute("begin; insert into b values (5)")
        undoing = pool.submit(undo, project, [mistake])
        wait_until(lambda: project.sql(waited), "a wait that has outlasted the undo's own search for deadlocks", 120)
        application.execute("insert into a values (5); commit")
        assert undoing.result()["conflict_count"] == 0
    assert project.sql("select array(select n from a order by n), array(select n from b order by n)") == [([1, 5], [1, 5])]


@pytest.mark.parametrize("way", ["apply", "batches"])
def test_writers_that_lock_a_parent_before_its_children_do_not_fail(new_project, way):
    (project := new_project()).sql("""
        create table parents (id int primary key); create table t (id serial primary key, parent int references parents);
        insert into parents select generate_series(0, 2);
        insert into t (parent) select 1 + g % 2 from generate_series(1, 600) g;
        create trigger locks_the_table before update on t for each row execute function suppress_redundant_updates_trigger()""")
    mistake = commit(project, "update t set parent = 0")
    write = "select from parents where id = {0} for update; select pg_sleep(0.02); insert into t (parent) values ({0})"

    def write_until_undone(parent):
        with project.connect() as session:
            while not undoing.done():
                session.execute(write.format(parent))

    with ThreadPoolExecutor() as pool:
        undoing = pool.submit(undo, project, [mistake], way)
        list(pool.map(write_until_undone, [1, 2]))
    assert undoing.result()["undo"][0]["undone"] == 600


def test_the_children_of_a_row_that_has_returned_and_changed_return_too(shop):
    shop.sql("create table orders (id int primary key references users on delete cascade); insert into orders values (1)")
    mistake = commit(shop, "delete from users where id = 1")
    undo(shop, [mistake], tables=["users"], confirm=True)
    shop.sql("update users set logins = 1")
    assert undo(shop, [mistake], "batches")["conflict_count"] == 0 and shop.sql("table orders") == [(1,)]


def test_a_batch_that_takes_too_long_is_split(new_project):
    (project := new_project()).sql("""
        create table t (id int primary key, n int); insert into t select g, 0 from generate_series(1, 520) g;
        create function slow() returns trigger language plpgsql as 'begin perform pg_sleep(0.1); return new; end'""")
    mistake = commit(project, "update t set n = 1")
    project.sql("create trigger slow before update on t for each row when (new.id > 500) execute function slow()")
    assert undo(project, [mistake], "batches", fire_triggers=True)["undo"][0]["undone"] == 520
    assert project.sql("select count(*) > 2 from (select distinct xmin::text from t where id > 500) batches") == [(True,)]


def test_batches_wait_for_a_locked_row_and_go_on_after_a_cancellation(shop):
    mistake, path = commit(shop, _OOPS), f"{shop.whole.control.url}/api/v2{shop.of()}/history"
    with shop.connect() as application:
        application.execute("begin; update users set logins = 1 where id = 2500")
        job = http(
            "POST",
            f"{path}/undo",
            {"transaction_id": mistake["id"], **MODES["batches"]},
            token=shop.whole.control.key,
        )
        wait_until(lambda: len(shop.sql(_WRONG)) < 1000, "the batches before the locked row", 120)
        shop.sql("set lock_timeout = '30s'", "update users set logins = 1 where id in (1, 2499, 3000)")
        wait_until(
            lambda: http("DELETE", f"{path}/jobs/{job['id']}", token=shop.whole.control.key)["state"] == "failed", "the end"
        )
        application.execute("commit")
    (table,) = undo(shop, [mistake], "batches")["undo"]
    assert table["undone"] > 500 and table["already_undone"] > 2000 and shop.sql(_WRONG) == []
    assert shop.sql("select sum(logins) from users") == [(4,)]


def test_batches_lock_no_table_for_one_conflict(new_project):
    (project := new_project()).sql(
        "create table t (id int primary key, email text unique); insert into t select g, g from generate_series(0, 11000) g"
    )
    mistake = commit(project, "update t set email = null where id > 0")
    project.sql("insert into t values (-1, '7')")
    with project.connect() as application:
        application.execute("begin; update t set email = 'open' where id = 0")
        (table,) = undo(project, [mistake], "batches")["undo"]
    assert (table["undone"], table["skipped"]) == (10999, 1)


@pytest.mark.parametrize("way", _WAYS)
def test_a_reload_with_its_cascade_and_a_restarted_sequence(new_project, way):
    (project := new_project()).sql("""
        create table products (id int generated always as identity primary key, code text not null unique);
        create table stock (code text primary key references products (code) on delete cascade, n int);
        insert into products (code) values ('a'), ('b'); insert into stock values ('a', 5), ('b', 6)""")
    rows = "select id, n from products join stock using (code) order by id"
    for mistake in (
        "delete from products; insert into products (code) values ('a'), ('b')",
        "truncate products restart identity cascade",
    ):
        report = undo(project, [commit(project, mistake)], way)
        assert project.sql(rows) == [(1, 5), (2, 6)]
    assert "products_id_seq was restarted" in (notes := " ".join(report["notes"])) and "is behind the rows" not in notes
    assert project.sql("insert into products (code) values ('c') returning id > 4") == [(True,)]


@pytest.mark.parametrize("way", ["file", "apply"])
def test_functions_keep_their_search_path_and_event_triggers_do_not_act(shop, way):
    shop.sql("""
        create function inner_one(text) returns text language sql immutable as 'select lower($1)';
        create function outer_one(text) returns text language sql immutable as 'select inner_one($1)';
        create index on users (outer_one(plan)); alter table users add check (outer_one(plan) <> 'x');
        create function frozen() returns event_trigger language plpgsql as $$begin raise 'no DDL today'; end$$;
        create event trigger frozen on ddl_command_start execute function frozen()""")
    undo(shop, [commit(shop, _OOPS)], way)
    assert shop.sql(_WRONG) == []


def test_a_check_between_two_columns_and_a_missing_column_are_named(shop):
    shop.sql("create table t (id int primary key, low int, high int, phone text, check (low < high))")
    shop.sql("insert into t values (1, 5, 9, '555'), (2, 5, 9, '556')")
    mistake = commit(shop, "update t set low = 0")
    shop.sql("update t set high = 3 where id = 1")
    (conflict,) = undo(shop, [mistake], skip_conflicts=True)["conflicts"]
    assert "violate constraint t_check" in conflict["reason"] and shop.sql("select low from t order by id") == [(0,), (5,)]
    mistake = commit(shop, "drop table t")
    shop.sql("create table t (id int primary key, low int, high int)")
    assert "no column for the values of phone" in undo(shop, [mistake])


def test_a_publication_that_forbids_the_undo_is_a_conflict(shop):
    shop.sql("create table log (n int); create publication all_of_it for table log")
    mistake = commit(shop, "insert into log values (1)")
    assert "needs a REPLICA IDENTITY" in undo(shop, [mistake])["conflicts"][0]["reason"]
    for way in ("apply", "file"):
        assert undo(shop, [mistake], way, skip_conflicts=True)["undo"][0]["skipped"] == 1
    shop.sql("alter table log replica identity full")
    assert undo(shop, [mistake])["undo"][0]["undone"] == 1


_INSENSITIVE = "create collation loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false)"
#: The tables, the mistake, and options. Afterwards table t must be as before.
_ODD = {
    "an index with its own collation": (
        f'{_INSENSITIVE}; create table t (k text collate loose not null, v int); create unique index on t (k collate "C");'
        "insert into t values ('a', 1), ('A', 5)",
        "update t set v = 5",
        {},
    ),
    "a quoted parent": (
        'create table "P" (n int); create table t () inherits ("P"); insert into t values (1)',
        'delete from "P"',
        {"tables": ["P"]},
    ),
    "quoted identifiers": (
        """create table t (x xml, v int2vector); insert into t values ('<?xml version="1.0" encoding="UTF-8"?><a/>', '');"""
        "alter database neondb set quote_all_identifiers = on",
        "delete from t",
        {},
    ),
    "two collations in a foreign key": (
        'create table p (k text collate "C" primary key); create table t (k text collate "POSIX");'
        "alter table t add foreign key (k) references p on delete cascade;"
        "insert into p values ('a'); insert into t values ('a')",
        "delete from p",
        {},
    ),
    "a key that stays equal": (
        "create table t (k numeric primary key); create table c (k numeric references t);"
        "insert into t values (1.0); insert into c values (1)",
        "update t set k = 1.000",
        {},
    ),
    "a check in the database's time zone": (
        "alter database neondb set timezone = 'Asia/Tokyo'; set timezone = 'Asia/Tokyo';"
        "create table t (at timestamptz check (extract(hour from at) = 9)); insert into t values ('2020-01-01 09:00')",
        "delete from t",
        {},
    ),
    "checks of the whole row and of a rounded column": (
        "create table t (x numeric, g numeric(5, 0) generated always as (x) stored check (g >= 1)); insert into t values (0.6);"
        "create function ok(t) returns bool return true; alter table t add check (ok(t))",
        "delete from t",
        {},
    ),
}


@pytest.mark.parametrize("case", _ODD)
def test_unusual_tables_return(new_project, case):
    (tables, statements, options), project = _ODD[case], new_project()
    project.sql(tables)
    column = "x::text" if "xml" in tables else "t::text"
    before = project.sql(rows := f"select {column} from t order by 1")
    for way in ("file", "apply"):
        undo(project, [commit(project, statements)], way, **options)
        assert project.sql(rows) == before


@pytest.mark.parametrize(
    ("columns", "kind", "key"), [(1597, "bool", "primary key"), (300, "interval", "primary key"), (900, "int", "")]
)
def test_the_widest_tables_return(new_project, columns, kind, key):
    project, names = new_project(), [f"v{at}" for at in range(columns)]
    fields = ", ".join(f"{name} {kind} not null default '0'" for name in names)
    project.sql(f"create table t (id int {key}, {fields}); insert into t select generate_series(1, 3)")
    before = project.sql(rows := "select t::text from t order by 1")
    values = ", ".join(f"{name} = '1'" for name in names)
    for way in ("file", "apply"):
        mistake = commit(project, f"update t set {values} where id = 1; delete from t where id = 2; insert into t values (4)")
        project.sql("update t set id = 5 where id = 4", "insert into t values (2, '1')")
        assert undo(project, [mistake], way)["conflicts"][0]["row"] != {"before": None, "after": None}
        project.sql("update t set id = 4 where id = 5", "delete from t where id = 2")
        assert undo(project, [mistake], way, skip_conflicts=True)["conflict_count"] == 0 and project.sql(rows) == before


def test_the_file_calls_no_function_that_a_user_could_overload(shop):
    shop.sql("create table t (id serial primary key, u int unique references users, j json check (u > 0))")
    first = commit(shop, f"insert into t (u) values (1), (2); {_OOPS} where id = 1")
    shop.sql("update users set logins = 1 where id = 1")
    second = commit(shop, "truncate t restart identity; insert into t (u) values (3); update users set plan = '' where id = 1")
    sql = ask(shop, "undo", transaction_ids=[first["id"], second["id"]], skip_conflicts=True)["sql"]
    called = ",".join(set(re.findall(r"(?<![.\w])([a-z_]+)\(", sql)))
    # Postgres's own function wins only if it has the exact types of the arguments.
    polymorphic = """select distinct proname::text from pg_proc where pronamespace = 'pg_catalog'::regnamespace
        and proname = any ('{%s}') and proargtypes::regtype[]::text ~ 'any'"""
    of_exact_types = {"count", "max", "min"}
    assert {name for (name,) in shop.sql(polymorphic % called)} <= of_exact_types


@pytest.mark.parametrize("way", ["file", "apply"])
def test_a_wide_table_that_others_write_between_two_mistakes(new_project, way):
    fields = "".join(f", v{at} uuid default md5('{at}')::uuid" for at in range(300))
    (project := new_project()).sql(f"create table t (id int primary key, a int, b int{fields}); insert into t values (1, 1, 1)")
    first = commit(project, "update t set a = 2")
    project.sql("update t set b = 2")
    undo(project, [first, commit(project, "update t set a = 3")], way)
    assert project.sql("select a, b, v299 = md5('299')::uuid from t") == [(1, 2, True)]


def test_a_table_that_one_of_the_transactions_rules_out_is_left_out_whole(shop):
    first = commit(shop, "delete from users where id = 1")
    shop.sql("alter table users add newer int")
    report = undo(shop, [first, commit(shop, "insert into users values (0)")])
    assert "public.users is not undone" in " ".join(report["notes"]) and report["undo"] == []
    assert shop.sql("select id from users where id < 2") == [(0,)]


def test_what_does_not_return_or_stay_is_named(shop):
    shop.sql("create table t as select 1 as a, null::int as b, 77 as g; create table p (a int, b int, primary key (a, b))")
    dropped = commit(shop, "drop table t")
    shop.sql("create table t (a int, b int, g int generated always as (a) stored, foreign key (a, b) references p match full)")
    report = undo(shop, [dropped], confirm=True)
    assert "the values of g" in " ".join(report["notes"]) and "MATCH FULL" in report["conflicts"][0]["reason"]
    report = undo(shop, [commit(shop, "update users set id = 0, stamp = 9 where id = 1")], except_columns=["stamp"])
    assert "a deleted or moved row returns as it was" in " ".join(report["notes"])


def test_children_that_are_not_named_are_a_doubt(shop):
    shop.sql("create table orders (id int primary key references users on delete cascade); insert into orders values (1)")
    refusal = undo(shop, [commit(shop, "delete from users where id = 1")], tables=["users"])
    assert "public.orders refers to public.users and has changed too" in refusal


def test_a_sequence_that_was_set_and_never_used_returns(shop):
    shop.sql("create table t (id serial); insert into t values (1); alter sequence t_id_seq restart with 500")
    undo(shop, [commit(shop, "truncate t restart identity")])
    assert shop.sql("insert into t values (default) returning id") == [(500,)]


def test_a_newer_type_or_policy_gives_no_wrong_result(shop):
    shop.sql("create type place as (lat int, lon int); create table t as select (1, 2)::place as p")
    mistake = commit(shop, "drop table t; insert into users values (0)")
    shop.sql("drop type place; create type place as (lon int, lat int)")
    shop.sql("create role clerk login password 'a long and own password'; grant all on users to clerk")
    assert "column p of public.t returns as text" in undo(shop, [mistake], tables=["t"])
    mistake = commit(shop, "insert into users values (-1)")
    shop.sql("alter table users enable row level security")
    report = undo(shop, [mistake], role_name="clerk", password="a long and own password")
    assert report["undo"] == [] and "it has row security now" in " ".join(report["notes"])


def test_bytes_of_a_database_without_an_encoding_return(shop):
    shop.sql("create database bytes encoding sql_ascii template template0 locale 'C'")
    shop.sql(r"create table t (id int primary key, v text); insert into t values (1, E'\xff\xe4')", database="bytes")
    since = position(shop)
    shop.sql("delete from t", database="bytes")
    undo(shop, [], since=since, until=position(shop), tables=["t"], database_name="bytes")
    assert shop.sql(r"select v = E'\xff\xe4' from t", database="bytes") == [(True,)]


def test_an_applied_undo_needs_the_password_and_the_rights_of_its_role(shop):
    shop.sql("create role clerk login password 'a long and own password'; grant select on users to clerk")
    body, path = {"transaction_id": commit(shop, _OOPS)["id"], "role_name": "clerk"}, f"{shop.of()}/history/undo"
    assert shop.refused("POST", path, body | {"trial": True})[0] == 412 and len(shop.branches()) == 1
    assert "password authentication failed" in ask(shop, "undo", **body, apply=True, password="a guess")
    assert "permission denied" in ask(shop, "undo", **body, apply=True, password="a long and own password")
    assert "permission denied" in ask(shop, "undo", **body, trial=True, password="a long and own password")
    wait_until(lambda: len(shop.branches()) == 1, "the deletion of the failed trial's branch", 120)
    for wrong in ({"since": position(shop)}, {"apply": True, "trial": True}, {"in_batches": True}):
        assert shop.refused("POST", path, body | wrong)[0] == 422
    for open_period in ({"since": position(shop), "until": position(shop)}, {"since": position(shop), "tables": ["users"]}):
        assert "until and its tables" in shop.refused("POST", path, open_period)[1]
    assert len(shop.sql(_WRONG)) == 3000


_SEATS = """create table seats (no int primary key deferrable, name text, paid int);
insert into seats values (1, 'alice', 10), (2, 'bob', 20), (3, 'carol', 30)"""
_SEATED = [(1, "alice", 10), (2, "bob", 20), (3, "carol", 30)]


@pytest.mark.parametrize("way", _WAYS)
@pytest.mark.parametrize(
    "mistake",
    [
        "update seats set no = no % 3 + 1",
        "update seats set no = -no; update seats set no = 4 + no",
        "update seats set no = no + 1; insert into seats values (1, 'dave', 0)",
    ],
)
def test_a_later_value_stays_with_a_row_that_has_got_the_key_of_another(shop, mistake, way):
    shop.sql(_SEATS)
    shop.sql("update seats set paid = 0")
    done = commit(shop, mistake)
    shop.sql("update seats set paid = 500 where name = 'alice'")
    rows = shop.sql("table seats order by no")
    assert undo(shop, [done], way, skip_conflicts=True)["conflict_count"] >= 2 and shop.sql("table seats order by no") == rows


@pytest.mark.parametrize("way", _WAYS)
def test_a_write_to_a_row_between_its_new_key_and_its_deletion_is_a_conflict(shop, way):
    first = commit(shop, "update users set id = 0 where id = 1")
    shop.sql("update users set plan = 'gold' where id = 0")
    report = undo(shop, [first, commit(shop, "delete from users where id = 0")], way)
    assert any("between" in one["reason"] for one in report["conflicts"])
    assert shop.sql("select id from users where id < 2") == []


def test_rows_that_have_got_other_keys_return_only_whole(shop):
    shop.sql(_SEATS)
    shift = commit(shop, "update seats set no = no + 1, paid = paid + 1")
    assert "can be undone only by whole rows" in " ".join(undo(shop, [shift], columns=["paid"])["notes"])
    assert shop.sql("select paid from seats order by name") == [(11,), (21,), (31,)]
    undo(shop, [shift], except_columns=["paid"])
    assert shop.sql("table seats order by no") == _SEATED


def test_an_update_of_another_unique_column_or_of_locked_rows_moves_nothing(shop):
    shop.sql(_SEATS, "alter table seats add unique (name)")
    mistake = commit(shop, "select from seats for update; update seats set name = upper(name); update seats set paid = 0")
    shop.sql("update seats set paid = 500 where no = 1")
    assert undo(shop, [mistake], columns=["name"])["conflict_count"] == 0
    assert shop.sql("select name, paid from seats order by no") == [("alice", 500), ("bob", 0), ("carol", 0)]


@pytest.mark.parametrize("way", _WAYS)
def test_the_only_copy_of_a_row_without_a_key_stays(shop, way):
    shop.sql("create table notes (author int references users, body text); insert into notes values (1, 'one'), (2, 'two')")
    shop.sql("create table archive (id serial primary key, author int, body text)")
    mistake = commit(shop, "with moved as (delete from notes returning *) insert into archive (author, body) table moved")
    shop.sql("delete from users where id = 2")
    report = undo(shop, [mistake], way, skip_conflicts=True)
    assert shop.sql("select body from notes") == [("one",)] and shop.sql("select body from archive") == [("two",)]
    assert "recognizes only exact copies" in " ".join(report["notes"])


@pytest.mark.parametrize("way", ["file", "apply"])
def test_a_sequence_that_has_been_set_further_since_stays_there(shop, way):
    shop.sql("create table t (id serial); insert into t values (default)")
    mistake = commit(shop, "truncate t restart identity")
    shop.sql("select setval('t_id_seq', 1001, false)")
    assert "is behind the rows" not in " ".join(undo(shop, [mistake], way)["notes"])
    assert shop.sql("insert into t values (default) returning id") == [(1001,)]


def test_a_trigger_for_replicas_does_not_act(shop):
    shop.sql(
        "create function spoil() returns trigger language plpgsql as 'begin new.plan := 0; return new; end';"
        "create trigger spoil before update on users for each row execute function spoil();"
        "alter table users enable replica trigger spoil"
    )
    mistake = commit(shop, _OOPS)
    with shop.connect("root") as session:
        session.execute("alter role root set session_replication_role = replica")
    undo(shop, [mistake], role_name="root")
    assert shop.sql(_WRONG) == [] and shop.sql("select tgenabled from pg_trigger where tgname = 'spoil'") == [("R",)]


def test_what_the_file_cannot_carry_names_the_other_way(shop):
    for name, encoding, value in (("japanese", "euc_jp", r"\xad\xf0"), ("western", "win1252", r"\x81")):
        shop.sql(f"create database {name} encoding {encoding} template template0 locale 'C'")
        shop.sql(f"create table t (id int primary key, v text); insert into t values (1, E'{value}')", database=name)
        since = position(shop)
        shop.sql("delete from t", database=name)
        report = ask(shop, "undo", since=since, until=position(shop), tables=["t"], database_name=name)
        assert "use --apply" in (report if isinstance(report, str) else " ".join(report["notes"]))
    mistake = commit(shop, _OOPS)
    shop.sql("alter table users set unlogged")
    assert "use --apply" in " ".join(ask(shop, "undo", transaction_id=mistake["id"])["notes"])


_CUSTOMERS = """create table customers (id serial primary key, name text, phone text);
create table orders (id serial primary key, customer int references customers on update cascade, what text);
create table items (id serial primary key, of_order int references orders);
insert into customers (name) values ('ann'), ('ben'); insert into orders (customer, what) values (1, 'ann'), (2, 'ben');
insert into items (of_order) values (1), (2)"""
_OWNERS = "select name, what from orders join customers c on c.id = customer order by what"


@pytest.mark.parametrize("way", _WAYS)
@pytest.mark.parametrize("is_seeded", [False, True])
def test_a_stranger_with_an_old_key_gets_no_orders(shop, way, is_seeded):
    shop.sql(_CUSTOMERS)
    sign_up = "insert into customers (name) values ('stranger')"
    mistake = commit(shop, f"truncate customers restart identity cascade; {sign_up * is_seeded}")
    shop.sql("update customers set phone = '555'" if is_seeded else sign_up)
    assert undo(shop, [mistake], way, skip_conflicts=True, confirm=True)["conflict_count"] == 3
    assert shop.sql(_OWNERS) == [("ben", "ben")] and shop.sql("select name from customers where id = 1") == [("stranger",)]


@pytest.mark.parametrize("way", _WAYS)
@pytest.mark.parametrize(
    "later", ["select", "update customers set phone = '555' where name = 'ann'", "insert into orders values (9, 2, 'ann')"]
)
def test_orders_stay_with_customers_that_have_exchanged_their_keys(shop, way, later):
    shop.sql(_CUSTOMERS)
    mistake = commit(shop, "update customers set id = -id; update customers set id = 3 + id")
    shop.sql(later)
    undo(shop, [mistake], way, skip_conflicts=True)
    assert set(shop.sql(_OWNERS)) == {("ann", "ann"), ("ben", "ben")}
    assert shop.sql("select id from customers where name = 'ann'") == [(1 if later == "select" else 2,)]


def test_the_same_undo_does_not_run_twice_at_once(shop):
    mistake = commit(shop, _OOPS)
    with shop.connect() as holder, ThreadPoolExecutor(1) as pool:
        with holder.transaction():
            holder.execute("select from users where id = 1 for update")
            first = pool.submit(undo, shop, [mistake], "batches")
            wait_until(lambda: shop.sql("select 1 from pg_locks where locktype = 'advisory'"), "the first undo", 60)
            assert "is being applied already" in undo(shop, [mistake], "batches")
        assert first.result()["conflict_count"] == 0


@pytest.mark.parametrize(("first", "second"), [("file", "apply"), ("apply", "batches"), ("batches", "file")])
def test_an_undo_is_applied_only_once(shop, first, second):
    shop.sql("create table ledger as select 10 as amount from generate_series(1, 3)")
    mistake = commit(
        shop,
        "delete from ledger; insert into ledger values (5);"
        " delete from users where id < 3; update users set plan = 'free' where id = 3",
    )
    report = ask(shop, "undo", transaction_id=mistake["id"])
    undo(shop, [mistake], first)
    shop.sql("delete from users where id = 2; update users set plan = 'free' where id = 3; insert into ledger values (5)")
    look = "select (select sum(amount) from ledger), array(select id || plan from users where id < 4 order by id)"
    assert shop.sql(look) == [(35, ["1plan 1", "3free"])]
    assert {(one["undone"], one["skipped"]) for one in undo(shop, [mistake], second)["undo"]} == {(0, 0)}
    shop.sql(report["sql"])
    undo(shop, [mistake], second, except_columns=["plan"])
    later = commit(shop, "update users set logins = 1 where id = 100")
    assert "has taken back some of these transactions" in undo(shop, [mistake, later], second)
    shop.add_role("dumper")
    assert set(shop.sql("select lo_get(oid) from pg_largeobject_metadata", role="dumper")) == {(b"",)}
    assert shop.sql(look) == [(35, ["1plan 1", "3free"])]


@pytest.mark.parametrize("way", _WAYS)
def test_a_second_run_takes_only_the_rows_that_the_first_has_skipped(shop, way):
    mistake = commit(shop, "delete from users where id <= 3")
    shop.sql("insert into users values (2, 'squatter')")
    assert undo(shop, [mistake], way, skip_conflicts=True)["conflict_count"] == 1
    shop.sql("delete from users where id <= 2")
    assert undo(shop, [mistake], way)["undo"][0]["undone"] == 1
    assert shop.sql("select id from users where id <= 3 order by id") == [(2,), (3,)] and shop.sql(_WRONG) == []


_REPLACE = """create table next (like users including all); alter table next alter id type bigint; insert into next table users;
alter table users rename to retired; alter table next rename to users"""


@pytest.mark.parametrize("then", ["select", "drop table retired"])
def test_the_copy_that_has_taken_the_name_of_a_table_is_repaired(shop, then):
    update, delete = commit(shop, _OOPS), commit(shop, "delete from users where id = 1")
    shop.sql(_REPLACE, then)
    assert "changes the table that has its name now" in undo(shop, [delete], tables=["users"])
    undo(shop, [delete], confirm=True)
    assert undo(shop, [update])["conflict_count"] == 0
    assert shop.sql(_WRONG) == [] and shop.sql("select count(*) from users") == [(3000,)]


def test_a_renamed_table_is_repaired_if_it_is_still_in_use_or_named(shop):
    mistake = commit(shop, "delete from users where id <= 10")
    shop.sql("alter table users rename to retired; create table users (like retired) partition by hash (id)")
    assert "repair the former table with --table public.retired" in undo(shop, [mistake])
    assert undo(shop, [mistake], tables=["retired"])["undo"][0]["undone"] == 10
    shop.sql("drop table users; alter table retired rename to users")
    mistake = commit(shop, _OOPS)
    shop.sql("alter table users rename to people; create view users as table people")
    assert undo(shop, [mistake])["conflict_count"] == 0 and shop.sql(_WRONG) == []


@pytest.mark.parametrize("way", _WAYS)
@pytest.mark.parametrize(
    ("migration", "wrong"),
    [
        ("add primary key (id, logins); insert into users values (1, 'plan 1', 9)", []),
        ("add tenant int not null default 1, add primary key (tenant, id)", []),
        ("add serial bigserial primary key", []),
        ("alter id type bigint; insert into users values (1, 'plan 1')", [(1,)]),
    ],
)
def test_rows_are_found_after_their_key_has_changed(shop, migration, wrong, way):
    shop.sql("alter table users alter logins set not null")
    mistake = commit(shop, f"{_OOPS}; delete from users where id = 9")
    shop.sql(f"alter table users drop constraint users_pkey, {migration}", "update users set stamp = 1 where id = 2")
    report = undo(shop, [mistake], way, skip_conflicts=True, confirm="big" in migration)  # those rewrite the table
    assert not isinstance(report, str) and report["conflict_count"] == len(wrong), report
    assert shop.sql(_WRONG) == wrong and shop.sql("select id, stamp from users where id in (2, 9) order by id") == [
        (2, 1),
        (9, 0),
    ]


def test_values_from_before_a_conversion_return_only_on_request(shop):
    shop.sql("update users set logins = 3")
    mistake = commit(shop, "delete from users where id = 1")
    shop.sql("alter table users alter logins type int using logins * 100")
    assert "its column logins was altered" in undo(shop, [mistake], tables=["users"])
    assert undo(shop, [mistake], confirm=True)["undo"][0]["undone"] == 1


def test_a_table_that_cannot_be_undone_stops_the_undo_of_the_others(shop):
    shop.sql("create table balances as select 100 as amount")
    mistake = commit(shop, f"{_OOPS}; update balances set amount = 0")
    shop.sql("alter table balances alter amount type numeric")
    assert "public.balances is not undone" in undo(shop, [mistake]) and len(shop.sql(_WRONG)) == 3000
    assert undo(shop, [mistake], tables=["users"])["applied_to"] and shop.sql(_WRONG) == []


def test_forced_row_security_hides_nothing_from_the_history_and_stops_an_undo(shop):
    shop.sql(
        "alter table users enable row level security, force row level security; create policy few on users using (id < 10)"
    )
    assert shop.sql("select count(*) from users") == [(9,)]
    shop.sql("alter role current_user bypassrls")
    mistake = commit(shop, _OOPS)
    file = ask(shop, "undo", transaction_id=mistake["id"])["sql"]
    shop.sql("alter role current_user nobypassrls")
    with pytest.raises(psycopg.errors.RaiseException, match="row security may hide rows"):
        shop.sql(file)
    mistake = commit(shop, "update users set logins = 1")
    assert ask(shop, "transaction", transaction_id=mistake["id"])["notes"] == []
    assert 'ALTER ROLE "neondb_owner" BYPASSRLS' in " ".join(undo(shop, [mistake])["notes"])
    shop.sql("alter role current_user bypassrls")
    assert undo(shop, [mistake])["undo"][0]["undone"] == 9
