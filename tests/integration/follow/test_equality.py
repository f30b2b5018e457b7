"""A logical follower equals its source after a cutover, or says where it does not."""

import asyncio

import pytest

from neon_services.compute.jobs.follow.subscriber.publication import check_publisher
from neon_services.ground.errors import NeonError
from neon_services.protocols.follow import Exclusions
from neon_services.source.sessions import connect
from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.support.backup_support import admin_shell
from tests.support.follow_support import WRITABLE, assert_same, plain_dump, repeating

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long, pytest.mark.quick]

ACTING = """
create table accounts (id int primary key, version int default 0, amount int);
create table audit (id uuid primary key default gen_random_uuid(), account int);
create function counted() returns trigger language plpgsql as
    $$begin new.version = new.version + 1; insert into public.audit (account) values (new.id); return new; end$$;
create trigger counted before insert or update on accounts for each row execute function counted();
create trigger only_there before insert on accounts for each row execute function counted();
alter table accounts enable always trigger counted, enable replica trigger only_there;
insert into accounts (id, amount) values (1, -5), (2, 7);
alter table accounts add constraint positive check (amount > 0) not valid;
comment on constraint positive on accounts is 'old rows break it';
create table parts (id int primary key) partition by list (id);
alter table parts add constraint early check (id > 0) not valid;
create table later partition of parts default;
create domain small as int;
create table tenants (id small primary key);
insert into tenants values (100);
alter domain small add constraint below check (value < 10) not valid;
alter table tenants enable row level security, force row level security;
create table invoices (id serial primary key);
insert into invoices values (3), (2027001);
alter sequence invoices_id_seq restart with 2027000;
"""
DDL_AUDIT = """
create function note_ddl() returns event_trigger language plpgsql as $$begin insert into public.audit default values; end$$;
create event trigger ddl on ddl_command_end execute function note_ddl();
alter event trigger ddl enable always;
create foreign data wrapper of_the_superuser
"""
RIGHTS = """
select m.rolname, m.rolcanlogin, m.rolcreatedb, m.rolconnlimit, m.rolconfig, r.rolname, pg_has_role(m.oid, r.oid, 'usage'),
    m.rolvaliduntil::text is null, m.rolvaliduntil = 'infinity',
    pg_has_role(m.oid, r.oid, 'member with admin option'), has_database_privilege(m.oid, 'shop', 'create with grant option')
from pg_roles m, pg_roles r
where m.rolname ~ '^(reader|lead|chief|intern|gone)' and r.rolname ~ '^(app|pg_read_all|pg_mon)' order by 1, 6
"""


def test_nothing_acts_on_replicated_rows_and_the_last_commit_arrives_unflushed(sources, follow):
    source = sources.managed(ACTING, wal_writer_delay="10s")
    source.sql("alter role mover bypassrls", DDL_AUDIT)
    with repeating(source, "select pg_current_xact_id(), pg_sleep(3)"):  # longer than the follower waits for a lock
        project = follow(source, method="logical")
    source.sql("insert into accounts (id, amount) values (3, 1)")
    assert project.compare()["state"] == "passed"
    source.fence()
    source.sql(WRITABLE, "set synchronous_commit = off", *["insert into orders (note) values ('unflushed')"] * 2)
    expected = source.program("pg_dump", "--no-publications", "shop").stdout
    assert project.cut_over()["warnings"] == []
    project.sql("alter role current_user bypassrls")
    assert_same(plain_dump(project.program(source, "pg_dump", None)), plain_dump(expected))
    assert project.sql("select rolname from pg_roles where rolsuper") == [("cloud_admin",)]


def test_rows_are_compared_at_one_moment_and_a_difference_stops_the_cutover(whole, sources, follow):
    source = sources.managed(
        "create table hot (id int primary key, n int, at timestamptz, f float8, b bytea, i interval)",
        "insert into hot select g, 0, now(), random(), 'x', '1 day' from generate_series(1, 20) g",
        "create table wide (id int primary key, pad text) with (fillfactor = 10)",
        "insert into wide select g, repeat('x', 900) from generate_series(1, 1100) g",
    )
    for setting in ("timezone = 'Asia/Tokyo'", "extra_float_digits = -3", "bytea_output = escape", "intervalstyle = iso_8601"):
        source.sql(f"alter role mover set {setting}")
    project, shell = follow(source, method="logical"), admin_shell(whole, whole.base / "comparer")
    with repeating(source, "update hot set n = n + 1", "insert into orders (note) values ('more')"):
        assert "Every table" in shell.run(documented("sudo neon-admin verify-source shop", {"shop": project.id}))
        project.sql(WRITABLE, "update wide set pad = 'y' || substr(pad, 2) where id = 1100")
        assert project.compare(max_rate_mb=50)["different"] == ["public.wide"]
    project.work("restart")
    wait_until(lambda: "public.wide differ" in project.drift(), "the follower to know it again")
    source.fence()
    assert project.refused("POST", f"{project.path}/cutover")[0] == 422
    assert "Every table" in shell.run(f"neon-admin verify-source {project.id} --recopy")
    assert "postgresql://" in shell.run(f"neon-admin cutover {project.id}")
    assert project.sql("select count(distinct pad), count(*) from wide") == [(1, 1100)]


def test_swapped_tables_are_copied_again_and_a_difference_can_be_forced(sources, follow):
    tables = (f"create table {name} as select '{name}' v; alter table {name} replica identity full" for name in "ab")
    source = sources.managed(*tables)
    project = follow(source, method="logical")
    assert project.compare()["state"] == "passed"
    with project.copied_again():
        source.sql("alter table a rename to c; alter table b rename to a; alter table c rename to b")
    assert project.sql("table a") == [("b",)]
    assert project.status()["comparison"]["state"] == "none"
    project.sql(WRITABLE, "update a set v = 'only here'")
    source.fence()
    with pytest.raises(AssertionError, match=r"rows of public\.a differ"):
        project.cut_over()
    assert "public.a differ" in project.cut_over(force=True)["warnings"][0]


