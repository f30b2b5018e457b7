"""The SQL editor."""

import csv
import re

import pytest
from playwright.sync_api import expect

from tests.harness.waiting import wait_until
from tests.support.site_support import Project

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


def test_highlighting_tells_keywords_from_strings_names_and_comments(editor):
    text = """Select 12, t1."from", 'it''s', $$ where $$ /* a /* b */ or */ FROM t1 -- and"""
    editor.page.get_by_label("SQL").fill(text)
    copy = editor.page.locator(".editor .text pre")
    expect(copy.locator(".keyword")).to_have_text(["Select", "FROM"])
    expect(copy.locator(".literal")).to_have_text(["12", "'it''s'", "$$ where $$"])
    expect(copy.locator(".muted")).to_have_text(["/* a /* b */ or */", "-- and"])
    assert copy.text_content() == text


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


def test_line_numbers_follow_the_text(editor):
    text, gutter = editor.page.get_by_label("SQL"), editor.page.locator(".gutter pre")
    text.fill("SELECT\n" * 120)
    assert gutter.text_content().split() == [str(number) for number in range(1, 122)]
    text.press("Control+End")
    wait_until(lambda: gutter.bounding_box()["y"] < -1000, "the numbers to scroll")
    assert gutter.bounding_box()["y"] == editor.page.locator(".text pre").bounding_box()["y"]


def test_completion_offers_the_names_that_fit(editor, project):
    project.sql(
        """CREATE TABLE invoices (id int, amount numeric, "Due Date" date); CREATE SCHEMA crm;
        CREATE TABLE crm."Leads" (id int, amber text); INSERT INTO invoices VALUES (1, 2, '2030-01-02')"""
    )
    editor.run("SELECT 1")  # the editor reads the names when it opens and after each run
    text, options = editor.page.get_by_label("SQL"), editor.page.get_by_role("listbox").locator("code")
    for script, offered in (
        ("SELECT * FROM inv|", ["invoices"]),
        ("SELECT * FROM lea|", ['crm."Leads"']),
        ("SELECT * FROM crm.|", ['"Leads"']),
        ('SELECT l.| FROM invoices i, crm."Leads" AS l', ["id", "amber"]),
        ('TABLE crm."Leads"; SELECT \';\', am| FROM Invoices; TABLE crm."Leads"', ["amount"]),
        ('SELECT "Du| FROM invoices', ['"Due Date"']),
        ("SEL|", ["SELECT"]),
        ("SELECT 'inv|", []),
    ):
        text.fill(script.replace("|", ""))
        text.evaluate("(area, at) => area.setSelectionRange(at, at)", script.index("|"))
        text.press("Control+Space")
        expect(editor.page.locator(".suggestions")).to_contain_text("Tab inserts" if offered else "Nothing matches")
        expect(options).to_have_text(offered)
    text.fill("SELECT  FROM invoices i")
    text.evaluate("area => area.setSelectionRange(7, 7)")
    text.press_sequentially("i.")
    expect(options).to_have_text(["id", "amount", '"Due Date"'])
    editor.photograph("completion")
    for key in ("ArrowUp", "Enter", "Control+Enter"):
        text.press(key)
    expect(editor.cells).to_have_text(["2030-01-02"])
    editor.run("CREATE TABLE fresh ()")
    text.fill("")
    text.press_sequentially("table fre")
    expect(options).to_have_text(["fresh"])
    text.press("Tab")
    text.press_sequentially(" li\n")
    expect(text).to_have_value("table fresh li\n")


def test_typing_starts_no_endpoint(tab, project):
    project.api("POST", f"{project.endpoint}/suspend")
    tab.open(f"{project.path}/sql")
    tab.page.get_by_label("SQL").clear()
    tab.page.get_by_label("SQL").press_sequentially("sel")
    expect(tab.page.locator(".suggestions")).to_contain_text("The endpoint is suspended")
    assert project.api("GET", project.endpoint)["endpoint"]["current_state"] == "idle"


