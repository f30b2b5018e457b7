"""With one option of the control plane, a project's owner can use each extension, and needs no superuser."""

import subprocess

import pytest

from neon_services.protocols.extensions import SUPPORTED
from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.oracles.extensions.samples import SAMPLES
from tests.oracles.extensions.support import WithExtensions
from tests.support.failover_support import running_whole
from tests.support.kept_sessions import Keeping

pytestmark = pytest.mark.long

#: These samples call a function that does keep state.
_STATEFUL = {"hypopg"}


@pytest.fixture(scope="module")
def project():
    with running_whole("extensions", kind=WithExtensions) as whole:
        yield Keeping(whole, "extensions")


@pytest.fixture
def owner(project):
    with project.connect(project.address) as session:
        yield session
    with project.connect(project.address) as session:
        session.value("drop table if exists t cascade")


def configure(project, **settings):
    project.change(settings={"pg_settings": settings})
    for name, value in settings.items():
        shown = f"select current_setting('{name}', true)"
        wait_until(lambda: project.sql(shown) == value, name)  # noqa: B023


@pytest.mark.parametrize("name", SUPPORTED)
def test_an_owner_uses_it_and_the_session_survives_a_restart(project, owner, name):
    owner.value(f"create extension {name}")
    owner.value(SAMPLES[name].setup)
    if name not in _STATEFUL:
        assert owner.value(SAMPLES[name].query) == SAMPLES[name].answer
    project.restart()
    assert owner.value(SAMPLES[name].query) == SAMPLES[name].answer


def test_a_hypothetical_index_is_state(project):
    with project.ending("library", "may keep state", project.address) as session:
        session.value("create extension if not exists hypopg; create table hypothetical (n int)")
        session.value("select hypopg_create_index('create index on hypothetical (n)')")
        project.suspend()


def test_hints_and_audit_messages_need_only_settings_of_the_api(project, owner):
    configure(project, **{"pgaudit.log": "all", "hnsw.ef_search": "100", "timescaledb.enable_chunk_append": "off"})
    owner.value("create table t (id int primary key)")
    wait_until(lambda: "AUDIT: SESSION" in project.log(), "the audit message")
    assert "pg_stat_activity" not in project.log(), "our own polling"
    assert "Seq Scan" in str(owner.ask("explain /*+ SeqScan(t) */ select * from t where id = 1"))
    assert "Seq Scan" not in str(owner.ask("explain select * from t where id = 1"))


@pytest.mark.parametrize("name", ["pgaudit.lgo", "pg_hint_plan.enable_hint_table", "timescaledb.restoring"])
def test_the_api_refuses_a_typo_and_a_setting_that_reaches_superusers(project, name):
    with pytest.raises(Exception, match="cannot be set here"):
        project.change(settings={"pg_settings": {name: "on"}})


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("enable_chunk_append", "maybe", "Boolean"),
        ("max_open_chunks_per_insert", "-5", "range"),
        ("enable_x", "on", "no setting"),
    ],
)
def test_the_api_checks_the_settings_of_timescaledb(project, name, value, reason):
    with pytest.raises(Exception, match=reason):
        project.change(settings={"pg_settings": {f"timescaledb.{name}": value}})


def test_the_worker_of_pg_partman_runs_as_the_owner(project, owner):
    owner.value("create extension if not exists pg_partman; delete from part_config")
    owner.value("create table w (id bigint not null) partition by range (id); select create_parent('public.w', 'id', '100')")
    owner.value("insert into w values (450)")
    configure(project, **{"pg_partman_bgw.interval": "1"})
    wait_until(lambda: owner.value("select to_regclass('w_p800')"), "new partitions", 60)
    assert project.sql("show pg_partman_bgw.role") == "neondb_owner"

    configure(project, **{"pg_partman_bgw.interval": "1", "pg_partman_bgw.role": "root"})
    wait_until(lambda: 'may not run as role "root"' in project.log(), "the refusal", 60)
    configure(project)


def test_a_database_for_pg_cron_can_be_chosen_and_given_up(project):
    configure(project, **{"cron.database_name": "postgres"})
    configure(project)
    wait_until(lambda: project.sql("show cron.database_name") == "neondb", "the restart", 60)


def test_a_stop_during_the_maintenance_of_pg_partman_is_clean(project, owner):
    owner.value("create extension if not exists pg_partman; create unlogged table t as select 1 n")
    with project.connect(project.address) as blocker:
        blocker.value("begin; lock part_config")
        configure(project, **{"pg_partman_bgw.interval": "3599"})  # the reload begins a round
        wait_until(lambda: project.sql("select 1 from pg_locks where not granted"), "the worker to wait")
        project.suspend()
    assert project.sql("table t") == "1"


def test_an_owner_repacks_a_table_and_its_trigger_is_no_superuser(project, owner):
    owner.value(f"create extension if not exists pg_repack; {SAMPLES['pg_repack'].setup}")
    before = owner.value("select pg_relation_filenode('t')")
    program, *options = documented("pg_repack -k").split()
    subprocess.run([project.whole.binary(program), *options, "-t", "t", "-d", project.address], check=True, timeout=120)
    assert owner.value("select pg_relation_filenode('t')") != before
    assert owner.value(SAMPLES["pg_repack"].query) == SAMPLES["pg_repack"].answer
    definers = "select bool_or(rolsuper) from pg_proc, pg_roles r where r.oid = proowner and prosecdef and proname ~ '^repack'"
    assert owner.value(definers) == "f"


def test_no_function_of_an_allowed_extension_runs_as_a_superuser_for_the_owner(project, owner):
    """Those of pgaudit are event triggers in C, which run no SQL of the user's. Postgres itself trusts TimescaleDB."""
    owner.value("; ".join(f"create extension if not exists {name}" for name in SUPPORTED))
    definers = "select string_agg(proname, ' ' order by proname) from pg_proc, pg_roles r where r.oid = proowner"
    found = owner.value(f"{definers} and prosecdef and rolsuper").split()
    assert found == ["cagg_migrate_update_watermark", "pgaudit_ddl_command_end", "pgaudit_sql_drop"]
