"""Settings: stock defaults, checked by Postgres, in effect when the call returns, and carried along with the data."""

import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg
import pytest

from tests.harness.waiting import wait_until
from tests.support.api_support import ApiProject, now
from tests.support.compute_fixture import Database

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

DIFFERENCES = Path(__file__).parents[3] / "docs/use/differences.md"


def show(project, *names, branch=None):
    return list(project.sql(f"select {', '.join(f'current_setting($${name}$$)' for name in names)}", branch=branch)[0])


def without_usage(branches):
    """Sizes and counters change without any request."""
    measured = ("_size", "_bytes", "_seconds", "_sec")
    return [{name: value for name, value in branch.items() if not name.endswith(measured)} for branch in branches.values()]


def test_the_documented_settings_are_the_only_ones_that_differ_from_initdb(new_project, whole):
    stock = Database(whole.base / "stock")
    stock.initdb(TZ="UTC")
    stock.start()
    try:
        with psycopg.connect(host="127.0.0.1", port=stock.port, user="cloud_admin", dbname="postgres") as session:
            expected = dict(session.execute("select name, setting from pg_settings"))
    finally:
        stock.stop("immediate")
    found = dict(new_project().sql("set lock_timeout = 0", "select name, setting from pg_settings", role="root"))
    table = DIFFERENCES.read_text().partition("## Settings")[2].partition("\n## ")[0]
    documented = {name for row in re.findall(r"^\| (`.*?) \|", table, re.M) for name in re.findall(r"`(.*?)`", row)}
    documented -= {"data_checksums"} if expected["data_checksums"] == "off" else set()  # initdb enables them from 18 on
    assert {name for name in expected if found[name] != expected[name]} == documented & expected.keys()
    assert {name.partition(".")[0] + ".*" for name in found.keys() - expected.keys()} == {n for n in documented if "*" in n}


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"work_mem": "64mb"}, 'invalid value for parameter "work_mem"'),
        ({"enable_nothing": "on"}, "unrecognized configuration parameter"),
        ({"timezone": "Mars/Olympus"}, "Mars/Olympus"),
        ({"max_connections": 2}, "must be less than"),
        ({"wal_level": "minimal"}, "wal_level"),
        ({"max_wal_senders": 0}, "max_wal_senders of at least 2"),
        ({"shared_buffers": "500GB"}, "of shared memory"),
        ({"pg_stat_statements.track": "everything"}, "pg_stat_statements.track"),
        ({"auto_explain.log_nothing": "on"}, "auto_explain.log_nothing"),
        ({"neon.verify_interval": "off"}, "must be 0, 1ms"),
        ({"max_replication_write_lag": "much"}, "must be a size"),
        ({"max_replication_apply_lag": "1MB"}, "at least 512MB"),
        ({"application_name": "two\nlines"}, "line break"),
    ],
)
def test_postgres_refuses_a_bad_setting_wherever_it_is_given(running, settings, reason):
    project, session = running
    wish, before = {"settings": {"pg_settings": settings}}, without_usage(project.branches())
    for request in (
        ("PATCH", f"{project.path}/endpoints/{project.endpoint()['id']}", {"endpoint": wish}),
        ("PATCH", project.path, {"project": {"default_endpoint_settings": {"pg_settings": settings}}}),
        ("POST", f"{project.path}/branches", {"endpoints": [wish]}),
        ("POST", "/projects", {"project": {"default_endpoint_settings": {"pg_settings": settings}}}),
    ):
        status, message = project.refused(*request)
        assert (status, reason in message) == (422, True), message
    assert project.endpoint()["settings"]["pg_settings"] == {} and without_usage(project.branches()) == before
    assert session.execute("select 1").fetchall() == [(1,)]


@pytest.fixture(scope="module")
def running(whole):
    project = ApiProject(whole)
    with project.connect() as session:
        yield project, session


def test_a_running_endpoint_follows_and_restarts_only_when_it_must(new_project):
    project = new_project()
    with project.connect() as session:
        project.configure(work_mem="9MB")
        wait_until(lambda: session.execute("show work_mem").fetchall() == [("9MB",)], "the reload", 10)
    answer = project.configure(max_connections=50, statement_timeout="1min")
    assert (answer["operations"][0]["status"], answer["endpoint"]["current_state"]) == ("finished", "active")
    assert show(project, "max_connections", "work_mem") == ["50", "4MB"]
    project.api("PATCH", project.path, {"project": {"settings": {"enable_logical_replication": True}}})
    assert show(project, "wal_level") == ["logical"]
    project.configure()
    assert show(project, "max_connections") == ["450"]


