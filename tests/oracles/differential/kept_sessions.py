"""Sessions that stay open while their computes come and go, against uninterrupted ones on stock Postgres.

A case is what a session does before an interruption and after it. ``at_random`` mixes the steps of all cases.
"""

import contextlib
import random

from tests.support.wire import SYNC, Wire, close, describe, parse, run

SCHEMA = """
drop schema if exists s cascade; drop role if exists tenant, other; create role tenant; create role other; create schema s;
create extension if not exists pg_trgm;
create table s.rows (owner text, n int); insert into s.rows values ('a', 1), ('b', 2), ('', 3);
create table s.log (id int generated always as identity, note text); create sequence s.numbers start 100;
create table s.changing (a int); create table s.doomed (a int);
alter table s.rows enable row level security; create policy own on s.rows using (owner = current_setting('app.tenant', true));
create function s.enter(text) returns void language plpgsql as $$begin execute format('set app.tenant = %L', $1); end$$;
grant usage on schema s to public; grant all on all tables in schema s to public
"""
_WHO = "select session_user, current_user, current_setting('app.tenant', true), current_setting('is_superuser')"
_ROWS = "select * from s.rows order by n"
_PREPARED = "select name, statement, parameter_types, from_sql from pg_prepared_statements order by 1"
_SETTINGS = "select name, setting from pg_settings where source = 'session' and name not like 'transaction%' order by 1"

CASES = {
    "role": (["set role tenant"], [_WHO, _ROWS, "reset role", _WHO]),
    "custom_setting": (["set app.tenant = a", "set role tenant"], [_ROWS, "reset all", _WHO, _ROWS]),
    "set_config": (["set role tenant", "select set_config('app.tenant', 'b', false)"], [_ROWS]),
    "set_in_function": (["set role tenant", "select s.enter('a')"], [_ROWS]),
    "set_local": (["begin; set local app.tenant = a; set local role tenant; commit"], [_WHO]),
    "rolled_back": (["set app.tenant = a", "begin; set app.tenant = b; set role other; rollback"], [_WHO]),
    "authorization": (
        ["set log_min_duration_statement = '1h'", "set session authorization other"],
        [_WHO, _SETTINGS, "set role tenant", "reset session authorization", _WHO],
    ),
    "settings": (
        [
            "set timezone = 'Asia/Kathmandu'; set datestyle = german; set work_mem = '7MB'; set cpu_tuple_cost = 0.0123456789",
            """set search_path = "a,b", s, public; set app.text = 'it''s ä \\'""",
            "set session characteristics as transaction isolation level repeatable read",
        ],
        [_SETTINGS, "select '2020-01-02 03:04Z'::timestamptz, current_setting('app.text', true)", "show transaction_isolation"],
    ),
    "encoding": (
        ["set app.text = 'ä'", "set client_encoding = latin1"],
        ["select length('ä'), length(current_setting('app.text'))"],
    ),
    "set_by_library": (["select 'a' % 'b'", "select set_limit(0.75)"], ["show pg_trgm.word_similarity_threshold", _SETTINGS]),
    "prepare_among_others": (
        ["insert into s.log (note) values ('once'); prepare one as select 1; prepare two (int) as select $1 + 2; select 3"],
        ["execute two(1)", "execute one", "select count(*) from s.log where note = 'once'", _PREPARED],
    ),
    "named": (
        [parse("a", "select $1::int + 1") + parse("b", "show work_mem") + parse("c", "") + parse("d", "commit") + SYNC],
        [describe("a") + run("a", 4), run("b"), run("c"), run("d"), "execute b", _PREPARED],
    ),
    "deallocated": (
        [
            "prepare one as select 1",
            parse("a", "select 2") + SYNC,
            close("a") + SYNC,
            "deallocate one; prepare one as select 5",
        ],
        [_PREPARED, run("a"), "execute one"],
    ),
    "many": (
        [
            b"".join(parse(f"m{n}", f"select {n}") for n in range(300)) + SYNC,
            b"".join(close(f"m{n}") for n in range(200)) + SYNC,
        ],
        [_PREPARED, run("m250"), "deallocate all"],
    ),
    "discarded": (["set role tenant; set work_mem = 99; prepare one as select 1", "discard all"], [_WHO, _SETTINGS, _PREPARED]),
    "unnamed": ([parse("", "select $1::text || 'x'") + describe("") + SYNC], [run("", "a"), describe("") + run("", "b")]),
    "unnamed_is_gone": ([parse("", "select 1") + SYNC, "select 2"], [run("")]),
    "result_type": (
        [parse("e", "table s.changing") + SYNC, "alter table s.changing alter a type text"],
        [run("e"), "alter table s.changing alter a type int using 0", run("e")],
    ),
    "dropped_table": ([parse("f", "table s.doomed") + SYNC, "drop table s.doomed"], [run("f"), _PREPARED]),
    "old_strings": (
        ["set standard_conforming_strings = off", r"prepare old as select 'a\tb'", "reset standard_conforming_strings"],
        ["execute old"],
    ),
    "strings_in_one_query": ([r"set standard_conforming_strings = off; prepare early as select 'a\nb'"], ["execute early"]),
    "hidden_setting": ([parse("h", "show data_directory") + SYNC, "set role tenant"], [_WHO, describe("h") + SYNC]),
    "obstacles_are_gone": (
        [
            "begin; create temp table t (a int) on commit drop; select pg_advisory_xact_lock(1); commit",
            "listen x; select pg_advisory_lock(2); declare c cursor with hold for select; unlisten x;"
            " select pg_advisory_unlock(2); close c",
        ],
        ["select 1"],
    ),
}
#: A crash loses these values, and sequences skip numbers.
PLANNED_CASES = CASES | {
    "sequences": (
        ["select nextval('s.numbers')", "insert into s.log (note) values ('x')"],
        ["select lastval()", "select currval('s.numbers')", "select nextval('s.numbers'), lastval()", "discard sequences"],
    ),
}


