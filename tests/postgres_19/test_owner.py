"""An owner can use what is new in Postgres 19, and it takes the owner neither to the host nor to a superuser."""

import psycopg
import pytest

from tests.support.owner_support import Project, Session, owner_fixture, project_fixture  # noqa: F401 - fixtures
from tests.support.shared_clusters import cluster, shared_storage  # noqa: F401 - fixtures

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

PUBLISHED = """select puballtables, puballsequences,
    array(select tablename::text from pg_publication_tables t where t.pubname = p.pubname and schemaname = 'owner' order by 1)
    from pg_publication p where pubname = 'most'"""


def test_an_owner_publishes_sequences_and_all_tables_but_some(project: Project, owner: Session) -> None:
    owner.run("create schema owner; create table a (); create table b ()")
    owner.run("create publication most for all tables except (table a), all sequences")
    assert owner.run(PUBLISHED) == [(True, True, ["b"])]
    owner.run("alter publication most set all tables except (table b)")
    assert owner.run(PUBLISHED) == [(True, False, ["a"])]
    owner.run("alter publication most set all sequences")
    assert owner.run(PUBLISHED) == [(False, True, [])]
    project.admin("create publication theirs")
    owner.denied("alter publication theirs set all tables", match="must be owner")


def test_an_owner_repacks_a_table_without_using_up_the_slots(owner: Session) -> None:
    owner.run("create table bloated (id int primary key); insert into bloated select generate_series(1, 20000)")
    owner.run("delete from bloated where id > 100")
    with pytest.raises(psycopg.errors.ConfigurationLimitExceeded, match="reserved for the compute"):
        for number in range(100):
            owner.run(f"select pg_create_physical_replication_slot('filler_{number}', false, true)")
    for number in range(number):  # noqa: B020 - an error drops a session's temporary slots
        owner.run(f"select pg_create_physical_replication_slot('filler_{number}', false, true)")
    owner.run("repack (concurrently) bloated")
    assert owner.run("select count(*), pg_relation_size('bloated') from bloated") == [(100, 8192)]


def test_new_settings_and_options_stay_closed(owner: Session) -> None:
    owner.run("create extension postgres_fdw; create extension pg_buffercache")
    owner.denied(
        "create server far foreign data wrapper postgres_fdw options (servicefile '/etc/passwd')",
        "create foreign data wrapper mine connection postgres_fdw_connection",
        "select pg_buffercache_mark_dirty_all()",
        "create extension pg_stash_advice",
        "select pg_create_logical_replication_slot('mine', 'pgrepack')",
    )
