"""A managed service: logical replication, as a role without superuser rights."""

import asyncio
import json
from datetime import datetime

import psycopg
import pytest

from neon_services.compute.jobs.follow.subscriber.dumps import dump
from neon_services.compute.jobs.follow.subscriber.scope import Scope
from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.support.api_support import now
from tests.support.backup_support import admin_shell
from tests.support.follow_support import PASSWORD, WRITABLE, Follows, Refusal, assert_same, plain_dump

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

SCHEMA = """
create type mood as enum ('sad', 'glad');
create schema "Odd name";
create table "Odd name"."it's 100%" (id int generated always as identity primary key, m mood check (m <> 'sad'),
    code varchar(5) check (code in ('a', 'b')), double int generated always as (id * 2) stored);
insert into "Odd name"."it's 100%" (m) values ('glad');
create table parts (id int primary key, o int references orders) partition by range (id);
create table low partition of parts for values from (0) to (100);
insert into parts values (1, 1);
create view recent as select * from orders where id > 0;
create materialized view counted as select count(*) from orders;
create function stamp() returns trigger language plpgsql as $$begin new.note = trim(new.note); return new; end$$;
create trigger stamp before insert on orders for each row execute function stamp();
create unlogged table cache (n int);
grant select on orders to reader;
"""
_LIKE_A_HEADER = "\n--\n-- Name: other; Type: TABLE; Schema: public; Owner: app\n--\n"


@pytest.fixture
def source(sources):
    return sources.managed(SCHEMA)


def test_branches_and_cutover(source, follow):
    project = follow(source, method="logical")
    source.sql("insert into orders (note) values ('second'), ('third')", "delete from orders where note = 'third'")
    with project.short_branch() as branch:
        dumps = project.program(source, "pg_dump", branch), source.program("pg_dump", "--no-publications", "shop").stdout
        # Restoring a dump changes the spelling of this constraint, which must not count as drift.
        assert_same(*([line for line in plain_dump(text) if "code_check" not in line] for text in dumps))
        assert project.sql("select count(*) from pg_subscription", branch=branch) == [(0,)]
        assert project.sql("insert into orders (note) values ('here') returning id", branch=branch) == [(4,)]
    assert project.sql("select count(*) from orders") == [(2,)]
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        project.sql("delete from orders")

    project.work("restart")
    assert "takes writes" in wait_until(
        lambda: (m := project.refused("POST", f"{project.path}/cutover")[1]).count("ALTER") and m, "it"
    )
    source.sql("alter role app login")
    with psycopg.connect(host=str(source.sockets), port=source.port, user="app", dbname="shop", autocommit=True) as old:
        source.sql("alter database shop set default_transaction_read_only = on")
        assert "may still write" in project.refused("POST", f"{project.path}/cutover")[1]
        old.execute("insert into orders (note) values ('last')")
    project.cut_over()
    assert project.sql("insert into orders (note) values ('here') returning id") == [(5,)]
    assert project.sql("select note from orders order by id") == [("first",), ("second",), ("last",), ("here",)]
    wait_until(lambda: source.slots() == source.sql("table pg_publication") == [], "the source to be left clean")


def test_a_branch_never_has_the_rows_of_a_migration_without_its_ddl(source, follow):
    source.sql("set role app; create table version as select 1 v; alter table version replica identity full")
    project = follow(source, method="logical")
    password = project.api("POST", f"{project.of()}/roles/reader/reset_password")["role"]["password"]
    project.settle().wait_first_time(source)
    state = "select v, (select count(*) from pg_attribute where attname = 'price') from version"
    before = now()
    with project.copied_again(), source.connect("shop") as holding:
        holding.execute("begin; select pg_current_xact_id()")  # the fresh copy's slot waits for this transaction
        source.sql("begin; alter table orders add price int; update version set v = 2; commit")
        made = project.api("POST", f"{project.path}/branches", {"endpoints": [{"type": "read_write"}]})
        assert "schema has changed (table public.orders)" in made["operations"][0]["warning"]
        assert project.sql(state, branch=made["branch"]["id"]) == [(1, 0)]
        copy = wait_until(lambda: [one for name, one in project.branches().items() if "fresh-copy" in name], "the copy")[0]
        during = now()
        assert project.sql(state) == project.sql(state, branch=project.branch()) == [(1, 0)]
        assert project.refused("POST", f"{project.path}/cutover", {})[0] == 423
        assert project.refused("POST", f"{project.path}/branches", {"branch": {"parent_id": copy["id"]}})[0] == 422
        assert project.refused("DELETE", project.of(copy["id"]))[0] == 422
        meanwhile = project.add_role("meanwhile")
        holding.execute("commit")
    assert project.sql(state) == project.sql(state, branch=project.branch()) == [(2, 1)]
    assert project.logs_in("reader", password) and project.logs_in("meanwhile", meanwhile)
    assert not any("fresh-copy" in name for name in project.branches()) and len(source.slots()) == 1
    first, last = map(datetime.fromisoformat, (before, during))
    for step in range(5):
        moment = (first + (last - first) * step / 4).isoformat()
        assert project.sql(state, branch=project.branch(parent_timestamp=moment)) == [(1, 0)]
    project.restore(made["branch"]["id"], project.main)
    assert project.sql(state, branch=made["branch"]["id"]) == [(2, 1)]