class Pair:
    def __init__(self, stack, project, stock):
        self._ours, self._theirs = stack.enter_context(project.connect()), stack.enter_context(Wire(stock))
        self._history = []

    def do(self, steps):
        for step in steps:
            self._history.append(step[:200])
            ours, theirs = self._ours.ask(step), self._theirs.ask(step)
            assert ours == theirs, f"{ours} instead of {theirs} ({self._ours.error}) after {self._history[-20:]}"
            if ours[-1] != ("Z", b"I"):  # an error has skipped the step's COMMIT
                self.do(["rollback"])
            for name in (b"session_authorization", b"is_superuser", b"TimeZone", b"DateStyle", b"client_encoding"):
                assert self._ours.statuses[name] == self._theirs.statuses[name], name


@contextlib.contextmanager
def _pairs(project, stock, count):
    with contextlib.ExitStack() as stack:
        project.sql(SCHEMA)
        stack.enter_context(Wire(stock)).value(SCHEMA)
        yield [Pair(stack, project, stock) for _ in range(count)]


def compare(project, stock, cases, interrupt):
    """Each case in a session of its own. The second interruption shows that a restored session describes itself too."""
    with _pairs(project, stock, len(cases)) as pairs:
        for pair, (before, _) in zip(pairs, cases, strict=True):
            pair.do(before)
        interrupt()
        for pair in pairs:
            pair.do([SYNC])
        interrupt()
        for pair, (_, after) in zip(pairs, cases, strict=True):
            pair.do(after)


def at_random(project, stock, cases, interruptions, seed, rounds):
    steps, choose = [step for case in cases for half in case for step in half], random.Random(seed)
    with _pairs(project, stock, 6) as pairs:
        for _ in range(rounds):
            for pair in pairs:
                pair.do(choose.choices(steps, k=choose.randrange(25)))
            choose.choice(interruptions)()