def test_preloaded_libraries_and_scheduled_jobs(new_project):
    project = new_project()
    available = project.api("GET", f"{project.path}/available_preload_libraries")["libraries"]
    assert {found["library_name"]: found["is_default"] for found in available} == {
        "auto_explain": False,
        "pg_cron": False,
        "pg_prewarm": False,
        "pg_stat_statements": True,
    }
    assert project.sql("create extension pg_stat_statements", "select count(*) > 0 from pg_stat_statements") == [(True,)]

    def preload(*names):
        return {"project": {"settings": {"preload_libraries": {"use_defaults": True, "enabled_libraries": list(names)}}}}

    for name in ("adminpack", "/tmp/library", "pg_cron,adminpack"):
        assert project.refused("PATCH", project.path, preload(name))[0] == 422
    changed = project.api("PATCH", project.path, preload("pg_cron"))["project"]
    assert changed["settings"]["preload_libraries"] == preload("pg_cron")["project"]["settings"]["preload_libraries"]
    job = "select cron.schedule('@reboot', 'insert into runs select current_user')"
    project.sql("create extension pg_cron", "create table runs (who name)", job)
    project.work("restart")
    assert wait_until(lambda: project.sql("select distinct who from runs"), "the job to run") == [("neondb_owner",)]
    child = project.make_branch("child")
    assert (project.sql("select active from cron.job", branch=child), project.sql("select active from cron.job")) == (
        [(False,)],
        [(True,)],
    )
    project.sql("select cron.alter_job(jobid, active := true) from cron.job", "truncate runs", branch=child)
    project.work("restart", child)
    wait_until(lambda: project.sql("select who from runs", branch=child), "the job to run on the branch")


def test_jobs_are_paused_whenever_a_copy_first_runs_pg_cron(new_project):
    project, jobs = new_project(), "select active from cron.job"

    def preload(branch=None):
        wish = {"endpoint": {"settings": {"preload_libraries": {"enabled_libraries": ["pg_cron"]}}}}
        project.api("PATCH", f"{project.path}/endpoints/{project.endpoint(branch)['id']}", wish)

    preload()
    project.sql("create extension pg_cron", "select cron.schedule('* * * * *', 'select 1')")
    project.add_database("second")
    moment, child = now(), project.make_branch("child")
    project.sql("select 1", branch=child)
    preload(child)
    assert project.sql(jobs, branch=child) == [(False,)]
    project.api("DELETE", f"{project.of()}/databases/neondb")
    project.restore(source_timestamp=moment, preserve_under_name="kept")
    assert (show(project, "cron.database_name"), project.sql(jobs)) == (["neondb"], [(True,)])


def test_a_limit_of_lag_does_not_hold_up_the_api(new_project):
    project = new_project()
    project.sql("create table t (n int)")
    project.sql("alter system set neon.max_replication_apply_lag = '1MB'", "select pg_reload_conf()", role="root")
    with pytest.raises(psycopg.errors.QueryCanceled):  # the pageserver uploads only every few minutes
        project.sql("set statement_timeout = '2s'", "insert into t select generate_series(1, 1000000)")
    assert project.api("POST", f"{project.of()}/roles", {"role": {"name": "app"}})["operations"][0]["status"] == "finished"


def test_a_bad_alter_system_can_be_taken_back(new_project):
    project = new_project()
    for change in ("work_mem = '6MB'", "listen_addresses = ''", "ssl = off", "shared_preload_libraries = typo"):
        project.sql(f"alter system set {change}", role="root")
    project.sql("""set my."größe" = 0""", """alter system set my."größe" = 1""", role="root")
    project.work("restart")
    project.sql("alter system reset shared_preload_libraries", role="root")
    project.work("restart")
    assert show(project, "work_mem", "my.größe") == ["6MB", "1"]


