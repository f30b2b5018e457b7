"""Stand-ins for managed services: a stock server with the roles, schemas and restrictions that their documentation names."""

import pytest

from tests.support.follow_support import PASSWORD, Refusal

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]


def extension(name, schema):
    """One that no compute has, with a privilege on a member."""
    return f"""
        create schema if not exists {schema}; create extension tsm_system_rows schema {schema};
        grant execute on function {schema}.system_rows to app;
        update pg_extension set extname = '{name}' where extname = 'tsm_system_rows'"""


SUPABASE = f"""
create role supabase_auth_admin; create role supabase_storage_admin;
grant pg_read_all_data to mover; alter role mover bypassrls;
create schema auth authorization supabase_auth_admin create table users (id serial primary key);
create schema storage authorization supabase_storage_admin create table objects (name text);
create function auth.uid() returns int language sql as 'select 1';
create function storage.watch() returns event_trigger language plpgsql as 'begin end';
create event trigger watch on sql_drop execute function storage.watch();
insert into auth.users values (1);
alter table orders add owner int default 1 references auth.users, enable row level security;
comment on constraint orders_owner_fkey on orders is 'who has ordered';
create policy own on orders using (owner = auth.uid()); {extension("supabase_vault", "vault")}"""
RDS = "create role rds_superuser role mover; create role rdsadmin superuser login;"
RDS += "alter role rdsadmin set default_transaction_read_only = off;"
#: With a part of the warnings that each must give.
PROVIDERS = {
    "supabase": (SUPABASE, "constraint orders_owner_fkey on table public.orders"),
    "rds": (RDS + extension("aws_commons", "public"), "aws_commons"),
    "aurora": (
        f"{RDS} revoke execute on function pg_stat_get_wal_receiver from public; {extension('apg_plan_mgmt', 'apg')}",
        "apg_",
    ),
    "cloud-sql": (f"create role cloudsqlsuperuser; {extension('google_vacuum_mgmt', 'google_vacuum_mgmt')}", "google_vacuum"),
    "azure": (
        f"create role azure_pg_admin; {extension('azure', 'public')};grant execute on function pg_switch_wal to azure_pg_admin",
        "azure",
    ),
    "neon": (
        "create role neon_superuser role mover; create role cloud_admin superuser;"
        "create role neondb_owner in role neon_superuser;"
        f"create schema neon_migration create table migration_id (id int); {extension('neon', 'neon')}",
        "neon_migration",
    ),
}


@pytest.mark.parametrize("provider", PROVIDERS)
def test_the_customers_tables_move_and_none_stays_behind_unnamed(sources, follow, provider):
    (setup, warning), source = PROVIDERS[provider], sources.managed()
    source.sql(setup)
    exclude = {"schemas": ["storage", "vault"], "tables": ["auth.*"]} if provider == "supabase" else {}
    if exclude:
        with pytest.raises(Refusal, match=r"--exclude-schema 'storage' --exclude-schema 'vault' --exclude-table 'auth\.\*'"):
            follow(source, method="logical")
    project = follow(source, method="logical", exclude=exclude)
    assert warning in " ".join(project.warnings)
    project.api("PATCH", f"{project.path}/follow", {"source": {"password": PASSWORD}})
    project.role = "neondb_owner_2" if provider == "neon" else project.role
    source.fence()
    project.cut_over()
    for query in ("table orders", "table pg_policies"):
        assert project.sql(query) == source.sql(query)


def test_the_database_postgres_gets_the_sources_collation(sources, follow):
    source = sources.primary("--locale-provider=icu", "--icu-locale=de", wal_level="logical")
    words = "create table words (w text primary key); insert into words values ('B'), ('a')"
    source.sql("alter database postgres owner to mover", "set role mover", words, database="postgres")
    project = follow(source, method="logical", login={"dbname": "postgres"})
    with project.copied_again():
        source.sql("alter table words add n int", database="postgres")
    source.fence("postgres")
    project.cut_over()
    assert project.sql("select w from words order by w", database="postgres") == [("a",), ("B",)]


def test_exclusions_by_option(sources, follow):
    source = sources.managed('create table "Log 1" (id serial)', 'create view recent as table "Log 1"')
    source.sql("create schema theirs create table t (n int)", extension("unknown", "public"))
    exclude = {"extensions": [], "schemas": [], "tables": []}
    for refusal, kind, name in (
        ("lack the extension unknown", "extensions", "unknown"),
        ("theirs.t have no replica identity", "schemas", "theirs"),
        ("Log 1", "tables", "public.Log *"),
        ("view public.recent need what is left out", "tables", "public.recent"),
    ):
        with pytest.raises(Refusal, match=refusal):
            follow(source, method="logical", exclude=exclude)
        exclude[kind].append(name)
    with pytest.raises(Refusal, match=r"no table 'recent' to exclude: give SCHEMA\.TABLE"):
        follow(source, method="logical", exclude={"tables": ["recent"]})
    assert source.slots() == []
    project = follow(source, method="logical", exclude=exclude)
    source.sql('create table "Log 2" (n int)', "alter table theirs.t add m int")
    assert project.compare()["state"] == "passed"
    assert project.sql("select relname from pg_stat_user_tables") == [("orders",)]
