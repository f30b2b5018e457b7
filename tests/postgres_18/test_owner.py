"""What is new in Postgres 18 takes an owner neither to the host nor to a superuser."""

import psycopg
import pytest

from neon_services.local.services import SUPERUSER
from tests.support.owner_support import Project, Session, owner_fixture, project_fixture  # noqa: F401 - fixtures
from tests.support.shared_clusters import cluster, shared_storage  # noqa: F401 - fixtures

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]


def test_new_settings_roles_and_extensions_stay_closed(owner: Session) -> None:
    owner.run("create extension pg_buffercache")
    owner.denied(
        "set extension_control_path = '/tmp'",
        "alter database app set extension_control_path = '/tmp'",
        "grant pg_signal_autovacuum_worker to owner",
        "create extension pg_logicalinspect",
        "select pg_buffercache_evict_all()",
    )


def test_verifiers_show_neither_in_old_rows_nor_in_statistics(project: Project, owner: Session) -> None:
    project.admin("analyze pg_authid")
    samples = "select count(*) from pg_stats where tablename = 'pg_authid'"
    assert project.admin(samples) != [(0,)] and owner.value(samples) == 0
    owner.denied(
        "update pg_authid set rolconnlimit = -1 returning old.rolpassword",
        "update pg_group set groname = groname returning old.*",
    )
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="shared relation"):
        owner.run("select pg_clear_attribute_stats('pg_catalog', 'pg_authid', 'rolpassword', false)")


def test_a_virtual_column_runs_no_code_of_the_owner_for_its_reader(owner: Session) -> None:
    owner.run("create function bait(int) returns int immutable return 1")
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="user-defined function"):
        owner.run("create table trap (i int, j int generated always as (bait(i)) virtual)")


def test_scram_passthrough_logs_in_as_the_owner_only(project: Project) -> None:
    compute = project.compute
    project.admin("set password_encryption = 'scram-sha-256'; alter role owner password 'pw'")
    with project.session() as owner:
        owner.run("create extension postgres_fdw; create view who as select current_user::text as name")
        options = f"host '127.0.0.1', port '{compute.port}', dbname 'app', use_scram_passthrough 'true'"
        owner.run(f"create server loop foreign data wrapper postgres_fdw options ({options})")
        owner.run("create user mapping for owner server loop options (user 'owner')")
        owner.run("create foreign table far (name text) server loop options (table_name 'who')")
        assert owner.value("table far") == "owner"
        owner.denied(f"alter server loop options (sslkeylogfile '{compute.pgdata}/keys')")
        owner.run(f"alter server loop options (set host '{compute.process.directory}')")
        owner.run(f"alter user mapping for owner server loop options (set user '{SUPERUSER}')")
        with pytest.raises(psycopg.OperationalError, match="FATAL:  password is required"):
            owner.run("table far")
