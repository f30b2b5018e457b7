"""Each application begins its database, is followed in both ways, and then runs its remaining migrations and some work."""

import json
import os
import subprocess
import sys

import pytest

from tests.clients import INSTALLED
from tests.support.control_plane_support import running_whole
from tests.support.follow_support import Follows, Refusal, Sources

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

#: It stands for the user, who knows the migrations' DDL.
RECORDER = """
create schema recorder;
create table recorder.ddl (at timestamptz primary key, statement text);
create function recorder.note() returns event_trigger language plpgsql security definer as $$begin
    insert into recorder.ddl select statement_timestamp(), current_query() where session_user = 'app' on conflict do nothing;
end$$;
create event trigger recorder on ddl_command_end execute function recorder.note()"""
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


@pytest.mark.parametrize("application", [wagtail, synapse, mlflow])
def test_it_equals_the_source_after_the_cutover(whole, tmp_path, application):
    with Sources(whole.base) as sources:
        source = sources.managed()
        source.sql("alter role app login", RECORDER)
        login = {"PGHOST": str(source.sockets), "PGPORT": str(source.port), "PGUSER": "app", "DO_NOT_TRACK": "1"}
        environment = os.environ | login | {"PYTHONPATH": str(INSTALLED / application.__name__)}

        def run(*arguments):
            done = subprocess.run([sys.executable, *arguments], cwd=tmp_path, env=environment, capture_output=True, text=True)
            assert done.returncode == 0, done.stderr[-3000:]

        next(steps := application(run, tmp_path))
        wish = {"method": "logical", "exclude": {"schemas": ["recorder"]}}
        if source.sql(WITHOUT_KEY):
            with pytest.raises(Refusal, match=r"public\.\w+.* have no replica identity"):
                Follows.begin(whole, source, **wish)
            add_replica_identities(source)
        source.sql("truncate recorder.ddl")
        logical, physical = Follows.begin(whole, source, **wish).wait_for(timeout=300), Follows.begin(whole, source)
        next(steps, None)
        add_replica_identities(source)
        assert "the source's schema has changed: " in logical.drift()
        ddl = [statement for (statement,) in source.sql("select statement from recorder.ddl order by at")]
        source.sql("drop schema recorder cascade")
        logical.become_superuser()
        logical.repeat(ddl)
        print(len(ddl), "statements of DDL;", logical.settle())
        physical.wait_for().assert_equals(source)
        physical.purge()
        source.fence()
        logical.cut_over()
        print(logical.assert_equals_restored(source).count("CREATE TABLE "), "tables")
        logical.purge()
