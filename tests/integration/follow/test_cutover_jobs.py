"""After a cutover the project runs the source's jobs and reaches its foreign servers. Until then, only the source does."""

import pytest

from tests.harness.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

ACTIVE_JOBS = "select jobname::text from cron.job where active order by 1"
SERVERS = "select srvoptions, umoptions from pg_foreign_server s join pg_user_mapping on umserver = s.oid"
IN_USE = [("invoices",)], [(["host=billing.invalid"], ["password=secret"])]
METHODS = pytest.mark.parametrize("method", ["physical", "logical"])


@pytest.fixture
def source(sources):
    made = sources.primary(wal_level="logical", shared_preload_libraries="pg_cron", **{"cron.database_name": "shop"})
    made.sql(
        "create extension pg_cron",
        *(f"select cron.schedule('{name}', '0 0 1 1 *', 'select 1')" for name in ("invoices", "switched off")),
        "update cron.job set active = false where jobname = 'switched off'",
        "create extension postgres_fdw",
        "create server billing foreign data wrapper postgres_fdw options (host 'billing.invalid')",
        "create user mapping for public server billing options (password 'secret')",
    )
    return made


def begin(follow, source, method):
    if method == "logical":
        source.sql("alter role mover superuser")
    project = follow(source, method=method)
    if method == "logical":
        project.become_superuser()
    return project


def in_use(project, branch=None):
    return project.sql(ACTIVE_JOBS, branch=branch), project.sql(SERVERS, branch=branch)


def accept_jobs(project):
    project.api("PATCH", f"{project.path}/follow", {"accept": {"start_jobs": True}})


def test_a_physical_cutover_keeps_the_jobs_active(source, follow):
    project = begin(follow, source, "physical")
    branch = project.branch()
    project.api("POST", f"{project.of(branch)}/set_as_default")
    assert project.sql(ACTIVE_JOBS, branch=branch) == []
    warnings = project.cut_over(dry_run=True)["warnings"]
    source.stop()
    project.cut_over()
    assert in_use(project) == IN_USE
    assert not [text for text in warnings if "jobs" in text]


@pytest.mark.quick
def test_a_logical_cutover_starts_the_jobs_with_consent(source, follow):
    project = begin(follow, source, "logical")
    assert project.sql(ACTIVE_JOBS) == project.sql(ACTIVE_JOBS, branch=project.branch()) == []
    for wish in ({"dry_run": True}, {}):
        status, message = project.refused("POST", f"{project.path}/cutover", wish)
        assert status == 422 and "invoices" in message and "switched off" not in message and "--start-jobs" in message
    accept_jobs(project)
    source.sql("select cron.schedule('late', '0 0 1 1 *', 'select 1')", "update cron.job set active = jobname <> 'invoices'")
    source.fence()
    project.cut_over()
    assert in_use(project) == ([("late",), ("switched off",)], IN_USE[1])


@METHODS
def test_a_forced_cutover_starts_the_jobs_with_consent(source, follow, method):
    project = begin(follow, source, method)
    project.branch()
    source.kill()
    status, message = project.refused("POST", f"{project.path}/cutover", {"force": True})
    assert status == 422 and "--start-jobs" in message
    accept_jobs(project)
    project.cut_over(force=True)
    assert in_use(project) == IN_USE


def test_a_forced_cutover_during_a_fresh_copy_starts_the_jobs(source, follow):
    project = begin(follow, source, "logical")
    project.branch()
    before = project.timeline()
    source.sql("create table without_key (n int)")  # the fresh copy waits for a key
    wait_until(lambda: project.timeline() != before, "the follower to notice")
    assert project.sql(ACTIVE_JOBS) == []
    accept_jobs(project)
    project.cut_over(force=True)
    assert in_use(project) == IN_USE


@METHODS
def test_a_job_of_another_server_is_refused(source, follow, method):
    source.sql("update cron.job set nodename = 'warehouse.invalid' where jobname = 'invoices'")
    project = begin(follow, source, method)
    assert "invoices run on another server" in project.drift()


def test_a_physical_cutover_without_a_check_refuses_a_job_of_another_server(source, follow):
    project = begin(follow, source, "physical")
    source.sql("update cron.job set nodename = 'warehouse.invalid' where jobname = 'invoices'")
    source.stop()
    with pytest.raises(AssertionError, match="invoices run on another server"):
        project.cut_over()
    assert project.api("GET", f"{project.path}/follow")["follow"]["state"] != "ended"


def test_a_user_mapping_that_cannot_be_read_needs_consent(sources, follow):
    source = sources.managed()
    source.sql(
        "create extension postgres_fdw",
        "create server billing foreign data wrapper postgres_fdw",
        "create user mapping for reader server billing options (password 'secret')",
    )
    project = follow(source, method="logical")
    assert "billing for reader" in project.drift()
    project.api("PATCH", f"{project.path}/follow", {"accept": {"drop_mapping_options": True}})
    source.fence()
    project.cut_over()
