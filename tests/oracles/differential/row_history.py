"""The history of rows against stock Postgres, where an audit trigger and whole tables say what each transaction has done."""

import json
import random
from collections import Counter

import psycopg

from tests.support.row_history import ask, position

_TABLES = ("accounts", "lines", "keyless", "parts_0", "parts_1", "totals")
_SCHEMA = """
create table accounts (id int primary key, balance int, note text, twice int generated always as (2 * balance) stored);
create table lines (id int primary key, account int references accounts on delete cascade on update cascade, amount int);
create table keyless (a int, b text);
create table parts (id int, kind int, primary key (id, kind)) partition by list (kind);
create table parts_0 partition of parts for values in (0); create table parts_1 partition of parts default;
create table totals (id int primary key, amount bigint); insert into totals values (1, 0);
insert into accounts select g, g, repeat('x', 100) from generate_series(1, 2000) g;
insert into lines select g, 2 * g, g from generate_series(1, 900) g; create index on lines (account);
insert into keyless select g % 50, 'k' from generate_series(1, 500) g;
insert into parts select g, g % 2 from generate_series(1, 300) g;
create function total() returns trigger language plpgsql
  as $$begin update totals set amount = amount + coalesce(new.amount, 0) - coalesce(old.amount, 0); return null; end$$;
create trigger total after insert or update or delete on lines for each row execute function total()
"""
_AUDIT = """
create table audit (xid xid8 default pg_current_xact_id(), name text, before jsonb, after jsonb);
create function audit() returns trigger language plpgsql
  as $$begin insert into audit values (default, tg_table_name, to_jsonb(old), to_jsonb(new)); return null; end$$;
""" + "".join(
    f"create trigger audit after insert or update or delete on {t} for each row execute function audit();" for t in _TABLES
)
#: They leave the odd accounts, on the same pages, to the transaction that stays open beside them.
_STATEMENTS = (
    "update accounts set balance = balance + 1 where id % 100 = 2 * {n}",
    "update accounts set note = (select string_agg(md5(g || '{n}'), '') from generate_series(1, 400) g) where id = 2 * {n}",
    "update accounts set note = nullif(E'it''s \\\\ \\n $$ {n}', note) where id % 500 = 2 * {n}",
    "update accounts set balance = balance where id = 2 * {n}",
    "update accounts set id = id + 100000 where id = 4 * {n}",
    "delete from accounts where id % 200 = 2 * {n}",
    "insert into accounts values (5000 + 2 * {n}, 0) on conflict (id) do update set balance = 7",
    "insert into lines select 1000 + {n}, max(id), {n} from accounts where id % 2 = 0 on conflict do nothing",
    "delete from keyless where a = {n}; insert into keyless select {n}, 'k' from generate_series(1, {n} % 15)",
    "update keyless set b = null where a = {n}",
    "update parts set kind = 1 - kind where id % 50 = {n}",
    "select from accounts where id % 100 = 2 * {n} for update",
)


def _image(table, row):
    return table.removeprefix("public."), json.dumps({k: v if v is None else str(v) for k, v in row.items()}, sort_keys=True)


def contents(session):
    return Counter(_image(t, row) for t in _TABLES for (row,) in session.execute(f"select to_jsonb(t) from {t} t"))


def _net(changes):
    """The rows that are gone, and the new ones."""
    gone, new = (Counter(_image(change[0], change[side]) for change in changes if change[side]) for side in (1, 2))
    return gone - new, new - gone


def _shown(report):
    assert not isinstance(report, str) and not report["notes"], report
    changes = [(table["table"], row["before"], row["after"]) for table in report["tables"] for row in table["rows"]]
    return tuple(Counter(_image(change[0], change[side]) for change in changes if change[side]) for side in (1, 2))


def _transaction(choose):
    wrappers = ["{}", "{}", "savepoint s; {}; release s", "savepoint s; {}; rollback to s"]
    parts = (choose.choice(wrappers).format(one.format(n=choose.randrange(1, 50))) for one in choose.sample(_STATEMENTS, 6))
    return "; ".join(["begin; update totals set amount = amount + 1", *parts])


def compare(project, stock_uri, seed, rounds):
    """List, show and diff each transaction, and undo every second one."""
    choose = random.Random(seed)
    with project.connect() as ours, project.connect() as beside, psycopg.connect(stock_uri, autocommit=True) as stock:
        ours.execute(_SCHEMA)
        stock.execute(f"{_SCHEMA}; {_AUDIT}")
        for number in range(rounds):
            script, before, xids = _transaction(choose), contents(stock), []
            other = f"update accounts set balance = -{number} where id % 100 = {2 * number + 1}"
            beside.execute(f"begin; {other}")
            for session in (ours, stock):
                session.execute(script)
                xids += session.execute("select pg_current_xact_id()::text").fetchone()
            project.sql("checkpoint", "select txid_current(), pg_logical_emit_message(true, '', '')", role="root")
            since = position(project)  # both transactions have done all their writes before
            for end in ("prepare transaction 'p'", "commit prepared 'p'") if number % 3 == 1 else ("commit",):
                ours.execute(end)
            stock.execute("commit")
            after = contents(stock)
            beside.execute("commit")
            stock.execute(other)
            ours.execute(f"vacuum {', '.join(_TABLES)}")

            audit = stock.execute("select name, before, after from audit where xid = %s::xid8", xids[1:]).fetchall()
            (listed,) = (one for one in ask(project, "transactions", since=since)["transactions"] if one["xid"] == int(xids[0]))
            written = {one["table"][7:]: one["inserted"] + one["updated"] + one["deleted"] for one in listed["tables"]}
            assert written == Counter(name for name, _, _ in audit) and not listed["partial"], script
            now, undo = contents(stock), ask(project, "undo", transaction_id=listed["id"], limit=10_000)
            undo["notes"] = [note for note in undo["notes"] if "has no key" not in note]
            assert _shown(undo) == _net(audit) == (before - after, after - before), script
            assert _shown(ask(project, "diff", base_lsn=since, limit=10_000)) == (before - now, now - before), script
            assert undo["conflicts"] == [], script
            if number % 2:
                ours.execute(undo["sql"])
                assert contents(ours) == now - (after - before) + (before - after), script
                stock.execute(f"set session_replication_role = replica; {undo['sql']}; reset session_replication_role")
