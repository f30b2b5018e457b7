"""Random writes and migrations on a stock server that is followed logically.

Invariants: the follower catches up with no operator, and whenever it agrees to a cutover, a dump equals the source's.
"""

import urllib.error
from collections import Counter
from random import Random

import psycopg

from debian_images.shell import say
from tests.oracles.differential import statements
from tests.support.control_plane_support import running_whole
from tests.support.follow_support import Follows, Sources

_TABLES, _ROUND = ("t1", "t2", "t3"), 25
_START = (
    "create sequence s1; create sequence s2; create type mood as enum ('a'); create table log (id serial primary key, n int)",
    "create function note() returns trigger language plpgsql as 'begin insert into public.log (n) values (0); return old; end'",
)


def _migration(random, table):
    number, column = random.randint(0, 9), f"c{random.randint(1, 3)}"
    alter, other = f"alter table {table}", random.choice([name for name in _TABLES if name != table])
    plain = (
        f"{alter} add {column} {random.choice(('int', 'float8 default random()', 'date default now()', 'serial', 'mood'))}",
        f"{alter} add {column} int generated always as (id * {number}) stored",
        f"{alter} rename {column} to c{random.randint(1, 3)}",
        f"{alter} alter n set default {number}",
        f"{alter} alter body type text using upper(body)",
        f"{alter} add constraint k{number} check (id <> {number}) not valid",
        f"{alter} replica identity {random.choice(('full', 'default'))}",
        f"{alter} rename to swap; alter table {other} rename to {table}; alter table swap rename to {other}",
        f"drop table {table} cascade; create table {table} (id int primary key, n int, body text)",
        f"create trigger note after delete on {table} for each row execute function note(); {alter} enable always trigger note",
        f"create or replace view v as select id from {table} where id between {number} and 20 and id in (1, 2)",
        f"create or replace function f() returns int return {number}",
        f"drop policy if exists p on {table}; create policy p on {table} using (id > {number})",
        f"alter type mood add value if not exists 'm{number}'",
        f"grant {random.choice(('select', 'update (n)'))} on {table} to reader",
        f"alter sequence s1 increment {number + 1}",
    )
    write, fill = statements.change_rows(random, table), f"update {table} set {{}} = id"
    compound = (
        [f"{alter} add {column} int", fill.format(column), f"{alter} alter {column} set not null"],
        [f"{alter} add brief int", fill.format("brief"), f"{alter} drop brief"],
        [f"{alter} rename n to away", fill.format("away"), f"{alter} rename away to n"],
        [f"{alter} alter body type text using body || '{number}'", write],
    )
    usual = statements.alter_table(random, table)
    usual += f"; alter table {table}_copy replica identity full" if "_copy" in usual else ""
    usual = [] if "unlogged" in usual else [usual]  # Postgres refuses to make a published table unlogged
    return random.choices(([random.choice(plain)], usual, random.choice(compound)), (5, 4, 1))[0]


def _step(random):
    table = random.choice(_TABLES)
    if random.random() < 0.3:
        return _migration(random, table)
    choices = statements.change_rows(random, table), statements.next_value(random, "s1"), statements.maintain(random, table)
    return random.choices(choices, (8, 1, 1))


def _agrees(project):
    try:
        project.api("POST", f"{project.path}/cutover", {"dry_run": True})
    except urllib.error.HTTPError as error:
        assert error.code in (422, 423)
        return False
    return project.status()["comparison"]["state"] == "passed"


def _compare(project, source):
    with project.short_branch() as branch:
        project.assert_equals_restored(source, branch=branch)


def run(seed, steps):
    """What was done. The seed fixes the statements, but not the moments at which the follower looks."""
    random, tally = Random(seed), Counter()
    with running_whole("logical") as whole, Sources(whole.base) as sources:
        source = sources.managed(*_START, *(statements.create_table(random, table) for table in _TABLES))
        project = Follows.begin(whole, source, method="logical").wait_for()
        project.become_superuser()
        for number in range(1, steps + 1):
            for statement in _step(random):
                try:
                    source.sql("set role app", f"set synchronous_commit = {random.choice(('on', 'off'))}", statement)
                except psycopg.DatabaseError as error:
                    assert not isinstance(error, psycopg.OperationalError), f"following has broken the source: {error}"
                    tally["failed statements"] += 1
                    break
                say(statement[:160])
                tally["migrations" if statement.startswith(("alter", "create", "drop", "grant")) else "other statements"] += 1
            if random.random() < 0.08 and _agrees(project):
                _compare(project, source)
                tally["comparisons between two rounds"] += 1
            if number % _ROUND == 0 or number == steps:
                assert project.settle().compare(only_new=True)["state"] == "passed", project.status()
                _compare(project, source)
                say(f"-- equal after {number} steps")
        source.fence()
        project.cut_over()
        project.assert_equals_restored(source)
    assert tally["failed statements"] < steps / 2 and tally["migrations"], tally
    return tally
