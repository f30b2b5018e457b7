"""The migration check. tests/oracles/explanations compares it with outside programs."""

import psycopg
import pytest

from tests.support.query_history import calls, check, mark, read
from tests.support.row_history import ask, position

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

_SHOP = """
create table users (id serial primary key, email text, fax text);
create table items (id int primary key, sku text, price int);
create index items_sku on items (sku);
insert into users (email) select g from generate_series(1, 2000) g;
insert into items select g, 'A-' || g, g from generate_series(1, 120000) g;
analyze
"""
_WORK = [
    "insert into users (email, fax) values ('a', 'b')",
    "select email from users where id = 1",
    "select id, price from items where sku = 'A-1'",
    "update items set price = price + 1 where id = 1",
    "select count('*'), extract(day from now() - interval '1 day'), sum(case when id > 1 then 1 else 0 end) from users",
]
_ORDERS = """
create table orders (id int primary key, total int, item int, pad text);
alter table orders alter pad set storage plain;
insert into orders select g, g, 1, repeat('x', 3000) from generate_series(1, 27000) g;
analyze orders
"""


@pytest.fixture
def shop(new_project):
    (project := new_project()).sql(_SHOP, *_WORK)
    return project


def findings(result, *levels):
    return [(one["level"], one["statement"], *one["details"]) for one in result["findings"] if one["level"] in levels]


def touched(result):
    """What each transaction did to each table, in the order of the commits."""
    return [
        {one["table"]: (one["lock"], "rewrote" if one["rewritten"] else "scanned" * one["scanned"]) for one in own["tables"]}
        for own in sorted(result["transactions"], key=lambda own: own["committed_at"])
    ]


@pytest.mark.smoke
def test_it_names_the_statements_that_break_and_executes_none(shop):
    result = check(
        shop,
        "alter table users drop fax",
        "drop index items_sku",
        "alter table items alter price type bigint",
    )
    ((_, statement, reason),) = findings(result, "fail")
    assert (result["verdict"], statement) == ("fail", "insert into users (email, fax) values ($1, $2)")
    assert reason == 'column "fax" of relation "users" does not exist; main last ran it within the hour'
    warnings = [one[2] for one in findings(result, "warn") if one[1] == "select id, price from items where sku = $1"]
    assert warnings[0] == "the result price was integer, and is now bigint"
    assert warnings[1].startswith("used items_sku, and now scans items (")
    assert (result["statements"], result["checked_statements"], result["checked_calls"]) == (7, 7, 1)
    assert f"FAIL  {statement}\n      {reason}\n" in result["text"] and result["text"].endswith("check fails.")
    assert result["markdown"].startswith("### The migration check fails\n\n```text\nFAIL  ")
    assert shop.sql("select count(*), (select price from items where id = 1) from users") == [(2001, 2)]
    assert calls(shop)[statement] == 1


def test_a_large_table_may_not_be_rewritten_or_scanned_under_a_lock(shop):
    shop.sql(_ORDERS, "select total from orders where id = 1", "delete from orders where id = 0")
    result = check(
        shop,
        "alter table orders add note text default 'quick'",
        "create index concurrently on orders (item)",
        "alter table orders add constraint positive check (total > 0) not valid",
        "alter table orders validate constraint positive",
        "begin; alter table orders add later int; select from orders limit 1; commit",
        "create table fresh as table items; alter table fresh alter id type bigint",
        "alter table fresh alter price type bigint",
    )
    assert result["verdict"] == "pass" and touched(result) == [{"orders": ("ACCESS EXCLUSIVE", "")}] * 3
    result = check(
        shop,
        "set lock_timeout = 0",
        "create index on orders (total)",
        "begin; alter table users add age int; select sum(total) from orders; commit",
        "do $$ begin alter table orders alter total type numeric(12, 2); end $$",
    )
    assert [own["level"] for own in result["transactions"]] == ["fail"] * 3
    index, scan, rewrite = touched(result)
    assert index == {"orders": ("SHARE", "scanned")}
    assert scan == {"orders": (None, "scanned"), "users": ("ACCESS EXCLUSIVE", "")}
    assert rewrite["orders"] == ("ACCESS EXCLUSIVE", "rewrote")
    reports = {one[1]: one[2:] for one in findings(result, "fail")}
    assert reports["create index on orders (total)"][2].startswith("blocks 2 statements")  # its insertion and its deletion
    details = reports["alter table orders alter total type numeric(12, 2)"]
    assert details[0].startswith("held ACCESS EXCLUSIVE on orders (105 MB) for ") and "blocks 3 statements" in details[2]
    assert "select sum(total) from orders" in reports and details[0].endswith("without a lock_timeout")


