"""Branches and restores: exactly the commits of their time, today's passwords, nothing done in the parent's name, and undo."""

import subprocess

import psycopg
import pytest

from neon_services.ground.lsn import format_lsn, parse_lsn
from tests.harness.waiting import wait_until
from tests.support.api_support import OWNER, ApiProject, now

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.quick]

SHARING = {"share_passwords_with_branches": True}


def rows(project, branch=None):
    return [n for (n,) in project.sql("select n from t order by n", branch=branch)]


def test_a_time_has_what_was_before_it_and_nothing_non_transactional_from_after(new_project):
    project = new_project()
    project.add_database("shop")
    project.sql("create table t (n int)", "create sequence s")
    project.sql("alter system set work_mem = '5MB'", role="root")
    moment = now()
    project.sql("alter system set work_mem = '6MB'", role="root")
    project.sql("begin", "select setval('s', 500)", "rollback", "drop database shop")
    past = project.make_branch("past", parent_timestamp=moment)
    assert project.sql("select current_setting('work_mem'), nextval('s')", branch=past) == [("5MB", 1)]
    assert project.sql("select 1", branch=past, database="shop") == [(1,)]


def test_a_time_before_the_first_start_has_the_first_role_and_database(whole):
    project = ApiProject(whole)
    moment = now()
    early = project.make_branch("before any start", parent_timestamp=moment)
    project.sql("create table t (n int)")
    late = project.make_branch("after the first", parent_timestamp=moment)
    assert [project.sql("select to_regclass('t')", branch=branch) for branch in (early, late)] == [[(None,)]] * 2
    begin = whole.ask_pageserver("GET", "/v1/tenant/{}/timeline/{}".format(*whole.branch_of(project.path, project.main)))
    status, message = project.refused("POST", f"{project.path}/branches", {"branch": {"parent_lsn": begin["initdb_lsn"]}})
    assert (status, "still being created" in message) == (422, True)
    project.purge()


def test_every_accepted_lsn_starts(new_project):
    """Inside records and page headers, at the ends of pages and segments, and with a prepared change of a role."""
    project = new_project(default_endpoint_settings={"pg_settings": {"max_prepared_transactions": 1}}, settings=SHARING)
    project.add_role("app")
    project.sql("create table t (n int)", "begin", "alter role app password 'prepared'", "prepare transaction 'p'", role="root")
    ((switched,),) = project.sql("select pg_switch_wal()::text", role="root")
    project.sql("insert into t select generate_series(1, 500)", "commit prepared 'p'", role="root")
    project.api("PATCH", project.path, {"project": {"default_endpoint_settings": {}}})
    project.configure()
    segment = (parse_lsn(switched) >> 24) + 1 << 24
    for lsn in (parse_lsn(switched) + 3, segment - 8, segment, segment + 16, segment + 8192 - 4, segment + 8192 + 8):
        branch = project.make_branch(format_lsn(lsn), parent_lsn=format_lsn(lsn))
        project.sql("insert into t values (0)", branch=branch)
        project.work("suspend", branch)
        assert rows(project, branch) == [0], format_lsn(lsn)
        assert project.logs_in("app", "prepared", branch)
        project.api("DELETE", project.of(branch))


def test_restores_go_back_and_forth_and_kept_branches_can_be_deleted(new_project):
    project, moments = new_project(), []
    project.sql("create table t (n int)")
    for n in (1, 2, 3):
        ((lsn,),) = project.sql(f"insert into t values ({n})", "select pg_current_wal_flush_lsn()::text")
        moments.append((now(), lsn))
    child = project.make_branch("child")
    project.restore(source_timestamp=moments[1][0], preserve_under_name="kept1")
    project.sql("insert into t values (4)")
    between = now()
    project.restore(source_lsn=moments[0][1], preserve_under_name="kept2")
    assert rows(project) == [1]
    project.restore(source_timestamp=between, preserve_under_name="kept3")
    assert rows(project) == [1, 2, 4]
    for name in ("kept1", "kept3", "kept2"):
        project.api("DELETE", project.of(project.branches()[name]["id"]) + "?hard_delete=true")
    assert {name: found.get("parent_id") for name, found in project.branches().items()} == {"main": None, "child": project.main}
    project.restore(source_timestamp=moments[2][0], preserve_under_name="kept4")  # which the first restore had undone
    assert rows(project) == rows(project, child) == [1, 2, 3]


