"""Each change that the console offers has its effect."""

import pytest
from playwright.sync_api import expect

from tests.harness.waiting import wait_until
from tests.support.console_support import LOCAL_TIME
from tests.support.local_support import execute
from tests.support.site_support import Project

pytestmark = [pytest.mark.long]


def test_a_project_is_created_connected_to_deleted_and_recovered(tab):
    tab.click("New project")
    tab.submit("Create project", {"Name": "blog"})
    tab.click("Connect")
    expect(tab.dialog.locator("pre")).to_contain_text(":••••••••@")
    tab.photograph("connect")
    tab.dialog.get_by_label("Show password").check()
    expect(tab.dialog.locator("pre")).to_contain_text("npg_")
    uri = tab.dialog.locator("pre").inner_text()
    execute(uri, "CREATE TABLE posts AS SELECT 1")
    tab.page.keyboard.press("Escape")
    tab.page.get_by_role("link", name="Settings").click()
    tab.page.get_by_label("Days of history").fill("2")
    tab.click("Save")
    expect(tab.dialog).to_contain_text("History older than 2 days is deleted")
    tab.submit("Save")
    expect(tab.page.get_by_label("Days of history")).to_have_value("2")
    tab.page.get_by_label("Logical replication").check()
    tab.click("Save")
    expect(tab.dialog).to_contain_text("cannot be turned off again")
    tab.submit("Save")
    expect(tab.page.get_by_label("Logical replication")).to_be_disabled()
    tab.click("Delete project")
    tab.click("Delete project", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("Nothing was changed")
    tab.photograph("delete")
    tab.submit("Delete project", {"to confirm": "blog"})
    tab.click("Recover", tab.row("blog"))
    expect(tab.main.get_by_role("link", name="blog")).to_be_visible()
    assert execute(uri, "TABLE posts") == [(1,)]


def test_a_branch_is_renamed_protected_reset_and_deleted(tab, project):
    branch = project.add_branch("dev")
    project.sql("CREATE TABLE own ()", branch)
    tab.open(f"{project.path}/branch?branch={branch}")
    tab.click("Rename")
    tab.submit("Rename", {"Name": "test"})
    tab.click("Protect")
    expect(tab.main.get_by_role("button", name="Delete branch")).to_be_disabled()
    tab.click("Unprotect")
    tab.submit("Unprotect")
    tab.click("Reset")
    tab.submit("Reset branch")
    assert project.sql("SELECT to_regclass('own')", branch) == [(None,)]
    tab.click("Delete branch")
    expect(tab.dialog).to_contain_text("All databases of test")
    tab.submit("Delete branch", {"to confirm": "test"})
    assert branch not in {found["id"] for found in project.branches().values()}


def test_after_restores_the_tree_follows_the_data(tab, site):
    project = Project(site, "undone")
    child, (((moment,),)) = project.add_branch("child"), project.sql("SELECT to_json(now())")
    restore = f"/branches/{project.main}/restore"
    project.api("POST", restore, {"source_branch_id": project.main, "source_timestamp": moment, "preserve_under_name": "first"})
    first = project.branches()["first"]["id"]
    project.api("POST", restore, {"source_branch_id": first, "preserve_under_name": "second"})
    branches = project.branches()
    assert {name: one.get("origin_id") for name, one in branches.items()} == {"first": None} | dict.fromkeys(
        ("main", "second", "child"), first
    )
    assert branches["second"]["origin_timestamp"] == moment
    tab.open(project.path)
    assert tab.page.locator(".tree a").evaluate_all("all => all.map(a => a.style.getPropertyValue('--depth'))") == [*"0111"]
    tab.open(f"{project.path}/branch?branch={child}")
    tab.click("Reset")
    expect(tab.dialog.get_by_label("Copy the current data of")).to_have_value(project.main)


def test_a_dropped_database_is_found_and_branched(tab, site):
    project = Project(site, "dropped")
    project.sql("CREATE DATABASE shop")
    project.api("POST", f"/branches/{project.main}/roles", {"role": {"name": "root", "superuser": True}})
    tab.open(f"{project.path}/sql")
    tab.page.get_by_label("Database").select_option("shop")
    tab.run("CREATE TABLE t AS SELECT 7")
    tab.page.get_by_label("Database").select_option("neondb")
    tab.page.get_by_label("Role").select_option("root")
    tab.run(LOCAL_TIME)
    still_there = tab.cells.inner_text()
    tab.run("UPDATE pg_database SET datconnlimit = -2 WHERE datname = 'shop'")  # as a commit during the drop sees it
    tab.run("DROP DATABASE shop")
    assert tab.page.get_by_role("alert").all_inner_texts() == []
    tab.open(f"{project.path}/restore")
    tab.page.get_by_label("Database").fill("shop")
    tab.page.get_by_label("Time (").fill(still_there)
    tab.run("TABLE t; -- gone", "Find the moment")
    assert tab.cells.all_inner_texts() == ["7"], tab.main.inner_text()
    expect(tab.main).to_contain_text("shop does not exist now")
    tab.click("Branch instead…")
    tab.submit("Create branch", {"Name": "before"})
    assert project.sql("SELECT datconnlimit FROM pg_database WHERE datname = 'shop'", project.branches()["before"]["id"]) == [
        (-1,)
    ]


def test_endpoint_settings_and_replicas(tab, project):
    tab.open(f"{project.path}/branch")
    tab.click("Edit")
    tab.photograph("endpoint")
    expect(tab.dialog.get_by_label("Suspend").locator(":checked")).to_have_text("After 5 min idle (default)")
    tab.submit("Save", {"Postgres settings": "work_mem = '9MB'\n\n", "Suspend": "Never"})
    assert project.sql("SHOW work_mem") == [("9MB",)]
    expect(tab.row("Primary")).to_contain_text("Never")
    tab.click("Add read replica")
    expect(tab.row("Read replica")).to_be_visible()
    tab.open(f"{project.path}/sql")
    tab.page.get_by_label("Endpoint").select_option(index=1)
    tab.run("SELECT pg_is_in_recovery()")
    expect(tab.cells).to_have_text(["t"])
    tab.open(f"{project.path}/branch")
    tab.click("Delete", tab.row("Read replica"))
    tab.submit("Delete endpoint")
    tab.click("Suspend")
    tab.submit("Suspend")
    assert [found["current_state"] for found in project.api("GET", f"/branches/{project.main}/endpoints")["endpoints"]] == [
        "idle"
    ]


def test_pooling_is_offered_only_where_there_is_a_pooler(tab, project):
    def with_notice(route):
        """The API's own notice depends on this machine's PgBouncer."""
        answer = route.fetch().json()
        route.fulfill(json={"endpoints": [one | {"pooler_notice": notice} for one in answer["endpoints"]]})

    def check(shown, reason):
        tab.open(f"{project.path}/branch")
        expect(tab.row("Primary").locator("[data-title=Pooling]")).to_contain_text(shown)
        tab.click("Connect")
        expect(tab.dialog.get_by_label("Connection pooling")).to_be_enabled(enabled=not reason)
        expect(tab.dialog).to_contain_text(reason)

    notice = None
    tab.page.route(lambda url: url.endswith("/endpoints?"), with_notice)
    check("On", "")
    project.api("PATCH", project.endpoint, {"endpoint": {"pooler_enabled": False}})
    check("Off", "it is turned off")
    project.api("PATCH", project.endpoint, {"endpoint": {"pooler_enabled": True}})
    notice = "PgBouncer is missing"
    check("Unavailable", notice)
    tab.click("Close", tab.dialog)
    tab.click("Edit")
    expect(tab.dialog).to_contain_text(f"Connection pooling is unavailable: {notice}")
    tab.submit("Save", {"Suspend": "900"})
    saved = project.api("GET", project.endpoint)["endpoint"]
    assert (saved["pooler_enabled"], saved["suspend_timeout_seconds"], saved["has_minimum"]) == (True, 900, False)
    tab.page.unroute_all(behavior="wait")


def test_roles_and_databases(tab, project):
    tab.open(f"{project.path}/roles")
    tab.click("New role")
    tab.submit("Create role", {"Name": "app"})
    expect(tab.dialog).to_contain_text(project.api("GET", f"/branches/{project.main}/roles/app/reveal_password")["password"])
    tab.click("Close", tab.dialog)
    tab.click("New database")
    tab.submit("Create database", {"Name": "shop", "Owner": "app"})
    assert project.sql("SELECT datdba::regrole::text FROM pg_database WHERE datname = 'shop'") == [("app",)]
    tab.click("Delete", tab.row("shop").last)
    tab.submit("Delete database", {"to confirm": "shop"})
    tab.click("Delete", tab.row("app"))
    tab.submit("Delete role")
    assert project.sql("SELECT to_regrole('app')") == [(None,)]


def test_a_role_called_dot_dot_does_not_delete_its_branch(tab, project):
    branch = project.add_branch("dots")
    project.sql('CREATE ROLE ".."', branch)
    tab.open(f"{project.path}/roles?branch={branch}")
    tab.click("Delete", tab.row(".."))
    tab.click("Delete role", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("Rename the object with SQL")


def test_snapshots_and_their_schedule(tab, project):
    tab.open(f"{project.path}/snapshots")
    tab.click("Add schedule")
    tab.submit("Save", {"Frequency": "weekly"})
    expect(tab.row("Every Monday at 03:00 UTC")).to_contain_text("14 days")
    tab.click("New snapshot")
    tab.submit("Create snapshot", {"Name": "a & b"})
    tab.click("Restore", tab.row("a & b"))
    tab.submit("Create branch", {"Name": "inspected"})
    assert "inspected" in project.branches()


def test_schema_only_and_masked_branches(tab, site):
    project = Project(site, "private")
    project.sql(
        """CREATE TABLE people AS SELECT 1 AS id, 'marker@example.org' AS "e Mail", 'marker'::varchar(9) AS name, 7 AS pin"""
    )
    project.sql("CREATE TABLE tokens AS SELECT gen_random_uuid() AS id")
    tab.open(project.path)
    tab.click("New branch")
    tab.submit("Create branch", {"Name": "bare", "Contents": "schema"})
    assert project.sql("TABLE people", project.branches()["bare"]["id"]) == []
    tab.open(project.path)
    tab.click("New branch")
    tab.dialog.get_by_label("Name").fill("shared")
    tab.dialog.get_by_label("Contents").select_option("masked")
    for column, rule in (("e Mail", "Fake email"), ("name", "Hash"), ("pin", "Set to NULL")):
        tab.dialog.get_by_label(f"Rule for people.{column}").select_option(rule)
    tab.dialog.get_by_label("Rule for tokens.id").select_option("Hash")
    tab.click("Keep all other columns unmasked", tab.dialog)
    tab.photograph("masking")
    tab.submit("Create branch")
    expect(tab.main.get_by_role("heading", level=1)).to_have_text("sharedmasked")
    expect(tab.row("tokens.id")).to_contain_text("anon.hash")
    ((number, email, name, pin),) = project.sql("TABLE people", project.branches()["shared"]["id"])
    assert (number, pin) == (1, None) and "@" in email and "marker" not in email + name
    expect(tab.main).to_contain_text("Copied unmasked")
    project.sql("INSERT INTO people (id) VALUES (2)")
    tab.click("Refresh")
    tab.submit("Refresh branch")
    assert project.sql("SELECT count(*) FROM people", project.branches()["shared"]["id"]) == [(2,)]
    tab.click("Schedule refreshes")
    tab.submit("Save schedule", {"Interval": "1 day"})
    assert project.branches()["shared"]["refresh_interval_seconds"] == 86400


def test_an_owner_extends_an_approval_to_a_new_column(tab, project):
    rule = dict.fromkeys(("database_name", "schema_name", "table_name", "column_name"), "*") | {"keep": True}
    project.api("PATCH", f"/branches/{project.main}", {"branch": {"protected": True}})
    project.api("PUT", f"/branches/{project.main}/approved_masking_rules", {"masking_rules": [rule]})
    project.sql("CREATE TABLE later AS SELECT 1 AS n")
    tab.open(f"{project.path}/branch")
    tab.click("Approve again")
    tab.submit("Approve rules")
    copy = project.api("POST", "/branch_anonymized", {"branch_create": {"branch": {"name": "staging"}}})["branch"]["id"]
    wait_until(lambda: project.api("GET", f"/branches/{copy}")["branch"]["current_state"] == "ready", "the copy", 120)
    project.api("PATCH", f"/branches/{project.main}", {"branch": {"protected": False}})


def test_the_only_pageserver_cannot_be_drained(tab):
    tab.open("/cluster")
    tab.click("Drain", tab.page.get_by_role("region", name="Pageservers"))
    tab.click("Drain", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("pageserver")