def test_a_saved_query_survives_a_logout_and_loading_does_not_run_it(editor, project, site):
    text, saved = editor.page.get_by_label("SQL"), editor.page.get_by_role("region", name="Saved")
    text.fill("ALTER ROLE app PASSWORD 'secret'")
    editor.click("Save")
    expect(editor.page.locator(".toast")).to_contain_text("stores no query with the word password")
    text.fill("CREATE TABLE unasked ()")
    editor.click("Save")
    expect(editor.dialog).to_contain_text("in this browser only")
    editor.submit("Save", {"Name": "setup"})
    editor.click("Log out", editor.page)
    editor.page.get_by_label("API key").wait_for()
    editor.log_in(site.key)
    editor.open(f"{project.path}/sql")
    editor.click("Save")
    editor.dialog.get_by_label("Name").fill("setup")
    editor.page.keyboard.press("Enter")
    expect(editor.dialog).to_contain_text("The text that is saved as setup is lost:CREATE TABLE unasked ()")
    editor.click("Cancel", editor.dialog)
    editor.click("setup saved on main")
    expect(text).to_have_value("CREATE TABLE unasked ()")
    with editor.page.expect_download() as download:
        editor.click("Download", saved)
    assert download.value.path().read_text() == "-- setup\nCREATE TABLE unasked ()\n\n"
    editor.click("Delete setup")
    editor.submit("Delete query")
    expect(saved).not_to_contain_text("setup")
    assert project.sql("SELECT to_regclass('unasked')") == [(None,)]


def test_a_plan_is_a_tree_that_shows_where_the_time_went(editor, project):
    project.sql("CREATE TABLE planned AS SELECT g AS id, g % 2 AS odd FROM generate_series(1, 4000) g; ANALYZE planned")
    query = "SELECT a.odd, count(*) FROM planned a JOIN planned b USING (id), pg_sleep(1)\nWHERE a.id % 2 = 0 GROUP BY 1"
    editor.run(query, "Analyze")
    editor.photograph("plan")
    steps = editor.page.locator(".step")
    assert steps.count() == 1 + sum("->" in line for (line,) in project.sql(f"EXPLAIN {query}"))
    slowest = max(steps.all_inner_texts(), key=lambda step: int(re.search(r"(\d+)%\s*$", step)[1]))
    assert "Function Scan on pg_sleep" in slowest
    scan = editor.page.locator(".plan li li .step").filter(has_text="Seq Scan on planned a")
    expect(scan).to_contain_text("100 × the estimated rows")
    scan.click()
    expect(editor.dialog).to_contain_text("Shared Hit Blocks")


def test_running_explain_analyze_of_a_write_asks_first(editor, project):
    project.sql("CREATE TABLE analyzed AS SELECT 1")
    editor.run("/* slow? */ EXPLAIN (ANALYZE) DELETE FROM analyzed")
    expect(editor.dialog).to_contain_text("Run commits its changes on main")
    assert project.sql("TABLE analyzed") == [(1,)]
    editor.submit("Run and commit")
    assert project.sql("TABLE analyzed") == []
    asks = {
        "SELECT 1; explain analyse WITH d AS (UPDATE t SET i = 1 RETURNING i) TABLE d": True,
        "BEGIN; EXPLAIN ANALYZE INSERT INTO t VALUES (1); COMMIT; ROLLBACK": True,
        "SAVEPOINT s; EXPLAIN ANALYZE DELETE FROM t; SAVEPOINT u; ROLLBACK TO u": True,
        "SELECT E'\\''; /* /* */ ' */ EXPLAIN ANALYZE DELETE FROM t": True,
        "BEGIN; EXPLAIN ANALYZE DELETE FROM t; ROLLBACK": False,
        "EXPLAIN DELETE FROM t": False,
        "EXPLAIN ANALYZE SELECT 'delete', $x$; insert $x$ FROM t FOR UPDATE -- merge": False,
    }
    judge = "async scripts => scripts.map((await import('/lib/lexer.js')).commitsAnalyzedWrite)"
    assert dict(zip(asks, editor.page.evaluate(judge, list(asks)), strict=True)) == asks