def test_a_kept_branch_can_itself_be_restored_and_all_kept_branches_deleted(new_project):
    project = new_project()
    project.make_branch("of main")
    kept = project.preserve(source_timestamp=now())
    of_kept = project.make_branch("of kept", parent_id=kept)
    for name in ("first", "second"):
        project.restore(kept, kept, source_timestamp=now(), preserve_under_name=name)
    for name in ("first", "second"):
        project.api("DELETE", project.of(project.branches()[name]["id"]) + "?hard_delete=true")
    parents = {name: found.get("parent_id") for name, found in project.branches().items()}
    assert parents == {"main": None, "of main": project.main, "kept": None, "of kept": kept}
    for branch in (of_kept, kept):
        project.api("DELETE", project.of(branch))
    assert project.sql("select 1") == [(1,)]


def test_a_restore_revives_no_password(new_project):
    project = new_project(settings=SHARING)
    old = {OWNER: project.password(), "deleted": project.add_role("deleted"), "by_sql": "old", "locked": "old"}
    project.sql("create role by_sql login password 'old'", "create role locked login password 'old'", role="root")
    moment = now()
    snapshot = project.api("POST", f"{project.of()}/snapshot")["snapshot"]["id"]
    new = project.api("POST", f"{project.of()}/roles/{OWNER}/reset_password")["role"]["password"]
    project.api("DELETE", f"{project.of()}/roles/deleted")
    project.sql("alter role by_sql password 'new'", "alter role locked password null", role="root")

    def check(branch):
        assert not [role for role, password in old.items() if project.logs_in(role, password, branch)]
        assert project.password(OWNER, branch) == new and project.logs_in(OWNER, new, branch)
        assert project.logs_in("by_sql", "new", branch)
        assert project.logs_in("deleted", project.password("deleted", branch), branch)

    check(project.make_branch("past", parent_timestamp=moment))
    project.restore(source_timestamp=moment, preserve_under_name="kept")
    check(project.main)
    check(project.api("POST", f"{project.path}/snapshots/{snapshot}/restore", {"finalize_restore": True})["branch"]["id"])


def test_a_child_never_has_the_passwords_of_its_protected_parent(new_project):
    project = new_project(settings=SHARING)
    project.sql("create role by_sql login password 'production'", role="root")
    production = {OWNER: project.password(), "by_sql": "production"}
    older = project.make_branch("from before the protection")
    project.protect()
    child = project.make_branch("child")
    own = project.password(OWNER, child)
    production["later"] = project.add_role("later")
    for branch in (older, child):
        project.restore(branch, project.main)
    kept = project.preserve(source_timestamp=now())
    project.add_endpoint(kept)
    for branch in (older, child, kept):
        assert not [role for role, password in production.items() if project.logs_in(role, password, branch)]
        assert project.logs_in("later", project.password("later", branch), branch)
    assert project.password(OWNER, child) == own
    assert all(project.logs_in(role, password) for role, password in production.items())


def test_a_reset_keeps_the_childs_passwords(new_project):
    project = new_project(settings=SHARING)
    inherited = {OWNER: project.password(), "deleted": project.add_role("deleted")}
    child = project.make_branch("child")
    own = project.api("POST", f"{project.of(child)}/roles/{OWNER}/reset_password")["role"]["password"]
    project.api("DELETE", f"{project.of(child)}/roles/deleted")
    later = project.add_role("later")
    project.restore(child, project.main)
    assert not [role for role, password in inherited.items() if project.logs_in(role, password, child)]
    assert project.logs_in(OWNER, own, child) and project.logs_in("later", later, child)


