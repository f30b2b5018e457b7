"""Endpoints by the API: their size, and what a wake finds of their cache."""

import psycopg
import pytest

from neon_services.compute.catalog.privileges import LOGICAL_ROLE
from neon_services.compute_agent.log_files import START
from tests.harness.waiting import wait_until
from tests.support.api_support import ApiProject
from tests.support.endpoint_support import Endpoint

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.postgres,
    pytest.mark.own_cluster(agent_options=("--compute-units", "0.75", "--cache-limit-mb", "48")),
]

ROWS = "select g as id, 0 as n, repeat(md5(g::text), 28) as filler from generate_series(1, {}) g"  # 8 to a page


@pytest.fixture
def endpoint(whole, request):
    made = Endpoint(whole, request.node.name[:40])
    yield made
    made.call("POST", "/suspend")


def test_settings_follow_the_size(endpoint):
    names = ("shared_buffers", "max_connections", "effective_cache_size")
    assert endpoint.show(*names) == ("128MB", "450", "3GB")
    with psycopg.connect(endpoint.project.uri(), autocommit=True) as session:
        endpoint.resize(0.5, 0.5)
        wait_until(lambda: session.execute("show effective_cache_size").fetchone() == ("1536MB",), "a reload, not a restart")
    assert endpoint.metric("free_units") == 0.25
    endpoint.call("POST", "/suspend")
    assert endpoint.metric("free_units") == 0.75
    assert endpoint.show(*names) == ("512MB", "225", "1536MB")
    endpoint.call("PATCH", body={"endpoint": {"settings": {"pg_settings": {"max_connections": "20"}}}})
    assert endpoint.show("max_connections") == ("20",)


def test_an_endpoint_restarts_when_its_buffers_do_not_fit_its_new_size(endpoint):
    endpoint.resize(0.75, 1)
    endpoint.call("POST", "/restart")
    assert endpoint.show("shared_buffers") == ("768MB",)
    endpoint.resize(0.25, 0.25)
    assert endpoint.show("shared_buffers") == ("256MB",)


def test_an_endpoint_that_fits_nowhere_runs_without_its_minimum(whole, endpoint):
    other = Endpoint(whole, "other")
    for each in (other, endpoint):
        each.resize(0.5, 1)
        each.call("POST", "/restart")
    assert endpoint.show("shared_buffers") == ("128MB",)
    assert (other.metric("endpoint_missing_units"), endpoint.metric("endpoint_missing_units")) == (0, 0.5)
    other.call("POST", "/suspend")
    endpoint.call("POST", "/start")
    assert endpoint.metric("endpoint_missing_units") == 0


def test_a_wake_adopts_the_cache_and_a_restart_does_not(endpoint):
    endpoint.query(f"create table t as {ROWS.format(6000)}; create unlogged table u as select 1 as i; create sequence s")
    endpoint.query("create table dropped as select 1; create table cut as select generate_series(1, 9000) as i")
    total = "select count(*), sum(n) from t"
    for number in range(1, 4):
        endpoint.query(f"update t set n = n + 1 where id % 500 = 0; insert into u values ({number})")
        assert endpoint.query("select nextval('s')") == [(number,)]
        endpoint.query("drop table if exists dropped; delete from cut where i > 10")
        endpoint.query("vacuum cut")
        endpoint.call("POST", "/suspend")
        assert endpoint.fetched_by(total, [(6000, 12 * number)]) < 50
        assert endpoint.query("select (select count(*) from u), count(*) from cut") == [(number + 1, 10)]
    endpoint.call("POST", "/restart")
    assert endpoint.query(total) == [(6000, 36)]
    assert endpoint.metric("endpoint_fetched_pages") > 700


def test_a_cache_with_holes_is_adopted_with_them(endpoint):
    endpoint.query(f"create table t as {ROWS.format(80_000)}")
    endpoint.query("update t set n = 1 where id % 1000 = 0")
    assert endpoint.metric("endpoint_evicted_pages") > 3000
    endpoint.call("POST", "/suspend")
    assert endpoint.parked.exists()
    assert endpoint.query("select count(*), sum(n) from t") == [(80_000, 80)]


def test_parked_files_are_not_used_after_another_compute_has_written(whole, endpoint):
    endpoint.query(f"create table t as {ROWS.format(100)}")
    endpoint.call("POST", "/suspend")
    endpoint.parked.rename(whole.base / "aside")
    endpoint.parked.mkdir()
    endpoint.query("update t set n = 1")
    endpoint.call("POST", "/suspend")
    endpoint.parked.rename(whole.base / "newer")
    (whole.base / "aside").rename(endpoint.parked)
    assert endpoint.query("select sum(n) from t") == [(100,)]


def test_a_restore_does_not_adopt_the_files_of_the_old_state(endpoint):
    project = endpoint.project
    endpoint.query(f"create table t as {ROWS.format(100)}")
    ((lsn,),) = endpoint.query("select pg_current_wal_flush_lsn()::text")
    endpoint.query("update t set n = 1")
    wish = {"source_branch_id": project.main, "source_lsn": lsn, "preserve_under_name": "old"}
    project.api("POST", f"{project.path}/branches/{project.main}/restore", wish)
    assert endpoint.query("select sum(n) from t") == [(0,)]


def test_a_cold_start_prewarms_what_was_cached(endpoint):
    endpoint.query(f"create table t as {ROWS.format(20_000)}")
    endpoint.call("POST", "/restart")
    log = endpoint.whole.base / "compute_agent" / f"{endpoint.id}.log"
    wait_until(lambda: "prewarmed the local cache" in log.read_text().rpartition(START)[2], "prewarming")
    endpoint.query("explain select count(*) from t")  # the first miss in a catalog fetches all small catalogs
    assert endpoint.fetched_by("select count(*) from t", [(20_000,)]) < 100


def test_a_deleted_endpoint_leaves_no_files(whole):
    endpoint = Endpoint(whole, "deleted")
    endpoint.query("select 1")
    endpoint.call("POST", "/suspend")
    assert endpoint.parked.exists()
    endpoint.call("DELETE")
    wait_until(lambda: not list(endpoint.parked.parent.glob(f"*{endpoint.id}*")), "its files to go")


def test_a_start_that_could_not_repair_the_privileges_is_followed_by_one_that_tries_again(whole):
    """A warm wake does not check them."""
    project = ApiProject(whole, default_endpoint_settings={"pg_settings": {"max_prepared_transactions": 2}})
    project.add_role("root", superuser=True)
    exists = f"select count(*) from pg_roles where rolname = '{LOGICAL_ROLE}'"
    as_in_a_release = f"update pg_authid set rolname = 'other' where rolname = '{LOGICAL_ROLE}'"
    project.sql(as_in_a_release, "begin", f"create role {LOGICAL_ROLE}", "prepare transaction 'p'", role="root")
    project.work("restart")
    assert project.sql("rollback prepared 'p'", exists, role="root") == [(0,)]
    project.work("suspend")
    assert project.sql(exists) == [(1,)]
    project.work("suspend")
    assert (whole.base / "compute_agent" / f"_parked.{project.endpoint()['id']}").exists()