def test_a_forced_cutover_during_a_fresh_copy_gets_the_last_verified_state(source, follow):
    project = follow(source, method="logical")
    source.sql(
        "begin; set role app; create table keyless (n int); insert into orders (note) values ('of the migration'); commit"
    )
    project.wait_for("waiting", "keyless have no replica identity")
    assert source.slots() == []
    assert "forced" in project.cut_over(force=True)["warnings"][0]
    assert project.sql("insert into orders (note) values ('here')", "select note from orders") == [("first",), ("here",)]
    assert list(project.branches()) == ["main"]


def test_a_copy_of_an_earlier_release_is_replaced(source, follow):
    project = follow(source, method="logical")
    project.become_superuser()
    with project.copied_again():
        project.sql(WRITABLE, """comment on subscription neon_follow is '{"shapes": {}, "stuck_lsn": -1}'""")
        source.sql("insert into orders (note) values ('second')")
    assert project.notes() == ["first", "second"]


def test_the_copy_of_a_table_gives_way_to_a_migration(source, follow):
    slow = (
        "create function slow() returns bool language sql as $$select current_user <> 'cloud_admin' or pg_sleep(1)::text = ''$$"
    )
    source.sql("set role app", slow)
    source.sql("set role app; create table large (id int primary key check (public.slow()), pad text)")
    source.sql("insert into large select g, repeat('x', 1000) from generate_series(1, 30000) g")
    project = follow(source, method="logical", waits=False)
    wait_until(lambda: source.sql("select 1 from pg_stat_progress_copy where relid = 'large'::regclass"), "the copy")
    source.sql("set lock_timeout = '20s'; alter table large drop constraint large_check")
    assert project.wait_for().sql("select count(*) from large") == [(30000,)]


def dumped(source):
    """The objects whose change the follower looks for."""
    conninfo = f"host={source.sockets} port={source.port} user=postgres dbname=shop"
    return asyncio.run(dump(source.bin, conninfo, Scope([]), "the source's", is_sql_ascii=False)).objects


def drift_of(project):
    return project.api("POST", f"{project.path}/branches", {})["operations"][0].get("warning", "")