def test_readers_of_logical_replication_see_each_restore(new_project):
    project = new_project(settings={"enable_logical_replication": True})

    def identity():
        command = ["psql", "-XAt", f"{project.uri()}&replication=database", "-c", "IDENTIFY_SYSTEM"]
        system, timeline, _, database = subprocess.check_output(command, text=True).strip().split("|")
        assert database == "neondb"
        return int(system), int(timeline)

    seen = [identity()]
    snapshot = project.api("POST", f"{project.of()}/snapshot")["snapshot"]["id"]
    project.preserve(source_timestamp=now())
    seen.append(identity())
    project.work("restart")
    assert identity() == seen[-1]
    project.main = project.api("POST", f"{project.path}/snapshots/{snapshot}/restore", {"finalize_restore": True})["branch"][
        "id"
    ]
    assert len({*seen, identity()}) == 3


def test_copies_leave_the_publishers_slot_alone(new_project):
    publisher, project = new_project(settings={"enable_logical_replication": True}), new_project()
    publisher.sql("create table t (n int primary key)", "create publication p for table t", role="root")
    subscribe = f"create subscription s connection $${publisher.conninfo('root')}$$ publication p"
    project.sql("create table t (n int primary key)", subscribe, role="root")
    publisher.sql("insert into t values (1)")
    wait_until(lambda: project.sql("select srsubstate from pg_subscription_rel") == [("r",)], "the first copy")
    state = "select subenabled, subslotname from pg_subscription"
    child = project.make_branch("child")
    project.work("suspend")
    publisher.sql("insert into t values (2)")
    assert project.sql(state, branch=child) == [(False, None)]
    assert project.sql("select from pg_subscription where subconninfo ~ 'password'", role="root", branch=child) == []
    project.sql("drop subscription s", role="root", branch=child)
    wait_until(lambda: rows(project) == [1, 2], "main to get the row")
    assert rows(project, child) == [1]

    kept = project.preserve(source_timestamp=now())
    project.add_endpoint(kept)
    assert project.sql(state) == project.sql(state, branch=kept) == [(False, None)]
    project.sql("alter subscription s set (slot_name = 's')", "alter subscription s enable", role="root")
    project.work("restart")  # only the first start detaches
    publisher.sql("insert into t values (3)")
    wait_until(lambda: rows(project) == [1, 2, 3], "the restored branch to go on")


@pytest.mark.parametrize("settings", [{}, SHARING])
def test_a_reset_revives_no_role_that_was_deleted_or_locked_out(new_project, settings):
    project, names = new_project(settings=settings), ("on_child", "on_main", "expired", "locked")
    project.sql(*(f"create role {name} login password 'old'" for name in names))
    child = project.make_branch("child")
    project.sql("drop role on_child", "alter role expired valid until '2020-01-01'", "alter role locked nologin", branch=child)
    project.sql("drop role on_main")
    project.restore(child, source_timestamp=now(), preserve_under_name="kept")
    source = project.make_branch("source", parent_id=child)
    project.restore(child, project.main, preserve_under_name="kept too")
    assert [name for name in ("on_child", "expired", "locked") if project.logs_in(name, "old", child)] == []
    project.restore(project.main, source, preserve_under_name="main before")
    assert not project.logs_in("on_main", "old") and project.logs_in("on_main", project.password("on_main"))


def test_a_snapshot_follows_the_name_of_its_branch(new_project):
    project = new_project()
    project.sql("create table t as select 1 n")
    conninfo, retired, child = project.conninfo(), project.password(), project.make_branch("child")
    restore = f"{project.path}/snapshots/{project.api('POST', f'{project.of()}/snapshot')['snapshot']['id']}/restore"
    for _ in range(2):
        project.sql("insert into t values (2)")
        old, project.main = project.main, project.api("POST", restore, {"finalize_restore": True})["branch"]["id"]
        assert project.query("select n from t", uri=conninfo) == [(1,)]
        project.api("DELETE", project.of(old))
    assert project.branches()["child"]["parent_id"] == project.main
    project.api("POST", f"{project.of()}/roles/{OWNER}/reset_password")
    project.protect()
    preview = project.api("POST", restore, {"name": "preview"})["branch"]["id"]
    assert project.password(OWNER, preview) not in (retired, project.password())
    project.restore(preview, child)
    status, message = project.refused("POST", f"{project.of(preview)}/finalize_restore", {})
    assert (status, "main is protected" in message) == (422, True)


