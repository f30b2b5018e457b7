"""The console says nothing untrue, and a list says what it has searched and left out."""

import re
from datetime import UTC, datetime, timedelta

import psycopg
import pytest
from playwright.sync_api import expect

from tests.harness.waiting import wait_until
from tests.support.site_support import Project

pytestmark = [pytest.mark.long]


def shares(tab):
    """Return the percentage of each step of the plan, by the step's text."""
    return {step: int(re.search(r"(\d+)%\s*$", step)[1]) for step in tab.page.locator(".step").all_inner_texts()}


def step(name, total, *children, **fields):
    times = {"Actual Startup Time": total, "Actual Total Time": total, "Actual Loops": 1, "Actual Rows": 1, "Plan Rows": 1}
    return {"Node Type": name, "Plans": children} | times | fields


@pytest.mark.parametrize(
    "query",
    [
        "SELECT * FROM small WHERE id < (SELECT count(*) + 9 FROM pg_sleep(1)) ORDER BY -id",
        "WITH slow AS MATERIALIZED (SELECT count(*) FROM pg_sleep(1)) SELECT * FROM small, slow a, slow b ORDER BY -id",
    ],
)
def test_a_subquery_is_counted_once(tab, project, query):
    project.sql("CREATE TABLE IF NOT EXISTS small AS SELECT generate_series(1, 3) AS id")
    tab.open(f"{project.path}/sql")
    tab.run(query, "Analyze")
    found = shares(tab)
    assert [text.split()[:4] for text, share in found.items() if share > 40] == [["Function", "Scan", "on", "pg_sleep"]], found
    assert 70 < sum(found.values()) < 105


def test_jit_is_charged_to_no_step(tab, site):
    project = Project(site, "compiled")
    for name in ("jit_above_cost", "jit_inline_above_cost", "jit_optimize_above_cost"):
        project.sql(f"ALTER DATABASE neondb SET {name} = 0")
    project.sql("ALTER DATABASE neondb SET jit = on")
    project.sql("CREATE TABLE small AS SELECT generate_series(1, 3) AS id")
    tab.open(f"{project.path}/sql")
    tab.run(f"SELECT {', '.join(f'sum(id * {n}.5)' for n in range(100))} FROM small WHERE id > 0", "Analyze")
    expect(tab.main).to_contain_text("JIT compilation")
    assert sum(shares(tab).values()) < 50


@pytest.mark.parametrize(("label", "reference"), [("InitPlan 1 (returns $0)", "$0"), ("InitPlan 1", "(InitPlan 1).col1")])
def test_the_times_of_a_plan_add_up_in_the_format_of_each_major(tab, project, label, reference):
    init = step("Result", 20, **{"Parent Relationship": "InitPlan", "Subplan Name": label})
    user, other = step("Seq Scan", 25, Filter=f"(id < {reference})"), step("Index Scan", 65)
    jit = {"Timing": {"Inlining": 0, "Optimization": 10, "Emission": 20}}
    explained = {"Plan": step("Append", 92, init, user, other), "JIT": jit, "Planning Time": 1, "Execution Time": 100}
    tab.open(f"{project.path}/sql")
    draw = """async plan => {
        const { planView } = await import('./lib/plan.js');
        document.querySelector('main').append(...planView(JSON.stringify([plan]), '').flat(2));
    }"""
    tab.page.evaluate(draw, explained)
    assert list(shares(tab).values()) == [2, 20, 5, 35]
    expect(tab.main).to_contain_text("Execution Time: 100 msSteps: 62 msJIT compilation: 30 msOutside the steps: 8 ms")
    tab.page.evaluate(draw, explained | {"Plan": step("Result", 28), "Execution Time": 40})
    expect(tab.main).to_contain_text(
        re.compile("Execution Time: 40 msSteps: 0 m?sJIT compilation: 30 msOutside the steps: 10 ms")
    )


def test_analyze_names_the_line_and_calls_no_valid_statement_wrong(tab, project):
    tab.open(f"{project.path}/sql")
    for text, message in (("SELECT 1,\nnothing", "At line 2."), ("DROP TABLE t", "no plan for this DROP statement")):
        tab.run(text, "Analyze")
        expect(tab.main.get_by_role("alert")).to_contain_text(message)


def test_a_cut_or_empty_list_of_transactions_says_so(tab, project):
    project.sql("CREATE TABLE busy (n int); CREATE TABLE calm ()")
    with project.connect() as session:
        for _ in range(101):
            session.execute("INSERT INTO busy VALUES (1)")
    tab.open(f"{project.path}/transactions")
    for table, message in (("busy", "These are the 100 largest"), ("calm", "None has written to calm in neondb in the hour")):
        tab.main.get_by_label("Table", exact=True).fill(table)
        tab.click("List transactions")
        expect(tab.main).to_contain_text(message)


