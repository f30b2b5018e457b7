"""The console's main story, in a real browser against ``make local``."""

import pytest
from playwright.sync_api import expect

from tests.support.console_support import LOCAL_TIME, new_tab
from tests.support.site_support import running_site

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long, pytest.mark.quick]


def test_a_dropped_table_is_found_previewed_and_restored(browser):
    with running_site() as site, new_tab(browser, site) as tab:
        page, rows = tab.page, ["1", "tea", "2", "coffee"]
        page.goto(site.link)
        page.get_by_role("link", name="local", exact=True).click()
        page.get_by_role("link", name="SQL editor").click()
        tab.run("CREATE TABLE orders (id int PRIMARY KEY, item text); INSERT INTO orders VALUES (1, 'tea')")
        tab.run(LOCAL_TIME)
        still_there = tab.cells.inner_text()
        tab.run("INSERT INTO orders VALUES (2, 'coffee')")
        tab.run("DROP TABLE orders")
        tab.run("TABLE orders")
        expect(page.get_by_role("alert")).to_contain_text('relation "orders" does not exist')

        page.get_by_role("link", name="Restore").click()
        page.get_by_label("Time (").fill(still_there)
        tab.run("SELECT * FROM orders ORDER BY id;", "Find the moment")
        expect(tab.cells).to_have_text(rows)
        expect(page.get_by_role("region", name="schema changes")).to_contain_text("+CREATE TABLE public.orders")
        tab.photograph("preview")

        tab.click("Restore…")
        expect(tab.dialog).to_contain_text("Every database of main loses what was committed after")
        tab.submit("Restore branch", {"Keep the present state as": "oops"})
        expect(page.locator(".tree a")).to_contain_text(["oops", "main"])
        page.get_by_role("link", name="SQL editor").click()
        tab.run("TABLE orders")
        expect(tab.cells).to_have_text(rows)