def test_a_branch_starts_with_the_locks_of_a_prepared_transaction(new_project):
    project = new_project()
    project.configure(max_prepared_transactions=1, max_connections=600)
    project.sql("begin", "select count(pg_advisory_xact_lock(n)) from generate_series(1, 30000) n", "prepare transaction 'p'")
    assert project.sql("select gid from pg_prepared_xacts", branch=project.make_branch("child")) == [("p",)]


def test_a_branch_does_not_archive_in_its_parents_name(new_project):
    project, archiving = new_project(), ("alter system set archive_mode = on", "alter system set archive_command = 'true'")
    shown = "select current_setting('archive_mode'), current_setting('work_mem')"
    project.sql("alter system set work_mem = '5MB'", *archiving, role="root")
    child = project.make_branch("child")
    assert project.sql(shown, branch=child) == [("off", "5MB")]
    project.work("restart", child)
    assert project.sql(shown, branch=child) == [("off", "5MB")]
    project.sql(*archiving, role="root", branch=child)
    for branch in (project.main, child):
        project.work("restart", branch)
        assert project.sql(shown, branch=branch) == [("on", "5MB")]
    kept = project.preserve(child, project.main)
    project.add_endpoint(kept)
    project.work("restart", kept)
    assert project.sql(shown, branch=kept) == project.sql(shown, branch=child) == [("off", "5MB")]


def test_a_protected_branch_keeps_its_data_endpoint_and_project(new_project):
    project = new_project()
    staging, spare = project.make_branch("staging"), project.api("POST", f"{project.path}/branches")["branch"]["id"]
    snapshot = project.api("POST", f"{project.of()}/snapshot")["snapshot"]["id"]
    project.sql("create table t as select 1 n", branch=staging)
    project.protect(staging)
    endpoint = f"{project.path}/endpoints/{project.endpoint(staging)['id']}"
    for request in (
        ("POST", f"{project.of(staging)}/restore", {"source_branch_id": project.main}),
        ("POST", f"{project.of(staging)}/restore", {"source_branch_id": project.main, "preserve_under_name": "kept"}),
        ("POST", f"{project.path}/snapshots/{snapshot}/restore", {"target_branch_id": staging, "finalize_restore": True}),
        ("PATCH", endpoint, {"endpoint": {"branch_id": spare}}),
        ("DELETE", endpoint),
        ("DELETE", project.of(staging)),
        ("DELETE", project.path),
    ):
        status, message = project.refused(*request)
        assert (status, "staging is protected" in message) == (422, True), request
    assert rows(project, staging) == [1]


def test_a_deleted_project_can_be_recovered_until_it_is_purged(whole):
    project = ApiProject(whole)
    project.sql("create table t as select 1 n")
    conninfo, (tenant, _) = project.conninfo(), whole.branch_of(project.path, project.main)

    def listed(query=""):
        return project.id in [found["id"] for found in project.api("GET", f"/projects?limit=400{query}")["projects"]]

    with pytest.raises(OSError, match="delete it first"):
        whole.control.operate("DELETE", f"/project/{project.id}")
    assert project.api("DELETE", project.path)["project"]["recoverable_until"] > now()
    assert (listed(), listed("&recoverable=true"), project.refused("GET", project.path)[0]) == (False, True, 404)
    wait_until(
        lambda: not (whole.base / "compute_agent").joinpath(conninfo.split("host=")[1].split(".")[0]).exists(), "the stop"
    )
    with pytest.raises(psycopg.OperationalError):
        psycopg.connect(conninfo)
    assert [branch["name"] for branch in project.api("POST", f"{project.path}/recover")["branches"]] == ["main"]
    assert wait_until(lambda: project.query("select n from t", uri=conninfo), "the old connection string") == [(1,)]
    project.purge()
    assert (listed("&recoverable=true"), project.refused("POST", f"{project.path}/recover")[0]) == (False, 404)
    wait_until(lambda: not list((whole.base / "remote").glob(f"tenants/{tenant}*/timelines/*/0*")), "the layers to go")
