"""A copy has no power over its source, and a branch that gets its own data back keeps its power."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psycopg
import pytest

from neon_services.control_plane.state.passwords import ASSIGNED_AT_ONCE
from tests.harness.waiting import wait_until
from tests.support.api_support import OWNER, ApiProject, now

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

ACTIVE_JOBS = "select jobname from cron.job where active order by 1"


def add_roles(project, count):
    """They all have the password "customer". CREATE ROLE would hash it again for each."""
    project.sql(
        "create role customer_0 login password 'customer'",
        f"do $$ begin for n in 1..{count - 1} loop execute format('create role customer_%s login', n); end loop; end $$",
        "update pg_authid set rolpassword = (select rolpassword from pg_authid where rolname = 'customer_0')"
        " where rolname ~ '^customer'",
        role="root",
    )


def restore_snapshot(project, snapshot, **wish):
    return project.api("POST", f"{project.path}/snapshots/{snapshot}/restore", wish)["branch"]["id"]


def test_no_password_of_a_copy_opens_its_source(new_project):
    project = new_project()
    add_roles(project, 1)
    snapshot = project.api("POST", f"{project.of()}/snapshot")["snapshot"]["id"]
    child = project.make_branch("child")
    branches = [child, project.make_branch("grandchild", parent_id=child), project.make_branch("past", parent_timestamp=now())]
    production = {OWNER: project.password(), "customer_0": "customer", "later": project.add_role("later")}
    before = project.password(OWNER, child)
    project.restore(child, project.main)
    branches += [project.preserve(source_timestamp=now()), restore_snapshot(project, snapshot), project.main]
    project.main = restore_snapshot(project, snapshot, finalize_restore=True)
    for branch in branches[3:]:
        project.add_endpoint(branch)

    assert project.password(OWNER, child) == before, "a reset keeps the connection string"
    assert project.logs_in(OWNER, production[OWNER]) and project.logs_in("customer_0", "customer")
    seen = set(production.values())
    for branch in branches:
        for role in production.keys() & project.roles(branch):
            password = project.password(role, branch)
            assert password not in seen
            assert project.logs_in(role, password, branch) and not project.logs_in(role, production[role], branch)
            seen.add(password)


def test_a_project_can_share_its_passwords(new_project):
    project = new_project()
    changed = project.api("PATCH", project.path, {"project": {"settings": {"share_passwords_with_branches": True}}})
    assert changed["project"]["settings"]["share_passwords_with_branches"] is True
    assert project.logs_in(OWNER, project.password(), project.make_branch("child"))


def test_a_branch_stores_few_passwords_and_assigns_the_others_on_request(whole, new_project):
    project = new_project()
    add_roles(project, 300)
    child = project.make_branch("child")
    record = whole.state().projects[project.id].branches[child]
    assert len(record.roles) == len(record.takeover.verifiers) == ASSIGNED_AT_ONCE and not record.copied_roles
    assert not project.logs_in("customer_299", "customer", child)
    with ThreadPoolExecutor(4) as pool:
        (password,) = set(pool.map(lambda _: project.password("customer_299", child), range(4)))
    project.restore(child, project.main)
    assert project.password("customer_299", child) == password and project.logs_in("customer_299", password, child)
    assert not project.logs_in("customer_298", "customer", child) and not project.logs_in("customer_299", password)


@pytest.mark.long
def test_a_restore_keeps_the_passwords_of_very_many_roles(new_project):
    project = new_project()
    add_roles(project, 30_000)
    project.restore(source_timestamp=now(), preserve_under_name="kept")
    assert project.logs_in("customer_29999", "customer")


def test_a_restore_fails_if_its_branch_cannot_start(new_project):
    project = new_project()
    good = now()
    project.sql("update pg_shdescription set description = 'not a ledger' where objoid = 1", role="root")
    body = {"source_branch_id": project.main, "source_timestamp": now()}
    (operation,) = project.api("POST", f"{project.of()}/restore", body)["operations"]
    assert operation["status"] == "failed" and "cannot start" in operation["error"]
    (operation,) = project.api("POST", f"{project.of()}/restore", body | {"source_timestamp": good})["operations"]
    assert operation["status"] == "finished" and project.endpoint()["current_state"] == "active"


@pytest.mark.parametrize("role", [OWNER, "root"])
def test_only_the_branch_itself_reaches_its_foreign_servers(new_project, role):
    outside, project = new_project(), new_project()
    outside.sql("create table payments as select 1 n")
    where = f"host '127.0.0.1', port '{project.whole.control.proxy_port}', dbname 'neondb'"
    where += f", options 'endpoint={outside.endpoint()['id']}'"
    project.add_database("shop")

    def sql(*statements, branch=None):
        return project.sql(*statements, role=role, branch=branch, database="shop")

    def check_disconnected(branch):
        for statement in ("truncate payments", "select dblink_exec('billing', 'truncate payments')"):
            with pytest.raises(psycopg.Error) as refused:
                sql(statement, branch=branch)
            assert "disconnected-on-this-branch" in str(refused.value) or "password" in str(refused.value)
        assert outside.password() not in str(sql("select umoptions from pg_user_mappings", branch=branch))

    project.sql("create extension dblink", role="root", database="shop")
    sql(
        "create extension postgres_fdw",
        f"create server billing foreign data wrapper postgres_fdw options ({where})",
        f"create user mapping for current_user server billing options (user '{OWNER}', password '{outside.password()}')",
        "create foreign table payments (n int) server billing",
    )
    child, unstarted = project.make_branch("child"), now()
    check_disconnected(child)
    kept = project.preserve(source_timestamp=now())
    project.add_endpoint(kept)
    check_disconnected(kept)
    assert sql("table payments") == [(1,)]

    sql(
        "alter server billing options (set host '127.0.0.1')",
        f"alter user mapping for current_user server billing options (set password '{outside.password()}')",
        branch=child,
    )
    project.restore(child, source_timestamp=now())
    assert sql("table payments", branch=child) == [(1,)]
    for branch in (child, kept):
        project.restore(branch, source_timestamp=unstarted)
        check_disconnected(branch)
    project.restore(child, project.main)
    check_disconnected(child)

    grandchild = project.make_branch("grandchild", parent_id=child)
    check_disconnected(grandchild)
    assert outside.password() not in str(sql("table pg_shdescription", branch=grandchild))
    project.restore(project.main, grandchild)
    assert sql("table payments") == [(1,)]
    preview = restore_snapshot(project, project.api("POST", f"{project.of()}/snapshot")["snapshot"]["id"])
    project.add_endpoint(preview)
    check_disconnected(preview)
    project.api("POST", f"{project.of(preview)}/finalize_restore")
    project.main = preview
    assert sql("table payments") == [(1,)]

    redirected = project.make_branch("redirected")
    sql("alter server billing options (set host 'test.invalid')", branch=redirected)
    project.restore(project.main, redirected)
    assert outside.password() not in str(sql("select umoptions from pg_user_mappings")), "it would go to another host"


def add_job_and_server(project, name, branch):
    server = f"create server {name} foreign data wrapper postgres_fdw options (host '{name}.invalid')"
    project.sql(server, f"select cron.schedule('{name}', '0 3 1 1 *', 'select 1')", branch=branch)


def jobs_and_servers(project, branch):
    servers = "select srvname from pg_foreign_server where srvoptions = array['host=' || srvname || '.invalid']"
    return project.sql(ACTIVE_JOBS, branch=branch), project.sql(servers, branch=branch)


def test_a_child_gets_its_own_jobs_and_servers_back_from_a_copy_but_not_those_of_its_parent(new_project):
    project = new_project(settings={"preload_libraries": {"enabled_libraries": ["pg_cron"]}})
    add, in_use = partial(add_job_and_server, project), partial(jobs_and_servers, project)
    project.sql("create extension pg_cron", "create extension postgres_fdw")
    add("parents", project.main)
    child = project.make_branch("child")
    add("own", child)
    preview = restore_snapshot(project, project.api("POST", f"{project.of(child)}/snapshot")["snapshot"]["id"])
    project.add_endpoint(preview)
    assert in_use(preview) == ([], [])
    project.api("POST", f"{project.of(preview)}/finalize_restore")
    assert in_use(preview) == ([("own",)], [("own",)])

    grandchild = project.make_branch("grandchild", parent_id=preview)
    add("grandchilds", grandchild)
    project.restore(preview, grandchild)
    assert in_use(preview) == ([("own",)], [("own",)])
    project.sql("update cron.job set active = false", role="root", branch=preview)
    project.restore(preview, source_timestamp=now())
    assert in_use(preview) == ([], [("own",)]), "a job that was switched off since stays so"


@pytest.mark.parametrize("way", ["restore", "snapshot"])
def test_the_time_before_the_first_start_keeps_its_role_and_database(whole, way):
    project = ApiProject(whole)
    early = now()
    if way == "restore":
        project.restore(project.main, source_timestamp=early)
    else:
        snapshot = project.api("POST", f"{project.of()}/snapshot")["snapshot"]["id"]
        project.main = restore_snapshot(project, snapshot, finalize_restore=True)
    project.sql("create table later ()")
    project.restore(project.main, source_timestamp=early)
    assert project.sql("select current_user::text, to_regclass('later')") == [(OWNER, None)]


def test_jobs_run_on_the_branch_itself_and_on_no_copy(new_project):
    project = new_project(settings={"preload_libraries": {"enabled_libraries": ["pg_cron"]}})
    project.sql(
        "create extension pg_cron",
        *(f"select cron.schedule('{name}', '0 3 1 1 *', 'select 1')" for name in ("invoices", "switched off")),
    )
    project.sql("update cron.job set active = false where jobname = 'switched off'", role="root")
    snapshot = project.api("POST", f"{project.of()}/snapshot")["snapshot"]["id"]
    child, kept = project.make_branch("child"), project.preserve(source_timestamp=now())
    project.add_endpoint(kept)
    assert [project.sql(ACTIVE_JOBS, branch=branch) for branch in (project.main, child, kept)] == [[("invoices",)], [], []]

    project.restore(project.main, kept)
    assert project.sql(ACTIVE_JOBS) == [("invoices",)], "the restore was undone"
    project.sql("select cron.schedule('own', '0 3 1 1 *', 'select 1')", branch=child)
    project.restore(child, source_timestamp=now())
    assert project.sql(ACTIVE_JOBS, branch=child) == [("own",)]
    project.restore(child, project.main)
    assert project.sql(ACTIVE_JOBS, branch=child) == []

    preview = restore_snapshot(project, snapshot)
    project.add_endpoint(preview)
    assert project.sql(ACTIVE_JOBS, branch=preview) == []
    project.api("POST", f"{project.of(preview)}/finalize_restore", {})
    assert [project.sql(ACTIVE_JOBS, branch=branch) for branch in (preview, project.main)] == [[("invoices",)], []]


def test_jobs_and_foreign_servers_move_with_the_default(new_project):
    project = new_project(settings={"preload_libraries": {"enabled_libraries": ["pg_cron"]}})
    project.sql(
        "create extension pg_cron",
        "select cron.schedule('invoices', '0 3 1 1 *', 'select 1')",
        "select cron.alter_job(cron.schedule('switched off', '0 3 1 1 *', 'select 1'), active := false)",
        "create extension postgres_fdw",
        "create server billing foreign data wrapper postgres_fdw options (host 'billing.invalid')",
        "create user mapping for current_user server billing options (password 'secret')",
    )
    acting = [("invoices",)], [(["host=billing.invalid"], ["password=secret"])]
    detached = [], [(["host=disconnected-on-this-branch.invalid"], ["password="])]

    def in_use(branch):
        servers = "select srvoptions, umoptions from pg_foreign_server join pg_user_mappings using (srvname)"
        return project.sql(ACTIVE_JOBS, branch=branch), project.sql(servers, branch=branch)

    def set_default(branch):
        operations = project.api("POST", f"{project.of(branch)}/set_as_default")["operations"]
        assert {operation["status"] for operation in operations} <= {"finished"}

    main, child = project.main, project.make_branch("child")
    assert in_use(child) == detached
    early, started = now(), "select pg_postmaster_start_time()"
    starts = [project.sql(started, branch=branch) for branch in (main, child)]
    set_default(child)
    assert (in_use(main), in_use(child)) == (detached, acting)
    assert [project.sql(started, branch=branch) for branch in (main, child)] == starts

    for branch in (main, child):
        project.restore(branch, source_timestamp=early)
    assert (in_use(main), in_use(child)) == (detached, acting), "a restore does not undo the move"
    acted = now()
    set_default(main)
    assert (in_use(main), in_use(child)) == (acting, detached)
    project.restore(child, source_timestamp=acted)
    assert in_use(child) == detached

    unstarted = project.api("POST", f"{project.path}/branches", {"branch": {"name": "unstarted"}})["branch"]["id"]
    set_default(unstarted)
    project.add_endpoint(unstarted)
    assert (in_use(main), in_use(unstarted)) == (detached, acting)


@pytest.mark.parametrize("way", ["default", "default before the first start", "restore"])
@pytest.mark.parametrize("staging_uses_all", [False, True])
def test_a_grandchild_takes_productions_jobs_and_servers_and_not_its_parents(new_project, way, staging_uses_all):
    project = new_project(settings={"preload_libraries": {"enabled_libraries": ["pg_cron"]}})
    project.sql("create extension pg_cron", "create extension postgres_fdw")
    add_job_and_server(project, "production", project.main)
    staging = project.make_branch("staging")
    add_job_and_server(project, "staging", staging)
    if staging_uses_all:
        redirect = "alter server production options (set host 'test.invalid')"
        project.sql(redirect, "select cron.alter_job(1, active := true)", branch=staging)
    feature = project.api("POST", f"{project.path}/branches", {"branch": {"parent_id": staging}})["branch"]["id"]
    if way != "default before the first start":
        project.add_endpoint(feature)
        assert jobs_and_servers(project, feature) == ([], [])
    if way == "restore":
        project.restore(project.main, feature)
    else:
        project.api("POST", f"{project.of(feature)}/set_as_default")
    if way == "default before the first start":
        project.add_endpoint(feature)
    assert jobs_and_servers(project, project.main if way == "restore" else feature) == ([("production",)], [("production",)])
    assert jobs_and_servers(project, staging) == ([("production",)] * staging_uses_all + [("staging",)], [("staging",)])


@pytest.mark.long
def test_pg_cron_follows_the_default_without_a_restart(new_project):
    project = new_project(settings={"preload_libraries": {"enabled_libraries": ["pg_cron"]}})
    job = "select cron.schedule('* * * * *', 'insert into runs default values')"
    project.sql("create extension pg_cron", "create table runs (at timestamptz default now())", job)
    child = project.make_branch("child")
    project.sql("truncate runs", branch=child)
    project.api("POST", f"{project.of(child)}/set_as_default")
    ((at,),) = wait_until(lambda: project.sql("table runs", branch=child), "pg_cron to run the job", 90, interval=1)
    assert project.sql(f"select from cron.job_run_details where start_time >= date_trunc('minute', '{at}'::timestamptz)") == []
