"""Transactions, their undo and the data diff."""

import pytest
from playwright.sync_api import expect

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
    tab.click("Prepare undo")
    expect(tab.main).to_contain_text("Conflicts in 1 row. Resolve them")
    assert not tab.main.get_by_role("button", name="Apply…").count()
    tab.main.get_by_label("Leave out the rows").check()
    tab.click("Prepare undo")
    tab.click("Try on a new branch")
    expect(tab.main).to_contain_text("It worked on undo-")
    (trial,) = (branch["id"] for branch in project.branches().values() if branch["id"] != project.main)
    assert project.sql(cents, trial) + project.sql(cents) == [([10, 20, 7],), ([0, 0, 7],)]
    tab.photograph("undo")
    tab.click("Apply…")
    tab.submit("Apply undo")
    assert project.sql(cents) == [([10, 20, 7],)]

    project.sql("DELETE FROM prices WHERE id = 2", trial)
    tab.open(f"{project.path}/changes?branch={trial}")
    tab.click("Compare")
    expect(tab.main.get_by_role("cell")).to_have_text(["deleted", "2", "20", "NULL"])
