"""The SQL editor, the table browser and slow queries."""

import csv

import pytest
from playwright.sync_api import expect

from tests.support.console_support import Project
from tests.waiting import wait_until

pytestmark = [pytest.mark.long]


@pytest.fixture
def editor(tab, project):
    tab.open(f"{project.path}/sql")
    return tab


def downloaded(tab):
    with tab.page.expect_download() as download:
        tab.click("Download CSV")
    with download.value.path().open(encoding="utf-8-sig", newline="") as file:
        return list(csv.reader(file))


def test_a_large_result_is_whole_but_only_its_visible_rows_are_drawn(editor):
    editor.run("SELECT g, repeat('é', 100) FROM generate_series(1, 100000) g")
    expect(editor.page.get_by_role("status")).to_have_text("100,000 rows")
    editor.page.get_by_role("grid").press("End")
    expect(editor.cells.filter(has_text="100000")).to_be_in_viewport()
    assert editor.cells.count() < 100
    assert downloaded(editor)[1:] == [[str(number), "é" * 100] for number in range(1, 100001)]
    editor.run("SELECT generate_series(1, 10000000)")
    expect(editor.page.get_by_role("alert")).to_contain_text("cut off at 500,000 rows")


def test_csv_has_no_formulas_and_keeps_numbers(editor):
    editor.run("""SELECT '=1+1' AS "@a", ' +1', '-1+1', E'\\tx', -1.5, 9007199254740993, E'a,"b"\\nc', NULL""")
    head, row = downloaded(editor)
    expect(editor.dialog).to_contain_text("not an exact copy")
    assert (head[0], row) == ("'@a", ["'=1+1", "' +1", "'-1+1", "'\tx", "-1.5", "9007199254740993", 'a,"b"\nc', ""])


def test_cancel_stops_the_query_in_postgres(editor, project):
    def is_running():
        return project.sql("SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'")

    editor.page.get_by_label("SQL").fill("CREATE TABLE cancelled (); SELECT pg_sleep(600)")
    editor.page.keyboard.press("Control+Enter")
    wait_until(is_running, "the query to run")
    editor.click("Cancel")
    wait_until(lambda: not is_running(), "the query to stop")
    assert project.sql("SELECT to_regclass('cancelled')") == [(None,)]


def test_explain_and_unfinished_scripts_change_nothing(editor, project):
    project.sql("CREATE TABLE kept AS SELECT 1 AS i")
    for text, button, shown in (
        ("DELETE FROM kept;", "Explain", "Delete on kept"),
        ("DELETE FROM kept", "Analyze", "Execution Time"),
        ("SELECT 1; DELETE FROM kept", "Explain", "EXPLAIN takes one statement"),
        ("explain analyze DELETE FROM kept", "Explain", "has its own EXPLAIN"),
        ("BEGIN; DELETE FROM kept", "Run", "The open transaction was rolled back"),
        ("DELETE FROM kept;\nSELECT nothing", "Run", "At line 2"),
        ("DO $$ BEGIN RAISE NOTICE 'a;b'; END $$", "Run", "NOTICE: a;b"),
    ):
        editor.run(text, button)
        expect(editor.page.get_by_role("region", name="Result")).to_contain_text(shown)
        assert project.sql("TABLE kept") == [(1,)]


def test_history_outlives_a_reload_and_has_no_passwords(editor):
    editor.run("SELECT 41 + 1")
    editor.run("CREATE ROLE limited LOGIN PASSWORD 'swordfish'")
    assert "swordfish" not in editor.page.evaluate("JSON.stringify([localStorage, sessionStorage])")
    editor.page.reload()
    editor.page.get_by_label("SQL").fill("a draft")
    editor.page.get_by_role("button", name="SELECT 41 + 1").click()
    editor.page.keyboard.press("Control+z")
    expect(editor.page.get_by_label("SQL")).to_have_value("a draft")
    editor.page.get_by_role("button", name="SELECT 41 + 1").click()
    editor.page.get_by_label("Role").select_option("limited")
    editor.click("Run")
    editor.submit("Continue", {"Password": "swordfish"})
    expect(editor.cells).to_have_text(["42"])


def test_a_table_is_paged_and_sorted(tab, project):
    project.sql(
        "CREATE TABLE paged (id int PRIMARY KEY, down int); INSERT INTO paged SELECT g, -g FROM generate_series(1, 300) g"
    )
    tab.open(f"{project.path}/tables")
    tab.main.get_by_role("button", name="paged").click()
    tab.click("Next")
    expect(tab.cells.first).to_have_text("201")
    tab.click("down")
    expect(tab.cells.first).to_have_text("300")
    tab.click("Structure")
    expect(tab.dialog).to_contain_text("CREATE UNIQUE INDEX paged_pkey")


def test_slow_queries_include_those_from_before_the_extension(tab, project):
    project.sql("SELECT pg_sleep(0.5) AS culprit")
    tab.open(f"{project.path}/queries")
    tab.click("Create the extension")
    expect(tab.row("culprit")).to_be_visible()
    assert tab.row("console").count() == 0
    assert project.sql("SELECT 1 FROM pg_class WHERE relkind = 'v' AND relnamespace = 'public'::regnamespace") == []


def test_a_draft_and_a_replica_belong_to_their_branch(tab, site):
    project = Project(site, "steering")
    staging = project.add_branch("staging")
    project.api("PATCH", f"/branches/{project.main}", {"branch": {"protected": True}})
    replica = project.api("POST", "/endpoints", {"endpoint": {"branch_id": project.main, "type": "read_only"}})["endpoint"][
        "id"
    ]
    text, endpoint, header = (
        tab.page.get_by_label("SQL", exact=True),
        tab.page.get_by_label("Endpoint"),
        tab.page.locator(".top"),
    )
    tab.open(f"{project.path}/sql?branch={staging}")
    text.fill("TRUNCATE orders")
    expect(header).not_to_contain_text("protected")
    tab.open(f"{project.path}/sql")
    expect(text).to_have_value("SELECT version();")
    expect(header).to_contain_text("protected")
    tab.photograph("protected")
    endpoint.select_option(replica)
    tab.open(f"{project.path}/sql?branch={staging}")
    expect(text).to_have_value("TRUNCATE orders")
    tab.open(f"{project.path}/sql")
    expect(endpoint).to_have_value(replica)
    project.api("DELETE", f"/endpoints/{replica}")
    tab.open(f"{project.path}/sql")
    tab.run("CREATE TABLE astray ()")
    expect(endpoint).to_contain_text("(deleted)")
    assert project.sql("SELECT to_regclass('astray')") == [(None,)]