def test_settings_follow_the_data(new_project):
    project = new_project()
    project.configure(max_prepared_transactions=5, track_commit_timestamp=True, work_mem="9MB")
    project.sql("alter system set timezone = 'Europe/Berlin'", "select pg_replication_origin_create('o')", role="root")
    project.sql("select pg_replication_origin_advance('o', '0/500')", "create table t as select 1", role="root")
    project.sql("begin", "create table prepared ()", "prepare transaction 'p'")
    child, moment = project.make_branch("child"), now()
    names = ("timezone", "max_prepared_transactions", "work_mem")
    assert show(project, *names, branch=child) == ["Europe/Berlin", "5", "4MB"]
    kept = "select pg_xact_commit_timestamp(xmin) is not null, pg_replication_origin_progress('o', false)::text from t"
    assert project.sql(kept, role="root", branch=child) == [(True, "0/500")]
    project.api("DELETE", f"{project.path}/endpoints/{project.endpoint(child)['id']}")
    project.add_endpoint(child)
    assert project.sql(kept, role="root", branch=child) == [(True, "0/500")]
    project.sql("commit prepared 'p'", "alter system reset timezone", role="root")
    project.configure()
    project.restore(source_timestamp=moment, preserve_under_name="kept")
    assert show(project, *names) == ["Europe/Berlin", "5", "4MB"]  # the prepared transaction is back, and needs them


def test_client_and_api_get_postgress_reason_for_a_failed_start(new_project, whole):
    project = new_project()
    conninfo = project.conninfo()
    project.work("suspend")
    whole.decide(lambda state: state.project(project.id).endpoint(project.endpoint()["id"]).pg_settings.update(work_mem="64mb"))
    with pytest.raises(psycopg.OperationalError, match='Postgres cannot start: invalid value for parameter "work_mem"'):
        psycopg.connect(conninfo)
    assert whole.control.process.tail(200).count(f"cold start of endpoint {project.endpoint()['id']} failed") == 1, (
        "the proxy tried again"
    )
    status, message = project.refused("POST", f"{project.path}/endpoints/{project.endpoint()['id']}/start")
    assert (status, 'Valid units for this parameter are "B"' in message) == (422, True)
    project.configure()
    assert show(project, "work_mem") == ["4MB"]


def test_accepted_fields_have_their_effect_and_others_are_refused(running):
    project, _ = running
    made = project.api("POST", f"{project.path}/branches", {"annotation_value": {"commit": "abc"}})["branch"]["id"]
    assert project.api("GET", project.of(made))["annotation"]["value"] == {"commit": "abc"}
    assert project.api("GET", f"{project.path}/branches")["annotations"][made]["value"] == {"commit": "abc"}
    snapshot = f"{project.path}/snapshots/{project.api('POST', f'{project.of()}/snapshot')['snapshot']['id']}"
    for expires_at in ("2040-01-01T00:00:00Z", None):
        assert (
            project.api("PATCH", snapshot, {"snapshot": {"expires_at": expires_at}})["snapshot"].get("expires_at") == expires_at
        )
    endpoint = f"{project.path}/endpoints/{project.endpoint()['id']}"
    for request in (
        ("PATCH", project.path, {"project": {"pg_version": 14}}),
        ("PATCH", project.path, {"project": {"branch": {"name": "other"}}}),
        ("POST", "/projects", {"project": {"store_passwords": False}}),
        ("POST", f"{project.path}/branches", {"branch": {"archived": True}}),
        ("POST", f"{project.path}/branches", {"branch": {"pg_version": 14}}),
        ("PATCH", endpoint, {"endpoint": {"pooler_mode": "session"}}),
        ("PATCH", endpoint, {"endpoint": {"settings": {"pgbouncer_settings": {"pool_size": "5"}}}}),
    ):
        assert project.refused(*request)[0] == 422, request
    assert project.refused("PATCH", endpoint, {"endpoint": {"type": "read_only"}})[0] == 422
    sized = project.api("POST", "/projects", {"project": {"autoscaling_limit_max_cu": 2}})
    assert sized["endpoints"][0]["autoscaling_limit_max_cu"] == 2


def test_a_reset_renews_the_expiry(new_project):
    project = new_project()
    branch = project.make_branch("pr-1", expires_at=(datetime.now(UTC) + timedelta(hours=1)).isoformat())
    before = project.branches()["pr-1"]
    assert 3500 < before["ttl_interval_seconds"] <= 3600
    wait_until(lambda: project.restore(branch, project.main)["expires_at"] > before["expires_at"], "a later expiry", 30)
    project.api("PATCH", project.of(branch), {"branch": {"expires_at": None}})
    assert not {"expires_at", "ttl_interval_seconds"} & project.restore(branch, project.main).keys()