def test_changes_of_access_and_behaviour_lead_to_a_fresh_copy(source, follow):
    source.sql(
        "create policy own on parts to reader, app using (id in (select 1))", "revoke connect on database shop from public"
    )
    source.sql("alter role reader set work_mem = '5MB'", "alter role app in database shop set search_path = 'Odd name', public")
    source.sql(
        "alter database shop set lock_timeout = '1h'", "set role app", "create function vat(n int) returns int return n * 1 + 2"
    )
    project = follow(source, method="logical").settle()
    settings = "select setrole::regrole::text, setdatabase <> 0, setconfig from pg_db_role_setting order by 1"
    for query in (settings, "select has_database_privilege('reader', 'shop', 'connect')"):
        assert project.sql(query) == source.sql(query)
    source.sql("grant insert on orders to reader")
    assert "a privilege of TABLE orders" in drift_of(project)
    for change, named in [
        ("alter policy own on parts using (id = 2)", "policy public.parts own"),
        ("revoke select on orders from reader", "a privilege of TABLE orders"),
        ("grant update (note) on orders to reader", "a privilege of COLUMN orders.note"),
        ("create or replace view recent as select * from orders where id > 5", "view public.recent"),
        ("alter table orders disable trigger stamp", "trigger public.orders stamp"),
        ("alter sequence orders_id_seq increment 5", "sequence public.orders_id_seq"),
        ("create or replace function vat(n int) returns int return n * (1 + 2)", "function public.vat"),
        ("alter default privileges for role app grant select on tables to reader", "default acl"),
        ("alter table low alter o set statistics 5", "table public.low"),
        ("grant create on schema public to reader", "a privilege of SCHEMA public"),
        ("alter view recent owner to reader", "view public.recent"),
        (
            f"create or replace function vat(n int) returns int language sql as '{_LIKE_A_HEADER}select n'",
            "function public.vat",
        ),
    ]:
        old = dumped(source)
        source.sql(change)
        changed = str([str(name) for name, _ in old.items() ^ dumped(source).items()])
        assert named in changed and "public.other" not in changed
    with project.settle().short_branch() as branch:
        project.assert_equals_restored(source, branch)


def test_ddl_that_changes_rows_leads_to_a_fresh_copy(source, follow):
    source.sql("set role app", "create table d (id int primary key references orders, a int, b text)")
    source.sql("insert into d values (1, 1, 'one')")
    project = follow(source, method="logical")
    filled = "alter table d add c timestamptz default now()"
    for change in ("alter table d alter a type int using a * 100", "alter table d drop b, add b text", filled):
        with project.copied_again():
            source.sql(change)
        assert project.sql("table d") == source.sql("table d")
    source.sql("truncate d", "vacuum full orders")
    assert drift_of(project) == ""


@pytest.mark.parametrize(
    "referencing",
    [
        "create table r (id int primary key references runs) partition by range (id); create table r1 partition of r default",
        "create unlogged table r (id int primary key references runs)",
    ],
    ids=["partitioned", "unlogged"],
)
@pytest.mark.parametrize("partitions", ["", "partition by hash (id)"], ids=["of a table", "of partitions"])
def test_a_truncate_arrives_although_it_does_not_name_a_referencing_table(source, follow, referencing, partitions):
    source.sql("set role app", f"create table runs (id int primary key) {partitions}", referencing)
    if partitions:
        source.sql("set role app", "create table runs1 partition of runs for values with (modulus 1, remainder 0)")
    source.sql("insert into runs values (1); insert into r values (1)")
    project = follow(source, method="logical")
    source.sql("truncate runs cascade", "insert into runs values (2)")
    wait_until(lambda: project.sql("table runs") == [(2,)], "the rows")
    assert project.wait_for().sql("table r") == []
    with pytest.raises(psycopg.errors.FeatureNotSupported):
        project.sql(WRITABLE, "truncate runs")


def test_changes_that_were_undone_and_changes_here_need_no_operator(source, follow):
    project = follow(source, method="logical")
    with project.copied_again():
        source.sql("alter table low rename to lower; insert into lower values (2); alter table lower rename to low")
    with project.copied_again():
        source.sql("alter table orders add gone int; update orders set gone = 1; alter table orders drop gone")
    with project.copied_again():
        project.sql(WRITABLE, "set role app; alter table orders add only_here int")
    for query in ("table parts order by 1", "table orders"):
        assert project.sql(query) == source.sql(query)


def test_a_retry_gets_past_a_conflict_and_a_lost_slot(source, follow):
    project = follow(source, method="logical")
    project.sql(WRITABLE, "insert into orders values (2, 'only here')")
    source.sql("insert into orders (note) values ('second')")
    project.wait_for("waiting", "A retry makes a fresh copy")
    with project.copied_again():
        project.api("PATCH", f"{project.path}/follow", {})
    assert project.notes() == ["first", "second"]
    source.sql("select pg_terminate_backend(active_pid, 5000), pg_drop_replication_slot(slot_name) from pg_replication_slots")
    source.sql("insert into orders (note) values ('third')")
    project.wait_for("stopped", "A retry makes a fresh copy")
    wait_until(lambda: source.sql("table pg_publication") == [], "the source to be left clean")
    with project.copied_again():
        project.api("PATCH", f"{project.path}/follow", {})
    assert project.notes() == ["first", "second", "third"]


