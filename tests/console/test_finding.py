"""Tabs, the schema sidebar, and the filters of the logs."""

import re

import psycopg
import pytest
from playwright.sync_api import expect

from tests.harness.waiting import wait_until

pytestmark = [pytest.mark.long]


def test_tabs_keep_their_text_and_result_and_the_sidebar_inserts_names(tab, project):
    project.api("POST", f"{project.endpoint}/suspend")
    tab.open(f"{project.path}/sql")
    sql, held = tab.page.get_by_label("SQL", exact=True), []
    tab.page.route("**/sql", lambda route: held.append(route), times=1)
    sql.fill(first := 'CREATE TABLE "My pets" (legs int); SELECT 41')
    with tab.page.expect_request("**/sql"):
        tab.click("Run")
    expect(tab.main).to_contain_text("Waking the endpoint")
    tab.click("New tab")
    held[0].continue_()
    tab.main.locator("summary", has_text="My pets").click()
    tab.main.get_by_title('Insert "My pets"').click()
    expect(sql).to_have_value('"My pets"')
    expect(tab.main).to_contain_text("No result yet")
    tab.main.get_by_role("button", name="1 · CREATE").click()
    expect(tab.cells).to_have_text(["41"])
    tab.photograph("tabs")
    tab.page.reload()
    expect(sql).to_have_value(first)
    tab.click("Close tab 1")
    expect(sql).to_have_value('"My pets"')


def test_only_real_errors_are_red_and_logs_filter_by_severity_and_time(tab, project):
    with project.connect() as session:
        with pytest.raises(psycopg.DataError):
            session.execute("SELECT 1 / 0")
        project.api("POST", f"{project.endpoint}/suspend")
    tab.open(f"{project.path}/logs")
    expect(tab.main).to_contain_text("due to administrator command")
    tab.main.get_by_label("Severity").select_option("Errors")
    expect(tab.main.locator("pre > div")).to_have_text([re.compile(":  division by zero$"), re.compile(":  SELECT 1 / 0$")])
    for start, shown in (("2099-01-01T00:00", "No line matches"), ("2001-01-01T00:00", "division by zero")):
        tab.main.get_by_label("From").fill(start)
        expect(tab.main).to_contain_text(shown)


def test_a_key_shows_its_branch_and_the_audit_log_finds_its_creation(tab, site, project):
    scope = {"project_id": project.id, "branch_id": project.add_branch("sandbox"), "role": "developer"}
    site.api("POST", "/api_keys", {"key_name": "robot", **scope})
    tab.open("/keys")
    expect(tab.row("robot")).to_contain_text("sandbox")
    tab.open("/audit")
    tab.main.get_by_label("Action").fill("create api")
    expect(tab.row("Create branch")).to_have_count(0)
    expect(tab.row("robot")).to_be_visible()
    tab.main.get_by_label("Person or key").fill("nobody")
    expect(tab.main).to_contain_text("None matches the filters")


def test_written_rows_deadlocks_and_size_are_measured(project):
    project.sql("CREATE TABLE written (a int)")

    def measured():
        project.sql("INSERT INTO written VALUES (1)")
        return [one for one in project.api("GET", f"{project.endpoint}/metrics")["samples"] if one.get("rows_per_second")]

    sample = wait_until(measured, "a sample with written rows")[-1]
    assert sample["deadlocks"] == 0 and 10e6 < sample["size_bytes"] < 100e6
