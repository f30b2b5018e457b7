"""TimescaleDB keeps a catalog of its own, which copies, the undo and logical following must not take apart."""

import psycopg
import pytest

from neon_services.compute.jobs.follow.subscriber.publication import unpublishable
from tests.harness.waiting import wait_until
from tests.oracles.extensions.support import WithExtensions
from tests.support.api_support import ApiProject
from tests.support.failover_support import running_whole
from tests.support.masking_support import KEEP_THE_REST, copy, rule
from tests.support.row_history import ask, commit, position

pytestmark = pytest.mark.long

SCHEMA = """
create extension timescaledb;
create table devices (id int primary key);
insert into devices values (1), (2);
create table m (t timestamptz, device int references devices, email text check (email <> ''), primary key (t, device));
select create_hypertable('m', 't', 'device', 2, chunk_time_interval => interval '5 days');
insert into m select '2026-01-01'::timestamptz + g * interval '1 day', g % 2 + 1, 'secret' from generate_series(1, 20) g;
create schema "Odd name";
create table "Odd name"."100% 'n'" (n int primary key);
create function newest() returns int stable return 30;
select create_hypertable($$"Odd name"."100% 'n'"$$, 'n', chunk_time_interval => 10);
select set_integer_now_func($$"Odd name"."100% 'n'"$$, 'newest');
insert into "Odd name"."100% 'n'" select generate_series(1, 30);
create index on m (lower(email));
create function same() returns trigger language plpgsql as 'begin return new; end';
create trigger same before insert on m for each row execute function same();
create table notes (n int references "Odd name"."100% 'n'");
insert into notes values (25);
create view recent as select * from m;
grant select on m to public
"""
DEFINITIONS = [
    "select * from timescaledb_information.dimensions order by 1, 2, 3",
    "select hypertable_name, owner from timescaledb_information.hypertables order by 1",
    "select pg_get_constraintdef(oid) from pg_constraint where conrelid = 'm'::regclass order by 1",
    "select indexdef from pg_indexes where schemaname in ('public', 'Odd name') order by 1",
    "select tgname from pg_trigger where tgrelid = 'm'::regclass and not tgisinternal order by 1",
    "select relacl::text from pg_class where oid = 'm'::regclass",
]
INSERT = "insert into m values ('2026-01-03 01:00', 1, 'new')"


@pytest.fixture(scope="module")
def whole():
    with running_whole("hypertables", kind=WithExtensions) as running:
        yield running


@pytest.fixture
def project(whole):
    (project := ApiProject(whole)).sql(SCHEMA)
    yield project
    project.api("DELETE", project.path)


@pytest.mark.parametrize(
    ("rules", "rows"), [(None, []), ([rule("m.email", masking_value="x"), KEEP_THE_REST], [("x", 20)])], ids=["empty", "masked"]
)
def test_a_copy_has_hypertables_that_work(project, rules, rows):
    branch = copy(project, rules)
    assert [project.sql(query, branch=branch) for query in DEFINITIONS] == list(map(project.sql, DEFINITIONS))
    assert project.sql("select email, count(*) from recent group by 1", branch=branch) == rows
    project.sql("insert into devices values (1) on conflict do nothing", INSERT, branch=branch)
    with pytest.raises(psycopg.errors.UniqueViolation):
        project.sql(INSERT, branch=branch)
    assert project.sql("select count(*) from only m", branch=branch) == [(0,)]
    strays = "select count(*) from pg_class where relname ~ '^_hyper.*chunk$' and oid not in (select inhrelid from pg_inherits)"
    assert project.sql(strays, branch=branch) == [(0,)]
    project.sql("select drop_chunks('m', older_than => now())", branch=branch)


def test_the_name_of_a_hypertable_finds_and_undoes_its_rows(project):
    since, before = position(project), project.sql("table m order by t")
    mistake = commit(project, "delete from m where device = 1")
    assert [one["id"] for one in ask(project, "transactions", since=since, tables=["m"])["transactions"]] == [mistake["id"]]
    assert "cannot disable the triggers of public.m" in ask(project, "undo", transaction_id=mistake["id"])
    project.sql(ask(project, "undo", transaction_id=mistake["id"], tables=["m"], fire_triggers=True)["sql"])
    assert project.sql("table m order by t") == before


@pytest.mark.parametrize(
    "mistake",
    ["select drop_chunks('m', older_than => '2026-01-16'::timestamptz)", "insert into m values ('2027-01-01', 1, 'a')"],
)
def test_an_undo_leaves_the_catalog_of_chunks_alone(project, mistake):
    transaction = commit(project, mistake)
    chunks = project.sql("table _timescaledb_catalog.chunk")
    undo = ask(project, "undo", transaction_id=transaction["id"], skip_conflicts=True, fire_triggers=True)
    assert "belongs to extension timescaledb" in str(undo["notes"])
    assert ("copy its rows into public.m" in str(undo["notes"])) == ("drop_chunks" in mistake)
    project.sql(undo["sql"])
    assert project.sql("table _timescaledb_catalog.chunk") == chunks
    project.sql(INSERT)


async def test_logical_following_refuses_hypertables(project):
    async with await psycopg.AsyncConnection.connect(project.conninfo()) as source:
        assert "are hypertables or their chunks" in await unpublishable(source)


def test_many_databases_leave_workers_for_others(project):
    for number in range(9):
        project.sql(f"create database d{number}")
        project.sql("create extension timescaledb", database=f"d{number}")
    schedulers = "select count(*) from pg_stat_activity where backend_type ~ 'Scheduler' and datname ~ '^d'"
    wait_until(lambda: project.sql(schedulers) == [(9,)], "a scheduler for each")
    assert "Workers Launched: 1" in str(project.sql("set debug_parallel_query = on", "explain analyze select 1"))