def test_a_table_that_loses_its_key_is_unpublished_until_it_has_one(source, follow):
    project = follow(source, method="logical")
    source.sql('alter table "Odd name"."it\'s 100%" drop constraint "it\'s 100%_pkey"')
    project.wait_for("waiting", "have no replica identity")
    source.sql(
        """update "Odd name"."it's 100%" set code = 'a'""", """alter table "Odd name"."it's 100%" add primary key (id)"""
    )
    project.wait_for()
    assert project.sql("""select code from "Odd name"."it's 100%" """) == [("a",)]


def test_a_table_becomes_unlogged_as_the_manual_says(source, follow):
    project = follow(source, method="logical")
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
        source.sql("alter table low set unlogged")
    with project.copied_again():
        source.sql(f"alter publication {project.status()['slot']} drop table low; alter table low set unlogged")
    assert project.sql("select relpersistence from pg_class where relname = 'low'") == [("u",)]


def test_maintenance_at_the_source_needs_no_fresh_copy(source, follow):
    source.sql("set role app; create table kept (id int primary key, n int); create index by_n on kept (n)")
    timeline = (project := follow(source, method="logical")).timeline()
    source.sql("cluster kept using kept_pkey", "refresh materialized view counted", "create temp table brief ()")
    project.settle()
    source.sql(
        "cluster kept using by_n", "vacuum full kept", "reindex table kept", "insert into orders (note) values ('later')"
    )
    assert project.settle().notes() == ["first", "later"] and project.timeline() == timeline


def test_what_would_break_the_source_is_refused(sources, source, follow):
    for change, undo, message in [
        ("set role app; create table keyless (n int)", "drop table keyless", "keyless have no replica identity"),
        ("select lo_create(1)", "select lo_unlink(1)", "postgres own large objects that cannot be read"),
        ("create materialized view closed as select 1", "drop materialized view closed", "closed cannot be read in full"),
        ("create table theirs (n int primary key)", "drop table theirs", "theirs belong to others"),
        ("alter table low enable row level security, force row level security", "drop table low", "cannot be read in full"),
        ("set role app; create table j (v json); alter table j replica identity full", "drop table j", "public.j has no key"),
        (
            "create function a(text) returns text immutable language plpgsql as 'begin return $1 || null::mood; end';"
            " alter table orders add constraint by_a check (a(note) is null)",
            "drop function a cascade",
            "by_a on table public.orders calls a function that depends on the search_path",
        ),
        (
            "create function w() returns bool language plpgsql as 'begin delete from public.orders; return true; end';"
            " alter table orders add constraint by_w check (w()) not valid",
            "drop function w cascade",
            "by_w on table public.orders fails a read-only check: .* exclude the table .*cannot execute DELETE",
        ),
        (
            "create function r() returns bool language plpgsql as 'begin raise ''too old''; end';"
            " alter table orders add constraint by_r check (r()) not valid",
            "drop function r cascade",
            "by_r on table public.orders fails a read-only check: .*too old",
        ),
    ]:
        source.sql(change)
        with pytest.raises(Refusal, match=message):
            follow(source, method="logical")
        source.sql(undo)
    source.stop()
    source.start("-c synchronous_standby_names='*'")
    with pytest.raises(Refusal, match="wait for this cluster"):
        follow(source, method="logical")
    with pytest.raises(Refusal, match="wal_level = logical"):
        follow(sources.primary(), method="logical")
    assert source.slots() == source.sql("table pg_publication") == []


def test_deleting_the_project_leaves_the_source_clean(whole, source):
    shell = admin_shell(whole, whole.base / "subscriber", PGPASSWORD=PASSWORD)
    command = documented("sudo neon-admin import-project shop --follow=logical", {"db1": "127.0.0.1", "5432": source.port})
    made = shell.run(f'printf %s "$PGPASSWORD" | {command} --json')
    project = Follows.existing(whole, json.loads(made)["rows"][0]["project_id"])
    assert len(source.slots()) == 1
    project.api("DELETE", project.path)
    wait_until(lambda: source.slots() == source.sql("table pg_publication") == [], "the source to be left clean")
    whole.control.operate("DELETE", f"/project/{project.id}")
