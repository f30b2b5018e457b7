"""Each application begins its database, is followed in both ways, and then runs its remaining migrations and some work."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.clients import INSTALLED
from tests.harness.waiting import wait_until
from tests.support.control_plane_support import running_whole
from tests.support.follow_support import Follows, Refusal, Sources

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

#: What a migration tool sees of the schema, and the table in which it keeps the version.
STATE = """
select md5((select string_agg(concat_ws(' ', attrelid::regclass, attname, format_type(atttypid, atttypmod), attnotnull), ','
    order by attrelid::regclass::text collate "C", attname) from pg_attribute join pg_class c on c.oid = attrelid
    where relnamespace = 'public'::regnamespace and relkind = 'r' and attnum > 0 and not attisdropped)),
    (select count(*) from public.django_migrations)"""
#: It records the source's state at the end of each transaction that has DDL or changes the version.
RECORDER = f"""
create schema recorder;
create table recorder.states (xid xid8 primary key, schema text, version bigint);
create function recorder.note() returns void language sql security definer set search_path = public as $$
    insert into recorder.states select pg_current_xact_id(), * from ({STATE}) state
    on conflict (xid) do update set schema = excluded.schema, version = excluded.version$$;
create function recorder.after_ddl() returns event_trigger language plpgsql security definer
    as 'begin perform recorder.note(); end';
create function recorder.after_rows() returns trigger language plpgsql security definer
    as 'begin perform recorder.note(); return null; end';
create trigger recorder after insert on django_migrations execute function recorder.after_rows();
create event trigger recorder on ddl_command_end execute function recorder.after_ddl()"""
WITHOUT_KEY = """
select format('alter table %s replica identity full', oid::regclass) from pg_class c where oid >= 16384 and relkind = 'r'
and relreplident = 'd' and not exists (select from pg_index where indrelid = c.oid and indisprimary)"""
MLFLOW = """
import alembic.command, mlflow, sqlalchemy
from mlflow.store.db import utils
url = "postgresql:///shop"
"""


def wagtail(run, directory):
    run("-m", "wagtail.bin.wagtail", "start", "cms", ".")
    database = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "shop"}}
    applications = "from .base import INSTALLED_APPS; INSTALLED_APPS += ['django.contrib.postgres']"
    (directory / "cms/settings/local.py").write_text(f"{applications}\nDATABASES = {database}")
    run("manage.py", "migrate", "wagtailcore", "0070")
    yield
    for command in ("migrate", "update_index"):
        run("manage.py", command)


def synapse(run, directory):
    database = {"name": "psycopg2", "allow_unsafe_locale": True, "args": {"dbname": "shop"}}
    config = {"server_name": "localhost", "report_stats": False, "trusted_key_servers": [], "database": database}
    (directory / "config").write_text(json.dumps(config | {"signing_key": f"ed25519 a {'A' * 43}"}))
    command = "-m", "synapse._scripts.update_synapse_database", "--database-config", "config"
    run(*command)
    yield
    run(*command, "--run-background-updates")


def mlflow(run, _):
    first = "utils.InitialBase.metadata.create_all(sqlalchemy.create_engine(url))"
    run("-c", f"{MLFLOW}{first}; alembic.command.upgrade(utils._get_alembic_config(url), '+4')")
    yield
    work = "mlflow.set_tracking_uri(url); mlflow.log_params({'rate': 0.1}); mlflow.log_metrics({'a': 1 / 3, 'b': float('nan')})"
    run("-c", f"{MLFLOW}utils._upgrade_db(sqlalchemy.create_engine(url)); {work}")


@pytest.fixture(scope="module")
def whole():
    with running_whole("applications") as running:
        yield running


def add_replica_identities(source):
    source.sql("set session authorization app", *(statement for (statement,) in source.sql(WITHOUT_KEY)))


def begin(source, application, directory):
    """The application's steps, of which the first has run."""
    source.sql("alter role app login")
    login = {"PGHOST": str(source.sockets), "PGPORT": str(source.port), "PGUSER": "app", "DO_NOT_TRACK": "1"}
    environment = os.environ | login | {"PYTHONPATH": str(INSTALLED / application.__name__)}

    def run(*arguments):
        done = subprocess.run([sys.executable, *arguments], cwd=directory, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr[-3000:]

    next(steps := application(run, directory))
    return steps


@pytest.mark.parametrize("application", [wagtail, synapse, mlflow])
def test_it_equals_the_source_after_the_cutover(whole, tmp_path, application):
    with Sources(whole.base) as sources:
        steps = begin(source := sources.managed(), application, tmp_path)
        if source.sql(WITHOUT_KEY):
            with pytest.raises(Refusal, match=r"public\.\w+.* have no replica identity"):
                Follows.begin(whole, source, method="logical")
            add_replica_identities(source)
        logical = Follows.begin(whole, source, method="logical").wait_for(timeout=300)
        physical = Follows.begin(whole, source, accept={"allow_login": ["postgres", "app"]})
        next(steps, None)
        add_replica_identities(source)
        logical.settle(timeout=600).become_superuser()
        physical.wait_for().assert_equals(source)
        physical.purge()
        assert logical.compare()["state"] == "passed"
        source.fence()
        logical.cut_over()
        print(logical.assert_equals_restored(source).count("CREATE TABLE "), "tables")
        logical.purge()


def test_each_branch_during_a_deploy_has_a_state_that_the_source_had(whole, tmp_path):
    with Sources(whole.base) as sources, ThreadPoolExecutor() as threads:
        steps = begin(source := sources.managed(), wagtail, tmp_path)
        source.sql(RECORDER, "select recorder.note()")
        project = Follows.begin(whole, source, method="logical", exclude={"schemas": ["recorder"]}).wait_for(timeout=300)
        deploy, seen = threads.submit(next, steps, None), []

        def branch_has_the_last_state():
            is_over = deploy.done()
            with project.short_branch() as branch:
                seen.extend(project.sql(STATE, branch=branch))
            return is_over and [seen[-1]] == source.sql(STATE)

        wait_until(branch_has_the_last_state, "the follower to take the new schema", 900)
        deploy.result()
        had = set(source.sql("select schema, version from recorder.states"))
        print(len(seen), "branches with the versions", sorted({version for _, version in seen}), "of", len(had), "states")
        assert set(seen) <= had and len(set(seen)) > 1
        project.purge()