def test_statements_that_commit_inside_and_others_that_are_easy_to_miss(shop):
    shop.configure(max_prepared_transactions="1")
    result = check(
        shop,
        "select sum(price) from items",  # its rows stay in the session's counters
        "alter table items add a int",
        "vacuum full users, items",
        "do $$ begin alter table users add b int; commit; alter table items alter sku set not null; end $$",
        "reindex index items_sku",
        "reindex index concurrently items_sku",
        "begin; lock users in share mode; commit",
        "begin; alter table users add c int; prepare transaction 'later'",
        "commit prepared 'later'",
        "begin; alter table users add never int; rollback",
        "create temp table scratch (a int); alter table scratch add b int",
        "truncate users",
        "drop table items",
    )
    exclusive = "ACCESS EXCLUSIVE"
    assert [{name: one for name, one in own.items() if name in ("users", "items")} for own in touched(result)] == [
        {"items": (exclusive, "")},
        {"users": (exclusive, "rewrote")},
        {"items": (exclusive, "rewrote")},
        {"users": (exclusive, "")},
        {"items": (exclusive, "scanned")},
        {"items": ("SHARE", "scanned")},
        {"users": ("SHARE", "")},
        {"users": (exclusive, "")},
        {"users": (exclusive, "")},
        {"items": (exclusive, "")},
    ]
    (reindex,) = (one for one in findings(result, "note") if one[1] == "reindex index items_sku")
    assert "ACCESS EXCLUSIVE on the index items_sku" in reindex[2] and "blocks 3 statements" in reindex[4]


def test_a_new_required_column_fails_the_insertions_unless_something_fills_it(shop):
    def levels(*migration):
        result = check(shop, "alter table users add team int not null default 1", *migration)
        return sorted({one[0] for one in findings(result, "fail", "warn") if "users.team" in one[2]})

    trigger = (
        "create function fill() returns trigger language plpgsql as 'begin new.team = 1; return new; end';"
        "create trigger fill before insert on users for each row execute function fill()"
    )
    without = "alter table users alter team drop default"
    assert (levels(), levels(without), levels(without, trigger)) == ([], ["fail"], ["warn"])
    assert levels(without, trigger.replace("new.team", "new.fax")) == ["fail"]


def test_the_queries_of_a_deferred_foreign_key_are_blocked_but_never_broken(shop):
    shop.sql("create table carts (item int references items deferrable initially deferred)", "insert into carts values (1)")
    result = check(shop, "alter table items rename id to number")
    assert sorted(one[1].split()[0] for one in findings(result, "fail")) == ["select", "update"]  # and not the key's SELECT
    victims = 3 + (shop.whole.major < 19)  # from 19 on, that check needs no query
    assert "likewise 1 other statement" in result["text"] and f"blocks {victims} statements" in result["text"]