def test_rows_that_diverge_after_a_comparison_stop_the_cutover(sources, follow):
    tax = "create or replace function tax(n int) returns int immutable return n * {}"
    source = sources.managed(
        "create table tags (v numeric); alter table tags replica identity full; insert into tags values (1.0), (1.00)",
        f"{tax.format(21)}; create table g (id int primary key, v int generated always as (tax(id)) stored)",
    )
    project = follow(source, method="logical")
    ((publication,),) = source.sql("select pubname from pg_publication")
    with project.copied_again():
        source.sql(f"alter publication {publication} set (publish = 'insert')")
    with project.copied_again():
        source.sql(f"{tax.format(50)}; insert into g values (2); {tax.format(21)}")
    assert project.compare()["different"] == ["public.g"]
    source.sql("update g set id = id")
    with project.copied_again():
        project.compare(recopy=True)
    assert project.compare()["state"] == "passed"
    source.sql("delete from tags where v::text = '1.00'")
    source.fence()
    with pytest.raises(AssertionError, match=r"rows of public\.tags differ"):
        project.cut_over()
    with project.copied_again():
        project.compare(recopy=True)
    project.cut_over()
    assert project.sql("select v::text from tags") == [("1.0",)]


def test_what_a_dump_would_lose_is_named_beforehand(sources):
    source = sources.managed(
        "create schema old; create table old.p (id int) partition by list (id); create table live partition of old.p default",
        "create table large with (fillfactor = 10) as select 1.0 v, repeat('x', 900) from generate_series(1, 4500)",
        "alter table large replica identity full; create table child (id int primary key references orders)",
        "create function h() returns bool return true",
        "create function ok(text) returns bool language plpgsql as 'begin return h(); end'",
        "create domain email text check (ok(value)); alter table orders add sender email default 'a'",
    )

    async def check():
        async with connect({"host": str(source.sockets), "port": source.port, "user": "postgres", "dbname": "shop"}) as session:
            await session.execute("set search_path = ''")
            return await check_publisher(session, Exclusions(["old"]))

    with pytest.raises(NeonError, match="email_check calls a function"):
        asyncio.run(check())
    source.sql("alter function ok set search_path = public; alter table child disable trigger all")
    source.sql(
        "create index broken on child (id); update pg_index set indisvalid = false where indexrelid = 'broken'::regclass"
    )
    named = {warning.rpartition(": public.")[2] for warning in asyncio.run(check())}
    assert named >= {"live", "large", "child", "broken"}


def test_roles_and_the_databases_properties_stay_equal(sources, follow):
    source = sources.managed()
    source.sql(
        "create role lead createdb; grant app to lead with admin option; grant pg_read_all_data, pg_checkpoint to reader"
    )
    source.sql("create role intern valid until 'infinity'; create role gone; grant create on database shop to gone")
    source.sql("grant app to intern" + " with inherit false, set false" * (source.major >= 16))
    project = follow(source, method="logical")
    assert "roles lose these rights: pg_checkpoint of reader" in project.warnings
    assert project.sql(RIGHTS) == source.sql(RIGHTS)
    source.sql("revoke pg_read_all_data from reader; revoke admin option for app from lead; alter role lead rename to chief")
    source.sql("drop owned by gone; drop role gone; create role reader2 login connection limit 3 in role pg_monitor")
    source.sql("grant create on database shop to intern with grant option; alter role reader set search_path = 'a b', c")
    source.sql("alter role reader2 set default_transaction_read_only = off")
    assert "the roles reader2 have their own" in project.drift()
    assert project.sql(RIGHTS) == source.sql(RIGHTS)

    source.sql("alter role reader2 reset all", "alter system set timezone = 'Asia/Tokyo'", "select pg_reload_conf()")
    source.fence()
    assert project.compare()["state"] == "passed"
    with repeating(source, "begin read write; insert into orders default values; commit"):
        wait_until(lambda: project.sql("select 1 from orders offset 1"), "writes in spite of the fence")
        for _ in range(5):
            assert project.refused("POST", f"{project.path}/cutover")[0] == 423
    with source.connect("shop", application_name="of the provider"):
        assert "of the provider" in project.cut_over()["warnings"][0]
    for query in (RIGHTS, "show timezone", "select count(*) from orders"):
        assert project.sql(query) == source.sql(query)


def test_a_copy_that_fails_has_postgress_error_and_its_table(sources, follow):
    source = sources.managed("alter table orders add constraint only_there check (current_user <> 'cloud_admin')")
    project = follow(source, method="logical", waits=False).wait_for("waiting", "the copy of table public.orders fails")
    assert 'violates check constraint "only_there"' in project.last["message"] and "first" not in project.last["message"]


def test_a_database_in_sql_ascii_keeps_the_bytes_of_its_comments(sources, follow):
    source = sources.managed()
    source.sql("update pg_database set encoding = 0, datcollate = 'C', datctype = 'C' where datname = 'shop'")
    source.sql(r"comment on table orders is E'caf\xe9'")
    project = follow(source, method="logical")
    with project.copied_again():
        source.sql(r"comment on table orders is E'caf\xe8'")
    source.fence()
    assert project.wait_for().cut_over()["lsn"] != "0/0"
    assert project.sql("select convert_to(obj_description('orders'::regclass), 'SQL_ASCII')") == [(b"caf\xe8",)]