def test_a_cut_list_of_statements_says_so(tab, site):
    project = Project(site, "varied")
    with project.connect() as session:
        for n in range(1, 71):
            session.execute(f"SELECT {', '.join('1' * n)}")
    project.api("POST", f"{project.endpoint}/suspend")
    tab.open(f"{project.path}/queries")
    expect(tab.main.get_by_role("region", name="Statements")).to_contain_text(re.compile(r"50 of 7\d statements"))


def test_a_transaction_before_a_restore_is_listed(tab, site):
    project = Project(site, "restored")
    project.sql("CREATE TABLE t AS SELECT 1 AS n")
    project.sql("UPDATE t SET n = 2")
    ((moment,),) = project.sql("SELECT to_json(now())")
    project.sql("DROP TABLE t")
    wish = {"source_branch_id": project.main, "source_timestamp": moment, "preserve_under_name": "old"}
    project.api("POST", f"/branches/{project.main}/restore", wish)
    wait_until(lambda: project.branches()["main"]["current_state"] == "ready", "the restore")
    tab.open(f"{project.path}/transactions")
    tab.click("List transactions")
    expect(tab.row("1 updated")).to_be_visible()


def test_running_queries_go_on_while_a_button_has_the_focus(tab, project):
    tab.open(f"{project.path}/activity")
    with project.connect() as session:
        session.execute("BEGIN; SELECT pg_advisory_xact_lock(1)")
        tab.click("Refresh")
        tab.click("Locks")
        tab.page.keyboard.press("Escape")
        session.execute("SELECT 'later'")
        expect(tab.row("later").get_by_role("button", name="Locks")).to_be_focused()


def test_an_error_is_found_behind_a_page_of_other_lines(tab, project):
    with pytest.raises(psycopg.DataError):
        project.sql("SELECT 1 / 0")
    project.sql("DO $$ BEGIN FOR n IN 1..600 LOOP RAISE WARNING 'noise %', n; END LOOP; END $$")
    tab.open(f"{project.path}/logs")
    expect(tab.main).to_contain_text("Searched the last 500 lines")
    tab.main.get_by_label("Severity").select_option("Errors")
    expect(tab.main).to_contain_text("division by zero")
    tab.main.get_by_label("From (UTC)").fill(f"{datetime.now(UTC) + timedelta(hours=1):%Y-%m-%dT%H:%M}")
    expect(tab.main).to_contain_text("No line matches.Searched the whole log.")


def test_the_diffs_say_what_they_compare(tab, project):
    project.sql("CREATE TABLE wide (a int PRIMARY KEY, b int, c int, d int, e int, f int)")
    branch = project.add_branch("child")
    project.sql("INSERT INTO wide (a) VALUES (1)")
    tab.open(f"{project.path}/changes?branch={branch}")
    tab.click("Compare")
    expect(tab.main).to_contain_text("a deleted row is only on main (parent)")
    tab.main.get_by_label("Compare with").select_option("child when it began")
    expect(tab.main.get_by_role("table")).to_have_count(0)
    project.sql("INSERT INTO wide (a) VALUES (2), (3)", branch)
    tab.click("Compare")
    expect(tab.main.get_by_role("region", name="public.wide")).to_contain_text(re.compile("public.wide2 insertedChange"))
    project.sql("ALTER TABLE wide ADD g int", branch)
    project.api("POST", f"/branches/{branch}/databases", {"database": {"name": "own", "owner_name": "neondb_owner"}})
    tab.open(f"{project.path}/diff?branch={branch}")
    for database, text in (("neondb", "⋯ CREATE TABLE public.wide"), ("own", "main has no database own")):
        tab.main.get_by_label("Database").select_option(database)
        tab.click("Compare")
        expect(tab.main).to_contain_text(text)


def test_a_disabled_endpoint_is_not_called_suspended(tab, site):
    project = Project(site, "disabled")
    project.api("PATCH", project.endpoint, {"endpoint": {"disabled": True}})
    for page in ("tables", "activity"):
        tab.open(f"{project.path}/{page}")
        expect(tab.main).to_contain_text("The endpoint is disabled")


def test_an_expired_key_is_not_called_unknown(anonymous, site):
    expiry = datetime.now(UTC) + timedelta(seconds=5)
    key = site.api("POST", "/api_keys", {"key_name": "brief", "expires_at": expiry.isoformat()})["key"]
    anonymous.page.goto(site.url)
    anonymous.page.get_by_label("API key").fill(key)
    wait_until(lambda: datetime.now(UTC) > expiry, "the key's expiry")
    anonymous.click("Log in")
    expect(anonymous.page.get_by_role("alert")).to_contain_text("'brief' expired at")