_SUBTLE = """
create type mood as enum ('new', 'paid'); create domain code as text; create sequence tickets;
create table carts (id int, state mood, code code); create table audit (id int); create table secrets (id int);
create table events (day int, note text) partition by range (day); create table events_1 partition of events default;
create schema tenant; create table tenant.carts (id int, state mood);
create function note() returns trigger language plpgsql as 'begin insert into audit values (new.id); return new; end';
create trigger note after insert on carts for each row execute function note();
create procedure tidy(int) language sql as 'select 1'; create materialized view totals as select 1 as n;
create role app login password 'long enough 1234'; grant usage on all sequences in schema public to app;
grant all on all tables in schema public to app
"""
_SUBTLE_WORK = [
    "select id from carts where state = 'paid' and id = 7",
    "insert into carts (id) values (1)",
    "merge into audit using (select 1 as k) s on id = k when not matched then insert (id) values (k)",
    "insert into events (day) values (1)",
    "insert into users (email) values ('app')",
    "select nextval('tickets')",
    "table totals",
    "table secrets",
]
#: Each migration, with the level and a word of its finding. Planning alone finds none of them.
_HAZARDS = {
    "alter table carts alter id type text": ("incomplete", "may not fit"),
    "alter type mood rename value 'paid' to 'settled'": ("incomplete", "label paid"),
    "alter sequence tickets rename to numbers": ("incomplete", "sequence tickets"),
    "alter table audit rename to trail; create view audit as select 1 as number": ("incomplete", "function note"),
    "drop procedure tidy": ("incomplete", "may use tidy"),
    "alter table tenant.carts drop state": ("incomplete", "search_path"),
    "drop database other": ("incomplete", "database other"),
    "delete from carts; alter domain code set not null": ("fail", "carts.code"),
    "delete from audit; alter table audit add at date not null": ("fail", "audit.at"),
    "delete from events; alter table events_1 alter note set not null": ("fail", "events.note"),
    "alter table events detach partition events_1": ("fail", "loses 1 partition"),
    "refresh materialized view totals with no data": ("fail", "not populated"),
    "revoke all on users_id_seq from app": ("fail", "denied for sequence"),
    "alter table secrets enable row level security": ("fail", "hides all rows"),
    "alter table carts add check (code is not null) not valid": ("warn", "gets the constraint"),
    "alter role app set work_mem = '1MB'": ("warn", "setting work_mem"),
    "alter table secrets set unlogged": ("warn", "is not checked after"),
}


def test_what_no_plan_shows_is_found_in_the_catalogs(shop):
    shop.add_database("other")
    shop.sql(_SUBTLE)
    with shop.connect("app", password="long enough 1234") as session:
        for statement in (*_SUBTLE_WORK * 3, "call tidy(1)", "set search_path = public"):
            session.execute(statement)
    assert not findings(harmless := check(shop, "alter table audit add at date"), "fail", "incomplete", "warn")
    assert ("note", "call tidy($1)", "is not checked: it is no query, or too long; 1 call") in findings(harmless, "note")
    for migration, (level, words) in _HAZARDS.items():
        result = check(shop, migration)
        assert any(words in one[2] for one in findings(result, level)), (migration, result["text"])
        assert (result["verdict"] == "pass") == (level == "warn"), (migration, result["text"])


def test_partitions_add_up_and_an_update_by_an_index_counts(shop):
    shop.sql(
        "create table parts (id int primary key, pad text) partition by hash (id)",
        *(
            f"create table p{n} partition of parts for values with (modulus 3, remainder {n}) with (fillfactor = 10)"
            for n in range(3)
        ),
        "insert into parts select g, repeat('x', 700) from generate_series(1, 15000) g; analyze parts",
    )
    update = "set enable_seqscan = off; update parts set pad = '' where id > 0"
    fill = "lock users; create table new with (fillfactor = 10) as select repeat('x', 700) from generate_series(1, 15000)"
    result = check(shop, "create index on parts (pad)", f"alter table parts add a int; {update}", update, fill)
    assert [own["level"] for own in result["transactions"]] == ["fail", "fail", "fail", "warn"]


def test_a_backfill_warns_and_an_empty_migration_does_not(shop):
    result = check(shop, "update items set price = 0")
    ((_, _, wrote, _),) = findings(result, "fail", "incomplete", "warn")
    assert wrote.startswith("wrote 120,000 rows of items") and result["verdict"] == "pass"
    result = check(shop)
    assert (result["verdict"], result["transactions"]) == ("pass", [])
    assert [one["details"] for one in result["findings"]] == [
        ["no committed transaction has created or altered a table of neondb"]
    ]


def test_an_incomplete_check_does_not_pass(shop, new_project):
    def doubts(project, *migration, **body):
        result = check(project, *migration, **body)
        assert (result["verdict"] == "pass") == (not findings(result, "incomplete"))
        return " ".join(one[2] for one in findings(result, "incomplete"))

    assert "has no recorded statement" in doubts(empty := new_project()) and not doubts(empty, locks_only=True)
    with shop.connect() as session, session.cursor().copy("copy users (email) to stdout") as rows:
        list(rows)
    assert "less than 90 % of the calls" in doubts(shop)
    shop.sql(*_WORK * 4)
    assert not doubts(shop, "alter table users add age int")
    shop.sql("create table logs (line text)", "truncate logs")
    assert "may use logs, which the migration removes" in doubts(shop, "drop table logs")
    shop.add_database("other")
    shop.sql("create table t (a int)", database="other")
    shop.sql("alter table t add b int", branch=(branch := shop.make_branch("other")), database="other")
    assert "has changed other" in ask(shop, "check", branch)["check"]["text"]
    assert [ask(shop, "check", branch, **body)["check"]["verdict"] for body in ({}, {"database_name": "neondb"})] == [
        "incomplete",
        "pass",
    ]


