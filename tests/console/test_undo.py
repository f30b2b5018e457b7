"""Transactions, their undo and the data diff."""

import re
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from tests.harness.waiting import wait_until

pytestmark = [pytest.mark.long]


def test_a_mistake_is_found_tried_on_a_branch_and_undone(tab, project):
    project.sql("CREATE TABLE prices (id int PRIMARY KEY, cents int, note text)")
    project.sql("INSERT INTO prices VALUES (1, 10, '<b>x'), (2, 20, NULL), (3, 30, '')")
    project.sql("UPDATE prices SET cents = 0")
    project.sql("UPDATE prices SET cents = 7 WHERE id = 3")
    cents = "SELECT array_agg(cents ORDER BY id) FROM prices"
    tab.open(f"{project.path}/transactions")
    tab.click("List transactions")
    expect(tab.row("3 updated")).to_be_visible()
    tab.photograph("transactions")
    tab.click("Show", tab.row("3 updated"))
    expect(tab.row("<b>x").locator("del, ins")).to_have_text(["10", "0"])
    tab.click("Show SQL and conflicts")
    expect(tab.main).to_contain_text("Conflicts in 1 row. Resolve them")
    expect(tab.row("changed or deleted").locator(".bad")).to_have_text(["30", "0", "7"])
    tab.click("Apply…")
    tab.submit("Apply undo")
    expect(tab.main).to_contain_text("The undo was refused. Nothing has been changed.")
    tab.main.get_by_label("Leave out the rows").check()
    tab.click("Show SQL and conflicts")
    expect(tab.main).to_contain_text("(1, 'before', '1', '10', '<b>x')")
    tab.main.get_by_role("button", name="Try on a new branch").dblclick()
    expect(tab.main).to_contain_text("It worked on a new branch")
    (trial,) = (branch["id"] for branch in project.branches().values() if branch["id"] != project.main)
    assert project.sql(cents, trial) + project.sql(cents) == [([10, 20, 7],), ([0, 0, 7],)]
    tab.photograph("undo")
    tab.click("Apply…")
    tab.submit("Apply undo")
    expect(tab.main).to_contain_text("The undo is committed on main.")
    assert project.sql(cents) == [([10, 20, 7],)]

    project.sql("DELETE FROM prices WHERE id = 2", trial)
    tab.open(f"{project.path}/changes?branch={trial}")
    tab.click("Compare")
    expect(tab.main.get_by_role("cell")).to_have_text(["deleted", "2", "20", "NULL"])


def test_several_transactions_and_a_period_are_undone(tab, project):
    project.sql("CREATE TABLE t (id int PRIMARY KEY, a int, b int); INSERT INTO t VALUES (1, 0, 0), (2, 0, 0), (3, 0, 0)")
    since = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1)
    wait_until(lambda: datetime.now(UTC) > since, "the next second")
    for statement in ("SET a = 1 WHERE id = 1", "SET a = 2, b = 2 WHERE id < 3", "SET b = 3 WHERE id = 3"):
        project.sql(f"UPDATE t {statement}")
    tab.open(f"{project.path}/transactions")
    local = "(ms) => new Date(ms - new Date(ms).getTimezoneOffset() * 60000).toISOString().slice(0, 19).replace(/:00$/, '')"
    tab.main.get_by_label("From").fill(tab.main.evaluate(f"(_, ms) => ({local})(ms)", since.timestamp() * 1000))
    tab.main.get_by_label("Table", exact=True).fill("t")
    tab.click("List transactions")
    tab.row("2 updated").get_by_role("checkbox").check()
    tab.main.get_by_role("checkbox").last.check()
    tab.click("Undo the chosen…")
    tab.main.get_by_label("Only these columns").fill("a")
    tab.main.get_by_label("Apply in batches").check()
    tab.click("Apply…")
    tab.submit("Apply undo")
    expect(tab.main).to_contain_text("The undo is committed")
    assert project.sql("TABLE t ORDER BY id") == [(1, 0, 2), (2, 0, 2), (3, 0, 3)]
    tab.click("Back to the list")
    project.sql("CREATE TABLE u (id int PRIMARY KEY)")
    start = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1)
    wait_until(lambda: datetime.now(UTC) > start, "the next second")
    project.sql("INSERT INTO u VALUES (1), (2)")
    tab.main.get_by_label("From").fill(tab.main.evaluate(f"(_, ms) => ({local})(ms)", start.timestamp() * 1000))
    tab.main.get_by_label("Table", exact=True).fill("u")
    tab.click("List transactions")
    expect(tab.row("2 inserted")).to_be_visible()
    project.sql("INSERT INTO u VALUES (3)")
    tab.click("Undo the period…")
    tab.click("Apply…")
    expect(tab.dialog).to_contain_text(re.compile(r"all writes to u in neondb from .* to .* \(1 transaction\)"))
    tab.submit("Apply undo")
    expect(tab.main).to_contain_text("The undo is committed")
    assert project.sql("TABLE u") == [(3,)]
