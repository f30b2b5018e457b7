"""A refusal comes before any confirmation, and leads to a screen that resolves it."""

import pytest
from playwright.sync_api import expect

from tests.harness.waiting import wait_until
from tests.support.site_support import Project

pytestmark = [pytest.mark.long]


def test_a_refusal_of_the_api_has_the_time_zone_of_the_form(tab, project):
    tab.open(f"{project.path}/branches")
    tab.click("New branch")
    tab.dialog.get_by_label("Name").fill("future")
    tab.dialog.get_by_label("Contents").select_option("past")
    tab.dialog.get_by_label("Time").fill("2099-01-01T10:00")
    tab.click("Create branch", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("2099, 10:00")


def test_a_masked_branch_is_refreshed_after_a_migration(tab, site):
    project = Project(site, "migrated")
    project.sql("CREATE TABLE people AS SELECT 1 AS id, 'secret' AS name, 2 AS gone")
    tab.open(project.path)
    tab.click("New branch")
    tab.dialog.get_by_label("Name").fill("shared")
    tab.dialog.get_by_label("Contents").select_option("masked")
    tab.dialog.get_by_label("Rule for people.name").select_option("Set to NULL")
    tab.click("Keep all other columns unmasked", tab.dialog)
    tab.submit("Create branch")
    expect(tab.main.get_by_role("region", name="Details")).to_contain_text("Copied frommain")
    project.sql("ALTER TABLE people DROP gone, ADD pin int DEFAULT 7")
    tab.click("Refresh")
    tab.click("Review the rules", tab.dialog)
    expect(tab.dialog.get_by_label("Rule for people.pin")).to_have_value("")
    tab.photograph("refresh")
    tab.submit("Refresh branch", {"Rule for people.pin": "Set to NULL"})
    assert project.sql("TABLE people", project.branches()["shared"]["id"]) == [(1, None, None)]


def test_a_role_is_deleted_once_its_database_has_another_owner(tab, project):
    project.api("POST", f"/branches/{project.main}/roles", {"role": {"name": "app"}})
    project.api("POST", f"/branches/{project.main}/databases", {"database": {"name": "shop", "owner_name": "app"}})
    tab.open(f"{project.path}/branch")
    tab.click("Connect")
    tab.dialog.get_by_label("Database").select_option("shop")
    expect(tab.dialog.locator("pre")).to_contain_text("//app:")
    tab.open(f"{project.path}/roles")
    tab.click("Delete", tab.row("app").first)
    expect(tab.page.locator(".toast")).to_contain_text("app owns shop. First choose Change owner")
    tab.click("Change owner", tab.row("shop"))
    tab.submit("Change owner", {"Owner": "neondb_owner"})
    tab.click("Delete", tab.row("app"))
    tab.submit("Delete role")
    assert project.sql("SELECT to_regrole('app')") == [(None,)]


def test_a_sort_that_fails_can_be_removed(tab, project):
    project.sql("CREATE TABLE docs AS SELECT '[1]'::json AS doc")
    tab.open(f"{project.path}/tables?table=docs")
    tab.click("doc")
    tab.click("Remove the sort")
    expect(tab.cells).to_have_text(["[1]"])


def test_tabs_run_at_once_and_closing_one_cancels_its_query(tab, project):
    def sleepers():
        return project.sql("SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'")

    tab.open(f"{project.path}/sql")
    tab.page.get_by_label("SQL", exact=True).fill("SELECT pg_sleep(600)")
    tab.click("Run")
    wait_until(sleepers, "the query")
    tab.click("New tab")
    tab.run("SELECT 42")
    expect(tab.cells).to_have_text(["42"])
    tab.click("Close tab 1")
    wait_until(lambda: not sleepers(), "the end of the query")


def test_obstacles_to_a_deletion_or_a_recovery_are_named_first(tab, site):
    project = Project(site, "guarded")
    parent = project.add_branch("parent")
    child = project.add_branch("child", parent_id=parent)
    project.api("PATCH", f"/branches/{project.main}", {"branch": {"protected": True}})
    for page, button, text in (
        ("settings", "Delete project", "First unprotect main"),
        (f"branch?branch={parent}", "Delete branch", "First delete its children: child"),
    ):
        tab.open(f"{project.path}/{page}")
        expect(tab.main).to_contain_text(text)
        expect(tab.main.get_by_role("button", name=button)).to_be_disabled()
    tab.open(f"{project.path}/branches?view=list")
    tab.page.get_by_label("Search name or creator").fill("parent")
    tab.click("Select all")
    tab.click("Delete 1 branch")
    expect(tab.page.locator(".toast")).to_contain_text("has the child child")
    for branch in (child, parent):
        project.api("DELETE", f"/branches/{branch}")
    tab.open(project.path)
    tab.click("Recover", tab.row("child"))
    expect(tab.dialog).to_contain_text("Its parent parent is deleted too")


def test_the_audit_log_finds_a_key_of_a_deleted_project(tab, site):
    project = Project(site, "former")
    key = site.api("POST", "/api_keys", {"key_name": "courier", "project_id": project.id})
    site.api("DELETE", f"/api_keys/{key['id']}")
    project.api("DELETE")
    tab.open("/projects")
    expect(tab.row("former")).to_contain_text(project.id)
    tab.open("/audit")
    tab.main.get_by_label("Project").select_option(f"former ({project.id}, deleted)")
    expect(tab.row("Log in")).to_have_count(0)
    expect(tab.row("Delete project")).to_be_visible()
    tab.main.get_by_label("Person or key").fill("courier")
    expect(tab.main.locator("tbody tr")).to_contain_text(["Revoke API key courier", "Create API key courier"])