def test_it_warns_if_statements_may_have_been_evicted(shop):
    shop.configure(**{"pg_stat_statements.max": "100"})
    shop.sql(*(f"select {'id, ' * n} 1 from users" for n in range(150)))
    ((_, _, warning),) = findings(check(shop), "warn")
    assert "has been full" in warning and warning in read(shop, "queries")["notes"]


def test_a_statement_is_planned_with_the_rights_and_search_path_of_its_role(shop):
    shop.sql("create schema app; create table app.notes (body text); create role app login password 'long enough 1234'")
    shop.sql("grant usage on schema app to app; grant select on app.notes to app; alter role app set search_path = app")
    with shop.connect("app", password="long enough 1234") as session:
        session.execute("select body from notes")
    ((_, statement, reason),) = findings(check(shop, "revoke select on app.notes from app"), "fail")
    assert statement == "select body from notes" and reason.startswith("permission denied for table notes")


def test_a_period_of_production_and_a_reset_branch(shop):
    assert shop.refused("POST", f"{shop.of()}/history/check", {})[0] == 422
    since = position(shop)
    shop.sql("alter table users drop fax")
    result = ask(shop, "check", since=since)["check"]
    assert result["verdict"] == "fail" and touched(result) == [{"users": ("ACCESS EXCLUSIVE", "")}]
    shop.sql("alter table users drop email", branch=(branch := shop.make_branch("pr")))
    assert ask(shop, "check", branch)["check"]["verdict"] == "fail"
    result = ask(shop, "check", branch, statements_since=mark(shop))["check"]
    assert not findings(result, "fail") and '"email" does not exist' in result["text"]
    shop.restore(branch, shop.main)
    assert ask(shop, "check", branch, locks_only=True)["check"]["transactions"] == []


def test_a_key_for_staging_sees_production_only_if_the_project_shares_it(shop):
    staging = shop.make_branch("staging")
    branch = shop.make_branch("pr", parent_id=staging)
    shop.sql("alter table users drop fax", branch=branch)
    key = shop.api("POST", "/api_keys", {"key_name": "ci", "project_id": shop.id, "role": "developer", "branch_id": staging})[
        "key"
    ]
    status, message = shop.refused("POST", f"{shop.of(branch)}/history/check", {}, key)
    assert status == 403 and "share_statements_with_branches" in message
    assert ask(shop, "check", branch, key, locks_only=True)["check"]["verdict"] == "pass"
    shop.api("PATCH", shop.path, {"project": {"settings": {"share_statements_with_branches": True}}})
    assert ask(shop, "check", branch, key)["check"]["verdict"] == "fail"
    stacked = ask(shop, "check", shop.make_branch("stacked", parent_id=branch), key)["check"]["text"]
    assert "WARN  insert into users (email, fax)" in stacked and "what its parent pr has changed" in stacked
    assert shop.refused("POST", f"{shop.of(branch)}/history/check", {"statements_of": shop.make_branch("b")}, key)[0] == 403


def test_sql_cannot_forge_a_trace_and_no_password_gets_into_one(shop):
    forged = "select pg_logical_emit_message(false, 'neon-trace', '[1,2')"
    result = check(shop, forged, "alter table users add password text default 'hunter2'")
    assert [one[1] for one in findings(result, "note")] == ["alter table users add password text default …"]


def test_ddl_gives_up_in_the_queue_if_the_endpoint_says_so(shop):
    shop.configure(**{"neon.ddl_lock_timeout": "100ms"})
    with shop.connect() as reader, psycopg.connect(shop.conninfo(), options="", autocommit=True) as session:
        reader.execute("begin; table users")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            session.execute("alter table users add age int")
        assert session.execute("show lock_timeout").fetchone() == ("0",)
